"""The archive's index by key, which is written in key order. It runs in the archive thread.

An ordinary index would rewrite a random page for each new change, and again when the change is evicted. This
one has two levels, like an LSM tree (O'Neil et al., 1996). Each change has an entry in exactly one of them:

- ``recent_keys``, in memory, indexes the newest rows of ``changes``. It is rebuilt when the file is opened.
- ``keys``, in the file, indexes the others.

When ``recent_keys`` is large, a *merge* moves its entries into the file, in steps of one key range each.
Removing the oldest changes leaves their entries in the file. These are *stale*: queries skip them by their
revision, and a merge deletes them. Removing only the oldest changes of some prefixes leaves stale entries
between live ones. Until a merge, queries of that ``_MixedRange`` check that each entry's change exists.

An index that begins with a block of revisions would need no merge, but a key's history would cost a seek in
every block.
"""

# ruff: noqa: S608 - queries are put together from constants

from collections.abc import Sequence
from typing import Any, NamedTuple, NoReturn

import apsw
import msgspec

from raftkv.archive import sqlite
from raftkv.archive.range_gaps import LAST_KEY
from raftkv.archive.records import RangeGap

MAX_MEMORY_BYTES = 24 << 20
"""The default size of ``recent_keys`` at which a merge starts. It holds about 400,000 keys of 40 bytes."""

TABLES = ("recent_keys", "keys")
"""The two levels, the smaller first."""

# A merge also starts once the recent changes have this size, because opening the file reads them all.
_MAX_RECENT_CHANGE_BYTES = 128 << 20
# Stale entries start a merge once they take this share of the file.
_MAX_STALE_SHARE = 1 / 16
# Deleting them rewrites the whole index, so a merge leaves them alone below this share.
_MIN_STALE_SHARE = 1 / 128

# A step's size is converted into numbers of entries. Each moved entry may change a page of its own.
_STEP_BYTES_PER_MOVED_ENTRY = 1_000
_STEP_BYTES_PER_SCANNED_ENTRY = 200
# A step moves about 8,000 entries, so a merge is eight times as fast as the writes.
_MAX_NEW_CHANGES_PER_STEP = 1_000

_ENTRY_BYTES_SQL = f"length(key) + length({sqlite.PADDING_SQL}) + 16"

# A long entry ends in an overflow page, and SQLite doesn't notice if that is zeroed (see ``sqlite.py``).
_IS_INTACT_SQL = f"""CASE
    WHEN length(k.key) <= {sqlite.LONG_KEY_BYTES} THEN 1
    WHEN EXISTS (SELECT 1 FROM changes WHERE rowid = k.change_id AND revision = k.revision AND key = k.key)
        THEN 1
    ELSE raise_corrupt_entry()
END"""

KEYS_TABLE_SQL = f"""CREATE TABLE keys (
    key BLOB, revision INTEGER, padding BLOB AS ({sqlite.PADDING_SQL}) STORED, change_id INTEGER,
    PRIMARY KEY (key, revision)
) WITHOUT ROWID"""
STATE_TABLE_SQL = "CREATE TABLE key_index_state (json BLOB NOT NULL)"
SCHEMA = f"{KEYS_TABLE_SQL}; {STATE_TABLE_SQL};"

# It needs no journal, because the connection is closed after any error.
_MEMORY_SCHEMA = """
PRAGMA temp.journal_mode = OFF;
CREATE TEMP TABLE recent_keys (
    key BLOB, revision INTEGER, change_id INTEGER, PRIMARY KEY (key, revision)
) WITHOUT ROWID;
"""


class _Merge(NamedTuple):
    """A merge in progress. It has moved the entries before (``next_key``, ``next_revision``)."""

    # It moves the entries of the changes up to this row id.
    last_id: int
    deletes_stale_entries: bool
    next_key: bytes = b""
    next_revision: int = 0


class _MixedRange(NamedTuple):
    """The entries of the keys in ``[start, end)`` up to a revision. Those without a change are stale."""

    start: bytes
    end: bytes
    until_revision: int


class IndexState(NamedTuple):
    """Stored as JSON in the table ``key_index_state``."""

    # The changes up to this row id have their entries in the file.
    merged_id: int = 0
    merge: _Merge | None = None
    # The file's entries up to this revision are stale.
    stale_revision: int = 0
    # Their approximate size, unless a merge is deleting them.
    stale_bytes: int = 0
    # NB: this is only stored while it is set, because 0.11.0 erases a file that has it.
    mixed: _MixedRange | None = None

    def encode(self) -> bytes:
        return msgspec.json.encode(self if self.mixed else self[:-1])


class IndexEntry(NamedTuple):
    key: bytes
    revision: int
    # The change's row id.
    change_id: int


class KeyIndex:
    """The index of one connection. Methods that change the file must be called in a transaction.

    Call ``load_new_changes`` before a query. After an error, close the connection, and discard this object.
    """

    def __init__(self, connection: apsw.Connection, max_memory_bytes: float) -> None:
        self._connection = connection
        self._max_memory_bytes = max_memory_bytes
        json = self._fetch_row("SELECT (SELECT json FROM key_index_state)")[0]
        self._state = IndexState() if json is None else sqlite.decode_json(json, IndexState)
        connection.execute(_MEMORY_SCHEMA).fetchall()
        connection.create_scalar_function("raise_corrupt_entry", _raise_corrupt_entry)
        # The changes up to this row id have entries.
        self.loaded_id = self._state.merged_id
        # The size of the changes that were loaded since the last merge began.
        self._recent_change_bytes = 0.0
        # ``loaded_id`` at this connection's last merge step.
        self._loaded_id_at_step: int | None = None

    def _fetch_row(self, query: str, *values: Any) -> Any:
        """Return the first row, or None."""
        rows = self._connection.execute(query, values).fetchall()
        return rows[0] if rows else None

    def _save_state(self, state: IndexState) -> None:
        if state != self._state:
            self._state = state
            self._connection.execute(
                "DELETE FROM key_index_state; INSERT INTO key_index_state VALUES (?)",
                (state.encode(),),
            )

    @property
    def stale_bytes(self) -> int:
        return self._state.stale_bytes

    @property
    def has_mixed_range(self) -> bool:
        return self._state.mixed is not None

    # -- queries ---------------------------------------------------------------------------------------------

    def select(self, columns: str, condition: str, join: str = "") -> str:
        """Return a compound SELECT of the entries ``k``. SQLite merges its parts to satisfy an ORDER BY.

        ``condition`` appears twice, so it needs numbered parameters. In it, ``{table}`` names the level.
        """
        return " UNION ALL ".join(
            f"SELECT {columns} FROM {table} AS k {join} "
            f"WHERE {condition.format(table=table)} AND {self._make_is_live_sql(table)}"
            for table in TABLES
        )

    def _make_is_live_sql(self, table: str) -> str:
        """Return a condition that skips the entry ``k`` if it is stale, and raises if it is corrupt."""
        if table == "recent_keys":
            return "1"
        return f"iif({self._make_is_stale_sql()}, 0, {_IS_INTACT_SQL})"

    def _make_is_stale_sql(self) -> str:
        """Return a condition for the entry ``k`` of the file."""
        is_old = f"k.revision <= {self._state.stale_revision}"
        if (mixed := self._state.mixed) is None:
            return is_old
        return (
            f"({is_old} OR k.revision <= {mixed.until_revision} "
            f"AND +k.key >= x'{mixed.start.hex()}' AND +k.key < x'{mixed.end.hex()}' "
            "AND NOT EXISTS (SELECT 1 FROM changes WHERE rowid = k.change_id AND revision = k.revision))"
        )

    def find_one_per_key(
        self,
        start: bytes,
        end: bytes,
        after: int,
        limit: int,
        *,
        is_last: bool = False,
        reverse: bool = False,
    ) -> list[IndexEntry]:
        """Return the first or last entry after revision ``after``, for each of ``limit`` keys in a range."""
        found: dict[bytes, IndexEntry] = {}
        choose = max if is_last else min
        for table in TABLES:
            # With an aggregate, SQLite takes ``change_id`` from the row that has the minimum or maximum.
            query = (
                f"SELECT key, {choose.__name__}(revision), change_id FROM {table} AS k "
                f"WHERE key >= ? AND key < ? AND revision > ? AND {self._make_is_live_sql(table)} "
                f"GROUP BY key ORDER BY key {'DESC' if reverse else 'ASC'} LIMIT ?"
            )
            entries = list(map(IndexEntry._make, self._connection.execute(query, (start, end, after, limit))))
            for entry in entries:
                found[entry.key] = choose(entry, found.get(entry.key, entry))
            # If the file has few matches, it would be scanned far beyond the end of the result.
            if entries and len(entries) == limit:
                start, end = (entries[-1].key, end) if reverse else (start, entries[-1].key + b"\0")
        return sorted(found.values(), reverse=reverse)[:limit]

    def count_by_key(self, table: str, more_than: int, limit: int) -> None:
        """Insert (key, count) into the empty ``table``, for the keys that have ``more_than`` changes.

        Of each level, only the ``limit`` keys with the most changes are inserted.
        """
        is_live = f"NOT {self._make_is_stale_sql()}"
        top_sql = "GROUP BY key HAVING n > ? ORDER BY n DESC LIMIT ?"
        count_in_file = f"(SELECT count(*) FROM keys AS k WHERE key = recent_keys.key AND {is_live})"
        # Most keys with many changes in the file have just been counted.
        count_in_file = f"ifnull((SELECT count FROM {table} WHERE key = recent_keys.key), {count_in_file})"
        for query in (
            f"SELECT key, count(*) AS n FROM keys AS k WHERE {is_live} {top_sql}",
            f"SELECT key, count(*) + {count_in_file} AS n FROM recent_keys {top_sql}",
        ):
            self._connection.execute(
                f"INSERT OR REPLACE INTO {table} (key, count) {query}", (more_than, limit)
            )

    # -- following the table ---------------------------------------------------------------------------------

    def prepare_insertion(self, first_revision: int) -> None:
        """Call this before inserting changes from ``first_revision`` on."""
        state = self._state
        if first_revision <= max(state.stale_revision, state.mixed.until_revision if state.mixed else 0):
            # A backfill fetches evicted changes again, and their new entries mustn't count as stale.
            if state.stale_bytes or (state.merge is not None and state.merge.deletes_stale_entries):
                self._connection.execute(f"DELETE FROM keys AS k WHERE {self._make_is_stale_sql()}")
            state = state._replace(stale_revision=0, stale_bytes=0, mixed=None)
        # SQLite reuses the highest row ids after their rows are deleted.
        (last_id,) = self._fetch_row("SELECT ifnull(max(rowid), 0) FROM changes")
        self.loaded_id = min(self.loaded_id, last_id)
        merge = state.merge and state.merge._replace(last_id=min(state.merge.last_id, last_id))
        self._save_state(state._replace(merged_id=min(state.merged_id, last_id), merge=merge))

    def load_new_changes(self) -> bool:
        """Index the rows after ``loaded_id``, in memory. Return whether any of their keys ends in a zero."""
        last_id, size_bytes, has_trailing_zero = self._fetch_row(
            "SELECT max(rowid), total(length(old)), max(substr(key, -1) = x'00') "
            "FROM changes WHERE rowid > ?",
            self.loaded_id,
        )
        if last_id is None:
            return False
        merge = self._state.merge or _Merge(last_id=0, deletes_stale_entries=False)
        self._connection.execute(
            "INSERT INTO recent_keys SELECT key, revision, rowid FROM changes "
            "WHERE rowid > ? AND NOT (rowid <= ? AND (key, revision) < (?, ?))",
            (self.loaded_id, merge.last_id, merge.next_key, merge.next_revision),
        )
        self.loaded_id = last_id
        self._recent_change_bytes += size_bytes
        return bool(has_trailing_zero)

    def remove(self, changes_sql: str, values: Sequence[Any]) -> None:
        """Remove the entries of the changes that are about to be deleted by ``DELETE {changes_sql}``."""
        state = self._state
        last_id_in_file = state.merged_id if state.merge is None else state.merge.last_id
        for table, ids_sql in (("recent_keys", f"> {state.merged_id}"), ("keys", f"<= {last_id_in_file}")):
            entries = f"SELECT key, revision {changes_sql} AND +rowid {ids_sql}"
            self._connection.execute(f"DELETE FROM {table} WHERE (key, revision) IN ({entries})", values)

    def remove_key(self, key: bytes, until_revision: int) -> None:
        for table in TABLES:
            self._connection.execute(
                f"DELETE FROM {table} WHERE key = ? AND revision <= ?", (key, until_revision)
            )

    def remove_oldest(self, until_revision: int) -> None:
        """Remove the entries of all changes up to a revision, before those changes are deleted."""
        oldest_sql = "FROM changes INDEXED BY by_revision WHERE revision <= ?"
        if self._leave_stale(oldest_sql, (until_revision,)):
            state = self._state
            self._save_state(state._replace(stale_revision=max(state.stale_revision, until_revision)))

    def remove_lazily(self, changes_sql: str, values: Sequence[Any], gaps: Sequence[RangeGap]) -> None:
        """Do the same as ``remove``, for changes within ``gaps``, but leave the work in the file to a merge.

        That is much cheaper for the changes of many keys, each of whose entries is on another page.
        """
        if self._leave_stale(changes_sql, values):
            ranges = [_MixedRange(gap.start, gap.end, gap.until_revision) for gap in gaps]
            starts, ends, revisions = zip(*ranges, *filter(None, [self._state.mixed]), strict=True)
            self._save_state(self._state._replace(mixed=_MixedRange(min(starts), max(ends), max(revisions))))

    def widen_mixed_range(self, start: bytes, end: bytes) -> None:
        """Make sure that the bounds of the mixed range name no key in ``[start, end)``."""
        if (mixed := self._state.mixed) is not None:
            mixed = mixed._replace(start=min(mixed.start, start), end=max(mixed.end, end))
            self._save_state(self._state._replace(mixed=mixed))

    def _leave_stale(self, changes_sql: str, values: Sequence[Any]) -> bool:
        """Remove the changes' entries from memory, and count those in the file. Return whether it has any."""
        state = self._state
        self._connection.execute(
            f"DELETE FROM recent_keys WHERE (key, revision) "
            f"IN (SELECT key, revision {changes_sql} AND +rowid > {state.merged_id})",
            values,
        )
        last_id_in_file = state.merged_id if state.merge is None else state.merge.last_id
        (size_bytes,) = self._fetch_row(
            f"SELECT sum({_ENTRY_BYTES_SQL}) {changes_sql} AND +rowid <= {last_id_in_file}", *values
        )
        self._save_state(state._replace(stale_bytes=state.stale_bytes + (size_bytes or 0)))
        return bool(size_bytes)

    # -- merging ---------------------------------------------------------------------------------------------

    def measure_memory_bytes(self) -> int:
        """Return the size of ``recent_keys``."""
        if self._fetch_row("SELECT 1 FROM recent_keys LIMIT 1") is None:
            return 0
        page_count: int = self._fetch_row("PRAGMA temp.page_count")[0]
        free_page_count: int = self._fetch_row("PRAGMA temp.freelist_count")[0]
        return (page_count - free_page_count) * sqlite.PAGE_BYTES

    def is_merge_due(self, file_bytes: int) -> bool:
        """Return whether a merge is in progress, or should start. ``file_bytes`` is the file's size."""
        return (
            self.is_merging
            or self.measure_memory_bytes() > self._max_memory_bytes
            or min(self._recent_change_bytes, file_bytes) > _MAX_RECENT_CHANGE_BYTES
            or self._state.stale_bytes > _MAX_STALE_SHARE * file_bytes
        )

    def count_due_steps(self) -> int:
        """Return how many steps a due merge must make now. If writes outran it, memory would keep growing."""
        if not self.is_merging or self._loaded_id_at_step is None:
            return 1
        return max(1, (self.loaded_id - self._loaded_id_at_step) // _MAX_NEW_CHANGES_PER_STEP)

    @property
    def is_merging(self) -> bool:
        return self._state.merge is not None

    def merge_step(self, step_bytes: int, file_bytes: int) -> None:
        """Start or continue a merge. This changes about ``step_bytes`` of the file, more with long keys."""
        state = self._state
        merge = state.merge
        if merge is None:
            merge = _Merge(self.loaded_id, state.stale_bytes > _MIN_STALE_SHARE * file_bytes)
            state = state._replace(stale_bytes=0 if merge.deletes_stale_entries else state.stale_bytes)
            self._recent_change_bytes = 0.0
        start = (merge.next_key, merge.next_revision)
        end = self._find_step_end("recent_keys", start, step_bytes // _STEP_BYTES_PER_MOVED_ENTRY)
        in_step = "(key, revision) >= (?, ?) AND (key, revision) < (?, ?)"
        if merge.deletes_stale_entries:
            end = min(end, self._find_step_end("keys", start, step_bytes // _STEP_BYTES_PER_SCANNED_ENTRY))
            self._connection.execute(
                f"DELETE FROM keys AS k WHERE {in_step} AND {self._make_is_stale_sql()}", (*start, *end)
            )
        moved_sql = f"FROM recent_keys WHERE {in_step} AND change_id <= ?"
        for statement in ("INSERT INTO keys (key, revision, change_id) SELECT *", "DELETE"):
            self._connection.execute(f"{statement} {moved_sql}", (*start, *end, merge.last_id))
        self._loaded_id_at_step = self.loaded_id
        next_key, next_revision = end
        if next_key == LAST_KEY:
            mixed = state.mixed if state.stale_bytes else None
            self._save_state(state._replace(merged_id=merge.last_id, merge=None, mixed=mixed))
        else:
            merge = merge._replace(next_key=next_key, next_revision=next_revision)
            self._save_state(state._replace(merge=merge))

    def _find_step_end(self, table: str, start: tuple[bytes, int], entry_count: int) -> tuple[bytes, int]:
        query = (
            f"SELECT key, revision FROM {table} WHERE (key, revision) >= (?, ?) "
            "ORDER BY key, revision LIMIT 1 OFFSET ?"
        )
        return self._fetch_row(query, *start, max(1, entry_count)) or (LAST_KEY, 0)


def _raise_corrupt_entry(*_: object) -> NoReturn:
    raise sqlite.CorruptArchiveError("an entry of its index is corrupt")
