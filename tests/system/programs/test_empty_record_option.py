"""Tests that the pytest plugin refuses an empty directory for its recordings."""

import subprocess
import sys
from pathlib import Path

import pytest


def test_empty_record_directory_is_a_usage_error(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "pytest", "-p", "no:schemathesis", "--raftkv-record", ""]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == pytest.ExitCode.USAGE_ERROR
    assert "--raftkv-record: the path is empty" in result.stderr
