"""Removes expired and evicted changes from the archive file. ``size_limit.py`` decides what to remove.

These functions run in the archive thread, and each call does one step.
"""

# ruff: noqa: S608 - queries are put together from constants

import math
from collections.abc import Iterable, Sequence
from functools import cache, partial
from typing import Any, NamedTuple

from raftkv.archive import steps
from raftkv.archive.file import BEFORE_ALL_CHANGES, ArchiveFile
from raftkv.archive.range_gaps import CUT_SHORT_BOUNDS, MAX_GAP_KEY_BYTES, gap_bounds_for_key, prefix_range
from raftkv.archive.records import ChangeId, RangeGap
from raftkv.archive.schema import (
    IN_RANGE_SQL,
    INFINITY,
    KEEP_LONGER_GAP_SQL,
    ROW_OVERHEAD_BYTES,
    ROW_SIZE_SQL,
)

# A key with more changes than this is "hot": its older changes are evicted ahead of ordinary ones.
MIN_RETAINED_VERSIONS = 10
# Hot keys are left alone while together they take at most this share of the file.
_HARMLESS_HOT_SHARE = 0.1
# A prefix is "small" below the first share of the file. Its changes are spared, up to the second in total.
_SMALL_PREFIX_SHARE = 0.01
_MAX_SPARED_SHARE = 0.1
# Each transaction rewrites all range gaps, so nothing is spared while there are more.
_MAX_RANGE_GAPS = 400
_SAMPLE_ROWS = 1_000
# A key up to its first "/" or ":", other than a leading one. Without any, the key as a gap records it.
_FIND_SQL = f"ifnull(nullif(instr(substr(key, 2), x'%x'), 0), {INFINITY})"
_PREFIX_SQL = (
    f"substr(key, 1, 1 + min({_FIND_SQL % ord('/')}, {_FIND_SQL % ord(':')}, {MAX_GAP_KEY_BYTES - 1}))"
)
# Ends a query of prefixes and their sizes. Only this many can be large, so the others aren't measured.
_TOP_PREFIXES_SQL = f"GROUP BY 1 ORDER BY 2 DESC LIMIT {round(1 / _SMALL_PREFIX_SHARE)}"
# Limits the memory for one choice of hot keys. If there are more, they are chosen next.
_MAX_HOT_KEYS = 100_000
# A step that evicts only some keys' changes scans this many times ``STEP_ROWS``. Each step may rewrite a page
# of the key index for each of its keys, so small steps would be expensive.
_SCAN_STEP_FACTOR = 10
_AFTER_ALL_CHANGES = ChangeId(revision=INFINITY, position=0)
_IN_STEP_SQL = (
    "FROM changes INDEXED BY by_revision "
    "WHERE (revision, position) > (?, ?) AND (revision, position) <= (?, ?)"
)
# The hot keys stay in SQLite's memory, because returning each row to Python would have to acquire the GIL.
_HOT_KEYS_SCHEMA = """
ATTACH ':memory:' AS eviction;
CREATE TABLE eviction.hot_keys (key BLOB PRIMARY KEY, count INTEGER, until_revision INTEGER) WITHOUT ROWID;
"""
_IS_HOT_KEY_EXCESS_SQL = "revision <= (SELECT until_revision FROM hot_keys WHERE hot_keys.key = changes.key)"


class LowPriorityRange(NamedTuple):
    """The keys in ``[start, end)``, whose changes from ``first_revision`` to ``last_revision`` go first."""

    start: bytes
    end: bytes
    first_revision: int = 0
    last_revision: int = INFINITY


_IN_LOW_PRIORITY_RANGE_SQL = "(key >= ? AND key < ? AND +revision BETWEEN ? AND ?)"


class _Step(NamedTuple):
    """The changes up to ``last_change`` that one step deletes. The times are 0 if there are none."""

    last_change: ChangeId
    # Whether it scans as far as was requested.
    is_last: bool
    size_bytes: int
    last_wall_ms: int
    last_cluster_ms: int


def evict_oldest_changes(file: ArchiveFile, step_bytes: float) -> bool:
    """Evict up to about ``step_bytes`` of the oldest changes, of any age. Return whether any existed."""
    return _delete_oldest_batch(file, float("inf"), step_bytes, is_eviction=True)


def delete_expired_changes(file: ArchiveFile, before_cluster_ms: float) -> bool:
    """Do one step of expiring the changes before ``before_cluster_ms``. Return whether any existed."""
    return _delete_oldest_batch(file, before_cluster_ms, step_bytes=float("inf"), is_eviction=False)


def _delete_oldest_batch(
    file: ArchiveFile, before_cluster_ms: float, step_bytes: float, *, is_eviction: bool
) -> bool:
    """Delete the oldest changes of all keys, which shortens the span. An eviction counts as a loss."""
    oldest_query = "SELECT revision, position, cluster_ms FROM changes ORDER BY revision, position LIMIT ?"
    query = f"SELECT revision, position FROM ({oldest_query}) WHERE cluster_ms >= ? LIMIT 1"
    unexpired = file.fetch_all(query, steps.STEP_ROWS, before_cluster_ms)
    first_retained = ChangeId(*unexpired[0]) if unexpired else _AFTER_ALL_CHANGES
    step = _plan_step(file, (BEFORE_ALL_CHANGES, first_retained), ("1", ()), steps.STEP_ROWS, step_bytes)
    if step is None:
        return False
    with file.transaction():
        file.delete_through_revision(step.last_change.revision, step.last_wall_ms, step.last_change.position)
        if is_eviction:
            file.record_out_of_space_loss(step.last_wall_ms, step.last_cluster_ms)
    return True


def _plan_step(
    file: ArchiveFile,
    between: tuple[ChangeId, ChangeId],
    condition: tuple[str, Sequence[Any]],
    max_rows: int,
    step_bytes: float,
) -> _Step | None:
    """Plan a step that scans the oldest changes ``between`` two others. Return None if there are none.

    It deletes those that match ``condition``, which is SQL with its parameters. It ends after ``max_rows``
    scanned changes, or once it has about ``step_bytes`` to delete. For example, with changes of 400 bytes
    each and ``step_bytes=1000``, it deletes three.
    """
    after, before = between
    condition_sql, values = condition
    step_bytes = min(step_bytes, file.max_step_bytes, steps.STEP_BYTES)
    ids_sql = (
        "SELECT revision, position FROM changes "
        "WHERE (revision, position) > (?, ?) AND (revision, position) < (?, ?) ORDER BY"
    )
    totals_query = (
        f"SELECT count(*), total({ROW_SIZE_SQL}), max(wall_ms), max(cluster_ms) "
        f"{_IN_STEP_SQL} AND ({condition_sql})"
    )
    count_query = f"SELECT count(*) FROM ({ids_sql} revision, position LIMIT ?)"
    row_count = available_count = file.fetch_value(count_query, *after, *before, max_rows)
    while row_count:
        (last,) = file.fetch_all(
            f"{ids_sql} revision, position LIMIT 1 OFFSET ?", *after, *before, row_count - 1
        )
        ((count, size_bytes, wall_ms, cluster_ms),) = file.fetch_all(totals_query, *after, *last, *values)
        if count <= 1 or size_bytes * (count - 1) / count < step_bytes:
            is_last = row_count == available_count < max_rows
            return _Step(ChangeId(*last), is_last, int(size_bytes), wall_ms or 0, cluster_ms or 0)
        # Assume that the sizes are even. If that was wrong, halve the step.
        share = step_bytes / size_bytes if row_count == available_count else 0.5
        row_count = max(1, min(row_count - 1, math.ceil(row_count * share)))
    return None


def evict_low_priority_changes(
    file: ArchiveFile, ranges: Sequence[LowPriorityRange], step_bytes: float
) -> bool:
    """Do one step of evicting the oldest changes of leased keys, and of ``ranges``.

    Returns False if there were no such changes.
    """
    condition_sql = " OR ".join(["is_leased", *[_IN_LOW_PRIORITY_RANGE_SQL] * len(ranges)])
    condition = (condition_sql, [bound for bounds in ranges for bound in bounds])
    after = file.low_priority_evicted_until
    step = _plan_step(
        file, (after, _AFTER_ALL_CHANGES), condition, _SCAN_STEP_FACTOR * steps.STEP_ROWS, step_bytes
    )
    if step is None:
        return False
    if step.size_bytes:
        with file.transaction():
            _delete_low_priority_changes(file, ranges, (*after, *step.last_change))
        file.missing_changes_version += 1
    file.low_priority_evicted_until = step.last_change
    return step.size_bytes > 0 or not step.is_last


def _delete_low_priority_changes(
    file: ArchiveFile, ranges: Sequence[LowPriorityRange], step_bounds: Sequence[int]
) -> None:
    """Delete the low-priority changes of a step, and record range gaps for them."""
    newest_columns = "max(revision), max(wall_ms)"
    gaps = []
    # Each of the key ranges gets one gap.
    for bounds in ranges:
        from_range_sql = f"{_IN_STEP_SQL} AND {_IN_LOW_PRIORITY_RANGE_SQL}"
        ((revision, wall_ms),) = file.fetch_all(
            f"SELECT {newest_columns} {from_range_sql}", *step_bounds, *bounds
        )
        if revision:
            file.delete_changes(from_range_sql, *step_bounds, *bounds)
            gaps.append(RangeGap(bounds.start, bounds.end, revision, wall_ms, is_leased_only=False))
    # Each leased key gets its own gap. ``with_added_range_gaps`` merges them if there are too many.
    keys_column = f"group_concat(DISTINCT hex(substr(key, 1, {MAX_GAP_KEY_BYTES})))"
    ((revision, wall_ms, hex_keys),) = file.fetch_all(
        f"SELECT {newest_columns}, {keys_column} {_IN_STEP_SQL} AND is_leased", *step_bounds
    )
    if revision:
        file.delete_changes(f"{_IN_STEP_SQL} AND is_leased", *step_bounds)
        for key in map(bytes.fromhex, hex_keys.split(",")):
            gaps.append(RangeGap(*gap_bounds_for_key(key), revision, wall_ms, is_leased_only=True))
    file.state = file.state.with_added_range_gaps(gaps)


def _takes_share(file: ArchiveFile, share: float, keys_sql: str, *values: bytes) -> bool:
    """Return whether the changes of the keys that match ``keys_sql`` take ``share`` of the file.

    They are counted in the index, which must be loaded, only as far as necessary. A sample gives their size.
    """
    min_bytes = int(share * file.size_bytes)
    entries = f"{file.index.select('change_id', keys_sql)} LIMIT {min_bytes // ROW_OVERHEAD_BYTES + 1}"
    # The modulus is a prime, so that a pattern in the order of the writes doesn't bias the sample.
    sample = f"SELECT change_id FROM ({entries}) WHERE change_id % 1009 * n < 1009 * {_SAMPLE_ROWS}"
    mean = f"SELECT ifnull(avg({ROW_SIZE_SQL}), {ROW_OVERHEAD_BYTES}) FROM changes WHERE rowid IN ({sample})"
    query = f"SELECT n * ({mean}) FROM (SELECT count(*) AS n FROM ({entries}))"
    return bool(file.fetch_value(query, *values) > min_bytes)


def _prefix_bounds(prefix: bytes) -> tuple[bytes, bytes]:
    """Return the range of the keys for which ``_PREFIX_SQL`` yields ``prefix``."""
    return prefix_range(prefix) if prefix[1:].endswith((b"/", b":")) else gap_bounds_for_key(prefix)


def _is_large_prefix(file: ArchiveFile, prefix: bytes) -> bool:
    return _takes_share(file, _SMALL_PREFIX_SHARE, IN_RANGE_SQL, *_prefix_bounds(prefix))


def _has_prefix_sql(prefixes: Iterable[bytes]) -> str:
    return f"{_PREFIX_SQL} IN ({', '.join(f"x'{prefix.hex()}'" for prefix in prefixes)})"


class OldestChangesRound:
    """One round of evicting the oldest changes, which passes over those of small prefixes."""

    def __init__(self, file: ArchiveFile) -> None:
        self._file = file
        self._is_large = cache(partial(_is_large_prefix, file))
        self._scanned_until = BEFORE_ALL_CHANGES
        self._spared_bytes = 0
        # Key gaps, too, stay until the start of the history passes them.
        gap_bytes = ROW_OVERHEAD_BYTES * file.fetch_value("SELECT count(*) FROM gaps")
        self._max_spared_bytes = _MAX_SPARED_SHARE * file.size_bytes - gap_bytes

    def step(self, step_bytes: float) -> bool:
        """Evict up to about ``step_bytes``. Return False if there were no changes."""
        file, after = self._file, self._scanned_until
        max_rows = steps.STEP_ROWS * (_SCAN_STEP_FACTOR if self._spared_bytes else 1)
        if (
            self._spared_bytes > self._max_spared_bytes
            or len(file.state.range_gaps) > _MAX_RANGE_GAPS
            or not (step := _plan_step(file, (after, _AFTER_ALL_CHANGES), ("1", ()), max_rows, step_bytes))
        ):
            return evict_oldest_changes(file, step_bytes)
        bounds = (*after, *step.last_change)
        totals = file.fetch_all(
            f"SELECT {_PREFIX_SQL}, sum({ROW_SIZE_SQL}), max(revision), max(wall_ms), max(cluster_ms) "
            f"{_IN_STEP_SQL} {_TOP_PREFIXES_SQL}",
            *bounds,
        )
        file.load_index()
        large = [row for row in totals if self._is_large(row[0])]
        spared_bytes = self._spared_bytes + step.size_bytes - sum(row[1] for row in large)
        if not spared_bytes:
            return evict_oldest_changes(file, step.size_bytes)
        if large and spared_bytes <= self._max_spared_bytes:
            prefixes, _, revisions, wall_times_ms, cluster_times_ms = zip(*large, strict=True)
            gaps = [RangeGap(*_prefix_bounds(row[0]), row[2], row[3], is_leased_only=False) for row in large]
            gaps.append(RangeGap(*CUT_SHORT_BOUNDS, max(revisions), max(wall_times_ms), is_leased_only=False))
            with file.transaction():
                file.delete_changes(f"{_IN_STEP_SQL} AND {_has_prefix_sql(prefixes)}", *bounds)
                file.state = file.state.with_added_range_gaps(gaps)
                file.record_out_of_space_loss(max(wall_times_ms), max(cluster_times_ms))
        self._scanned_until, self._spared_bytes = step.last_change, spared_bytes
        return True


def choose_hot_keys(file: ArchiveFile) -> bool:
    """Choose the changes for ``evict_hot_key_changes``. Return False if the hot keys take little space.

    Each key keeps half as many changes as the hottest key has, but at least ``MIN_RETAINED_VERSIONS``. Those
    of small prefixes keep all, if the others take much space by themselves.
    """
    index = file.load_index()
    if not file.fetch_value("SELECT 1 FROM pragma_database_list WHERE name = 'eviction'"):
        file.fetch_all(_HOT_KEYS_SCHEMA)
    file.hot_keys_evicted_until = None
    file.fetch_all("DELETE FROM hot_keys")
    index.count_by_key("hot_keys (key, count)", MIN_RETAINED_VERSIONS, _MAX_HOT_KEYS)
    totals = file.fetch_all(f"SELECT {_PREFIX_SQL}, sum(count) FROM hot_keys {_TOP_PREFIXES_SQL}")
    for chosen_sql in (
        _has_prefix_sql(prefix for prefix, _ in totals if _is_large_prefix(file, prefix)),
        "1",
    ):
        if _takes_share(file, _HARMLESS_HOT_SHARE, f"k.key IN (SELECT key FROM hot_keys WHERE {chosen_sql})"):
            file.fetch_all(f"DELETE FROM hot_keys WHERE NOT {chosen_sql}")
            break
    else:
        return False
    retained_count = max(MIN_RETAINED_VERSIONS, file.fetch_value("SELECT max(count) FROM hot_keys") // 2)
    file.fetch_all("DELETE FROM hot_keys WHERE count <= ?", retained_count)
    revisions = index.select("revision", "k.key = hot_keys.key")
    file.fetch_all(
        f"UPDATE hot_keys SET until_revision = ({revisions} ORDER BY 1 DESC LIMIT 1 OFFSET ?)", retained_count
    )
    file.hot_keys_evicted_until = BEFORE_ALL_CHANGES
    return True


def evict_hot_key_changes(file: ArchiveFile, step_bytes: float) -> bool:
    """Do one step of evicting the changes that were chosen. Return False if none remain.

    It goes in revision order, which is that of the rows, and so frees whole pages.
    """
    if (after := file.hot_keys_evicted_until) is None:
        return False
    before = ChangeId(file.fetch_value("SELECT max(until_revision) FROM hot_keys") or 0, INFINITY)
    step = _plan_step(
        file, (after, before), (_IS_HOT_KEY_EXCESS_SQL, ()), _SCAN_STEP_FACTOR * steps.STEP_ROWS, step_bytes
    )
    if step is None:
        return False
    if step.size_bytes:
        from_sql = f"{_IN_STEP_SQL} AND {_IS_HOT_KEY_EXCESS_SQL}"
        gaps_sql = f"SELECT key, max(revision), 0 {from_sql} GROUP BY key"
        bounds = (*after, *step.last_change)
        with file.transaction():
            file.fetch_all(f"INSERT INTO gaps {gaps_sql} {KEEP_LONGER_GAP_SQL}", *bounds)
            file.delete_changes(from_sql, *bounds)
            file.record_out_of_space_loss(step.last_wall_ms, step.last_cluster_ms)
    file.hot_keys_evicted_until = step.last_change
    return True
