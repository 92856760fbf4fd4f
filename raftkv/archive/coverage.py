"""Tracks what the archive lacks, stores what the backfill fetches, and lets reads wait for it."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from raftkv.archive import filling
from raftkv.archive.pruning import ArchivePruner
from raftkv.archive.records import BackfillPage, KeyGap, PeerArchiveReport, RevisionSpan
from raftkv.archive.writer import ArchiveWriter
from raftkv.errors import TimedOut
from raftkv.state_machine.store.row import MAX_REVISION

# How long a read waits for the backfill. The rest of its timeout is left for trying another node.
_BACKFILL_WAIT_S = 2.0


class ArchiveCoverage(NamedTuple):
    """How far back an archive reaches."""

    # The archive has all changes after this revision, apart from gaps.
    after_revision: int
    # Whether the backfill may still fetch earlier changes.
    is_fetching: bool


class BackfillTracker:
    """The archive's side of the backfill, which ``backfill.py`` drives."""

    def __init__(self, writer: ArchiveWriter, pruner: ArchivePruner) -> None:
        self._writer = writer
        self._file = writer.file
        self._pruner = pruner
        # Whether the last backfill attempt failed: some members lack the changes, and the rest are silent.
        self._is_backfill_failing = False
        # Set and replaced after each backfill attempt.
        self._backfill_attempted = asyncio.Event()
        # Set when a read is waiting for the backfill, to wake the backfill loop early.
        self.backfill_requested = asyncio.Event()

    @property
    def coverage(self) -> ArchiveCoverage:
        """How far back this archive reaches.

        A blocked archive may contain less than reported. If its file has never been read, the whole history
        is reported, because the file may contain it.
        """
        span = self._writer.state.current_span
        if self._writer.is_blocked and not self._file.is_state_loaded:
            return ArchiveCoverage(self._writer.timeline.start_after_revision, is_fetching=True)
        if self._writer.error_guard.is_file_erased or self._writer.has_unflushed_skip(span):
            return ArchiveCoverage(self._writer.store.revision, is_fetching=True)
        return ArchiveCoverage(span.after_revision, is_fetching=not span.is_backfill_finished)

    async def read_backfill_page(self, after: int, until: int, resume_position: int) -> BackfillPage | None:
        """Return a page of changes for another member. See ``filling.read_backfill_page``."""
        return await self._writer.flush_and_read(
            partial(filling.read_backfill_page, self._file, after, until, resume_position)
        )

    async def apply_backfill_page(self, page: BackfillPage | None, requested_span: RevisionSpan) -> None:
        """Store another member's page of the changes that precede ``requested_span``.

        ``page`` is None if no member has those changes. The backfill ends in that case, and also if the
        archive is full. The page is discarded if a purge is applied during this call, because it may contain
        purged values.
        """
        purged_revision = self._writer.timeline.purged_revision
        if page is not None and self._file.size_bytes > self._writer.size_limit_bytes:
            await self._pruner.prune()
        if self._writer.timeline.purged_revision != purged_revision:
            return
        limit_bytes, until = self._writer.size_limit_bytes, requested_span.after_revision
        if page is None:
            await self._writer.run_in_thread(filling.end_backfill, self._file, until)
        elif self._file.size_bytes > limit_bytes:
            # The page doesn't fit, so the file records its changes as lost for lack of space.
            await self._writer.run_in_thread(filling.end_backfill, self._file, until, page.records)
            self._pruner.record_space_shortage(limit_bytes)
            if self._pruner.has_space_to_refetch:
                # Space was freed in the meantime, so the backfill can continue after all.
                await self.resume_backfill()
        else:
            await self._writer.run_in_thread(filling.apply_backfill_page, self._file, page, requested_span)

    @property
    def missing_changes_version(self) -> int | None:
        """A counter that increases when the set of missing changes may have changed; None if it is empty."""
        state = self._writer.state
        is_complete = self._file.loss is None and state.evicted_cluster_ms is None and not state.range_gaps
        return None if is_complete else self._file.missing_changes_version

    def build_peer_report(self) -> PeerArchiveReport:
        """Build the summary of this archive that is sent to the other members."""
        span = self._writer.state.current_span
        return PeerArchiveReport(self._file.backfill_count, span.after_revision, span.start_history_ms)

    async def resume_backfill(self) -> None:
        """Restart the backfill of the changes before the span, unless they would have expired by now."""
        span = self._writer.state.current_span
        has_earlier_changes = span.after_revision > self._writer.timeline.start_after_revision
        if has_earlier_changes and span.start_history_ms > self._writer.expiry_cutoff_history_ms:
            await self._writer.run_in_thread(filling.resume_backfill, self._file)

    async def find_last_gap_revision(
        self,
        until_revision: int = MAX_REVISION,
        ignored_gaps: Sequence[KeyGap] = (),
        is_deferred: filling.GapFilter = filling.defer_none,
    ) -> int:
        """Return where the last gap ends, or 0. See ``filling.find_last_gap_revision``."""
        return await self._writer.run_in_thread(
            filling.find_last_gap_revision, self._file, until_revision, ignored_gaps, is_deferred
        )

    def list_passes(self) -> list[filling.GapFilter]:
        """Return the gaps that each pass defers. Low-priority changes must not take the others' space."""
        is_low_priority = self._writer.evictor.is_low_priority_gap
        has_low_priority_gap = any(map(is_low_priority, self._file.state.range_gaps))
        return [is_low_priority, filling.defer_none] if has_low_priority_gap else [filling.defer_none]

    async def fill_gaps(
        self, page: BackfillPage, until_revision: int, is_deferred: filling.GapFilter
    ) -> bool:
        """Fill gaps from ``page``, or return False for lack of space. See ``filling.fill_gaps``."""
        return await self._writer.run_in_thread(
            filling.fill_gaps,
            self._file,
            page,
            until_revision,
            self._pruner.backfill_capacity_bytes,
            is_deferred,
        )

    async def update_loss_status(
        self,
        missing_changes_version: int,
        reports: Sequence[PeerArchiveReport],
        *,
        has_queried_all: bool,
        has_all_reports: bool,
    ) -> None:
        """Record whether the missing changes were recovered, or are lost on all members.

        Args:
            missing_changes_version: The value of that property when the members were asked for the changes.
            reports: The summaries of the other members' archives.
            has_queried_all: Whether every member was asked for the changes.
            has_all_reports: Whether ``reports`` covers every other member.
        """
        await self._writer.run_in_thread(filling.update_span_start_time, self._file, reports)
        await self._writer.run_in_thread(
            filling.update_loss_status,
            self._file,
            missing_changes_version,
            self._writer.timeline.start_after_revision,
            self._writer.expiry_cutoff_history_ms,
            has_queried_all=has_queried_all,
            has_all_reports=has_all_reports,
        )

    def record_backfill_attempt(self, *, has_failed: bool) -> None:
        """Record the result of an attempt to fetch a page, and wake the reads that wait for the backfill."""
        self._is_backfill_failing = has_failed
        self._backfill_attempted.set()
        self._backfill_attempted = asyncio.Event()

    async def retry_read_during_backfill[T](self, read: Callable[[], T | None], deadline: float) -> T | None:
        """Retry ``read`` as the backfill progresses, until it returns a result other than None.

        Returns None if the backfill ends or fails first. Raises ``TimedOut`` after ``_BACKFILL_WAIT_S``, or
        at ``deadline`` if that is sooner.
        """
        deadline = min(deadline, asyncio.get_running_loop().time() + _BACKFILL_WAIT_S)
        # Wait once even if the last attempt failed, because unresponsive members may have recovered.
        has_waited = False
        while True:
            backfill_attempted = self._backfill_attempted
            span_before_read = self._writer.state.current_span
            if (result := await self._writer.flush_and_read(read)) is not None:
                return result
            if span_before_read.after_revision != self._writer.state.current_span.after_revision:
                # The span's start moved during the read, so retry without waiting.
                continue
            if self._writer.state.current_span.is_backfill_finished or (
                self._is_backfill_failing and has_waited
            ):
                return None
            has_waited = True
            self.backfill_requested.set()
            try:
                async with asyncio.timeout_at(deadline):
                    await backfill_attempted.wait()
            except TimeoutError:
                raise _make_backfill_pending_error() from None

    async def wait_for_backfill(self, condition: Callable[[], bool], deadline: float) -> bool:
        """Wait until ``condition`` holds. Return False if the backfill ends or fails first.

        Raises ``TimedOut`` like ``retry_read_during_backfill``.
        """
        return bool(await self.retry_read_during_backfill(lambda: condition() or None, deadline))

    def is_backfilling_changes_after(self, revision: int) -> bool:
        """Return whether changes after ``revision`` are missing, but the backfill may still fetch them."""
        # As in etcd, a watch may begin with the changes of the compacted revision.
        oldest = max(self._writer.timeline.compacted_revision - 1, self._writer.timeline.start_after_revision)
        is_missing = oldest <= revision < self._writer.state.current_span.after_revision
        is_stuck = (
            self._is_backfill_failing or self._writer.error_guard.is_file_erased or self._writer.is_blocked
        )
        return is_missing and not (self._writer.state.current_span.is_backfill_finished or is_stuck)

    def raise_if_backfilling(self, revision: int) -> None:
        """Raise ``TimedOut`` if the changes after ``revision`` are still being fetched."""
        if self.is_backfilling_changes_after(revision):
            raise _make_backfill_pending_error()


def _make_backfill_pending_error() -> TimedOut:
    detail = "this node is still fetching the history from the others: try another node, or wait"
    return TimedOut(detail, retry_after_ms=1000)
