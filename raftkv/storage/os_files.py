"""The real file system behind ``storage.files.Files``: appends, syncs and locks.

This module must stay light: commands that read and write backups import it without a node.
"""

from __future__ import annotations

import fcntl
import os
import sys
from contextlib import suppress
from pathlib import Path

from raftkv.storage.files import LockHeldError, ReadFile, Space, is_out_of_space

_SMALL_BYTES = 16 << 10  # for larger appends, writing each block twice would cost more than it saves
_ZEROED_BYTES = 128 << 10


def _sync(fd: int) -> None:
    if sys.platform == "darwin":
        # NB: on macOS, fsync doesn't flush the drive's own cache; this does.
        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
    else:
        os.fdatasync(fd)  # also flushes a changed size, but no timestamps


class OsAppendFile:
    """A file descriptor without a buffer: ``append`` passes all data to the kernel.

    With ``ahead_bytes``, blocks and file size are allocated before the data is written. A sync is twice as
    fast if it doesn't have to make them durable, too. NB: the first write to an allocated block still changes
    metadata on ext4. So small appends go to blocks that were filled with zeros.
    """

    __slots__ = ("_ahead_bytes", "_fd", "_file_bytes", "_size_bytes", "_zeroed_bytes")

    def __init__(self, path: Path, ahead_bytes: int = 0, *, is_new: bool = True) -> None:
        flags = os.O_CREAT | os.O_TRUNC if is_new else 0
        self._fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC | flags, 0o600)
        self._ahead_bytes = ahead_bytes if hasattr(os, "posix_fallocate") else 0
        self._size_bytes = 0  # appended data
        self._file_bytes = 0
        self._zeroed_bytes = 0  # the end of the zeros

    def append(self, data: bytes) -> None:
        end = self._size_bytes + len(data)
        if self._ahead_bytes and end > self._file_bytes:
            self._reserve(end + self._ahead_bytes)
        written = os.write(self._fd, data)
        while written < len(data):  # a short write: Linux writes at most 2 GiB, or the disk is full
            written += os.write(self._fd, memoryview(data)[written:])
        self._size_bytes = end
        if self._ahead_bytes and end > self._zeroed_bytes and len(data) <= _SMALL_BYTES:
            self._zeroed_bytes = min(end + _ZEROED_BYTES, self._file_bytes)
            try:
                os.pwrite(self._fd, bytes(self._zeroed_bytes - end), end)
            except OSError as error:
                if not is_out_of_space(error):
                    raise

    def cut(self, size_bytes: int) -> None:
        os.ftruncate(self._fd, size_bytes)
        os.lseek(self._fd, size_bytes, os.SEEK_SET)
        self._size_bytes = self._file_bytes = self._zeroed_bytes = size_bytes

    def sync(self) -> None:
        _sync(self._fd)

    def close(self) -> None:
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            if self._file_bytes > self._size_bytes:
                with suppress(OSError):  # then the zeros stay
                    os.ftruncate(fd, self._size_bytes)
            os.close(fd)

    def _reserve(self, file_bytes: int) -> None:
        try:
            os.posix_fallocate(self._fd, self._size_bytes, file_bytes - self._size_bytes)
            self._file_bytes = file_bytes
        except OSError:  # not supported, or the disk is nearly full: the write will show
            self._ahead_bytes = 0
            with suppress(OSError):  # a part may have been allocated
                os.ftruncate(self._fd, self._size_bytes)


class OsLock:
    """A ``flock``, which the kernel releases when the process ends for any reason."""

    __slots__ = ("_fd",)

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self._sign()
        except BlockingIOError:
            owner = os.pread(self._fd, 32, 0).decode(errors="replace").strip()
            self.release()
            raise LockHeldError(owner) from None
        except OSError:
            self.release()
            raise

    def _sign(self) -> None:
        """Write the pid into the file. NB: on a full disk the lock is held without it."""
        try:
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, b"%d\n" % os.getpid(), 0)
        except OSError as error:
            if not is_out_of_space(error):
                raise

    def release(self) -> None:
        # NB: the file stays. If it were removed, two processes could lock two files with the same name.
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            os.close(fd)


class OsFiles:
    """The real file system."""

    def make_directory(self, path: Path) -> None:
        missing = [p for p in (path, *path.parents) if not p.exists()]
        for directory in reversed(missing):
            directory.mkdir(mode=0o700, exist_ok=True)
            self.sync_directory(directory.parent)
        if not path.is_dir():
            raise NotADirectoryError(20, "Not a directory", str(path))

    def names(self, directory: Path) -> list[str]:
        return sorted(os.listdir(directory))  # noqa: PTH208 - names are wanted, not paths

    def read(self, path: Path) -> bytes:
        return path.read_bytes()

    def open(self, path: Path) -> ReadFile:
        return path.open("rb")

    def create(self, path: Path, *, ahead_bytes: int = 0) -> OsAppendFile:
        return OsAppendFile(path, ahead_bytes)

    def rewrite(self, path: Path, data: bytes) -> OsAppendFile:
        file = OsAppendFile(path, is_new=False)
        try:
            file.append(data)
            file.cut(len(data))
        except OSError:
            file.close()
            raise
        return file

    def space(self, path: Path) -> Space:
        found = os.statvfs(path)
        return Space(found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize)

    def allocate(self, path: Path, size_bytes: int) -> None:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            if hasattr(os, "posix_fallocate"):
                os.posix_fallocate(fd, 0, size_bytes)
            else:
                os.pwrite(fd, bytes(size_bytes), 0)
        finally:
            os.close(fd)

    def rename(self, old: Path, new: Path) -> None:
        old.rename(new)

    def unlink(self, path: Path) -> None:
        path.unlink()

    def sync_directory(self, path: Path) -> None:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def lock(self, path: Path) -> OsLock:
        return OsLock(path)

    def random_bytes(self, size_bytes: int) -> bytes:
        return os.urandom(size_bytes)
