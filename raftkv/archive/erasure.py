"""Removes an erased prefix from the archive, with the names of its keys. This runs in the archive thread.

An erasure is recorded as the purge of one reserved key, its *marker*. So it is stored, backfilled and expired
like any purge, and adds no range gap, of which a file can only afford a few hundred. Reads treat the marker's
gap as a gap of all keys that belong to the prefix.

The changes are then deleted in steps, between which other reads and writes run. Until that ends, the erasure
is *pending*, and a read that meets one of its changes must be retried (``ArchiveFile.decode_record``).
"""

# ruff: noqa: S608 - queries are put together from constants

from bisect import bisect_left
from itertools import accumulate

from raftkv.archive import steps
from raftkv.archive.file import ArchiveFile
from raftkv.archive.range_gaps import LAST_KEY, merge_gaps, prefix_range
from raftkv.archive.records import ERASURE_MARKER, RangeGap
from raftkv.archive.schema import IN_RANGE_SQL, INFINITY, ROW_SIZE_SQL
from raftkv.protocol.tenants import CLIENT_BOOKKEEPING_PREFIXES, list_key_prefixes

# The rows of one prefix are scattered over the file, so a step takes fewer than one of eviction.
_STEP_DIVISOR = 5


def find_erased_ranges(file: ArchiveFile, start: bytes, end: bytes, after_revision: int) -> list[RangeGap]:
    """Return the gaps of the erasures after ``after_revision`` that overlap a key range, in key order."""
    query = (
        "SELECT key, revision FROM gaps WHERE key >= ?1 AND key < ?3 AND revision > ?4 "
        "AND (key >= ?2 OR key = substr(?2, 1, length(key)))"
    )
    gaps = []
    for kind in (b"", *CLIENT_BOOKKEEPING_PREFIXES):
        if max(start, kind) >= min(end, prefix_range(kind)[1]):
            continue
        # Look for the names that lie in the range, or that its start begins with.
        first = ERASURE_MARKER + (start[len(kind) :] if start.startswith(kind) else b"")
        last = ERASURE_MARKER + (end[len(kind) :] if end.startswith(kind) else LAST_KEY)
        for marker, revision in file.fetch_all(query, ERASURE_MARKER, first, last, after_revision):
            prefix = marker.removeprefix(ERASURE_MARKER)
            if kind + prefix in list_key_prefixes(prefix.decode()):
                gaps.append(RangeGap(*prefix_range(kind + prefix), revision, INFINITY, is_leased_only=False))
    return sorted(gaps)


def continue_erasure(file: ArchiveFile) -> None:
    """Do one step of a pending erasure, if there is one."""
    file.ensure_open()
    if not file.pending_erasures:
        return
    prefix, erasure = next(iter(file.pending_erasures.items()))
    with file.transaction():
        key_ranges = map(prefix_range, erasure.key_prefixes)
        # ``sum`` doesn't stop at the first unfinished range, so a small erasure takes a single step.
        if not sum(_erase_part_of_range(file, *key_range, erasure.revision) for key_range in key_ranges):
            file.db.execute("DELETE FROM pending_erasures WHERE prefix = ?", (prefix,))
            del file.pending_erasures[prefix]
            file.missing_changes_version += 1


def _erase_part_of_range(file: ArchiveFile, start: bytes, end: bytes, revision: int) -> bool:
    """Delete some of what the file has of a key range up to ``revision``. Return whether more may remain."""
    max_rows = max(1, steps.STEP_ROWS // _STEP_DIVISOR)
    bounds = (start, end, revision, max_rows)
    ids = file.load_index().select("change_id", f"{IN_RANGE_SQL} AND revision <= ?3")
    rows = file.fetch_all(
        f"SELECT rowid, {ROW_SIZE_SQL} FROM changes WHERE rowid IN ({ids} LIMIT ?4)", *bounds
    )
    if count := min(
        len(rows), 1 + bisect_left(list(accumulate(size for _, size in rows)), file.max_step_bytes)
    ):
        file.delete_changes(f"FROM changes WHERE rowid IN ({','.join(str(row[0]) for row in rows[:count])})")
    if count < len(rows) or count == max_rows:
        return True
    # Evicted changes have left their keys' names in stale entries of the index, and in gaps.
    for table in ("keys", "gaps"):
        entries = f"SELECT key, revision FROM {table} AS k WHERE {IN_RANGE_SQL} AND revision <= ?3 LIMIT ?4"
        file.db.execute(f"DELETE FROM {table} WHERE (key, revision) IN ({entries})", bounds)
        if file.db.changes() == max_rows:
            return True
    gaps = [
        _widen_gap(gap, start, end)
        for gap in file.state.range_gaps
        if not (start <= gap.start and gap.end <= end and gap.until_revision <= revision)
    ]
    file.state = file.state._replace(range_gaps=merge_gaps((), gaps))
    file.index.widen_mixed_range(start, end)
    return False


def _widen_gap(gap: RangeGap, start: bytes, end: bytes) -> RangeGap:
    """Move the bounds of ``gap`` that lie in ``[start, end)`` outwards, so that they name no key in it."""
    return gap._replace(
        start=start if start < gap.start < end else gap.start, end=end if start < gap.end < end else gap.end
    )
