"""Reads one group's part of the history. Questions and parts also travel between groups. The records of
versions and deletions have wall times.

The current rows are read before the archive: if a key changes in between, the archive has its former row.

A part names no key outside of the question's range, because the user who asks may only read that range.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from raftkv.archive.archive import Archive
from raftkv.archive.records import ChangeRecord, HistoricalRange, KeyGap
from raftkv.base.text import format_duration
from raftkv.base.timestamps import format_rfc3339
from raftkv.database.consistency import check_revision_applied
from raftkv.database.history.point_in_time import (
    HistoryPosition,
    PointInTime,
    Revision,
    make_foreign_history_error,
)
from raftkv.database.sharding.locator import ShardLocator
from raftkv.errors import CrossShard, RevisionCompacted
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.shards import LocalShard, MultipleShardsError, shard_of_range
from raftkv.state_machine.store.row import format_stored_key

MAX_PAGE_KEYS = 1_000  # per page
_PAGE_BYTES = 1 << 20
_UNCHANGED = HistoricalRange([], [], None)


class PageQuery(Struct, frozen=True, tag="window"):
    """Asks for about ``limit`` keys at the beginning of a range, or at its end. Without ``moments``, it asks
    for the keys that were deleted, and ``reverse`` is ignored.
    """

    start: bytes
    end: bytes | None
    moments: Annotated[tuple[PointInTime, ...], Meta(max_length=2)]
    limit: Annotated[int, Meta(ge=1, le=MAX_PAGE_KEYS)]
    reverse: bool = False
    # If this is set, keys that are the same at all moments and now may be left out.
    changed_only: bool = False


class HistoryPage(Struct):
    """One group's keys in a range, now and at the requested moments.

    ``rows`` has the current rows of the shards in ``serving``. ``formers`` has the former rows for each of
    the ``moments``, or one item with the last deletions. Both are complete up to ``rest``, and may go beyond.
    """

    # This is ``GroupShardState.serving``, or empty if the store has no shards.
    serving: bytes
    # For each shard, this has the epoch of the last move in which this group took part.
    epochs: list[int]
    cluster_id: str
    now_ms: int
    # Ages in these moments are converted to times.
    moments: list[PointInTime]
    # These say what the moments mean in this group.
    pins: list[HistoryPosition]
    # A revision is 0 if this member doesn't know it exactly.
    revisions: list[int]
    rows: list[tuple[bytes, bytes]]
    formers: list[HistoricalRange]
    rest: bytes | None
    # Deletions before this time may be missing. With 0, none are.
    since_ms: int = 0


class KeyQuery(Struct, frozen=True, tag="key"):
    """Asks for a key's last changes up to the revision ``until``, or up to now if that is None."""

    key: bytes
    until: Revision | None
    limit: Annotated[int, Meta(ge=2, le=MAX_PAGE_KEYS + 1)]


class KeyChanges(Struct):
    """One group's changes of a key. ``records`` has the newest first, and at least two if ``has_more``."""

    serving: bytes
    epochs: list[int]
    row: bytes | None
    records: list[ChangeRecord]
    has_more: bool
    gap: KeyGap | None
    # Changes before this time may be missing. With 0, none are.
    since_ms: int


class HistoryReader:
    """Reads this group's part of the history.

    Its methods raise ``RevisionCompacted`` if the history doesn't reach back, and ``TimedOut``.
    """

    def __init__(self, machine: KvMachine, sharding: ShardLocator, archive: Archive | None) -> None:
        self._machine = machine
        self._store = machine.store
        self._sharding = sharding
        self._optional_archive = archive
        if archive is not None:
            archive.lost_until_ms = lambda: self._group_removed_ms

    @property
    def _archive(self) -> Archive:
        if self._optional_archive is None:
            raise RevisionCompacted("this node keeps no history on disk: it runs with --archive-bytes 0")
        return self._optional_archive

    @property
    def _group_removed_ms(self) -> int:
        """The wall time at which a group last left; 0 if none has."""
        table = self._sharding.table
        return 0 if table is None else table.lost_ms

    @property
    def _last_group_removal(self) -> tuple[int, int]:
        """The revision and the history time at which a group last left; zeros if none has. Only the home
        cluster can compare moments with that, and only within its present history.
        """
        table = self._sharding.table
        if table is None or not self._sharding.is_home:
            return 0, 0
        is_current = table.lost_revision >= self._machine.timeline.begins_after
        return (table.lost_revision, table.lost_history_ms) if is_current else (0, 0)

    @property
    def _shard_epochs(self) -> list[int]:
        shards = self._sharding.shards
        return [] if shards is None else [each.epoch for each in shards.local_shards]

    async def read_page(self, question: PageQuery, deadline: float) -> HistoryPage:
        """Returns this group's page for ``question``.

        Also raises ``BadRequest``, ``FutureRevision`` and ``CrossShard`` for a moment that isn't valid.
        """
        archive = self._archive
        store = self._store
        now_ms = self._machine.wall_clock()
        start = question.start
        end = question.end
        reverse = question.reverse and bool(question.moments)
        moments = [each.to_absolute_time(now_ms) for each in question.moments]
        pins = [self._resolve_position(each, start, end, now_ms) for each in moments]
        try:
            revisions = [await self._position_to_revision(pin, deadline) for pin in pins]
        except RevisionCompacted as error:
            # This group's revisions after a shard has moved away mean nothing for that shard's keys.
            oldest = error.extra.get("oldest")
            if isinstance(oldest, int) and (moved_at := self._shard_departure_revision(start, end)):
                error.extra["oldest"] = min(oldest, moved_at)
            raise
        exact = [
            revision if pin.revision is not None or await archive.is_revision_exact(revision) else 0
            for pin, revision in zip(pins, revisions, strict=True)
        ]
        cluster_id = self._sharding.identity.incarnation
        serving = self._sharding.layout.serving
        page = HistoryPage(
            serving, self._shard_epochs, cluster_id, now_ms, moments, pins, exact, [], [], None
        )

        # With shards, all rows are needed: other groups may have changed any of them.
        is_sparse = question.changed_only and not serving
        if not is_sparse:
            page.rows, page.rest = self._read_current_rows(start, end, question.limit, reverse=reverse)
        formers: dict[int, HistoricalRange] = {}
        keys: set[bytes] | None = None
        for revision in sorted(set(revisions)) or [-1]:
            low, high = (page.rest or start, end) if reverse else (start, page.rest or end)
            if not moments:
                former = await archive.read_deletions(low, high, question.limit, deadline)
                former = former._replace(records=self._convert_to_wall_times(former.records))
                removed = (archive.timeline.to_wall_ms(each.wall_ms + 1) for each in former.range_gaps)
                page.since_ms = max([self._history_start_ms, *removed])
            elif revision < store.revision:
                former = await archive.read_range_at(low, high, revision, question.limit, reverse=reverse)
            else:
                former = _UNCHANGED
            # The earliest moment has all keys that differ.
            if is_sparse and keys is None:
                keys = {*(each.key for each in former.records), *former.unknown_keys}
                page.rows = [(key, row) for key in keys if (row := store.get_row(key)) is not None]
            formers[revision] = former if keys is None else _filter_by_keys(former, keys)
            page.rest = former.next_key or page.rest
        page.formers = [_clip_range_gaps(formers[each], start, end) for each in revisions or [-1]]
        for pin, former in zip(pins, page.formers, strict=False):
            _reject_ambiguous_time(pin, former)
        return page

    def _read_current_rows(
        self, start: bytes, end: bytes | None, limit: int, *, reverse: bool
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """The first rows of a range, and where it continues."""
        rows: list[tuple[bytes, bytes]] = []
        hides = self._sharding.make_hidden_key_filter()
        size_bytes = 0
        for count, (key, row) in enumerate(self._store.rows(start, end, reverse=reverse)):
            if count == limit or size_bytes >= _PAGE_BYTES:
                return rows, key + b"\0" * reverse
            if hides is None or not hides(key):
                rows.append((key, row))
                size_bytes += len(key) + len(row)
        return rows, None

    def _resolve_position(
        self, moment: PointInTime, start: bytes, end: bytes | None, now_ms: int
    ) -> HistoryPosition:
        """Returns what a moment means for a range in this group, regardless of what the archive has."""
        if moment.revision is not None:
            return HistoryPosition(self._to_local_revision(moment.revision, start, end))
        if moment.wall_ms is None:
            return HistoryPosition(self._store.revision)
        pin = self._resolve_wall_time(moment, moment.wall_ms, now_ms)
        revision, history_ms = self._last_group_removal
        if history_ms and (
            pin.earliest_ms < history_ms if pin.revision is None else pin.revision <= revision
        ):
            raise self._history_lost_error()
        return pin

    def _resolve_wall_time(self, moment: PointInTime, wall_ms: int, now_ms: int) -> HistoryPosition:
        timeline = self._machine.timeline
        if (pin := moment.pins.get(self._sharding.identity.incarnation)) is not None:
            return pin
        if moment.pins and (self._sharding.shards is None or self._sharding.is_home):
            raise make_foreign_history_error()

        # This group has joined since the moment was pinned, perhaps for the second time. If it has left or
        # was restored since then, the home cluster refuses the moment (``_resolve_position``).
        if moment.pins:
            return HistoryPosition(timeline.begins_after)
        earliest_ms, latest_ms = self._archive.resolve_wall_time(
            wall_ms, now_ms, is_age=moment.age_ms is not None
        )
        if earliest_ms >= timeline.now_ms and timeline.covers_time(earliest_ms):
            # Pin the revision, because a later batch may still get the same time.
            return HistoryPosition(self._store.revision)
        return HistoryPosition(None, earliest_ms, min(latest_ms, timeline.now_ms))

    async def _position_to_revision(self, pin: HistoryPosition, deadline: float) -> int:
        """The revision after which the changes are later than ``pin``."""
        if (revision := pin.revision) is None:
            return await self._archive.revision_at(pin.earliest_ms, deadline)
        check_revision_applied(self._store, revision)
        await self._archive.require_revision(revision, deadline)
        return revision

    def _shard_departure_revision(self, start: bytes, end: bytes | None) -> int:
        """Return the revision at which the range's only shard left this group, or 0."""
        if (shards := self._sharding.shards) is None:
            return 0
        try:
            shard = shard_of_range(start, end) or 0
        except MultipleShardsError:
            return 0
        return 0 if shards.serving[shard] else shards.local_shards[shard].frozen_revision

    def _to_local_revision(self, revision: int, start: bytes, end: bytes | None) -> int:
        """Translates a revision of a range to the revision at which this group must read its history.

        A shard's revisions only grow when it moves, but the revisions of its former groups keep growing, too.
        """
        if (shards := self._sharding.shards) is not None:
            try:
                shard = shard_of_range(start, end) or 0
            except MultipleShardsError:
                raise CrossShard(
                    "these keys are in different shards, whose revisions differ: give a time or an age"
                ) from None
            held = shards.local_shards[shard]
            if not shards.serving[shard]:
                is_unconcerned = held == LocalShard() or 0 < held.frozen_revision <= revision
                revision = self._store.revision if is_unconcerned else min(revision, self._store.revision)
            elif self._group_removed_ms and revision < held.departure_revision:
                error = self._history_lost_error()
                error.extra["oldest"] = held.departure_revision
                raise error
            # After a loss, the shard's owner refuses each revision for which another group is needed.
            timeline = self._machine.timeline
            if timeline.is_complete or (self._group_removed_ms and not shards.serving[shard]):
                return max(revision, timeline.begins_after)
        return revision

    def _history_lost_error(self) -> RevisionCompacted:
        return RevisionCompacted(
            f"the history begins at {format_rfc3339(self._group_removed_ms)}, when a group was removed or replaced: that "
            "group had a part of the earlier changes"
        )

    async def read_key_changes(self, question: KeyQuery, deadline: float) -> KeyChanges:
        archive = self._archive
        key = question.key
        hides = self._sharding.make_hidden_key_filter()
        row = None if hides is not None and hides(key) else self._store.get_row(key)
        serving = self._sharding.layout.serving
        found = KeyChanges(serving, self._shard_epochs, row, [], has_more=True, gap=None, since_ms=0)
        before = (self._store.revision if question.until is None else question.until) + 1
        size_bytes = 0
        while found.has_more and len(found.records) < (question.limit if size_bytes < _PAGE_BYTES else 2):
            records, found.gap = await archive.read_key_history(key, before, question.limit, deadline)
            found.records += self._convert_to_wall_times(records)
            size_bytes += sum(len(key) + len(each.old or b"") for each in records)
            found.has_more, before = bool(records), records[-1].revision if records else 0
        found.since_ms = self._history_start_ms
        return found

    @property
    def _history_start_ms(self) -> int:
        return max(self._group_removed_ms, self._archive.history_start_ms)

    def _convert_to_wall_times(self, records: list[ChangeRecord]) -> list[ChangeRecord]:
        """Returns the records with wall times instead of history times."""
        timeline = self._machine.timeline
        if not timeline.rewinds:
            return records
        return [each._replace(wall_ms=timeline.to_wall_ms(each.wall_ms)) for each in records]


def _reject_ambiguous_time(pin: HistoryPosition, former: HistoricalRange) -> None:
    """Raises ``RevisionCompacted`` if a key has changed within the period that a moment may mean."""
    if pin.revision is not None:
        return
    for record in former.records:
        if record.wall_ms <= pin.latest_ms:
            doubt = format_duration(pin.latest_ms - pin.earliest_ms)
            key = format_stored_key(record.key[:200])
            raise RevisionCompacted(
                f"the cluster's clocks were set back, so that moment is only known to within {doubt}, "
                f"in which the key {key!r} has changed. Give a revision, which raftkv history shows"
            )


def _filter_by_keys(former: HistoricalRange, keys: set[bytes]) -> HistoricalRange:
    records = [each for each in former.records if each.key in keys]
    return HistoricalRange(
        records, [key for key in former.unknown_keys if key in keys], former.next_key, former.range_gaps
    )


def _clip_range_gaps(former: HistoricalRange, start: bytes, end: bytes | None) -> HistoricalRange:
    """Cuts the range gaps down to a range that they overlap, because their bounds are the names of keys."""
    gaps = [
        gap._replace(start=max(start, gap.start), end=gap.end if end is None else min(end, gap.end))
        for gap in former.range_gaps
    ]
    return former._replace(range_gaps=tuple(gaps))
