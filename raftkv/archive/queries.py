"""The queries that serve reads. They run in the archive thread, and never change the file."""

# ruff: noqa: S608 - queries are put together from constants

from collections.abc import Generator, Sequence
from contextlib import closing
from itertools import takewhile
from typing import Any

from raftkv.archive import key_index, steps
from raftkv.archive.erasure import find_erased_ranges
from raftkv.archive.file import ArchiveFile
from raftkv.archive.key_index import IndexEntry, KeyIndex
from raftkv.archive.range_gaps import LAST_KEY
from raftkv.archive.records import ChangeId, ChangeRecord, ChangesByKey, HistoricalRangePage, KeyGap
from raftkv.archive.schema import (
    ANY_KEY_SQL,
    COLUMNS,
    IN_RANGE_SQL,
    compute_checksum,
    make_corrupt_change_error,
    to_upper_bound,
    verify_and_decode_record,
)

# Maximum number of rows of any key among which ``read_latest_changes`` searches.
_MAX_REVERSE_SCAN_ROWS = 20_000
# Maximum number of keys whose earlier changes ``read_changes`` skips, with an index lookup for each.
_MAX_SKIP_SCAN_KEYS = 200
# Maximum number of key ranges that ``read_changes`` remembers as too large to look up.
_MAX_LARGE_RANGES = 1_000
# Target number of changes that ``read_changes`` finds by key. It visits all their rows to sort them, even if
# only a few fit in the page of results.
_LOOKUP_STEP_ROWS = 500
# Maximum size of the old values that ``read_changes`` returns, because each watch loads its own copy.
_MAX_OLD_VALUES_BYTES = 64 << 20
# Maximum number of erased prefixes in a page, whose keys are each compared with them. It must exceed the
# number of prefixes that one key can have.
_MAX_ERASED_RANGES = 200
_CHANGE_COLUMNS = ", ".join(f"c.{name}" for name in (*ChangeRecord._fields, "checksum"))
# Joins the index entry ``k`` with its change ``c``. Only in a corrupt file can that be missing.
_JOIN_CHANGE_SQL = (
    "LEFT JOIN changes AS c ON c.rowid = k.change_id AND c.key = k.key AND c.revision = k.revision"
)
# Selects the distinct keys from ``?1`` up to ``?2`` in one level of the index, with one lookup for each (a
# skip scan). It stops after ``max_keys``, and ends with a NULL if there are no more.
_SKIP_SCAN_SQL = """
WITH RECURSIVE found (key) AS (
    SELECT (SELECT key FROM {table} WHERE key >= ?1 AND key < ?2 ORDER BY key LIMIT 1)
    UNION ALL
    SELECT (SELECT key FROM {table} WHERE key > found.key AND key < ?2 ORDER BY key LIMIT 1)
    FROM found WHERE key IS NOT NULL LIMIT {max_keys} + 1
) SELECT key FROM found
"""


def _read_indexed_records(file: ArchiveFile, entries: Sequence[IndexEntry]) -> Generator[ChangeRecord]:
    """Yield the changes that were found in the index, and therefore must exist."""
    query = f"SELECT {_CHANGE_COLUMNS} FROM json_each(?) AS k LEFT JOIN changes AS c ON c.rowid = k.value"
    with file.open_cursor(query, str([entry.change_id for entry in entries])) as rows:
        for entry, row in zip(entries, rows, strict=True):
            if row[:2] != (entry.revision, entry.key):
                raise make_corrupt_change_error(entry.revision)
            yield file.decode_record(row)


def _query_key_records(
    file: ArchiveFile, key: bytes, revision: int, limit: int, *, reverse: bool
) -> Generator[ChangeRecord]:
    """Yield a key's changes after ``revision``, or with ``reverse`` those before it, nearest first."""
    bound_sql, order = ("<", "DESC") if reverse else (">", "ASC")
    entries = file.load_index().select(
        f"k.revision, {_CHANGE_COLUMNS}", f"k.key = ?1 AND k.revision {bound_sql} ?2", _JOIN_CHANGE_SQL
    )
    with file.open_cursor(f"{entries} ORDER BY 1 {order} LIMIT ?3", key, revision, limit) as rows:
        for row in rows:
            if row[1] is None:
                raise make_corrupt_change_error(row[0])
            yield file.decode_record(row[1:])


def revision_at(file: ArchiveFile, wall_ms: int) -> int | None:
    """Return the revision of the last change up to ``wall_ms``, or None if that is before the span."""
    query = "SELECT revision FROM changes WHERE wall_ms <= ? ORDER BY wall_ms DESC, revision DESC LIMIT 1"
    revision: int = file.fetch_value(query, wall_ms) or 0
    span = file.state.current_span
    # The last change may have been evicted, in which case a range gap may have its revision and time.
    for gap in file.state.range_gaps:
        if gap.until_history_ms <= wall_ms:
            revision = max(revision, gap.until_revision)
    if revision > span.after_revision or wall_ms >= span.start_history_ms:
        return max(revision, span.after_revision)
    return None


def is_time_lookup_exact(file: ArchiveFile, revision: int) -> bool:
    """Return whether ``revision``, a result of ``revision_at``, is certainly right for the queried time.

    That is the case if no change is missing between it and the next change in the file.
    """
    span = file.state.current_span
    if span.after_revision > file.state.start_revision and revision <= span.after_revision:
        return False
    if file.fetch_value("SELECT 1 FROM changes WHERE revision = ? LIMIT 1", revision + 1):
        return True
    has_gap = file.fetch_value(
        f"SELECT 1 FROM gaps WHERE {ANY_KEY_SQL} AND revision > ? LIMIT 1", LAST_KEY, revision
    )
    return not has_gap and all(gap.until_revision <= revision for gap in file.state.range_gaps)


def read_key_history(file: ArchiveFile, key: bytes, before: int, limit: int) -> list[ChangeRecord]:
    """Return a key's latest changes before revision ``before``, newest first, limited to one page."""
    return steps.take_page_of_records(_query_key_records(file, key, before, limit, reverse=True))


def find_next_change(file: ArchiveFile, key: bytes, after: int) -> ChangeRecord | None:
    """Return a key's first change after revision ``after`` that the file has."""
    records = list(_query_key_records(file, key, after, limit=1, reverse=False))
    return records[0] if records else None


def read_latest_changes(
    file: ArchiveFile, start: bytes, end: bytes, after: int, before: ChangeId, *, limit: int
) -> tuple[list[ChangeRecord], ChangeId | None]:
    """Return a key range's latest changes between revision ``after`` and ``before``, newest first.

    Also return the next page's ``before``, or None on the last page. A page scans a bounded number of
    rows, and so may be empty.
    """
    in_period_sql = "revision > ? AND (revision, position) < (?, ?)"
    ids = file.load_index().select("change_id", IN_RANGE_SQL)
    # Sorting a few changes is cheaper than finding them among those of all other keys.
    source = f"NOT INDEXED WHERE rowid IN ({ids})"
    scan_end = None
    if file.fetch_value(f"{ids} LIMIT 1 OFFSET ?3", start, end, steps.STEP_ROWS - 1):
        source = "INDEXED BY by_revision WHERE key >= ?1 AND key < ?2"
        scan_end_query = (
            f"SELECT revision, position FROM changes INDEXED BY by_revision WHERE {in_period_sql} "
            "ORDER BY revision DESC, position DESC LIMIT 1 OFFSET ?"
        )
        if rows := file.fetch_all(scan_end_query, after, *before, _MAX_REVERSE_SCAN_ROWS):
            scan_end = ChangeId(*rows[0])
    query = (
        f"SELECT {COLUMNS} FROM changes {source} "
        "AND (revision, position) >= (?, ?) AND (revision, position) < (?, ?) "
        "ORDER BY revision DESC, position DESC LIMIT ?"
    )
    oldest = scan_end or ChangeId(after + 1, position=0)
    records = steps.take_page_of_records(file.query_records(query, start, end, *oldest, *before, limit))
    if len(records) == limit or steps.total_size_bytes(records) >= steps.PAGE_BYTES:
        return records, ChangeId(records[-1].revision, records[-1].position)
    return records, scan_end


def find_time_of_next_change(file: ArchiveFile, after: int) -> int | None:
    """Return the history time of the first change of any key after revision ``after``."""
    query = "SELECT wall_ms FROM changes WHERE revision > ? ORDER BY revision LIMIT 1"
    history_ms: int | None = file.fetch_value(query, after)
    return history_ms


def find_key_gap(file: ArchiveFile, key: bytes) -> KeyGap | None:
    """Return the key's gap, merged with the range gaps that contain the key, or None if it has none."""
    gaps = file.fetch_all("SELECT revision, is_purged FROM gaps WHERE key = ?", key)
    gaps += [(gap.until_revision, False) for gap in file.state.range_gaps if gap.contains_key(key)]
    gaps += [(gap.until_revision, True) for gap in find_erased_ranges(file, key, key + b"\0", 0)]
    if not gaps:
        return None
    last_revision, _ = max(gaps)
    return KeyGap(key, last_revision, any(is_purged for _, is_purged in gaps))


def read_range_at(
    file: ArchiveFile, start: bytes, end: bytes | None, revision: int, limit: int, *, reverse: bool
) -> HistoricalRangePage:
    """Return the state at ``revision`` of up to ``limit`` keys in a range that have changed since then.

    A key's state is the old value of its first later change. It is unknown if the key has a later gap.
    ``revision`` must be within the current span.
    """
    bounds = (start, to_upper_bound(end), revision)
    order = "DESC" if reverse else "ASC"
    first_changes = file.load_index().find_one_per_key(*bounds, limit, reverse=reverse)
    with closing(_read_indexed_records(file, first_changes)) as first_records:
        records = steps.take_page_of_records(first_records)
    gaps_query = (
        f"SELECT key FROM gaps WHERE key >= ? AND key < ? AND revision > ? ORDER BY key {order} LIMIT ?"
    )
    gap_keys = [key for (key,) in file.fetch_all(gaps_query, *bounds, limit)]

    erased = find_erased_ranges(file, *bounds)

    # Any of the lists may be truncated. The page ends at the first truncation point in scan order.
    cutoff_keys: list[bytes] = []
    if len(records) == limit or steps.total_size_bytes(records) >= steps.PAGE_BYTES:
        cutoff_keys.append(records[-1].key)
    if gap_keys and len(gap_keys) >= limit:
        cutoff_keys.append(gap_keys[-1])
    if len(erased) > _MAX_ERASED_RANGES and not reverse:
        del erased[_MAX_ERASED_RANGES:]
        cutoff_keys.append(erased[-1].start)
    next_key: bytes | None = None
    if cutoff_keys:
        next_key = max(cutoff_keys) if reverse else min(cutoff_keys) + b"\0"

    def is_in_page(key: bytes) -> bool:
        if next_key is None:
            return True
        return key >= next_key if reverse else key < next_key

    gap_key_set = set(gap_keys)
    page_records = [record for record in records if is_in_page(record.key) and record.key not in gap_key_set]
    unavailable_keys = list(filter(is_in_page, gap_keys))
    return HistoricalRangePage(
        page_records, unavailable_keys, next_key, (*file.state.find_overlapping_gaps(*bounds), *erased)
    )


def read_changes_by_key(
    file: ArchiveFile, first_changes: Sequence[ChangeRecord], after: int, until: int, limit: int
) -> tuple[ChangesByKey, bytes | None]:
    """Return each key's last ``limit`` changes in the revisions ``(after, until]``.

    ``first_changes`` has the keys' first changes in that period, in key order. If the result doesn't fit in a
    page, also return the first key that it omits.
    """
    entries = file.load_index().select("key", "k.key >= ?1 AND k.key <= ?2 AND k.revision BETWEEN ?3 AND ?4")
    query = f"SELECT key FROM ({entries}) GROUP BY key HAVING count(*) > 1"
    bounds = (first_changes[0].key, first_changes[-1].key, after + 1, until)
    keys_with_more_changes = {key for (key,) in file.fetch_all(query, *bounds)}
    changes: ChangesByKey = {}
    row_count = size_bytes = 0
    for first_change in first_changes:
        key = first_change.key
        if row_count >= steps.STEP_ROWS or size_bytes >= steps.PAGE_BYTES:
            return changes, key
        if key not in keys_with_more_changes:
            changes[key] = [first_change]
            continue
        newest_first = _query_key_records(file, key, until + 1, limit, reverse=True)
        with closing(newest_first):
            records = steps.take_page_of_records(takewhile(lambda each: each.revision > after, newest_first))
        is_complete = len(records) == limit or records[-1:] == [first_change]
        changes[key] = records if is_complete else None
        row_count += len(records)
        size_bytes += steps.total_size_bytes(records)
    return changes, None


def read_deletions(file: ArchiveFile, start: bytes, end: bytes | None, limit: int) -> HistoricalRangePage:
    """Return the deletion records of the currently deleted keys in a range.

    Only the first ``limit`` keys with changes in the span are examined.
    """
    # It doesn't compare the key, because that would skip a corrupt one instead of verifying its checksum.
    deletion_query = f"SELECT {COLUMNS} FROM changes WHERE revision = ? AND rowid = ? AND is_deletion"
    last_changes = file.load_index().find_one_per_key(
        start, to_upper_bound(end), file.state.current_span.after_revision, limit, is_last=True
    )
    records = steps.take_page_of_records(
        record
        for change in last_changes
        for record in file.query_records(deletion_query, change.revision, change.change_id)
    )
    next_key = None
    if len(last_changes) == limit:
        next_key = last_changes[-1].key + b"\0"
    if steps.total_size_bytes(records) >= steps.PAGE_BYTES:
        next_key = records[-1].key + b"\0"
    # A deletion within a gap may not be the last change of its key.
    gaps = file.state.find_overlapping_gaps(start, end, file.state.current_span.after_revision)
    deletions = [
        record
        for record in records
        if not any(gap.contains_key(record.key) for gap in gaps if gap.until_revision > record.revision)
    ]
    return HistoricalRangePage(deletions, unavailable_keys=[], next_key=next_key, range_gaps=gaps)


def _find_latest_gap(file: ArchiveFile, start: bytes, end: bytes, after_revision: int) -> KeyGap | None:
    """Return the gap in a key range that ends last, or None if none ends after ``after_revision``."""
    query = (
        "SELECT key, revision, is_purged FROM gaps WHERE key >= ? AND key < ? AND revision > ? "
        "ORDER BY revision DESC LIMIT 1"
    )
    gaps = [KeyGap(*row) for row in file.fetch_all(query, start, end, after_revision)]
    gaps += [
        KeyGap(max(start, gap.start), gap.until_revision, is_purged=False)
        for gap in (
            *file.state.find_overlapping_gaps(start, end, after_revision),
            *find_erased_ranges(file, start, end, after_revision),
        )
    ]
    return max(gaps, key=lambda gap: gap.until_revision, default=None)


def read_changes(
    file: ArchiveFile, start: bytes, end: bytes | None, after_revision: int, *, with_previous: bool
) -> tuple[list[tuple[ChangeRecord, bytes | None]], int] | KeyGap:
    """Return a key range's next changes after ``after_revision``, and the last revision that they cover.

    Each change is paired with its new value, which is the old value of the key's next change, or None if
    the file has no later change. ``after_revision`` must be within the current span. If ``with_previous``
    is false, the old values are None.

    A ``KeyGap`` is returned instead if the changes can't be served: either a gap hides some of them, or
    the first revision's old values exceed ``_MAX_OLD_VALUES_BYTES``.
    """
    upper_bound = to_upper_bound(end)
    if (gap := _find_latest_gap(file, start, upper_bound, after_revision)) is not None:
        return gap
    bounds = (start, upper_bound, after_revision)
    cursor, until_revision = _look_up_changes(file, *bounds) or _scan_changes(file, *bounds)
    changes: list[tuple[ChangeRecord, bytes | None]] = []
    size_bytes = old_value_bytes = 0
    with cursor as rows:
        for *columns, new_value, new_checksum in rows:
            record = verify_and_decode_record(columns)
            if not start <= record.key < upper_bound:
                continue
            if new_checksum is not None and compute_checksum(record.key, new_value) != new_checksum:
                raise make_corrupt_change_error(record.revision)
            if size_bytes >= steps.PAGE_BYTES:
                # The page is full, but may end only between revisions.
                last_record, _ = changes[-1]
                if record.revision != last_record.revision:
                    return changes, record.revision - 1
            if with_previous:
                old_value_bytes += len(record.old or b"")
            if old_value_bytes > _MAX_OLD_VALUES_BYTES:
                # If even the first revision is too large, report a gap. Otherwise, stop before this one.
                if record.revision == after_revision + 1:
                    return KeyGap(record.key, record.revision, is_purged=False)
                earlier_changes = [
                    (change, value) for change, value in changes if change.revision < record.revision
                ]
                return earlier_changes, record.revision - 1
            changes.append((record if with_previous else record._replace(old=None), new_value))
            size_bytes += steps.total_size_bytes([record]) + len(new_value or b"")
    return changes, until_revision


def _look_up_changes(
    file: ArchiveFile, start: bytes, end: bytes, after: int
) -> tuple[closing[Any], int] | None:
    """Do the same as ``_scan_changes``, but without visiting the changes of other keys.

    Return None if that would take more than about ``steps.STEP_ROWS`` entries of the key index, which
    isn't in revision order.
    """

    def exceeds_step(condition: str, *values: Any) -> bool:
        query = f"{index.select('1', condition)} LIMIT 1 OFFSET {steps.STEP_ROWS}"
        return file.fetch_value(query, *values) is not None

    # Don't probe a large range in each step of a scan: with long keys, that costs more than the step.
    range_hash = hash((start, end))
    if after < file.large_range_revisions.get(range_hash, 0):
        return None

    index = file.load_index()
    condition = f"{IN_RANGE_SQL} AND k.revision > ?3"
    if exceeds_step(IN_RANGE_SQL, start, end):
        # Most of the changes may be earlier than ``after``. They can be skipped if there are few keys.
        keys = _SKIP_SCAN_SQL.format(table="{table}", max_keys=_MAX_SKIP_SCAN_KEYS)
        has_few_keys = all(
            file.fetch_value(f"SELECT 1 FROM ({keys.format(table=table)}) WHERE key IS NULL", start, end)
            for table in key_index.TABLES
        )
        if not has_few_keys:
            if len(file.large_range_revisions) >= _MAX_LARGE_RANGES:
                file.large_range_revisions.clear()
            file.large_range_revisions[range_hash] = file.state.current_span.until_revision
            return None
        condition = f"k.key IN ({keys}) AND k.revision > ?3"
        if exceeds_step(condition, start, end, after):
            return None

    step_end_query = f"{index.select('revision', condition)} ORDER BY 1 LIMIT 1 OFFSET {_LOOKUP_STEP_ROWS}"
    until = file.fetch_value(step_end_query, start, end, after) or file.state.current_span.until_revision
    # Sort only the row IDs, because sorting the rows would load all their values into memory.
    ids = index.select("k.revision, position, c.rowid", f"{condition} AND k.revision <= ?4", _JOIN_CHANGE_SQL)
    entries = file.fetch_all(f"{ids} ORDER BY 1, 2", start, end, after, until)
    row_query = f"{_select_with_new_value(index)} WHERE c.rowid = ?"

    def read_rows() -> Generator[Any]:
        for revision, _, row_id in entries:
            if row_id is None:
                raise make_corrupt_change_error(revision)
            yield from file.fetch_all(row_query, row_id)

    return closing(read_rows()), until


def _scan_changes(file: ArchiveFile, start: bytes, end: bytes, after: int) -> tuple[closing[Any], int]:
    """Return a cursor for a key range's next changes, and the last revision that it covers.

    The rows are those of ``_select_with_new_value``, in order. They may include other keys.
    """
    # Scan about ``steps.STEP_ROWS`` changes, rounded up to a whole revision.
    step_end_query = "SELECT revision FROM changes WHERE revision > ? ORDER BY revision LIMIT 1 OFFSET ?"
    until = file.fetch_value(step_end_query, after, steps.STEP_ROWS) or file.state.current_span.until_revision
    query = (
        f"{_select_with_new_value(file.load_index(), 'INDEXED BY by_revision')} "
        # A zeroed overflow page can make a key appear to be outside the range, so also select the keys
        # that end in a zero byte, to verify their checksums.
        "WHERE (c.key >= ? AND c.key < ? OR substr(c.key, -1) = x'00') "
        "AND c.revision > ? AND c.revision <= ? ORDER BY c.revision, c.position"
    )
    return file.open_cursor(query, start, end, after, until), until


def _select_with_new_value(index: KeyIndex, index_hint: str = "") -> str:
    """Return a SELECT of each change ``c``, followed by its new value and that value's checksum."""
    later_entries = index.select("revision, change_id", "k.key = c.key AND k.revision > c.revision")
    next_id = f"SELECT change_id FROM ({later_entries} ORDER BY revision LIMIT 1)"
    return (
        f"SELECT {_CHANGE_COLUMNS}, next.old, next.checksum FROM changes AS c {index_hint} "
        f"LEFT JOIN changes AS next ON next.rowid = ({next_id})"
    )
