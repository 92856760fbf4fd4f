"""A server's archive: a real file in a temporary directory, because SQLite does its own I/O.

The archive syncs each transaction, and a call in a simulated thread is never interrupted. So a crash keeps
exactly what was committed.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import apsw

from raftkv.archive.file import ArchiveFile
from raftkv.server.monitors.history import ARCHIVE_NAME
from raftkv.sim.world.files import SimFileSystem

# A commit needs this much free space on the server's simulated disk, for its journal.
_JOURNAL_BYTES = 20_000


class ArchiveContents(NamedTuple):
    """What clients can read from an archive."""

    # The file has changes after this revision.
    after_revision: int
    # These are the revisions and the keys of the changes that are in no gap.
    changes: set[tuple[int, bytes]]
    # This is the last revision of which a key was thinned out, or 0.
    thinned_revision: int
    size_bytes: int

    def is_complete_after(self, revision: int) -> bool:
        return max(self.after_revision, self.thinned_revision) <= revision


class _FaultyArchiveFile(ArchiveFile):
    """The real file, with the errors that its disk has at the moment."""

    def __init__(self, path: Path, cluster_id: str, disk: ArchiveDisk) -> None:
        super().__init__(path, cluster_id, syncs=False)
        self._disk = disk

    @property
    def _db(self) -> apsw.Connection:
        if self._disk.error is not None:
            raise self._disk.error()
        return super()._db

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        with super()._transaction():
            yield
            if self._disk.files.get_space_errno(_JOURNAL_BYTES):
                raise apsw.FullError


class ArchiveDisk:
    """The directory of an archive, which is created when first needed. Call ``delete`` after the run."""

    def __init__(self, files: SimFileSystem) -> None:
        """``files`` is the server's disk. The archive takes none of its space, but fails if it is full."""
        self.files = files
        self._directory: TemporaryDirectory[str] | None = None
        self._file: ArchiveFile | None = None

        # When the archive's thread is idle, it begins a call after this delay.
        self.slow_ms = 0.0

        # Each use of the file raises this error.
        self.error: type[Exception] | None = None

        # The file was damaged at some time since its creation.
        self.is_corrupt = False

    def open(self, cluster_id: str) -> ArchiveFile:
        """Opens the file for a new process."""
        self._directory = self._directory or TemporaryDirectory(prefix="raftkv-simulated-")
        self._file = _FaultyArchiveFile(Path(self._directory.name, ARCHIVE_NAME), cluster_id, self)
        return self._file

    def close_file(self) -> None:
        """Closes the file. A node that is still running opens it again, with an empty cache."""
        if self._file is not None:
            self._file.close()

    def read(self) -> bytes:
        """Returns the bytes of the file, including what was in its journal, or b"" if there is no file."""
        self.close_file()
        return self._file.path.read_bytes() if self._file is not None and self._file.path.exists() else b""

    def read_contents(self) -> ArchiveContents | None:
        """Returns what the file has, or None if it can't be read."""
        if self._file is None or not self.read():
            return None
        state = self._file.state
        after = state.span.after
        try:
            with closing(apsw.Connection(str(self._file.path), flags=apsw.SQLITE_OPEN_READONLY)) as sql:
                query = "SELECT revision, key FROM changes WHERE revision > ?"
                rows: list[Any] = list(sql.execute(query, [after]))
                gaps: list[Any] = list(sql.execute("SELECT key, revision, is_purged FROM gaps"))
        except apsw.Error:
            return None
        ends = {key: at for key, at, _ in gaps}
        changes = {
            (at, key)
            for at, key in rows
            if at > ends.get(key, 0)
            and not any(gap.contains_key(key) and at <= gap.revision for gap in state.range_gaps)
        }
        thinned = max((at for _, at, is_purged in gaps if not is_purged), default=0)
        return ArchiveContents(after, changes, thinned, self._file.size_bytes)

    def corrupt(self, data: bytes) -> None:
        """Replaces the file by ``data``, a damaged copy of what ``read`` has just returned."""
        assert self._file is not None
        self._file.path.write_bytes(data)
        self.is_corrupt = True

    def delete(self) -> None:
        self.close_file()
        if self._directory is not None:
            self._directory.cleanup()
        self._directory = None
        self._file = None
        self.is_corrupt = False
