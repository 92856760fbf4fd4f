"""What the file system of a backup may lack. Removable disks and network shares often lack something."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftkv.backup.errors import BackupError

_UNSUPPORTED_ERRNOS = frozenset({errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP})


def lacks_hard_links(error: OSError) -> bool:
    """Return whether ``os.link`` has failed for that reason. Linux reports EPERM on FAT and exFAT."""
    return error.errno in {*_UNSUPPORTED_ERRNOS, errno.EPERM}


@contextmanager
def require_file_locks(directory: Path) -> Iterator[None]:
    """Raise ``BackupError`` if ``flock`` fails within the block, because the file system has no locks."""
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
    """Like ``sync_open_directory``. It does nothing on Windows, which can't open a directory."""
    if not hasattr(os, "O_DIRECTORY"):
        return
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_open_directory(directory)
    finally:
        os.close(directory)


def sync_open_directory(directory: int) -> None:
    """Make the names in a directory durable, if its file system can be asked to. Raises ``OSError``."""
    try:
        os.fsync(directory)
    except OSError as error:
        if error.errno not in {*_UNSUPPORTED_ERRNOS, errno.EINVAL}:
            raise
