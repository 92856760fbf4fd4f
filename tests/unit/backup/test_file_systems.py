"""Tests for backups on file systems without hard links, file locks or directory fsync."""

import errno
import fcntl
import os
import stat
import sys
from pathlib import Path
from typing import Any

import pytest

from raftkv.backup import BackupError
from raftkv.backup.continuous.bucket import BackupBucket
from raftkv.backup.download import open_destination
from raftkv.backup.receipts import write_restore_receipt
from raftkv.backup.schedule import run_backup_schedule
from tests.support.backup.files import make_failing_syscall


@pytest.mark.parametrize("number", [errno.EPERM, errno.ENOTSUP, errno.ENOSYS])
def test_create_without_hard_links_renames_under_lock_and_never_overwrites(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    rename = os.rename
    other = os.open(tmp_path, os.O_RDONLY)

    def rename_while_locked(*names: str, **options: Any) -> None:
        with pytest.raises(BlockingIOError):
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        rename(*names, **options)

    monkeypatch.setattr(os, "link", make_failing_syscall(number))
    monkeypatch.setattr(os, "rename", rename_while_locked)
    bucket = BackupBucket.from_url(str(tmp_path))
    bucket.create("one", b"first")
    with pytest.raises(BackupError, match="already exists"):
        bucket.create("one", b"second")
    assert bucket.read("one") == b"first"
    assert list(tmp_path.iterdir()) == [tmp_path / "one"]

    # The lock has been released.
    fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(other)


def test_create_without_hard_links_does_not_overwrite_if_stat_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket = BackupBucket.from_url(str(tmp_path))
    bucket.create("one", b"first")
    with monkeypatch.context() as failing:
        failing.setattr(os, "link", make_failing_syscall(errno.EPERM))
        failing.setattr(os, "stat", make_failing_syscall(errno.EIO))
        failing.setattr(os, "access", lambda *_, **__: False)
        with pytest.raises(BackupError, match=os.strerror(errno.EIO)):
            bucket.create("one", b"second")
    assert bucket.read("one") == b"first"


def test_backup_error_names_missing_file_lock_support(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fcntl, "flock", make_failing_syscall(errno.ENOTSUP))
    unused: Any = pytest.fail
    with pytest.raises(BackupError, match="has no file locks"):
        run_backup_schedule(unused, tmp_path, 1, 1, exit_if_signaled=unused, inform=unused, warn=unused)

    # A continuous backup needs either hard links or locks.
    bucket = BackupBucket.from_url(str(tmp_path))
    bucket.create("one", b"")
    monkeypatch.setattr(os, "link", make_failing_syscall(errno.EPERM))
    with pytest.raises(BackupError, match="has no file locks"):
        bucket.create("two", b"")


@pytest.mark.parametrize("number", [errno.EINVAL, errno.EIO])
@pytest.mark.parametrize("kind", ["single", "continuous", "receipt"])
def test_unsupported_directory_fsync_is_ignored_but_io_error_raises(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, number: int
) -> None:
    def fsync(descriptor: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            make_failing_syscall(number)()

    def write() -> None:
        if kind == "single":
            with open_destination(tmp_path / "one") as sink:
                sink.write(b"content")
        elif kind == "continuous":
            BackupBucket.from_url(str(tmp_path)).create("one", b"content")
        else:
            write_restore_receipt(str(tmp_path), "one")

    monkeypatch.setattr(os, "fsync", fsync)
    if number == errno.EINVAL:
        write()
        assert len(list(tmp_path.iterdir())) == 1
    else:
        with pytest.raises(BackupError, match=os.strerror(number)):
            write()


@pytest.mark.parametrize("number", [None, errno.ENOTSUP, errno.ENOTTY, errno.EIO])
@pytest.mark.parametrize("kind", ["single", "continuous"])
def test_backup_on_macos_flushes_drive_if_file_system_can(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, number: int | None
) -> None:
    calls: list[tuple[str, bool]] = []

    def record(name: str, descriptor: int) -> None:
        calls.append((name, stat.S_ISDIR(os.fstat(descriptor).st_mode)))

    def control(descriptor: int, command: int) -> None:
        assert command == 51
        make_failing_syscall(number)() if number else record("full", descriptor)

    def write() -> None:
        if kind == "single":
            with open_destination(tmp_path / "one") as sink:
                sink.write(b"content")
        else:
            BackupBucket.from_url(str(tmp_path)).create("one", b"content")

    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda descriptor: record("plain", descriptor))
    if number == errno.EIO:
        with pytest.raises(BackupError, match=os.strerror(number)):
            write()
    else:
        write()
        name = "plain" if number else "full"
        assert calls == [(name, False), (name, True)]
