"""Commands in other surroundings: without an extra, in another locale, and in the completion of bash.

``scripts/e2e packages`` tests the extras with real installations.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.cli.completion import SHELLS

SERVER_PACKAGES = ("prometheus_client", "structlog", "uvloop")
# The import system takes None for "not installed".
RUN = f"""
import json, sys
sys.modules.update(dict.fromkeys({SERVER_PACKAGES!r}))
from click.testing import CliRunner
from raftkv.cli import main
import raftkv, raftkv.cli.backup.backup, raftkv.backup.download
import raftkv.backup.data_directory, raftkv.storage.inspect
results = [CliRunner().invoke(main, line.split()) for line in sys.argv[1:]]
try:
    raftkv.Node
except ImportError as error:
    said = str(error)
print(json.dumps([[(each.exit_code, each.output) for each in results], raftkv.Client.__name__, said]))
"""
NEED_IT = ("serve --id n1 --data-dir /dev/null --cluster n1=127.0.0.1:1", "local", "simulate", "compare")
HINT = (
    "This needs raftkv's server, which isn't installed. In a checkout of raftkv, run: pip install '.[server]'"
)


def test_commands_that_need_the_server_say_how_to_install_it() -> None:
    done = subprocess.run(
        [sys.executable, "-c", RUN, "--version", *NEED_IT], capture_output=True, text=True, check=True
    )
    (version, *others), client, node = json.loads(done.stdout)
    assert version[0] == 0
    assert others == [[1, f"Error: {HINT}\n"]] * len(NEED_IT)
    assert (client, node) == ("Client", HINT)


@pytest.mark.parametrize("shell", SHELLS)
def test_each_shell_has_a_script_that_asks_raftkv(shell: str) -> None:
    """For bash, click starts a process to check its version."""
    result = CliRunner().invoke(main, ["completion", shell])
    assert (result.exit_code, result.stderr) == (0, "")
    assert f"_RAFTKV_COMPLETE={shell}_complete" in result.stdout
    assert f"completion {shell}" in CliRunner().invoke(main, ["completion", "--help"]).stdout


def test_bash_completes_by_the_script(tmp_path: Path) -> None:
    command = tmp_path / "raftkv"
    command.write_text(f'#!/bin/sh\nexec {sys.executable} -m raftkv "$@"\n')
    command.chmod(0o755)
    script = CliRunner().invoke(main, ["completion", "bash"]).stdout
    asks = f"COMP_WORDS=(raftkv elec); COMP_CWORD=1; _raftkv_completion {command}; echo ${{COMPREPLY[@]}}"
    bash = ["bash", "--norc", "-c", f"{script}\n{asks}"]
    assert subprocess.run(bash, capture_output=True, text=True, check=True).stdout == "election\n"


def test_a_comparison_is_shown_also_if_the_locale_has_no_such_characters() -> None:
    shown = subprocess.run(
        [sys.executable, "-m", "raftkv", "compare", "killed-leader"],
        env={**os.environ, "PYTHONIOENCODING": "latin-1"},
        capture_output=True,
        check=True,
    )
    assert "●" in shown.stdout.decode()
