"""Removes expired and evicted changes from the archive file. ``size_limit.py`` decides what to remove.

These functions run in the archive thread, and each call does one step.
"""

# ruff: noqa: S608 - queries are put together from constants

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from raftkv.archive import steps
from raftkv.archive.file import BEFORE_ALL_CHANGES, ArchiveFile
from raftkv.archive.range_gaps import MAX_GAP_KEY_BYTES, gap_bounds_for_key
from raftkv.archive.records import (
    ChangeId,
    RangeGap,
)
from raftkv.archive.schema import (
    INFINITY,
    KEEP_LONGER_GAP_SQL,
    ROW_OVERHEAD_BYTES,
    ROW_SIZE_SQL,
)

# A key with more changes than this is "hot": its older changes are evicted ahead of ordinary ones.
MIN_RETAINED_VERSIONS = 10
_LARGE_VALUE_BYTES = 1 << 10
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


def choose_hot_keys(file: ArchiveFile) -> bool:
    """Choose the changes for ``evict_hot_key_changes``. Return False if no key is hot.

    Each key keeps half as many changes as the hottest key has, but at least ``MIN_RETAINED_VERSIONS``.
    """
    index = file.load_index()
    _clear_hot_keys(file)
    index.count_by_key("hot_keys (key, count)", MIN_RETAINED_VERSIONS, _MAX_HOT_KEYS)
    if (max_count := file.fetch_value("SELECT max(count) FROM hot_keys")) is None:
        return False
    retained_count = max(MIN_RETAINED_VERSIONS, max_count // 2)
    file.fetch_all("DELETE FROM hot_keys WHERE count <= ?", retained_count)
    revisions = index.select("revision", "k.key = hot_keys.key")
    file.fetch_all(
        f"UPDATE hot_keys SET until_revision = ({revisions} ORDER BY 1 DESC LIMIT 1 OFFSET ?)", retained_count
    )
    file.hot_keys_evicted_until = BEFORE_ALL_CHANGES
    return True


def choose_oldest_large_values(file: ArchiveFile, max_spared_bytes: float) -> bool:
    """Choose the oldest changes with large values for ``evict_hot_key_changes``. Return False if none are.

    Evicting the small changes between them would free next to nothing, and cost quiet keys their history.
    Those that are spared, and the gaps, may take ``max_spared_bytes``.
    """
    _clear_hot_keys(file)
    max_spared_bytes -= ROW_OVERHEAD_BYTES * file.fetch_value("SELECT count(*) FROM gaps")
    is_large_sql = f"ifnull(length(old), 0) > {_LARGE_VALUE_BYTES}"
    oldest_query = (
        f"SELECT revision, sum(iif({is_large_sql}, 0, {ROW_SIZE_SQL})) "
        "OVER (ORDER BY revision, position ROWS UNBOUNDED PRECEDING) AS spared_bytes FROM changes"
    )
    end_query = f"SELECT revision FROM ({oldest_query}) WHERE spared_bytes > ? LIMIT 1"
    large_query = (
        f"SELECT key, revision FROM changes INDEXED BY by_revision WHERE revision < ? AND {is_large_sql} "
        "ORDER BY revision LIMIT ?"
    )
    if max_spared_bytes > 0:
        file.fetch_all(
            f"INSERT INTO hot_keys SELECT key, count(*), max(revision) FROM ({large_query}) GROUP BY key",
            file.fetch_value(end_query, max_spared_bytes) or INFINITY,
            _MAX_HOT_KEYS,
        )
    if not file.fetch_value("SELECT 1 FROM hot_keys LIMIT 1"):
        return False
    file.hot_keys_evicted_until = BEFORE_ALL_CHANGES
    return True


def _clear_hot_keys(file: ArchiveFile) -> None:
    if not file.fetch_value("SELECT 1 FROM pragma_database_list WHERE name = 'eviction'"):
        file.fetch_all(_HOT_KEYS_SCHEMA)
    file.hot_keys_evicted_until = None
    file.fetch_all("DELETE FROM hot_keys")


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
