"""The ``FileSystem`` interface, through which the WAL and snapshots do all their disk access.

A directory entry is durable only after ``sync_directory``, and appended data only after ``sync``. Errors are
raised as plain ``OSError``. A failed ``append`` or ``sync`` leaves the file in an unknown state, so the call
is never simply retried ("Can applications recover from fsync failures?", ATC'20).
"""

import errno
from pathlib import Path
from typing import NamedTuple, Protocol

_NO_SPACE_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT})


class DiskUsage(NamedTuple):
    """A file system's total size, and the free space available to this user."""

    free_bytes: int
    total_bytes: int


def is_out_of_space(error: BaseException | None) -> bool:
    """Return whether ``error`` is, or was caused by, a full disk or an exceeded disk quota."""
    while error is not None and not isinstance(error, OSError):
        error = error.__cause__
    return error is not None and error.errno in _NO_SPACE_ERRNOS


class AppendFile(Protocol):
    """A file that is open for appending."""

    def append(self, data: bytes) -> None:
        """Append ``data``.

        After an error, any part of the data may have been written. If the disk was full, call ``rewind``
        before retrying.
        """
        ...

    def rewind(self, size_bytes: int) -> None:
        """Move the append position back to ``size_bytes``, without changing the file's size."""
        ...

    def resize(self, file_bytes: int) -> None:
        """Set the file's size, which must be at least the size of the appended data.

        The file is extended sparsely, with zeros that use no disk space and that later appends overwrite. The
        new size is durable only after ``sync``.
        """
        ...

    def sync(self) -> None:
        """Block until all appended data and the file's size would survive a power failure."""
        ...

    def close(self) -> None:
        """Close the file, and free any unused preallocated space unless ``resize`` was called."""
        ...


class ReadableFile(Protocol):
    """An open file that is read sequentially."""

    def read(self, size_bytes: int) -> bytes:
        """Return the next ``size_bytes`` bytes, or fewer at the end of the file."""
        ...

    def close(self) -> None: ...


class SeekableFile(ReadableFile, Protocol):
    """An open file that can be read again, even after it has been unlinked."""

    def seek(self, offset: int, /) -> object:
        """Continue reading at ``offset`` bytes from the start."""
        ...


class FileLock(Protocol):
    """A lock that is held until ``release`` is called or the process exits."""

    def reacquire_if_replaced(self) -> None:
        """Lock the file and its directory again if they were deleted or replaced.

        A deleted file is recreated. Safe to call from any thread. Raises ``LockHeldError`` or ``OSError``.
        """
        ...

    def release(self) -> None: ...


class LockHeldError(Exception):
    """Another process holds the lock. ``owner_pid`` is read from the lock file, and is "" if unknown."""

    def __init__(self, owner_pid: str) -> None:
        super().__init__(owner_pid)
        self.owner_pid = owner_pid


class FileSystem(Protocol):
    """The file operations that the WAL and snapshots need."""

    def make_directory(self, path: Path) -> None:
        """Create the directory ``path`` and any missing parents durably. Do nothing if it exists."""
        ...

    def list_directory(self, directory: Path) -> list[str]:
        """Return the names in ``directory``, sorted."""
        ...

    def file_id(self, path: Path) -> object | None:
        """Return an opaque id for the file or directory at ``path``, or None if it doesn't exist.

        As long as a file is open, any file that replaces it has a different id.
        """
        ...

    def read(self, path: Path) -> bytes:
        """Return the file's entire contents."""
        ...

    def open(self, path: Path) -> SeekableFile:
        """Open a file for reading, without loading all of it into memory."""
        ...

    def drop_page_cache(self, path: Path) -> None:
        """Evict the file's synced data from the page cache, if supported, so that reads hit the disk."""
        ...

    def create(self, path: Path, *, preallocate_bytes: int = 0) -> AppendFile:
        """Create an empty file, or truncate an existing one. The file can be renamed while it is open.

        Up to ``preallocate_bytes`` may be preallocated beyond the data. That space reads as trailing zeros
        while the file is open, and after a crash.
        """
        ...

    def open_and_overwrite(self, path: Path, data: bytes) -> AppendFile:
        """Overwrite the start of an existing file with ``data``, and return the open file.

        Appends continue right after ``data``. Overwriting needs no free space, and doesn't truncate the file.
        The data is durable only after ``sync``.
        """
        ...

    def disk_usage(self, path: Path) -> DiskUsage:
        """Return the free and total space of the file system that contains ``path``."""
        ...

    def size_bytes(self, path: Path) -> int:
        """Return the file's size."""
        ...

    def allocate(self, path: Path, size_bytes: int) -> None:
        """Create a file with unspecified contents that occupies ``size_bytes`` of disk space."""
        ...

    def rename(self, old: Path, new: Path) -> None:
        """Atomically rename a file, replacing ``new``. Durable only after ``sync_directory``."""
        ...

    def unlink(self, path: Path) -> None: ...

    def sync_directory(self, path: Path) -> None:
        """Block until all file creations, renames and removals in ``path`` would survive a power failure."""
        ...

    def lock(self, path: Path) -> FileLock:
        """Lock the file ``path`` and its directory exclusively, or raise ``LockHeldError`` immediately."""
        ...

    def random_bytes(self, size_bytes: int) -> bytes:
        """Return unpredictable bytes. Part of this interface so that the simulator can control them."""
        ...
