"""Tests for creating and locking the data directory, and for the resulting one-line errors."""

import errno
import fcntl
import os
import stat
from pathlib import Path
from typing import BinaryIO

import pytest

from raftkv.errors import FatalNodeError
from raftkv.sim.world.files import SimFileLock
from raftkv.storage.datadir import lock_data_dir, renew_data_dir_lock
from raftkv.storage.disk import OsFileSystem
from tests.support.storage.faulty_files import FaultyFileSystem


def lock_error(path: Path, files: OsFileSystem | FaultyFileSystem | None = None) -> FatalNodeError:
    with pytest.raises(FatalNodeError) as raised:
        lock_data_dir(files or OsFileSystem(), path)
    assert raised.value.exit_code == 73
    assert "\n" not in str(raised.value)
    return raised.value


def test_data_dir_is_created_with_parents_and_mode_0700(tmp_path: Path) -> None:
    path = tmp_path / "a" / "b"
    lock_data_dir(OsFileSystem(), path).release()
    assert path.stat().st_mode & 0o777 == 0o700
    assert [p.name for p in path.iterdir()] == ["LOCK"]


def test_second_lock_is_rejected_until_first_is_released(tmp_path: Path) -> None:
    first = lock_data_dir(OsFileSystem(), tmp_path)
    assert f"in use by process {os.getpid()};" in str(lock_error(tmp_path))
    first.release()
    lock_data_dir(OsFileSystem(), tmp_path).release()


def test_second_lock_is_rejected_even_after_lock_file_is_deleted(tmp_path: Path) -> None:
    first = lock_data_dir(OsFileSystem(), tmp_path)
    (tmp_path / "LOCK").unlink()
    assert "in use by another process;" in str(lock_error(tmp_path))
    assert list(tmp_path.iterdir()) == []
    first.release()


def lock_only_the_file(path: Path) -> BinaryIO:
    """Lock as a process on another machine does, whose directory lock has no effect here."""
    file = (path / "LOCK").open("ab")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        file.close()
        raise
    return file


def test_lock_is_mutually_exclusive_with_lock_of_another_machine(tmp_path: Path) -> None:
    with lock_only_the_file(tmp_path):
        assert "in use" in str(lock_error(tmp_path))
    lock = lock_data_dir(OsFileSystem(), tmp_path)
    with pytest.raises(BlockingIOError):
        lock_only_the_file(tmp_path)
    (tmp_path / "LOCK").unlink()
    renew_data_dir_lock(lock, tmp_path)
    with pytest.raises(BlockingIOError):
        lock_only_the_file(tmp_path)
    lock.release()


def test_lock_renewal_fails_if_replaced_lock_file_is_held_elsewhere(tmp_path: Path) -> None:
    lock = lock_data_dir(OsFileSystem(), tmp_path)
    (tmp_path / "LOCK").unlink()
    with lock_only_the_file(tmp_path), pytest.raises(FatalNodeError, match="in use"):
        renew_data_dir_lock(lock, tmp_path)
    lock.release()


def test_lock_stays_held_after_transient_stat_error_during_renewal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = lock_data_dir(OsFileSystem(), tmp_path)
    real_stat = os.stat

    def stale(file: Path | int) -> os.stat_result:
        if file == tmp_path / "LOCK":
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        return real_stat(file)

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", stale)
        renew_data_dir_lock(lock, tmp_path)
    with pytest.raises(BlockingIOError), (tmp_path / "LOCK").open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    lock.release()


def test_renewal_does_not_reacquire_released_lock(tmp_path: Path) -> None:
    lock = lock_data_dir(OsFileSystem(), tmp_path)
    lock.release()
    renew_data_dir_lock(lock, tmp_path)
    lock_data_dir(OsFileSystem(), tmp_path).release()


def test_lock_is_exclusive_on_file_system_that_cannot_lock_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flock = fcntl.flock

    def only_files(fd: int, operation: int) -> None:
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        flock(fd, operation)

    monkeypatch.setattr(fcntl, "flock", only_files)
    lock = lock_data_dir(OsFileSystem(), tmp_path)
    assert "in use" in str(lock_error(tmp_path))
    lock.release()


def test_data_dir_path_at_or_below_regular_file_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "data"
    path.write_text("")
    assert "Not a directory" in str(lock_error(path))
    assert "Not a directory" in str(lock_error(path / "below"))


class PermissionDeniedFiles(FaultyFileSystem):
    def lock(self, path: Path) -> SimFileLock:
        raise PermissionError(13, "Permission denied", str(path))


def test_permission_error_names_lock_file_and_user_id(tmp_path: Path) -> None:
    message = str(lock_error(tmp_path, PermissionDeniedFiles()))
    assert f"{tmp_path / 'LOCK'}: permission denied for user {os.geteuid()}" in message


@pytest.mark.skipif(os.geteuid() == 0, reason="Not applicable: root may do anything")
def test_read_only_data_dir_is_rejected_with_permission_denied(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir(mode=0o500)
    assert "permission denied" in str(lock_error(tmp_path / "data"))
