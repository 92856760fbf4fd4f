"""A server's archive: a real file in a temporary directory, because SQLite does its own I/O.

The archive syncs each transaction, and a call in a simulated thread is never interrupted. So a crash keeps
exactly what was committed.
"""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

from raftkv.archive.file import ArchiveFile
from raftkv.server.monitors.history import ARCHIVE_NAME


class ArchiveDisk:
    """The directory is created when it is first needed. Call ``delete`` when the run is over."""

    def __init__(self) -> None:
        self._directory: TemporaryDirectory[str] | None = None
        self._file: ArchiveFile | None = None
        self.slow_ms = 0.0  # until its idle thread begins a call
        self.is_damaged = False  # since it was created

    def open(self, cluster_id: str) -> ArchiveFile:
        """The file of a new process."""
        self._directory = self._directory or TemporaryDirectory(prefix="raftkv-simulated-")
        self._file = ArchiveFile(Path(self._directory.name, ARCHIVE_NAME), cluster_id, syncs=False)
        return self._file

    def release(self) -> None:
        """Close the file. A node that is still running opens it again, with an empty cache."""
        if self._file is not None:
            self._file.close()

    def read(self) -> bytes:
        """The bytes of the file, including what was in its journal. Empty if there is no file."""
        self.release()
        return self._file.path.read_bytes() if self._file is not None and self._file.path.exists() else b""

    def damage(self, data: bytes) -> None:
        """Replace the bytes that ``read`` has just returned."""
        assert self._file is not None
        self._file.path.write_bytes(data)
        self.is_damaged = True

    def delete(self) -> None:
        self.release()
        if self._directory is not None:
            self._directory.cleanup()
        self._directory, self._file, self.is_damaged = None, None, False
