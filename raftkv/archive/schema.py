"""The format of the archive's file: its tables, metadata, row checksums, version and migrations.

The table is an undo log: a change stores only the value (with its metadata) that it replaced. For example, a
key is created as "a" at revision 5, set to "b" at 8, and deleted at 12::

    revision  old   is_deletion
    5         NULL  0
    8         "a"   0
    12        "b"   1

Its value at revision 9 is the ``old`` of its next change: "b". ``ChangeRecord`` describes all columns.

Changes expire with age, are evicted to free space, or are purged on request. The file therefore also records
which revisions it covers (``RevisionSpan``), and which keys lack changes within them (``KeyGap``,
``RangeGap``). Missing changes can be backfilled from other members. ``key_index.py`` finds a key's changes.

The old value is stored because reverting a change needs it, and it may predate the archive. Storing the new
one too would write each value twice.
"""

from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from functools import cache
from typing import Any, NamedTuple

import apsw

from raftkv.archive import key_index, range_gaps, sqlite
from raftkv.archive.range_gaps import LAST_KEY
from raftkv.archive.records import ChangeRecord, RangeGap, RevisionSpan
from raftkv.archive.sqlite import CorruptArchiveError
from raftkv.base.checksums import crc32c
from raftkv.base.logs import get_logger

logger = get_logger(__name__)

# Raise this when the format changes, and only then: an earlier release can't use the file after a downgrade.
# Every version keeps it first in the JSON array in the first row of ``state``, for ``check_version``.
FORMAT_VERSION = 4
# Greater than any real position, revision, time or rowid.
INFINITY = 1 << 62
COLUMNS = ", ".join([*ChangeRecord._fields, "checksum"])
COLUMN_COUNT = len(ChangeRecord._fields) + 1
ROW_PLACEHOLDERS = "(?,?,?,?,?,?,?,?,?,?)"  # One for each of ``COLUMNS``.
# File space used by a change, excluding its key and its old value.
ROW_OVERHEAD_BYTES = 100
# Its parts: the other columns, and the entries in the three indexes.
_ROW_HEADER_BYTES = 45
_INDEX_ENTRIES_BYTES = ROW_OVERHEAD_BYTES - _ROW_HEADER_BYTES
ROW_SIZE_SQL = f"(length(key) + ifnull(length(old), 0) + {ROW_OVERHEAD_BYTES})"
IN_RANGE_SQL = "k.key >= ?1 AND k.key < ?2"
# Matches every key, if the parameter is ``LAST_KEY``. Queries of padded entries need bounds on the key,
# because comparing with a bound makes SQLite read the whole entry, and so detect zeroed pages.
ANY_KEY_SQL = "key >= x'' AND key < ?"
# Ends an INSERT into ``gaps``.
KEEP_LONGER_GAP_SQL = (
    "ON CONFLICT (key) DO UPDATE SET revision = excluded.revision, is_purged = excluded.is_purged "
    "WHERE (excluded.revision, excluded.is_purged) > (revision, is_purged)"
)
_SCHEMA = f"""
CREATE TABLE state (json BLOB NOT NULL);
CREATE TABLE changes (
    revision INTEGER NOT NULL, is_deletion INTEGER NOT NULL, wall_ms INTEGER NOT NULL,
    cluster_ms INTEGER NOT NULL, position INTEGER NOT NULL, is_leased INTEGER NOT NULL,
    checksum INTEGER NOT NULL, user TEXT NOT NULL, key BLOB NOT NULL, old BLOB
);
{key_index.SCHEMA}
CREATE INDEX by_revision ON changes (revision, position);
CREATE INDEX by_time ON changes (wall_ms, revision);
CREATE TABLE gaps (
    key BLOB PRIMARY KEY, revision INTEGER NOT NULL, is_purged INTEGER NOT NULL,
    padding BLOB AS ({sqlite.PADDING_SQL}) STORED
) WITHOUT ROWID;
"""


class ArchiveFileMetadata(NamedTuple):
    """Metadata about the file's contents, stored as JSON in the ``state`` table.

    NB: the previous release erases a file whose state has additional fields. That is why ``HistoryLoss`` is
    stored in a second row of the table.
    """

    version: int
    cluster_id: str
    # In revision order. Skipping revisions, as when installing a snapshot, starts a new span.
    spans: tuple[RevisionSpan, ...] = (
        RevisionSpan(after_revision=0, start_history_ms=0, until_revision=0, is_backfill_finished=True),
    )
    # The revision of the last purge that was applied to the file.
    purged_revision: int = 0
    # The history begins after this revision, for example because the cluster was restored at it.
    start_revision: int = 0
    range_gaps: tuple[RangeGap, ...] = ()
    # The time of the earliest change that the file has ever contained, or 0 if there was none.
    first_change_ms: int = 0
    # The time of the newest change that was evicted, or that ``end_backfill`` dropped. Low-priority evictions
    # don't count. None if there is no such change, or once ``update_loss_status`` has determined what is
    # still missing.
    evicted_cluster_ms: int | None = None

    @property
    def current_span(self) -> RevisionSpan:
        """The newest span, which is the only one that serves reads."""
        return self.spans[-1]

    @property
    def complete_span(self) -> RevisionSpan:
        """The current span, without the part in which only the changes of small prefixes remain."""
        span = self.current_span
        for gap in self.find_overlapping_gaps(*range_gaps.CUT_SHORT_BOUNDS, span.after_revision):
            span = span._replace(after_revision=gap.until_revision, start_history_ms=gap.until_history_ms)
        return span

    def with_current_span(self, span: RevisionSpan) -> ArchiveFileMetadata:
        """Return a copy in which ``span`` replaces the newest span."""
        return self._replace(spans=(*self.spans[:-1], span))

    def with_added_range_gaps(self, new_gaps: Iterable[RangeGap]) -> ArchiveFileMetadata:
        return self._replace(range_gaps=range_gaps.merge_gaps(self.range_gaps, new_gaps))

    def find_overlapping_gaps(
        self, start: bytes, end: bytes | None, after_revision: int
    ) -> tuple[RangeGap, ...]:
        """Return the range gaps that overlap the key range, and end after ``after_revision``."""
        return tuple(
            gap
            for gap in self.range_gaps
            if gap.until_revision > after_revision
            and max(start, gap.start) < min(to_upper_bound(end), gap.end)
        )


def estimate_change_bytes(key_bytes: int, old_bytes: int) -> int:
    """Return the file space that a change takes among others of its size, including its index entries.

    That can be twice its own size: for example, a page holds only one row of 2,100 bytes.
    """
    row_space = sqlite.estimate_row_space(key_bytes + old_bytes + _ROW_HEADER_BYTES)
    return row_space + key_bytes + _INDEX_ENTRIES_BYTES


def create(connection: apsw.Connection) -> None:
    connection.execute(_SCHEMA)


def check_version(connection: apsw.Connection) -> None:
    """Raise ``LaterVersionError`` if a later release has written the file. Changes nothing."""
    # If the version can't be read, the checks that follow find the file corrupt.
    with suppress(apsw.SQLError, CorruptArchiveError):
        for (json,) in connection.execute("SELECT json FROM state LIMIT 1").fetchall():
            match sqlite.decode_json(json, object):
                case [int(version), *_] if version > FORMAT_VERSION:
                    raise sqlite.LaterVersionError


def migrate_and_check(connection: apsw.Connection) -> None:
    """Convert a file of an earlier release. Raises ``CorruptArchiveError`` if its schema is incomplete."""
    if connection.execute("SELECT 1 FROM sqlite_schema WHERE type = 'index' AND name = 'by_key'").fetchall():
        connection.execute("BEGIN")
        _convert_ordinary_index(connection)
        connection.execute("COMMIT")
        logger.info("Converted the archive to this release's format", file=connection.filename)
    if not _get_required_schema_names().issubset(_read_schema_names(connection)):
        raise CorruptArchiveError("it lacks a table, a column or an index")


def _convert_ordinary_index(connection: apsw.Connection) -> None:
    """Turn a file's ordinary index ``by_key`` into the table ``keys``. Call it in a transaction.

    Only the schema changes, because an index is stored exactly like a WITHOUT ROWID table of its columns and
    the row id (https://sqlite.org/fileformat2.html, sections 2.4 and 2.5). The steps are those of
    https://sqlite.org/lang_altertable.html for changes that don't affect the content.
    """
    ((last_id,),) = connection.execute("SELECT ifnull(max(rowid), 0) FROM changes")
    connection.execute(key_index.STATE_TABLE_SQL)
    connection.execute("INSERT INTO key_index_state VALUES (?)", (key_index.IndexState(last_id).encode(),))
    connection.execute("PRAGMA writable_schema = ON")
    connection.execute(
        "UPDATE sqlite_schema SET type = 'table', name = 'keys', tbl_name = 'keys', sql = ? "
        "WHERE name = 'by_key'",
        (key_index.KEYS_TABLE_SQL,),
    )
    # This reloads the schema. Other connections do so because the CREATE above has changed its version.
    connection.execute("PRAGMA writable_schema = RESET")


def _read_schema_names(connection: apsw.Connection) -> set[tuple[Any, ...]]:
    """Return a (table, column) pair for each column, and an (index, None) pair for each index."""
    query = "SELECT s.name, c.name FROM sqlite_schema AS s LEFT JOIN pragma_table_info(s.name) AS c"
    return set(connection.execute(query))


@cache
def _get_required_schema_names() -> set[tuple[Any, ...]]:
    with closing(apsw.Connection(":memory:")) as connection:
        connection.execute(_SCHEMA)
        return _read_schema_names(connection)


def compute_checksum(key: bytes, old: bytes | None) -> int:
    """Return a CRC-32C. ``zlib.crc32`` would have to reacquire the GIL after each value over 5 KiB."""
    return crc32c(key + old if old else key)


def verify_and_decode_record(columns: Sequence[Any]) -> ChangeRecord:
    """Convert a table row to a ``ChangeRecord``. Raises ``CorruptArchiveError`` if its checksum is wrong."""
    revision, key, old, is_deletion, wall_ms, cluster_ms, user, position, is_leased, checksum = columns
    # NB: SQLite's own checksums miss a zeroed page at the end of a long key or value (``sqlite.py``).
    if compute_checksum(key, old) != checksum:
        raise make_corrupt_change_error(revision)
    return ChangeRecord(
        revision, key, old, bool(is_deletion), wall_ms, cluster_ms, user, position, bool(is_leased)
    )


def make_corrupt_change_error(revision: int) -> CorruptArchiveError:
    return CorruptArchiveError(f"a change near revision {revision} is corrupt")


def to_upper_bound(end: bytes | None) -> bytes:
    """Return the exclusive upper bound of a key range for a query. Only None means unbounded.

    NB: ``b""`` must not mean unbounded. No key sorts before it, so the permission check allows such a range
    to any user who may read ``start``.
    """
    return LAST_KEY if end is None else end
