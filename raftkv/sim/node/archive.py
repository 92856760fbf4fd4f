"""A server's archive file: the real SQL, on an SQLite database in memory that outlives the node's processes.

The archive syncs each transaction, and a call in a simulated thread is never interrupted. So a crash keeps
exactly what was committed.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftkv.archive.file import ArchiveFile


class ArchiveDisk:
    """The bytes of the file."""

    def __init__(self) -> None:
        self._data = b""  # while it isn't open
        self._connection: _Connection | None = None

    def connect(self) -> sqlite3.Connection:
        self.release()
        connection = self._connection = sqlite3.connect(":memory:", factory=_Connection)
        connection.disk = self
        if self._data:
            connection.deserialize(self._data)
        return connection

    def read(self) -> bytes:
        if self._connection is not None:
            # SQLite refuses this if the file is empty, or too damaged to have been written.
            with suppress(sqlite3.Error):
                self._data = self._connection.serialize()
        return self._data

    def write(self, data: bytes) -> None:
        """Replace the bytes, also under a running node."""
        self._data = data
        if self._connection is not None:
            self._connection.deserialize(data)

    def release(self) -> None:
        """Close the file, as the end of a process does."""
        if self._connection is not None:
            self.read()
            sqlite3.Connection.close(self._connection)
            self._connection = None

    def delete(self) -> None:
        self.release()
        self._data = b""


class _Connection(sqlite3.Connection):
    disk: ArchiveDisk

    def close(self) -> None:
        self.disk.release()


class SimArchiveFile(ArchiveFile):
    def __init__(self, disk: ArchiveDisk, path: Path, *args: Any) -> None:
        super().__init__(path, *args)
        self._disk = disk

    def _connect(self) -> sqlite3.Connection:
        return self._disk.connect()

    def _delete(self) -> None:
        self._disk.delete()
