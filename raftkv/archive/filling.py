"""The backfill's work on the archive file: reading and storing pages, filling gaps, and tracking losses.

These functions run in the archive thread. ``backfill.py`` exchanges the pages with the other members.
"""

# ruff: noqa: S608 - queries are put together from constants

from collections.abc import Callable, Iterable, Iterator, Sequence

from raftkv.archive import queries, range_gaps, steps
from raftkv.archive.file import ArchiveFile, make_erasure_pending_error
from raftkv.archive.records import (
    NO_PARTIAL_REVISION,
    BackfillPage,
    ChangeRecord,
    HistoryLoss,
    KeyGap,
    LossCause,
    PeerArchiveReport,
    RangeGap,
    RevisionSpan,
)
from raftkv.archive.schema import COLUMNS, INFINITY, ROW_OVERHEAD_BYTES

# Loss causes for which the node doesn't know the age of the missing changes.
_UNKNOWN_AGE_LOSS_CAUSES = (LossCause.NEVER_RECEIVED, LossCause.CORRUPTION)

# Selects the range gaps that a pass of the backfill leaves for a later one.
type GapFilter = Callable[[RangeGap], bool]


def defer_none(gap: RangeGap) -> bool:
    return False


def read_backfill_page(
    file: ArchiveFile, after: int, until: int, resume_position: int
) -> BackfillPage | None:
    """Return the newest page of the changes with ``after < revision <= until``, for another member.

    A page may hold only part of a revision. For example, if it fills up at position 3 of revision 40, the
    next request has ``until=40`` and ``resume_position=3``, and continues with positions 2, 1 and 0.

    Returns None if no span contains ``until``. Raises ``TimedOut`` while the gaps may name erased keys.
    """
    if file.pending_erasures:
        raise make_erasure_pending_error()
    span = next(
        (span for span in file.state.spans if span.after_revision < until <= span.until_revision), None
    )
    if span is None:
        return None
    records: list[ChangeRecord] = []
    size_bytes = 0
    # The page extends back to the start of the span, unless ``after`` or the size limit cuts it short.
    page_after_revision = span.after_revision
    start_history_ms = span.start_history_ms
    next_resume_position = NO_PARTIAL_REVISION
    if after > span.after_revision:
        # Use the time of the next change, because the last change up to ``after`` may have been removed.
        page_after_revision = after
        start_history_ms = queries.find_time_of_next_change(file, after) or INFINITY
    query = (
        f"SELECT {COLUMNS} FROM changes WHERE revision > ? AND (revision, position) < (?, ?) "
        "ORDER BY revision DESC, position DESC"
    )
    end_position = INFINITY if resume_position == NO_PARTIAL_REVISION else resume_position
    for record in file.query_records(query, page_after_revision, until, end_position):
        if size_bytes >= steps.PAGE_BYTES or len(records) >= steps.STEP_ROWS:
            # The page is full, possibly in the middle of a revision.
            if record.revision == records[-1].revision:
                next_resume_position = records[-1].position
            page_after_revision = record.revision
            start_history_ms = record.wall_ms
            break
        records.append(record)
        size_bytes += steps.total_size_bytes([record])
    has_partial_revision = next_resume_position != NO_PARTIAL_REVISION
    gaps_after_revision = page_after_revision - 1 if has_partial_revision else page_after_revision
    key_gaps, page_range_gaps = _read_gaps_for_backfill(file, gaps_after_revision, until)
    records.reverse()
    return BackfillPage(
        page_after_revision, start_history_ms, records, key_gaps, page_range_gaps, next_resume_position
    )


def _read_gaps_for_backfill(file: ArchiveFile, after: int, until: int) -> tuple[list[KeyGap], list[RangeGap]]:
    """Return the gaps in ``after < revision <= until``, and all purges, which apply to every member."""
    key_gaps = [
        gap if gap.is_purged else gap._replace(until_revision=min(gap.until_revision, until))
        for gap in file.query_key_gaps("is_purged OR revision > ?", after)
    ]
    capped_range_gaps = [
        gap._replace(until_revision=min(gap.until_revision, until))
        for gap in file.state.find_overlapping_gaps(b"", None, after)
    ]
    return key_gaps, capped_range_gaps


def apply_backfill_page(file: ArchiveFile, page: BackfillPage, requested_span: RevisionSpan) -> None:
    """Extend the current span backwards with a page from another member.

    ``requested_span`` is the span at the time of the request. The page is ignored if the span's start has
    moved since then, or if the backfill has ended.
    """
    *earlier_spans, span = file.state.spans
    has_start_moved = (
        span.after_revision != requested_span.after_revision
        or span.resume_position != requested_span.resume_position
    )
    if has_start_moved or span.is_backfill_finished:
        return
    with file.transaction():
        file.insert_rows(page.records, may_exist=True)
        file.load_index()
        file.state = file.state.with_added_range_gaps(page.range_gaps)
        file.restart_eviction()
        # Reapply the local gaps too, because the page may contain changes within them.
        local_gaps = file.query_key_gaps("revision >= ?", page.after_revision)
        for gap in (*page.key_gaps, *local_gaps):
            file.add_gap_and_delete_changes(gap)
        span = span._replace(
            after_revision=page.after_revision,
            start_history_ms=min(span.start_history_ms, page.start_history_ms),
            resume_position=page.resume_position,
        )
        if earlier_spans and earlier_spans[-1].until_revision >= span.after_revision:
            # The span has reached the previous one, so merge them.
            span = earlier_spans.pop()._replace(until_revision=span.until_revision)
        file.state = file.state._replace(spans=(*earlier_spans, span))
    file.backfill_count += 1
    if local_gaps or page.key_gaps or file.state.range_gaps:
        file.missing_changes_version += 1


def end_backfill(
    file: ArchiveFile, until_revision: int, dropped_changes: Sequence[ChangeRecord] = ()
) -> None:
    """End the backfill, because the changes up to ``until_revision`` can't be fetched or don't fit.

    If they don't fit, ``dropped_changes`` contains the newest of them. Earlier spans are unreadable
    without those changes, so they are deleted. Does nothing if the current span's start has moved.
    """
    if (span := file.state.current_span).after_revision == until_revision:
        with file.transaction():
            if dropped_changes:
                file.record_out_of_space_loss(dropped_changes[-1].wall_ms, dropped_changes[-1].cluster_ms)
            file.delete_oldest_changes(until_revision)
            file.state = file.state._replace(spans=(span._replace(is_backfill_finished=True),))


def resume_backfill(file: ArchiveFile) -> None:
    """Clear ``is_backfill_finished``, so that the backfill requests the earlier changes again."""
    if (span := file.state.current_span).is_backfill_finished:
        with file.transaction():
            resumed_span = span._replace(is_backfill_finished=False, resume_position=NO_PARTIAL_REVISION)
            file.state = file.state.with_current_span(resumed_span)


def find_last_gap_revision(
    file: ArchiveFile, until: int, unfillable: Iterable[KeyGap] = (), is_deferred: GapFilter = defer_none
) -> int:
    """Return the highest revision up to ``until`` at which a gap within the current span ends, or 0.

    Key gaps that are covered by a gap in ``unfillable`` are ignored, and so are deferred range gaps.
    """
    unfillable_until = {gap.key: gap.until_revision for gap in unfillable}
    after_revision = file.state.current_span.after_revision
    gap_ends = [
        gap.until_revision
        for gap in file.query_key_gaps("revision > ?", after_revision)
        if gap.until_revision > unfillable_until.get(gap.key, 0)
    ]
    gap_ends += [gap.until_revision for gap in file.state.range_gaps if not is_deferred(gap)]
    return max((revision for revision in gap_ends if after_revision < revision <= until), default=0)


def fill_gaps(
    file: ArchiveFile,
    page: BackfillPage,
    until: int,
    available_bytes: float,
    is_deferred: GapFilter = defer_none,
) -> bool:
    """Fill the gaps that end within ``page``, another member's page of whole revisions up to ``until``.

    Gaps are filled from newest to oldest. For example, a page of revisions 51 to 80 shortens a gap that
    ends at 80 to end at 50. Keys for which the other member has its own gap up to 60 keep a gap up
    to 60. Deferred range gaps stay as they are.

    Returns False without changing anything if the changes need more than ``available_bytes``.
    """
    span = file.state.current_span
    local_gaps = {gap.key: gap for gap in file.query_key_gaps("revision > ?", span.after_revision)}
    after_revision = max(page.after_revision, file.state.current_span.after_revision)
    shortened_gaps = _shorten_key_gaps(local_gaps, page, after_revision, until)
    remaining_gaps: list[RangeGap] = []
    for gap in file.state.range_gaps:
        if is_deferred(gap) or not after_revision < gap.until_revision <= until:
            remaining_gaps.append(gap)
            continue
        remaining_gaps += _shorten_range_gap(gap, page, after_revision)
        for key, peer_end, is_purged in () if gap.is_leased_only else page.key_gaps:
            adopted = KeyGap(key, min(peer_end, gap.until_revision), is_purged)
            if gap.contains_key(key) and adopted > shortened_gaps.get(key, local_gaps.get(key, ())):
                shortened_gaps[key] = adopted
    new_range_gaps = range_gaps.merge_gaps((), remaining_gaps)
    if not shortened_gaps and new_range_gaps == file.state.range_gaps:
        return True
    new_key_gaps = local_gaps | shortened_gaps

    def fills_gap(record: ChangeRecord) -> bool:
        was_missing = record.key in shortened_gaps or range_gaps.is_change_within_gaps(
            file.state.range_gaps, record
        )
        return was_missing and not range_gaps.is_change_within_gaps(new_range_gaps, record)

    records = [record for record in page.records if record.revision > after_revision and fills_gap(record)]
    if steps.total_size_bytes(records) + ROW_OVERHEAD_BYTES * len(records) > available_bytes:
        return False
    with file.transaction():
        for key in sorted(shortened_gaps.keys() & local_gaps.keys()):
            file.db.execute("DELETE FROM gaps WHERE key = ?", (key,))
            # If the key was ever purged, the gap's last change may still exist without its old value.
            file.delete_changes(
                "FROM changes WHERE key = ? AND revision = ?", key, local_gaps[key].until_revision
            )
        file.insert_rows(records, may_exist=True)
        file.load_index()
        affected_keys = {*shortened_gaps, *(record.key for record in records)}
        for key in sorted(new_key_gaps.keys() & affected_keys):
            file.add_gap_and_delete_changes(new_key_gaps[key])
        file.state = file.state._replace(range_gaps=new_range_gaps)
        file.restart_eviction()
        if file.state.current_span.is_backfill_finished:
            file.prune_gaps(file.state.current_span.after_revision)
    file.backfill_count += 1
    return True


def update_span_start_time(file: ArchiveFile, reports: Iterable[PeerArchiveReport]) -> None:
    """Use other members' reports to tighten the bound on the time of the changes before the span.

    After installing a snapshot, a node knows only that the skipped changes are no newer than the
    snapshot. They may have expired long ago.
    """
    span = file.state.current_span
    # ``start_history_ms`` is 0 for a span that starts at the beginning of the history.
    start_times_ms = [
        report.start_history_ms
        for report in reports
        if report.after_revision >= span.after_revision and report.start_history_ms
    ]
    if start_times_ms and min(start_times_ms) < span.start_history_ms:
        with file.transaction():
            file.state = file.state.with_current_span(span._replace(start_history_ms=min(start_times_ms)))


def update_loss_status(
    file: ArchiveFile,
    missing_changes_version: int,
    start_revision: int,
    expiry_cutoff_ms: float,
    *,
    has_queried_all: bool,
    has_all_reports: bool,
) -> None:
    """Clear ``loss`` if no changes are missing anymore, or mark it cluster-wide if no member has them.

    Args:
        missing_changes_version: The value of that attribute when the members were queried. If it has
            changed since then, this call does nothing.
        start_revision: The history starts after this revision, so changes up to it aren't missing.
        expiry_cutoff_ms: Changes up to this time don't count as missing.
        has_queried_all: Whether all members were queried, so that any changes that are still missing are
            lost on all members.
        has_all_reports: Whether ``update_span_start_time`` has seen the reports of all members.
    """
    if (
        missing_changes_version != file.missing_changes_version
        or not file.state.current_span.is_backfill_finished
    ):
        return
    if file.loss is None and file.state.evicted_cluster_ms is None:
        return
    # A file may lack ``loss``, and have gaps that stayed marked as purged after a later eviction.
    # Only querying the other members can reveal whether such a gap hides a loss.
    after_revision = max(file.state.current_span.after_revision, start_revision)
    if file.loss is None and not has_queried_all and file.query_key_gaps("revision > ?", after_revision):
        return
    loss = None
    last_missing_history_ms = _find_last_missing_change_time(file, start_revision)
    are_changes_missing = last_missing_history_ms > max(0, expiry_cutoff_ms)
    if are_changes_missing:
        cause = LossCause.NO_SPACE if file.loss is None else file.loss.cause
        # Changes of unknown age may simply have expired. The members' reports reveal their age, and so
        # does a gap from an eviction.
        is_age_known = (
            cause not in _UNKNOWN_AGE_LOSS_CAUSES
            or has_all_reports
            or file.find_last_hot_key_gap_end(start_revision) > 0
            or file.state.complete_span != file.state.current_span
        )
        if not is_age_known or not has_queried_all:
            return
        loss = HistoryLoss(cause, last_missing_history_ms, is_cluster_wide=True)
    with file.transaction():
        file.loss = loss
        file.state = file.state._replace(evicted_cluster_ms=None)


def _find_last_missing_change_time(file: ArchiveFile, start_revision: int) -> int:
    """Return the latest possible time of a missing change, or 0 if none is missing.

    Changes that were purged, or removed by ``evict_low_priority_changes``, don't count.
    """
    span = file.state.complete_span
    if (evicted_revision := file.find_last_hot_key_gap_end(start_revision)) > span.after_revision:
        if next_change_ms := queries.find_time_of_next_change(file, evicted_revision - 1):
            return next_change_ms
        return file.loss.until_history_ms if file.loss else 0
    return span.start_history_ms if span.after_revision > start_revision else 0


def _shorten_key_gaps(
    gaps: dict[bytes, KeyGap], page: BackfillPage, after: int, until: int
) -> dict[bytes, KeyGap]:
    """Return what remains of each gap that changes once ``page`` fills in ``after < revision <= until``."""
    peer_gap_ends = {gap.key: gap.until_revision for gap in page.key_gaps}
    peer_purges = {(gap.key, gap.until_revision) for gap in page.key_gaps if gap.is_purged}
    shortened_gaps: dict[bytes, KeyGap] = {}
    for key, gap in gaps.items():
        # The changes before the page stay missing, and so do those that the other member lacks too.
        new_end = max(
            after,
            peer_gap_ends.get(key, 0),
            *(range_gap.until_revision for range_gap in page.range_gaps if range_gap.contains_key(key)),
        )
        remaining_gap = KeyGap(key, new_end, gap.is_purged or (key, new_end) in peer_purges)
        if new_end <= gap.until_revision <= until and remaining_gap != gap:
            shortened_gaps[key] = remaining_gap
    return shortened_gaps


def _shorten_range_gap(gap: RangeGap, page: BackfillPage, after: int) -> Iterator[RangeGap]:
    """Yield the parts of ``gap`` that ``page`` can't fill: up to ``after``, and where it has range gaps."""
    if gap.is_leased_only:
        # A key gap can't take its place, because that would hide the key's changes without a lease, too.
        after = max([after, *(peer.until_revision for peer in page.key_gaps if gap.contains_key(peer.key))])
    yield gap._replace(until_revision=min(gap.until_revision, after))
    for peer in page.range_gaps:
        if (start := max(gap.start, peer.start)) < (end := min(gap.end, peer.end)):
            revision = min(gap.until_revision, peer.until_revision)
            yield RangeGap(
                start, end, revision, gap.until_history_ms, gap.is_leased_only or peer.is_leased_only
            )
