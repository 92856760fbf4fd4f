"""Tests for commands that need the "backup" extra when it isn't installed."""

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli import main


def test_missing_optional_backup_dependency_fails_and_suggests_pip_install(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in [name for name in sys.modules if name.startswith("raftkv.backup.continuous")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "obstore", None)
    for command in (["backup", "--follow"], ["snapshot", "verify"]):
        result = CliRunner().invoke(main, [*command, str(tmp_path)])
        assert (result.exit_code, "pip install '.[backup]'" in result.output) == (1, True)
