"""Without the extra "server", commands that run nodes say how to install it, and the others work.

``scripts/e2e packages`` tests the same with real installations.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli import main

SERVER_PACKAGES = ("prometheus_client", "structlog", "uvloop")
# The import system takes None for "not installed".
RUN = f"""
import json, sys
sys.modules.update(dict.fromkeys({SERVER_PACKAGES!r}))
from click.testing import CliRunner
from raftkv.cli import main
import raftkv, raftkv.cli.backup.backup, raftkv.backup.download
import raftkv.backup.files, raftkv.storage.inspect
results = [CliRunner().invoke(main, line.split()) for line in sys.argv[1:]]
try:
    raftkv.Node
except ImportError as error:
    said = str(error)
print(json.dumps([[(each.exit_code, each.output) for each in results], raftkv.Client.__name__, said]))
"""
NEED_IT = ("serve --id n1 --data-dir /dev/null --cluster n1=127.0.0.1:1", "local", "simulate", "compare")
HINT = "This needs raftkv's server, which isn't installed. Run: pip install 'raftkv[server]'"


def test_commands_that_need_the_server_say_how_to_install_it() -> None:
    done = subprocess.run(
        [sys.executable, "-c", RUN, "--version", *NEED_IT], capture_output=True, text=True, check=True
    )
    (version, *others), client, node = json.loads(done.stdout)
    assert version[0] == 0
    assert others == [[1, f"Error: {HINT}\n"]] * len(NEED_IT)
    assert (client, node) == ("Client", HINT)


def test_continuous_backups_say_how_to_install_their_extra(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in [name for name in sys.modules if name.startswith("raftkv.backup.continuous")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "obstore", None)
    for command in (["backup", "--follow"], ["snapshot", "verify"]):
        done = CliRunner().invoke(main, [*command, str(tmp_path)])
        assert (done.exit_code, "pip install 'raftkv[backup]'" in done.output) == (1, True)
