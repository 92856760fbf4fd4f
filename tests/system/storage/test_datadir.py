"""Tests for the data directory lock across processes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv.storage.datadir import lock_data_dir
from raftkv.storage.disk import OsFileSystem
from tools.harness.waiting import DEADLINE_S


def test_locked_data_directory_rejects_second_process_and_reports_holder_pid(tmp_path: Path) -> None:
    first = lock_data_dir(OsFileSystem(), tmp_path)
    program = (
        "import sys; from pathlib import Path; from raftkv.errors import FatalNodeError\n"
        "from raftkv.storage.datadir import lock_data_dir; from raftkv.storage.disk import OsFileSystem\n"
        "try: lock_data_dir(OsFileSystem(), Path(sys.argv[1]))\n"
        "except FatalNodeError as error: print(error); sys.exit(error.exit_code)\n"
    )
    second = subprocess.run(
        [sys.executable, "-c", program, str(tmp_path)],
        capture_output=True,
        text=True,
        check=False,
        timeout=DEADLINE_S,
    )
    assert (second.returncode, second.stderr) == (73, "")
    assert f"in use by process {os.getpid()};" in second.stdout
    first.release()
    lock_data_dir(OsFileSystem(), tmp_path).release()


def test_data_directory_lock_is_released_when_holder_is_killed(tmp_path: Path) -> None:
    program = (
        "import os, signal, sys; from pathlib import Path\n"
        "from raftkv.storage.datadir import lock_data_dir; from raftkv.storage.disk import OsFileSystem\n"
        "lock_data_dir(OsFileSystem(), Path(sys.argv[1])); os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    killed = subprocess.run([sys.executable, "-c", program, str(tmp_path)], check=False, timeout=DEADLINE_S)
    assert killed.returncode == -9
    lock_data_dir(OsFileSystem(), tmp_path).release()


@pytest.mark.parametrize(("blocks", "is_full"), [(0, False), (1000, True)])
def test_file_system_without_free_blocks_is_full_only_if_it_reports_a_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, blocks: int, is_full: bool
) -> None:
    monkeypatch.setattr(
        "os.statvfs", lambda _: os.statvfs_result((4096, 4096, blocks, 0, 0, 0, 0, 0, 0, 255))
    )
    assert (OsFileSystem().disk_usage(tmp_path).free_bytes < 1 << 30) == is_full
