"""Creating and locking a node's data directory, and reserving disk space in it.

The directory is locked before any file in it is read, so that only one process uses it at a time. The locks
on the directory and on its ``LOCK`` file are released when the process exits, so a crash leaves no stale
lock.
"""

import os
import re
from contextlib import suppress
from pathlib import Path

from raftkv.base.exit_codes import EXIT_UNUSABLE
from raftkv.errors import FatalNodeError
from raftkv.storage.files import FileLock, FileSystem, LockHeldError, is_out_of_space
from raftkv.storage.segment import make_disk_failure_error

_RESERVE_NAME = re.compile(r"RESERVE\.\d+")
# The reserve takes at most 1/32 of the disk.
_DISK_SHARE_DIVISOR = 32
_MAX_RESERVE_BYTES = 32 << 20
# The reserve is split into several files, so that it can be released in steps.
_MAX_RESERVE_FILES = 8
_RESERVE_FILES = tuple(Path(f"RESERVE.{number}") for number in range(_MAX_RESERVE_FILES))
_MIN_FILE_BYTES = 8192
# Space that startup may need for files other than the log.
_STARTUP_BYTES = 64 << 10


class DiskSpaceReserve:
    """Placeholder files that can be deleted to free space when the disk is full.

    The space lets the node start, vote, delete keys, and then write a snapshot. The class is thread-safe
    because it keeps no state in memory. Disk errors are ignored.
    """

    def __init__(self, files: FileSystem, directory: Path) -> None:
        self._files = files
        self._directory = directory

    def allocate(self) -> None:
        """Allocate any missing or incomplete reserve files, unless the disk is low on space."""
        with suppress(OSError):
            usage = self._files.disk_usage(self._directory)
            reserve_bytes = min(_MAX_RESERVE_BYTES, usage.total_bytes // _DISK_SHARE_DIVISOR)
            file_bytes = max(_MIN_FILE_BYTES, reserve_bytes // _MAX_RESERVE_FILES)
            existing_names = self._list_files()
            # Allocate only if more than the reserve's own size would remain free.
            if usage.free_bytes > 2 * reserve_bytes:
                for file in _RESERVE_FILES[: reserve_bytes // file_bytes]:
                    path = self._directory / file
                    if path.name not in existing_names or self._files.size_bytes(path) < file_bytes:
                        self._files.allocate(path, file_bytes)

    def file_sizes(self) -> list[int]:
        """Return the size of each file in bytes, beginning with the file that is released last."""
        sizes: list[int] = []

        # Another thread may delete files concurrently, but only from the end of the list.
        with suppress(OSError):
            for name in self._list_files():
                sizes.append(self._files.size_bytes(self._directory / name))
        return sizes

    def release_one_file(self, keep: int = 0) -> bool:
        """Delete the last reserve file if more than ``keep`` remain, and return whether one was deleted.

        Other programs may take the freed space.
        """
        with suppress(OSError):
            releasable = self._list_files()[keep:]
            if releasable:
                self._files.unlink(self._directory / releasable[-1])
                return True
        return False

    def release_for_startup_if_needed(self) -> None:
        """Release a reserve file if there is too little space for the small files written at startup."""
        with suppress(OSError):
            if self._files.disk_usage(self._directory).free_bytes < _STARTUP_BYTES:
                self.release_one_file()

    def _list_files(self) -> list[str]:
        return [name for name in self._files.list_directory(self._directory) if _RESERVE_NAME.fullmatch(name)]


LOCK_NAME = "LOCK"


def lock_data_dir(files: FileSystem, path: Path) -> FileLock:
    """Create the directory ``path`` if needed, lock it, and free reserved space if startup needs it.

    Raises ``FatalNodeError`` with ``EXIT_UNUSABLE`` on failure.
    """
    try:
        files.make_directory(path)
        # Fail now if the directory can't be listed. Otherwise it would look empty.
        files.list_directory(path)
        lock = files.lock(path / LOCK_NAME)
        DiskSpaceReserve(files, path).release_for_startup_if_needed()
        return lock
    except LockHeldError as error:
        raise _directory_in_use_error(path, error) from None
    except PermissionError as error:
        raise FatalNodeError(
            f"{error.filename or path}: permission denied for user {os.geteuid()}; the data directory "
            f"{path} and its files must belong to the user that runs the node",
            EXIT_UNUSABLE,
        ) from error
    except OSError as error:
        if is_out_of_space(error):
            raise make_disk_failure_error(
                path, "creating the data directory", error, "the node doesn't start"
            ) from error
        raise FatalNodeError(
            f"{path}: can't be used as data directory: {error.strerror or error}", EXIT_UNUSABLE
        ) from error


def renew_data_dir_lock(lock: FileLock, path: Path) -> None:
    """Reacquire the lock on the data directory ``path`` if its ``LOCK`` file was deleted or replaced.

    Raises ``FatalNodeError`` if another process has taken the lock, or ``OSError``.
    """
    try:
        lock.reacquire_if_replaced()
    except LockHeldError as error:
        raise _directory_in_use_error(path, error) from None


def _directory_in_use_error(path: Path, error: LockHeldError) -> FatalNodeError:
    owner = f"process {error.owner_pid}" if error.owner_pid else "another process"
    return FatalNodeError(
        f"{path}: this data directory is in use by {owner}; stop it first, or give this node its own "
        f"--data-dir. Deleting {LOCK_NAME} doesn't help: the lock is held until that process exits",
        EXIT_UNUSABLE,
    )
