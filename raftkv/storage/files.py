"""The file system interface: the log and the snapshots access the disk only through ``FileSystem``.

A name is durable only after ``sync_directory``, and appended data only after ``sync``. Errors are plain
``OSError``. After a failed ``append`` or ``sync`` the state of the file is unknown, and it is never retried
("Can applications recover from fsync failures?", ATC'20).
"""

from __future__ import annotations

import errno
from pathlib import Path
from typing import NamedTuple, Protocol

_NO_SPACE_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT})


class DiskUsage(NamedTuple):
    """The space on a file system that is available to this user."""

    free_bytes: int
    total_bytes: int


def is_out_of_space(error: BaseException | None) -> bool:
    """Whether ``error``, or one of its causes, says that the disk or a quota is full."""
    while error is not None and not isinstance(error, OSError):
        error = error.__cause__
    return error is not None and error.errno in _NO_SPACE_ERRNOS


class AppendFile(Protocol):
    """An open file that only grows."""

    def append(self, data: bytes) -> None:
        """Appends ``data``.

        NB: after an error, any part of it may have been written. On a full disk, ``rewind`` and retry.
        """
        ...

    def rewind(self, size_bytes: int) -> None:
        """Continue appending at ``size_bytes``, over what follows. The file keeps its size."""
        ...

    def resize(self, file_bytes: int) -> None:
        """Set the size of the file, to no less than its data. It grows by zeros that need no space, and that
        appends overwrite. NB: durable only after ``sync``.
        """
        ...

    def sync(self) -> None:
        """Return when all appended data and the file's size survive a power failure."""
        ...

    def close(self) -> None:
        """Closes the file.

        This also frees space that was allocated in advance, unless the file was resized.
        """
        ...


class ReadableFile(Protocol):
    """An open file that is read sequentially."""

    def read(self, size_bytes: int) -> bytes:
        """Returns the next ``size_bytes`` bytes, or fewer at the end of the file."""
        ...

    def close(self) -> None: ...


class FileLock(Protocol):
    """A lock that is held until ``release`` or the end of the process."""

    def renew(self) -> None:
        """Lock the file and its directory again if they were deleted or replaced. A deleted file is created.
        Any thread may call this. Raises ``LockHeldError`` or ``OSError``.
        """
        ...

    def release(self) -> None: ...


class LockHeldError(Exception):
    """Another process holds the lock. ``owner`` is its pid according to the file, or ""."""

    def __init__(self, owner: str) -> None:
        super().__init__(owner)
        self.owner = owner


class FileSystem(Protocol):
    """The operations that the log and the snapshots need."""

    def make_directory(self, path: Path) -> None:
        """Create ``path`` and its missing parents durably. Does nothing if it exists."""
        ...

    def list_directory(self, directory: Path) -> list[str]:
        """The names in ``directory``, sorted."""
        ...

    def file_id(self, path: Path) -> object | None:
        """What identifies the file or directory at ``path``, or None if there is none. The id of an open file
        differs from that of any file that replaces it.
        """
        ...

    def read(self, path: Path) -> bytes:
        """Returns the content of the whole file."""
        ...

    def open(self, path: Path) -> ReadableFile:
        """Open a file that may be too large to read at once."""
        ...

    def drop_page_cache(self, path: Path) -> None:
        """Have the next read of the file's synced data come from the disk, where the system allows that."""
        ...

    def create(self, path: Path, *, ahead_bytes: int = 0) -> AppendFile:
        """Create an empty file, or empty an existing one. It can be renamed while it is open.

        Up to ``ahead_bytes`` of space may be allocated in advance. NB: if the file is read before it is
        closed, or after a crash, that part has zeros.
        """
        ...

    def rewrite(self, path: Path, data: bytes) -> AppendFile:
        """Overwrite the beginning of the file at ``path`` with ``data``, and continue appending after that.
        This needs no space, and the file doesn't become shorter. NB: durable only after ``sync``.
        """
        ...

    def disk_usage(self, path: Path) -> DiskUsage:
        """The space on the file system of ``path``."""
        ...

    def size_bytes(self, path: Path) -> int:
        """The size of a file."""
        ...

    def allocate(self, path: Path, size_bytes: int) -> None:
        """Create a file at ``path`` that occupies ``size_bytes`` on the disk, with any content."""
        ...

    def rename(self, old: Path, new: Path) -> None:
        """Atomically rename a file, replacing ``new``. Durable only after ``sync_directory``."""
        ...

    def unlink(self, path: Path) -> None: ...

    def sync_directory(self, path: Path) -> None:
        """Return when all created, renamed and removed names in ``path`` survive a power failure."""
        ...

    def lock(self, path: Path) -> FileLock:
        """Take the exclusive lock on the file ``path`` and on its directory, without waiting. Raises
        ``LockHeldError``.
        """
        ...

    def random_bytes(self, size_bytes: int) -> bytes:
        """Unpredictable bytes. Part of this interface so that a simulator can choose them."""
        ...
