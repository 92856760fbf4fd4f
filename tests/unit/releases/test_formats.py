"""Tests for files from before 0.1, and for a view's cache. tests/system/releases covers the other files."""

import json
import shutil
from pathlib import Path

import pytest

from raftkv.client.recipes.view_cache import ViewCacheFile
from raftkv.storage.segment import FatalNodeError
from tests.support.backup.commands import run_cli
from tests.support.backup.files import load_restored_state
from tests.support.releases import LAST_RELEASE_DIR, PRE_RELEASE_DIR


def test_pre_release_data_directory_is_rejected_and_left_unchanged(tmp_path: Path) -> None:
    data = shutil.copytree(PRE_RELEASE_DIR / "n1", tmp_path / "n1")
    before = {path.name: path.read_bytes() for path in data.iterdir()}
    with pytest.raises(FatalNodeError, match="older build"):
        load_restored_state(data)
    assert {path.name: path.read_bytes() for path in data.iterdir() if path.name != "LOCK"} == before


def test_restore_rejects_pre_release_backup(tmp_path: Path) -> None:
    options = ("--id", "n1", "--cluster", "n1=127.0.0.1:9001")
    result = run_cli("restore", PRE_RELEASE_DIR / "backup.snap", "--data-dir", tmp_path / "n1", *options)
    assert result.exit_code != 0
    assert "older build" in result.output
    assert not (tmp_path / "n1").exists()


def test_view_cache_is_written_as_last_release_did_so_that_clients_can_be_downgraded(tmp_path: Path) -> None:
    sample = LAST_RELEASE_DIR / "raft/view.json"
    state = ViewCacheFile(sample, "config/").read()
    assert state.items
    ViewCacheFile(tmp_path / "view.json", "config/").write(state.items, state.revision)
    assert json.loads((tmp_path / "view.json").read_text()) == json.loads(sample.read_text())
