"""A simulated server's history archive, with fault injection.

The archive is a real file in a temporary directory, because SQLite does its own I/O. A crash preserves
exactly the committed transactions, because a real archive syncs each transaction, and a call in a simulated
thread is never interrupted.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import apsw

from raftkv.archive.file import ArchiveFile
from raftkv.server.history import ARCHIVE_NAME
from raftkv.sim.world.files import SimFileSystem

# A commit needs this much free space on the server's simulated disk, for its journal.
_JOURNAL_BYTES = 20_000


class ArchiveContentsSummary(NamedTuple):
    """A summary of the history that clients can read from an archive."""

    # The archive's history starts after this revision.
    after_revision: int
    # The (revision, key) of every change that isn't in a gap (a part of the history that was removed).
    changes: set[tuple[int, bytes]]
    # The highest revision up to which the history of a hot key or a large prefix was evicted, or 0.
    last_trimmed_revision: int
    size_bytes: int

    def is_complete_after(self, revision: int) -> bool:
        """Return whether the history reaches back to ``revision``, and no later change was trimmed."""
        return max(self.after_revision, self.last_trimmed_revision) <= revision


class _FaultyArchiveFile(ArchiveFile):
    """A real ``ArchiveFile`` that raises the errors currently injected into its ``SimArchiveStorage``."""

    def __init__(self, path: Path, cluster_id: str, storage: SimArchiveStorage) -> None:
        super().__init__(path, cluster_id, uses_fsync=False)
        self._storage = storage
        # A simulated history is far too short to fill the index's memory.
        self.max_index_memory_bytes = 0
        # Nor does it have thousands of hot keys.
        self.max_uncrowded_keys = 2
        self.max_pending_bytes = storage.max_pending_bytes or self.max_pending_bytes

    @property
    def db(self) -> apsw.Connection:
        if self._storage.injected_error is not None:
            raise self._storage.injected_error()
        return super().db

    @contextmanager
    def transaction(self) -> Iterator[None]:
        with super().transaction():
            yield
            is_disk_full = self._storage.files.errno_if_disk_full(_JOURNAL_BYTES) != 0
            if is_disk_full:
                raise apsw.FullError


class SimArchiveStorage:
    """An archive's lazily created directory, and its injected faults. Call ``delete`` after the run."""

    def __init__(self, files: SimFileSystem) -> None:
        """``files`` is the server's disk. The archive uses no space on it, but can't commit if it is full."""
        self.files = files
        self._directory: TemporaryDirectory[str] | None = None
        self._file: ArchiveFile | None = None

        # Lowers the memory limit for unwritten changes, so that a simulated flood reaches it.
        self.max_pending_bytes: int | None = None

        # Extra delay before the archive's thread wakes up from idle to run a call.
        self.wakeup_delay_ms = 0.0

        # If set, every access to the file raises an error of this type.
        self.injected_error: type[Exception] | None = None

        # Whether the file has been corrupted at any time since its creation.
        self.was_corrupted = False

    def open(self, cluster_id: str) -> ArchiveFile:
        """Open the file for a new process."""
        self._directory = self._directory or TemporaryDirectory(prefix="raftkv-simulated-")
        self._file = _FaultyArchiveFile(Path(self._directory.name, ARCHIVE_NAME), cluster_id, self)
        return self._file

    def close_file(self) -> None:
        """Close the file. A node that is still running reopens it, with an empty cache."""
        if self._file is not None:
            self._file.close()

    def close_and_read(self) -> bytes:
        """Close the file and return its bytes, or b"" if there is no file.

        Closing merges the journal into the file, so the bytes include all committed data.
        """
        self.close_file()
        return self._file.path.read_bytes() if self._file is not None and self._file.path.exists() else b""

    def summarize_contents(self) -> ArchiveContentsSummary | None:
        """Return a summary of the file's contents, or None if the file can't be read."""
        if self._file is None or not self.close_and_read():
            return None
        state = self._file.state
        after_revision = state.current_span.after_revision
        try:
            with closing(
                apsw.Connection(str(self._file.path), flags=apsw.SQLITE_OPEN_READONLY)
            ) as connection:
                query = "SELECT revision, key FROM changes WHERE revision > ?"
                rows: list[Any] = list(connection.execute(query, [after_revision]))
                key_gaps: list[Any] = list(connection.execute("SELECT key, revision, is_purged FROM gaps"))
        except apsw.Error:
            return None
        # A gap hides the changes up to its revision, either of one key or of a range of keys.
        gap_end_by_key = {key: revision for key, revision, _ in key_gaps}
        changes = {
            (revision, key)
            for revision, key in rows
            if revision > gap_end_by_key.get(key, 0)
            and not any(gap.contains_key(key) and revision <= gap.until_revision for gap in state.range_gaps)
        }
        last_trimmed_revision = max(
            (revision for _, revision, is_purged in key_gaps if not is_purged), default=0
        )
        if state.complete_span != state.current_span:
            last_trimmed_revision = max(last_trimmed_revision, state.complete_span.after_revision)
        return ArchiveContentsSummary(after_revision, changes, last_trimmed_revision, self._file.size_bytes)

    def has_key_gaps(self) -> bool:
        return self._file is not None and bool(self._file.query_key_gaps("revision > ?", 0))

    def write_corrupted_data(self, data: bytes) -> None:
        """Overwrite the file with ``data``, a corrupted copy of what ``close_and_read`` just returned."""
        assert self._file is not None
        self._file.path.write_bytes(data)
        self.was_corrupted = True

    def delete(self) -> None:
        self.close_file()
        if self._directory is not None:
            self._directory.cleanup()
        self._directory = None
        self._file = None
        self.was_corrupted = False
