"""Tests for rejecting files from before 0.1. tests/system/releases covers the files of releases."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from raftkv.storage.segment import FatalNodeError
from tests.support.backup.commands import run_cli
from tests.support.backup.files import load_restored_state
from tests.support.releases import PRE_RELEASE_DIR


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
