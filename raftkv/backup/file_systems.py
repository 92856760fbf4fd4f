"""Handling of file systems without hard links, file locks or directory fsync.

Backups may be stored on removable disks and network shares, which often lack some of these features.
"""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftkv.backup.errors import BackupError
from raftkv.base.fsync import fsync_to_drive

_UNSUPPORTED_ERRNOS = frozenset({errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP})


def is_hard_link_unsupported(error: OSError) -> bool:
    """Return whether an ``os.link`` error means that hard links are unsupported.

    On FAT and exFAT, Linux reports this as EPERM.
    """
    return error.errno in {*_UNSUPPORTED_ERRNOS, errno.EPERM}


@contextmanager
def translate_flock_unsupported_error(directory: Path) -> Iterator[None]:
    """Raise ``BackupError`` if ``flock`` fails in the block because the file system doesn't support it."""
    try:
        yield
    except OSError as error:
        if error.errno not in {*_UNSUPPORTED_ERRNOS, errno.ENOLCK}:
            raise
        raise BackupError(
            f"{directory} can't be used, because its file system has no file locks (flock). Mount it with "
            "locks, or use another file system"
        ) from error


def sync_directory(path: Path) -> None:
    """Fsync the directory at ``path``, if supported. A no-op on Windows, which can't open directories."""
    if not hasattr(os, "O_DIRECTORY"):
        return
    dir_fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_directory_fd(dir_fd)
    finally:
        os.close(dir_fd)


def sync_directory_fd(dir_fd: int) -> None:
    """Make a directory's entries durable, if the file system supports that. Raises ``OSError``."""
    try:
        fsync_to_drive(dir_fd)
    except OSError as error:
        if error.errno not in {*_UNSUPPORTED_ERRNOS, errno.EINVAL}:
            raise
