"""Writes the objects of a continuous backup to a directory, but never to a bare mount point.

obstore isn't used for this: it creates missing directories, and doesn't wait for the disk.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from raftkv.backup.errors import BackupError
from raftkv.backup.file_systems import lacks_hard_links, require_file_locks, sync_open_directory

_CONFIGURED_MOUNTS = Path("/etc/fstab")
_MOUNTS = Path("/proc/self/mounts")


class BackupDirectory:
    """Creates files durably in a directory whose disk may be unmounted at any time.

    All methods raise ``OSError``, and ``BackupError`` if the directory is gone.
    """

    def __init__(self, path: Path, marker: str) -> None:
        """``marker`` names a file by which the directory is recognized after it was mounted again."""
        self._path = path
        self._marker = marker
        self._known_stat = path.stat()

    def check_available(self) -> None:
        with self._open_descriptor():
            pass

    def create_file(self, name: str, data: bytes) -> bool:
        """Store a file durably. Returns False if it exists."""
        # obstore's listings skip names of this form.
        temporary = f"{name}#{secrets.randbits(48)}"
        with self._open_descriptor() as directory:
            try:
                with open(temporary, "xb", opener=partial(os.open, mode=0o600, dir_fd=directory)) as file:
                    file.write(data)
                    file.flush()
                    os.fsync(file.fileno())
                self._link_or_rename(directory, temporary, name)
            except FileExistsError:
                return False
            finally:
                with suppress(FileNotFoundError):
                    os.unlink(temporary, dir_fd=directory)
            sync_open_directory(directory)
        return True

    def _link_or_rename(self, directory: int, temporary: str, name: str) -> None:
        """Give a complete file its name, in one step. Raises ``FileExistsError`` if the name is taken."""
        try:
            os.link(temporary, name, src_dir_fd=directory, dst_dir_fd=directory)
        except OSError as error:
            if not lacks_hard_links(error):
                raise
            import fcntl  # noqa: PLC0415 - restores import this module also on Windows

            # A rename would replace a file, so writers take turns. Closing the descriptor ends the lock.
            with require_file_locks(self._path):
                fcntl.flock(directory, fcntl.LOCK_EX)

            # NB: os.access would take any error of the disk to mean that the name is free.
            with suppress(FileNotFoundError):
                os.stat(name, dir_fd=directory)
                raise FileExistsError(name) from None
            os.rename(temporary, name, src_dir_fd=directory, dst_dir_fd=directory)

    @contextmanager
    def _open_descriptor(self) -> Iterator[int]:
        """Yield a descriptor of the directory. It isn't kept open, because that would prevent an unmount."""
        gone = BackupError(
            f"{self._path} is gone, or its disk isn't mounted. Mount the disk again. If you have deleted the "
            "directory, restart this command"
        )
        try:
            directory = os.open(self._path, os.O_RDONLY | os.O_DIRECTORY)
        except FileNotFoundError:
            raise gone from None
        try:
            found = os.fstat(directory)
            if not os.path.samestat(found, self._known_stat):
                if not os.access(self._marker, os.F_OK, dir_fd=directory):
                    raise gone
                self._known_stat = found
            yield directory
        finally:
            os.close(directory)


def check_mounted(path: Path) -> None:
    """Raise ``BackupError`` if ``path`` belongs on a disk that /etc/fstab lists, but that isn't mounted."""
    if mounted := _read_mount_points(_MOUNTS):
        for point in _read_mount_points(_CONFIGURED_MOUNTS) - mounted:
            if path.resolve().is_relative_to(point):
                raise BackupError(f"{path} can't be used, because {point} isn't mounted. Mount it first")


def _read_mount_points(table: Path) -> set[Path]:
    try:
        rows = [line.split() for line in table.read_text(errors="replace").splitlines()]
    except OSError:
        return set()
    points = (row[1] for row in rows if len(row) > 1 and not row[0].startswith("#"))
    return {Path(each.replace(r"\040", " ")) for each in points if each.startswith("/")}
