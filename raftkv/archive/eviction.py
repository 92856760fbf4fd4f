"""Removes expired and evicted changes from the archive file. ``pruning.py`` decides what to remove.

These functions run in the archive thread, and each call does one step.
"""

# ruff: noqa: S608 - queries are put together from constants

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from raftkv.archive import steps
from raftkv.archive.file import ArchiveFile
from raftkv.archive.range_gaps import MAX_GAP_KEY_BYTES, gap_bounds_for_key, prefix_range
from raftkv.archive.records import (
    ChangeId,
    KeyGap,
    RangeGap,
)
from raftkv.archive.schema import (
    INFINITY,
    ROW_SIZE_SQL,
)

# A key with more changes than this is "hot": its older changes are evicted ahead of ordinary ones.
MIN_RETAINED_VERSIONS = 10
_MAX_HOT_KEYS = 10_000
_AFTER_ALL_CHANGES = ChangeId(revision=INFINITY, position=0)


class _DeletionPlan(NamedTuple):
    """The changes to delete in one step."""

    last_change: ChangeId
    last_wall_ms: int
    last_cluster_ms: int
    row_count: int
    size_bytes: int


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
    plan = _plan_deletion(file, ROW_SIZE_SQL, "(revision, position) < (?, ?)", first_retained, step_bytes)
    if plan is None:
        return False
    with file.transaction():
        file.delete_through_revision(plan.last_change.revision, plan.last_wall_ms, plan.last_change.position)
        if is_eviction:
            file.record_out_of_space_loss(plan.last_wall_ms, plan.last_cluster_ms)
    return True


def _plan_deletion(
    file: ArchiveFile,
    size_sql: str,
    condition_sql: str,
    values: Sequence[Any],
    step_bytes: float,
    *,
    max_rows: int | None = None,
) -> _DeletionPlan | None:
    """Plan a step that deletes the oldest changes matching ``condition_sql``. Return None if none do.

    The step ends after ``max_rows`` changes (by default ``steps.STEP_ROWS``), or once the sum of ``size_sql``
    reaches ``step_bytes``. For example, with changes of 400 bytes each and ``step_bytes=1000``, it has
    three changes. If either limit is used up already, the result is None too. ``values`` are the
    parameters of ``size_sql``, followed by those of ``condition_sql``.

    The sum is computed in SQL, because returning each row to Python would have to acquire the GIL.
    """
    sizes_query = (
        f"SELECT revision, position, wall_ms, cluster_ms, {size_sql} AS size FROM changes "
        f"WHERE {condition_sql} ORDER BY revision, position LIMIT ?"
    )
    totals_query = (
        f"SELECT *, count(*) OVER so_far AS number, sum(size) OVER so_far AS total FROM ({sizes_query}) "
        "WINDOW so_far AS (ORDER BY revision, position ROWS UNBOUNDED PRECEDING)"
    )
    # With max(), SQLite takes the other columns from the row that has the maximum: the step's last row.
    query = (
        f"SELECT revision, position, wall_ms, cluster_ms, max(number), total FROM ({totals_query}) "
        "WHERE total - size < ?"
    )
    step_bytes = min(step_bytes, file.max_step_bytes, steps.STEP_BYTES)
    (row,) = file.fetch_all(query, *values, steps.STEP_ROWS if max_rows is None else max_rows, step_bytes)
    revision, position, wall_ms, cluster_ms, row_count, size_bytes = row
    if revision is None:  # An aggregate of no rows is NULL.
        return None
    return _DeletionPlan(ChangeId(revision, position), wall_ms, cluster_ms, row_count, size_bytes)


def evict_low_priority_changes(file: ArchiveFile, prefixes: Sequence[bytes], step_bytes: float) -> bool:
    """Do one step of evicting the oldest changes of leased keys, and of keys under ``prefixes``.

    Returns False if there were no more changes to scan.
    """
    ranges = [prefix_range(prefix) for prefix in prefixes]
    range_conditions = ["(key >= ? AND key < ?)"] * len(ranges)
    is_low_priority_sql = " OR ".join(["is_leased", *range_conditions])
    bounds = [bound for range_bounds in ranges for bound in range_bounds]
    step_start = file.low_priority_evicted_until
    # Other changes count as size 0, so the step passes over them without using up ``step_bytes``.
    size_sql = f"({is_low_priority_sql}) * {ROW_SIZE_SQL}"
    plan = _plan_deletion(file, size_sql, "(revision, position) > (?, ?)", (*bounds, *step_start), step_bytes)
    if plan is None:
        return False
    if plan.size_bytes:
        with file.transaction():
            _delete_low_priority_changes(file, ranges, after=step_start, until=plan.last_change)
        file.missing_changes_version += 1
    file.low_priority_evicted_until = plan.last_change
    return True


def _delete_low_priority_changes(
    file: ArchiveFile, ranges: Sequence[tuple[bytes, bytes]], after: ChangeId, until: ChangeId
) -> None:
    """Delete the low-priority changes in (``after``, ``until``], and record range gaps for them."""
    step_bounds = (*after, *until)
    from_step_sql = (
        "FROM changes INDEXED BY by_revision "
        "WHERE (revision, position) > (?, ?) AND (revision, position) <= (?, ?)"
    )
    newest_columns = "max(revision), max(wall_ms)"
    gaps = []
    # Each of the key ranges gets one gap.
    for key_bounds in ranges:
        from_range_sql = f"{from_step_sql} AND key >= ? AND key < ?"
        ((revision, wall_ms),) = file.fetch_all(
            f"SELECT {newest_columns} {from_range_sql}", *step_bounds, *key_bounds
        )
        if revision:
            file.delete_changes(from_range_sql, *step_bounds, *key_bounds)
            gaps.append(RangeGap(*key_bounds, revision, wall_ms, is_leased_only=False))
    # Each leased key gets its own gap. ``with_added_range_gaps`` merges them if there are too many.
    keys_column = f"group_concat(DISTINCT hex(substr(key, 1, {MAX_GAP_KEY_BYTES})))"
    ((revision, wall_ms, hex_keys),) = file.fetch_all(
        f"SELECT {newest_columns}, {keys_column} {from_step_sql} AND is_leased", *step_bounds
    )
    if revision:
        file.delete_changes(f"{from_step_sql} AND is_leased", *step_bounds)
        for key in map(bytes.fromhex, hex_keys.split(",")):
            gaps.append(RangeGap(*gap_bounds_for_key(key), revision, wall_ms, is_leased_only=True))
    file.state = file.state.with_added_range_gaps(gaps)


def find_hot_keys(file: ArchiveFile) -> dict[bytes, int]:
    """Return the change counts of the hottest keys that have over ``MIN_RETAINED_VERSIONS`` changes."""
    return file.load_index().count_by_key(MIN_RETAINED_VERSIONS, _MAX_HOT_KEYS)


def evict_hot_key_changes(
    file: ArchiveFile, excess_counts: Iterable[tuple[bytes, int]], step_bytes: float
) -> dict[bytes, int]:
    """Do one step of evicting the oldest changes of hot keys. Return the evicted count for each key.

    ``excess_counts`` pairs each key with the maximum number of its changes to evict.
    """
    evicted_counts: dict[bytes, int] = {}
    remaining_rows = steps.STEP_ROWS
    step_bytes = min(step_bytes, file.max_step_bytes, steps.STEP_BYTES)
    with file.transaction():
        entries = file.load_index().select("revision, change_id", "key = ?1")
        is_oldest_sql = f"rowid IN (SELECT change_id FROM ({entries} ORDER BY revision LIMIT ?2))"
        for key, count in excess_counts:
            max_rows = min(count, remaining_rows)
            plan = _plan_deletion(
                file, ROW_SIZE_SQL, is_oldest_sql, [key, max_rows], step_bytes, max_rows=max_rows
            )
            if plan is None:
                break
            evicted_counts[key] = plan.row_count
            remaining_rows -= plan.row_count
            step_bytes -= plan.size_bytes
            file.record_out_of_space_loss(plan.last_wall_ms, plan.last_cluster_ms)
            file.add_gap_and_delete_changes(KeyGap(key, plan.last_change.revision, is_purged=False))
    return evicted_counts
