"""A node's data directory: creates and locks it before anything in it is read. Only one process can use it at
a time. The locks on the directory and on ``LOCK`` end with the process, so a crash leaves nothing to remove.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

from raftkv.errors import FatalNodeError
from raftkv.storage.files import FileLock, FileSystem, LockHeldError, is_out_of_space
from raftkv.storage.segment import EXIT_UNUSABLE, disk_failure_error

_RESERVE_NAME = re.compile(r"RESERVE\.\d+")
# The reserve takes at most 1/32 of the disk.
_MAX_DISK_SHARE = 32
# The whole reserve takes at most this many bytes.
_MAX_BYTES = 32 << 20
_RESERVE_FILES = 8
_MIN_FILE_BYTES = 8192
# A start may write this much besides the log.
_STARTUP_BYTES = 64 << 10


class DiskSpaceReserve:
    """Files that reserve disk space for when the disk is full: for starts, votes, deletes and the snapshot
    after them. Usable from any thread, as it has no state in memory. Disk errors are ignored.
    """

    def __init__(self, files: FileSystem, directory: Path) -> None:
        self._files = files
        self._directory = directory

    def allocate(self) -> None:
        """Create missing or incomplete files, unless the disk is short of space."""
        with suppress(OSError):
            space = self._files.disk_usage(self._directory)
            wanted_bytes = min(_MAX_BYTES, space.total_bytes // _MAX_DISK_SHARE)
            piece_bytes = max(_MIN_FILE_BYTES, wanted_bytes // _RESERVE_FILES)
            held = self._list_files()
            if space.free_bytes > 2 * wanted_bytes:
                for number in range(wanted_bytes // piece_bytes):
                    path = self._directory / f"RESERVE.{number}"
                    if path.name not in held or self._files.size_bytes(path) < piece_bytes:
                        self._files.allocate(path, piece_bytes)

    def file_sizes(self) -> list[int]:
        """Return the size of each file in bytes, beginning with the file that is released last."""
        sizes: list[int] = []

        # Another thread may release files meanwhile, from the end of this list.
        with suppress(OSError):
            for name in self._list_files():
                sizes.append(self._files.size_bytes(self._directory / name))
        return sizes

    def release(self, keep: int = 0) -> bool:
        """Remove one file of the reserve if there are more than ``keep``, and return whether it did. Other
        programs may take its space.
        """
        with suppress(OSError):
            for name in self._list_files()[keep:][-1:]:
                self._files.unlink(self._directory / name)
                return True
        return False

    def ensure_startup_space(self) -> None:
        """Ensure that there is space for the small files that a start writes."""
        with suppress(OSError):
            if self._files.disk_usage(self._directory).free_bytes < _STARTUP_BYTES:
                self.release()

    def _list_files(self) -> list[str]:
        return [name for name in self._files.list_directory(self._directory) if _RESERVE_NAME.fullmatch(name)]


LOCK_NAME = "LOCK"


def lock_data_dir(files: FileSystem, path: Path) -> FileLock:
    """Create ``path`` if it doesn't exist, and lock it. Raises ``FatalNodeError`` (73)."""
    try:
        files.make_directory(path)
        # Fail now if the directory can't be listed. Otherwise it would look empty.
        files.list_directory(path)
        lock = files.lock(path / LOCK_NAME)
        DiskSpaceReserve(files, path).ensure_startup_space()
        return lock
    except LockHeldError as held:
        raise _directory_in_use_error(path, held) from None
    except PermissionError as error:
        raise FatalNodeError(
            f"{error.filename or path}: permission denied for user {os.geteuid()}; the data directory "
            f"{path} and its files must belong to the user that runs the node",
            EXIT_UNUSABLE,
        ) from error
    except OSError as error:
        if is_out_of_space(error):
            raise disk_failure_error(
                path, "creating the data directory", error, "the node doesn't start"
            ) from error
        raise FatalNodeError(
            f"{path}: can't be used as data directory: {error.strerror or error}", EXIT_UNUSABLE
        ) from error


def renew_data_dir_lock(lock: FileLock, path: Path) -> None:
    """Renew the lock on the data directory ``path``, whose ``LOCK`` may have been deleted. Raises
    ``FatalNodeError`` (73) if another process was faster, or ``OSError``.
    """
    try:
        lock.renew()
    except LockHeldError as held:
        raise _directory_in_use_error(path, held) from None


def _directory_in_use_error(path: Path, held: LockHeldError) -> FatalNodeError:
    owner = f"process {held.owner}" if held.owner else "another process"
    return FatalNodeError(
        f"{path}: this data directory is in use by {owner}; stop it first, or give this node its own "
        f"--data-dir. Deleting {LOCK_NAME} doesn't help: a lock ends with its process",
        EXIT_UNUSABLE,
    )
