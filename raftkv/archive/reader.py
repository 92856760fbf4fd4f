"""Serves reads of the history from the archive. ``queries.py`` does the work on the file."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from raftkv.archive import queries
from raftkv.archive.coverage import BackfillTracker
from raftkv.archive.file import ArchiveFile
from raftkv.archive.records import ChangeRecord, ChangesByKey, HistoricalRangePage, KeyGap
from raftkv.archive.writer import ArchiveWriter
from raftkv.base.text import format_duration, format_size
from raftkv.base.timestamps import format_rfc3339
from raftkv.errors import RevisionCompacted
from raftkv.state_machine.engine.timeline import HistoryTimeRange
from raftkv.state_machine.store.history import Change
from raftkv.state_machine.store.row import format_stored_key, unpack_mod_revision

_MAX_READ_ATTEMPTS = 5
_MAX_KEY_BYTES_IN_ERROR = 200
# When reading a large revision, yield to the event loop after this many changes.
_YIELD_AFTER_CHANGES = 2_000


class ArchiveReader:
    """Reads past states and changes.

    Reads raise ``RevisionCompacted`` if the required changes are gone, and ``TimedOut`` while the archive is
    blocked or still fetching them. They see every change that this node has applied. They check neither
    permissions nor compaction (see ``oldest_revision``).
    """

    def __init__(self, writer: ArchiveWriter, backfill: BackfillTracker) -> None:
        self._writer = writer
        self._file = writer.file
        self._backfill = backfill

    @property
    def oldest_revision(self) -> int:
        """The oldest revision that clients may request by number, as opposed to by time.

        Compaction advances it, as in etcd.
        """
        span = self._writer.state.current_span
        if self._writer.error_guard.is_file_erased:
            return self._writer.store.revision
        oldest = max(span.after_revision, self._min_allowed_revision)
        if self._writer.has_unflushed_skip(span):
            return max(oldest, self._writer.last_skipped_revision)
        return oldest

    @property
    def _min_allowed_revision(self) -> int:
        """The lower bound on readable revisions that applies to all members, whatever they have stored."""
        return max(self._writer.timeline.compacted_revision, self._writer.timeline.start_after_revision)

    async def wait_until_readable(self, revision: int) -> bool:
        """Return whether ``revision >= oldest_revision``, waiting briefly for a backfill in progress.

        Raises ``TimedOut`` if the result is unknown, because the archive is blocked or still being fetched.
        """
        if self._min_allowed_revision <= revision < self.oldest_revision:
            with suppress(RevisionCompacted):
                await self.wait_until_backfilled_to(revision, deadline=float("inf"))
            self._writer.raise_if_blocked()
        return revision >= self.oldest_revision

    @property
    def history_start_ms(self) -> int:
        """The wall time at which the retained history starts, ignoring gaps; 0 means the very beginning."""
        timeline = self._writer.timeline
        span = self._writer.state.current_span
        if timeline.is_start_time_unknown:
            return self._writer.machine.wall_clock()
        span_start_history_ms = span.start_history_ms if span.after_revision else 0
        return timeline.to_wall_ms(max(timeline.history_start_ms, span_start_history_ms))

    def resolve_wall_time(self, wall_ms: int, now_ms: int, *, is_relative: bool) -> HistoryTimeRange:
        """Return the history times that ``wall_ms`` may refer to, which is ambiguous if clocks were set back.

        See ``Timeline.resolve_wall_time`` for the arguments.
        """
        return self._writer.timeline.resolve_wall_time(
            wall_ms, now_ms, self._writer.get_cluster_ms(), is_relative=is_relative
        )

    async def revision_at(self, history_ms: int, deadline: float) -> int:
        """Return a revision at which the keys had the same state as at the history time ``history_ms``.

        A gap can make the result too early. For example, if revision 50 was current at that time, but its
        change was evicted, the result may be 49. That is right for all other keys, but a member that still
        has the change would read the wrong version of its key. ``is_time_lookup_exact`` detects this case.

        Waits briefly for the backfill, at most until ``deadline``, and then raises ``TimedOut``.
        """
        revision = None
        if self._writer.timeline.covers_time(history_ms):
            revision = await self._backfill.retry_read_during_backfill(
                partial(queries.revision_at, self._file, history_ms), deadline
            )
        if revision is None:
            start_time = format_rfc3339(self.history_start_ms)
            raise self._make_compacted_error(
                f"the history of that time is no longer kept: it begins at {start_time}"
            )
        return revision

    async def is_time_lookup_exact(self, revision: int) -> bool:
        """Return whether a result of ``revision_at`` is certain to match that of a complete archive."""
        return await self._writer.flush_and_read(partial(queries.is_time_lookup_exact, self._file, revision))

    async def wait_until_backfilled_to(self, revision: int, deadline: float) -> None:
        """Wait briefly, at most until ``deadline``, for the archive to have the changes after ``revision``.

        Raises ``RevisionCompacted`` if the backfill ends or fails first, and ``TimedOut`` if it continues.
        """
        if not await self._backfill.wait_for_backfill(
            lambda: self._writer.state.current_span.after_revision <= revision, deadline
        ):
            oldest = self._writer.state.current_span.after_revision
            raise self._make_compacted_error(f"revision {revision} is no longer kept: the oldest is {oldest}")

    def _make_compacted_error(self, problem: str) -> RevisionCompacted:
        """Build the error for a read before the start of the history, appending the cause to ``problem``."""
        oldest = self._writer.state.current_span.after_revision
        if 0 < oldest <= self._writer.timeline.start_after_revision:
            reason = "The history was reset at that point, for example by a restore or an import"
        else:
            retention, size = format_duration(self._writer.max_age_ms), format_size(self._writer.max_bytes)
            reason = (
                f"Changes are removed after {retention}, and earlier if the disk is full or they exceed "
                f"{size}. To keep more, raise --archive-bytes or --archive-retention"
            )
        return RevisionCompacted(f"{problem}. {reason}", extra={"oldest": oldest})

    async def read_deletions(
        self, start: bytes, end: bytes | None, limit: int, deadline: float
    ) -> HistoricalRangePage:
        """Return the deletions in a key range. See ``queries.read_deletions``.

        Raises ``TimedOut`` unless the backfill ends or fails soon, and before ``deadline``.
        """
        await self.prepare_lookups(deadline)
        return await self._writer.flush_and_read(
            partial(queries.read_deletions, self._file, start, end, limit)
        )

    async def prepare_lookups(self, deadline: float) -> None:
        """Flush for the following calls of ``look_up``. Raises ``TimedOut`` like ``read_deletions``."""
        await self._backfill.wait_for_backfill(
            lambda: self._writer.state.current_span.is_backfill_finished, deadline
        )

    async def look_up[T](self, read: Callable[[ArchiveFile], T]) -> T:
        """Run ``read`` in the archive thread. Unlike the other reads, it may miss the latest changes.

        It doesn't flush, so that a series of small reads commits only once, in ``prepare_lookups``.
        """
        return await self._writer.flush_and_read(partial(read, self._file), skip_flush=True)

    async def _read_after[T](self, revision: int, read: Callable[[], T]) -> T:
        """Flush, and run ``read`` if the span reaches back to ``revision``.

        Otherwise raises ``RevisionCompacted``, or ``TimedOut`` if the backfill may still get there.
        """

        def check_and_read() -> T:
            if revision < self._writer.state.current_span.after_revision:
                self._backfill.raise_if_backfilling(revision)
                raise RevisionCompacted(f"the changes after revision {revision} are no longer kept")
            return read()

        return await self._writer.flush_and_read(check_and_read)

    async def read_range_at(
        self, start: bytes, end: bytes | None, revision: int, limit: int, *, reverse: bool = False
    ) -> HistoricalRangePage:
        """Return the state at ``revision`` of the keys in a range that have changed since then.

        The result is limited to ``limit`` keys and about 1 MiB.
        """
        return await self._read_after(
            revision,
            partial(queries.read_range_at, self._file, start, end, revision, limit, reverse=reverse),
        )

    async def read_changes_by_key(
        self, first_changes: list[ChangeRecord], after: int, until: int, limit: int
    ) -> tuple[ChangesByKey, bytes | None]:
        """Continue ``read_range_at`` with the keys' later changes. See ``queries.read_changes_by_key``."""
        return await self._read_after(
            after, partial(queries.read_changes_by_key, self._file, first_changes, after, until, limit)
        )

    async def read_key_history(
        self, key: bytes, before: int, limit: int, deadline: float
    ) -> tuple[list[ChangeRecord], KeyGap | None]:
        """Return a key's latest changes before revision ``before``, newest first, and its gap, if any.

        The list is limited to ``limit`` changes and about 1 MiB, and is empty if no earlier changes are
        retained. Waits briefly for the backfill, at most until ``deadline``, and then raises ``TimedOut``.
        """

        def read() -> list[ChangeRecord] | None:
            after_revision = self._writer.state.current_span.after_revision
            history = queries.read_key_history(self._file, key, before, limit)
            within_span = [record for record in history if record.revision > after_revision]
            # None makes the caller retry, because the backfill may still fetch earlier changes.
            return within_span or None

        records = await self._backfill.retry_read_during_backfill(read, deadline)
        return records or [], await self._writer.flush_and_read(
            partial(queries.find_key_gap, self._file, key)
        )

    async def read_changes(
        self, start: bytes, end: bytes | None, after: int, *, with_previous: bool = True
    ) -> tuple[list[Change], int]:
        """Return a key range's next changes after ``after``, and the last revision that they cover.

        The result always consists of whole revisions. If ``with_previous`` is false, the old rows are
        omitted.
        """
        read = partial(queries.read_changes, self._file, start, end, after, with_previous=with_previous)
        # Retry, because a key may change between the file read and the store lookup.
        for _ in range(_MAX_READ_ATTEMPTS):
            result = await self._read_after(after, read)
            if isinstance(result, KeyGap):
                raise make_versions_removed_error(result.key, result.until_revision)
            records, last_read_revision = result
            changes, until_revision = await self._convert_records_to_changes(records, last_read_revision)
            if until_revision > after:
                return changes, until_revision
        raise RevisionCompacted(f"the changes after revision {after} can no longer be read here")

    async def _convert_records_to_changes(
        self, records: list[tuple[ChangeRecord, bytes | None]], until: int
    ) -> tuple[list[Change], int]:
        """Convert the result of ``queries.read_changes`` to (revision, key, old row, new row) tuples.

        Returns these changes, and the last revision that they cover, which is normally ``until``.

        The new row of a key's latest change isn't archived, so it is taken from the store. If the key has
        changed again since the file was read, the result ends before the affected revision.
        """
        changes: list[Change] = []
        for record, archived_row in records:
            revision = record.revision
            new_row = None
            if not record.is_deletion:
                new_row = archived_row or self._writer.store.get_row(record.key)
                if new_row is None or unpack_mod_revision(new_row) != revision:
                    return [change for change in changes if change[0] < revision], revision - 1
            changes.append((revision, record.key, record.old, new_row))
            if len(changes) % _YIELD_AFTER_CHANGES == 0:
                await asyncio.sleep(0)
        return changes, until


def make_versions_removed_error(key: bytes, revision: int | None = None) -> RevisionCompacted:
    """Build the error for a key whose versions up to ``revision`` were purged or evicted."""
    name = format_stored_key(key[:_MAX_KEY_BYTES_IN_ERROR])
    detail = f"the old versions of the key {name!r} were purged, or evicted to free space"
    return RevisionCompacted(detail, extra={} if revision is None else {"oldest": revision})
