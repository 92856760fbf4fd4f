"""Tests for the CLI without its extras, in a non-UTF-8 locale, and with shell completion.

``scripts/e2e packages`` tests the extras with real installations.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.cli.completion import SHELLS

# The first argument names the missing packages. None in sys.modules makes an import fail.
RUN = """
import json, sys
sys.modules.update(dict.fromkeys(sys.argv[1].split()))
from click.testing import CliRunner
from raftkv.cli import main
import raftkv, raftkv.cli.backup.backup, raftkv.backup.download
import raftkv.backup.data_directory, raftkv.storage.inspect
results = [CliRunner().invoke(main, line.split()) for line in sys.argv[2:]]
try:
    raftkv.Node
except ImportError as error:
    said = str(error)
print(json.dumps([[(each.exit_code, each.output) for each in results], raftkv.Client.__name__, said]))
"""
SERVER_COMMANDS = (
    "serve --id n1 --data-dir /dev/null --cluster n1=127.0.0.1:1",
    "local",
    "simulate",
    "compare",
)
HINT = (
    "This needs raftkv's server, which isn't installed. In a checkout of raftkv, run: pip install '.[server]'"
)


@pytest.mark.parametrize(
    "missing", ["apsw prometheus_client structlog uvloop", "apsw", "prometheus_client", "structlog"]
)
def test_server_commands_print_install_hint_without_server_extra(missing: str) -> None:
    command = [sys.executable, "-c", RUN, missing, "--version", *SERVER_COMMANDS]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    (version, *others), client, node = json.loads(result.stdout)
    assert version[0] == 0
    assert others == [[1, f"Error: {HINT}\n"]] * len(SERVER_COMMANDS)
    assert (client, node) == ("Client", HINT)


@pytest.mark.parametrize("command", ["backup --follow", "snapshot verify"])
def test_continuous_backup_commands_print_install_hint_without_backup_extra(
    command: str, tmp_path: Path
) -> None:
    program = "import sys; sys.modules['obstore'] = None; from raftkv.cli import main; main()"
    arguments = [sys.executable, "-c", program, *command.split(), tmp_path]
    result = subprocess.run(arguments, capture_output=True, text=True, check=False)
    assert (result.returncode, "Traceback" in result.stderr) == (1, False)
    assert "pip install '.[backup]'" in result.stderr


@pytest.mark.parametrize(
    ("missing", "has_node"), [("", True), ("apsw prometheus_client structlog uvloop", False)]
)
def test_help_describes_what_is_installed(missing: str, has_node: bool) -> None:
    program = (
        "import sys; sys.modules.update(dict.fromkeys(sys.argv[1].split())); import raftkv; help(raftkv)"
    )
    output = subprocess.check_output([sys.executable, "-c", program, missing], text=True)
    assert "class Client(" in output
    assert ("class Node(" in output) == has_node


@pytest.mark.parametrize("shell", SHELLS)
def test_completion_command_prints_script_for_each_shell(shell: str) -> None:
    """For bash, click starts a process to check its version."""
    result = CliRunner().invoke(main, ["completion", shell])
    assert (result.exit_code, result.stderr) == (0, "")
    assert f"_RAFTKV_COMPLETE={shell}_complete" in result.stdout
    assert f"completion {shell}" in CliRunner().invoke(main, ["completion", "--help"]).stdout


def test_bash_completion_script_completes_subcommand(tmp_path: Path) -> None:
    command = tmp_path / "raftkv"
    command.write_text(f'#!/bin/sh\nexec {sys.executable} -m raftkv "$@"\n')
    command.chmod(0o755)
    script = CliRunner().invoke(main, ["completion", "bash"]).stdout
    complete = f"COMP_WORDS=(raftkv elec); COMP_CWORD=1; _raftkv_completion {command}; echo ${{COMPREPLY[@]}}"
    bash = ["bash", "--norc", "-c", f"{script}\n{complete}"]
    assert subprocess.run(bash, capture_output=True, text=True, check=True).stdout == "election\n"


def test_compare_prints_utf8_despite_latin1_output_encoding() -> None:
    result = subprocess.run(
        [sys.executable, "-m", "raftkv", "compare", "killed-leader"],
        env={**os.environ, "PYTHONIOENCODING": "latin-1"},
        capture_output=True,
        check=True,
    )
    assert "●" in result.stdout.decode()
