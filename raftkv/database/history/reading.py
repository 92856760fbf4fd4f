"""Reads past values, deletions and changes of keys from the local Raft group.

A past state consists of the current rows (encoded values with their metadata), plus the past rows of the keys
that have changed since, which come from the on-disk archive.

In a sharded store, each group archives only the changes that it applied, so removing a group loses part of
the history. The queries and results defined here are sent between groups, and ``merging.py`` combines the
results.
"""

from typing import Annotated, NamedTuple

from msgspec import Meta, Struct, field

from raftkv.archive import queries
from raftkv.archive.archive import Archive
from raftkv.archive.file import ArchiveFile
from raftkv.archive.records import ChangeRecord, ChangesByKey, HistoricalRangePage, KeyGap
from raftkv.base.text import format_duration
from raftkv.base.timestamps import format_rfc3339
from raftkv.database.consistency import check_revision_applied
from raftkv.database.history.point_in_time import (
    HistoryPosition,
    PointInTime,
    Revision,
    make_store_mismatch_error,
)
from raftkv.database.sharding.locator import ShardLocator
from raftkv.errors import CrossShard, RevisionCompacted
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.sharding.state import CrossShardError, LocalShardState, shard_of_range
from raftkv.state_machine.store.row import format_stored_key

MAX_PAGE_KEYS = 1_000
MAX_CHANGES_PER_KEY = 100
_PAGE_BYTES = 1 << 20
_MIN_RECORDS_PER_PAGE = 2  # Even if they exceed the byte limit; see ``KeyChanges``.
_MAX_KEY_BYTES_IN_ERROR = 200
_PAGE_WITHOUT_CHANGES = HistoricalRangePage(records=[], unavailable_keys=[], next_key=None)


class _GroupRemovalPosition(NamedTuple):
    """The point in the home cluster's history at which a group was removed or replaced."""

    revision: int
    history_time_ms: int


class KeyStatesPageQuery(Struct, frozen=True, tag="window"):
    """A query for about ``limit`` keys from the start of a range, or from its end with ``reverse``."""

    start: bytes
    end: bytes | None
    # The points in time to read. If there are none, the query is for deleted keys, and ignores ``reverse``.
    points_in_time: Annotated[tuple[PointInTime, ...], Meta(max_length=2)] = field(name="moments")
    limit: Annotated[int, Meta(ge=1, le=MAX_PAGE_KEYS)]
    reverse: bool = False
    # Whether keys may be omitted if they are the same now and at all requested points in time.
    changed_only: bool = False
    # How many of each key's last changes between two points in time to return. Not with ``reverse``.
    changes_per_key: Annotated[int, Meta(ge=0, le=MAX_CHANGES_PER_KEY)] = 0


class GroupKeyStatesPage(Struct):
    """One group's keys in a range, now and at the requested points in time.

    Example: the key ``a`` changed from 1 to 2 a minute ago, and ``b`` is still 5. In the page for an hour
    ago, ``current_rows`` has a=2 and b=5, and ``past_ranges[0]`` has only a=1.
    """

    # One byte per shard, nonzero if this group serves the shard. Empty if the store isn't sharded.
    served_shard_flags: bytes = field(name="serving")
    # For each shard, the epoch (sequence number) of the last move in which this group took part.
    shard_epochs: list[int] = field(name="epochs")
    cluster_id: str
    now_ms: int
    # The requested points in time, with ages converted to timestamps.
    points_in_time: list[PointInTime] = field(name="moments")
    # This group's position for each point in time. Later requests send it back in
    # ``PointInTime.pinned_positions``, to read the same state.
    history_positions: list[HistoryPosition] = field(name="pins")
    # The revision for each point in time, or 0 if this node doesn't know it exactly.
    revisions: list[int]
    # The current (key, row) pairs of the shards that this group serves.
    current_rows: list[tuple[bytes, bytes]] = field(name="rows")
    # For each point in time, a page with the past rows of the keys that have changed since. In a query for
    # deleted keys, a single page with the last deletions, whose timestamps are in wall-clock time.
    past_ranges: list[HistoricalRangePage] = field(name="formers")
    # The key at which the next page continues, or None on the last page. ``current_rows`` and ``past_ranges``
    # are complete up to this key, and may extend beyond it.
    next_page_key: bytes | None = field(name="rest")
    # Deletions before this time may be missing. 0 if none are missing.
    deletions_complete_since_ms: int = field(default=0, name="since_ms")
    # By how much the clocks were set back since each key's deletion, for the keys where they were.
    rewinds_since_deletion_ms: dict[bytes, int] = field(default_factory=dict, name="rewinds")
    # The changes that ``changes_per_key`` asks for. None if it is 0.
    changes_by_key: ChangesByKey | None = field(default=None, name="changes")


class KeyChangesQuery(Struct, frozen=True, tag="key"):
    """A query for a key's latest changes up to ``until_revision`` (None for the current revision)."""

    key: bytes
    until_revision: Revision | None = field(name="until")
    limit: Annotated[int, Meta(ge=2, le=MAX_PAGE_KEYS + 1)]


class KeyChanges(Struct):
    """One group's changes to a key, newest first, with timestamps in wall-clock time.

    If ``has_more``, there are at least two ``records``, as the first may repeat the previous page's last.
    """

    # ``served_shard_flags`` and ``shard_epochs`` are as in ``GroupKeyStatesPage``.
    served_shard_flags: bytes = field(name="serving")
    shard_epochs: list[int] = field(name="epochs")
    # The current row, or None if the key is absent or this group doesn't serve it.
    current_row: bytes | None = field(name="row")
    records: list[ChangeRecord]
    has_more: bool
    gap: KeyGap | None
    # Changes before this time may be missing. 0 if none are missing.
    complete_since_ms: int = field(name="since_ms")
    # This group's revision when the key's shard last arrived, or 0.
    arrival_revision: int


class HistoryReader:
    """Reads the local group's part of the history.

    Current rows are read before the archive, so that if a key changes in between, the archive has its
    previous row. A ``changed_only`` query may first ask the archive which keys have changed.

    A result never reveals a key outside the queried range, which may be all that the user may read.

    The methods raise ``RevisionCompacted`` if the history doesn't reach back far enough, and ``TimedOut`` if
    this node is still fetching it.
    """

    def __init__(self, machine: KvMachine, shard_locator: ShardLocator, archive: Archive | None) -> None:
        self._machine = machine
        self._kv_store = machine.store
        self._shard_locator = shard_locator
        # None if this node keeps no history on disk, in which case the ``_archive`` property raises.
        self._optional_archive = archive
        if archive is not None:
            # Let the archive know up to when the history is incomplete.
            archive.get_group_removed_at_ms = lambda: self._group_removed_at_ms

    @property
    def _archive(self) -> Archive:
        return require_archive(self._optional_archive)

    @property
    def _group_removed_at_ms(self) -> int:
        """The wall-clock time at which a group was last removed or replaced, or 0 if none was."""
        table = self._shard_locator.table
        return 0 if table is None else table.last_group_removal_wall_ms

    @property
    def _last_group_removal(self) -> _GroupRemovalPosition | None:
        """The last removal or replacement of a group, if it is within the local history.

        None outside the home group, because other groups can't compare their positions with it.
        """
        table = self._shard_locator.table
        if table is None or not self._shard_locator.is_home_cluster:
            return None
        predates_history = table.last_group_removal_revision < self._machine.timeline.start_after_revision
        if predates_history or not table.last_group_removal_timeline_ms:
            return None
        return _GroupRemovalPosition(table.last_group_removal_revision, table.last_group_removal_timeline_ms)

    @property
    def _shard_epochs(self) -> list[int]:
        shards = self._shard_locator.local_shard_state
        return [] if shards is None else [shard.epoch for shard in shards.local_shards]

    async def read_page(self, query: KeyStatesPageQuery, deadline: float) -> GroupKeyStatesPage:
        """Return this group's page for ``query``.

        Raises ``BadRequest``, ``FutureRevision`` or ``CrossShard`` for an invalid point in time.
        """
        archive = self._archive
        now_ms = self._machine.wall_clock()
        points = [point.to_absolute_time(now_ms) for point in query.points_in_time]
        positions = [self._resolve_position(point, query.start, query.end, now_ms) for point in points]
        try:
            revisions = [await self._position_to_revision(position, deadline) for position in positions]
        except RevisionCompacted as error:
            self._cap_oldest_revision_in_error(error, query.start, query.end)
            raise
        exact_revisions = []
        for position, revision in zip(positions, revisions, strict=True):
            is_exact = position.revision is not None or await archive.reader.is_time_lookup_exact(revision)
            exact_revisions.append(revision if is_exact else 0)
        page = GroupKeyStatesPage(
            cluster_id=self._shard_locator.identity.cluster_id,
            served_shard_flags=self._shard_locator.shard_visibility.served_shard_flags,
            shard_epochs=self._shard_epochs,
            now_ms=now_ms,
            points_in_time=points,
            history_positions=positions,
            revisions=exact_revisions,
            current_rows=[],
            past_ranges=[],
            next_page_key=None,
        )

        # A sharded store needs all current rows, because other groups may have changed any of them.
        is_sharded = bool(page.served_shard_flags)
        changed_only = query.changed_only and not is_sharded
        if points:
            await self._fill_page_with_past_rows(page, query, revisions, changed_only=changed_only)
            for position, past in zip(positions, page.past_ranges, strict=True):
                _require_unambiguous_time(position, past)
            if query.changes_per_key:
                await self._add_changes_by_key(page, revisions[0], revisions[-1], query.changes_per_key)
        else:
            await self._fill_page_with_deletions(page, query, deadline, changed_only=changed_only)
        return page

    async def find_revision_time_ms(self, start: bytes, end: bytes | None, revision: int) -> int | None:
        """Return the wall-clock time at which ``revision`` was written, or None if this node can't tell.

        In a sharded store, the range must be within one shard, which may have had it in another group.
        """
        archive = self._archive

        def find(file: ArchiveFile) -> int | None:
            is_kept = revision > file.state.current_span.after_revision
            if is_kept and queries.is_time_lookup_exact(file, revision - 1):
                return queries.find_time_of_next_change(file, revision - 1)
            return None

        if (shards := self._shard_locator.local_shard_state) is not None:
            shard = _shard_of_range_or_zero(start, end)
            arrived_at_revision = shards.local_shards[shard].previous_owner_last_revision
            if not shards.served_shard_flags[shard] or revision <= arrived_at_revision:
                return None
        history_ms = await archive.reader.look_up(find)
        return None if history_ms is None else archive.timeline.to_wall_ms(history_ms)

    def _cap_oldest_revision_in_error(
        self, error: RevisionCompacted, start: bytes, end: bytes | None
    ) -> None:
        """Cap the oldest readable revision in ``error`` at the revision at which the range's shard left.

        This group's later revisions are meaningless for that shard's keys.
        """
        oldest = error.extra.get("oldest")
        if isinstance(oldest, int) and (left_at_revision := self._revision_when_shard_left(start, end)):
            error.extra["oldest"] = min(oldest, left_at_revision)

    async def _fill_page_with_past_rows(
        self, page: GroupKeyStatesPage, query: KeyStatesPageQuery, revisions: list[int], *, changed_only: bool
    ) -> None:
        """Read the current rows, and the past rows at each of ``revisions``, into ``page``.

        Each read stops at the query's limit, and may thus shorten the page. For example, if the current rows
        of the range a-z stop at m, the archive is only read for a-m. If that read stops at f, the next page
        continues at f.
        """
        if not changed_only:
            page.current_rows, page.next_page_key = self._read_current_rows(
                query.start, query.end, query.limit, reverse=query.reverse
            )
        past_by_revision: dict[int, HistoricalRangePage] = {}
        changed_keys: set[bytes] = set()
        for revision in sorted(set(revisions)):
            past = await self._read_past_rows(query, revision, stop_key=page.next_page_key)
            if changed_only:
                if revision == min(revisions):
                    # The result for the earliest revision includes every changed key.
                    changed_keys = _collect_changed_keys(past)
                    page.current_rows = self._get_rows_for_keys(changed_keys)
                past = _filter_by_keys(past, changed_keys)
            past_by_revision[revision] = past
            page.next_page_key = past.next_key or page.next_page_key
        page.past_ranges = [
            _clip_range_gaps(past_by_revision[revision], query.start, query.end) for revision in revisions
        ]

    async def _add_changes_by_key(self, page: GroupKeyStatesPage, after: int, until: int, limit: int) -> None:
        """Read each key's last changes in the revisions ``(after, until]``, which may shorten the page."""
        first_changes = [
            record
            for record in page.past_ranges[0].records
            if record.revision <= until and (page.next_page_key is None or record.key < page.next_page_key)
        ]
        page.changes_by_key = {}
        if first_changes:
            changes, next_key = await self._archive.reader.read_changes_by_key(
                first_changes, after, until, limit
            )
            page.next_page_key = next_key or page.next_page_key
            page.changes_by_key = {
                key: records and self._convert_to_wall_times(records) for key, records in changes.items()
            }

    async def _read_past_rows(
        self, query: KeyStatesPageQuery, revision: int, stop_key: bytes | None
    ) -> HistoricalRangePage:
        """Return the rows at ``revision`` of the keys that changed since, no further than ``stop_key``."""
        if revision >= self._kv_store.revision:
            return _PAGE_WITHOUT_CHANGES
        if query.reverse:
            start = stop_key or query.start
            end = query.end
        else:
            start = query.start
            end = stop_key or query.end
        return await self._archive.reader.read_range_at(
            start, end, revision, query.limit, reverse=query.reverse
        )

    async def _fill_page_with_deletions(
        self, page: GroupKeyStatesPage, query: KeyStatesPageQuery, deadline: float, *, changed_only: bool
    ) -> None:
        """Read the current rows, and the last deletion of each key, into ``page``."""
        archive = self._archive
        if not changed_only:
            page.current_rows, page.next_page_key = self._read_current_rows(
                query.start, query.end, query.limit, reverse=False
            )
        deletions = await archive.reader.read_deletions(
            query.start, page.next_page_key or query.end, query.limit, deadline
        )
        page.rewinds_since_deletion_ms = self._get_rewinds_since(deletions.records)
        deletions = deletions._replace(records=self._convert_to_wall_times(deletions.records))
        times_after_gaps_ms = (
            archive.timeline.to_wall_ms(gap.until_history_ms + 1) for gap in deletions.range_gaps
        )
        page.deletions_complete_since_ms = max([self._history_complete_since_ms, *times_after_gaps_ms])
        if changed_only:
            page.current_rows = self._get_rows_for_keys(_collect_changed_keys(deletions))
        else:
            self._add_new_rows(page, query)
        next_keys = [key for key in (deletions.next_key, page.next_page_key) if key]
        page.next_page_key = min(next_keys, default=None)
        page.past_ranges = [_clip_range_gaps(deletions, query.start, query.end)]

    def _get_rewinds_since(self, records: list[ChangeRecord]) -> dict[bytes, int]:
        """Return by how many ms the clocks were set back since each record, by key. Zeros are omitted."""
        now_ms = self._machine.wall_clock()
        total_ms = self._archive.reader.resolve_wall_time(now_ms, now_ms, is_relative=True).latest_ms - now_ms
        timeline = self._machine.timeline
        rewinds_ms = {
            record.key: total_ms - (record.wall_ms - timeline.to_wall_ms(record.wall_ms))
            for record in records
        }
        return {key: rewind_ms for key, rewind_ms in rewinds_ms.items() if rewind_ms}

    def _add_new_rows(self, page: GroupKeyStatesPage, query: KeyStatesPageQuery) -> None:
        """Add the keys that were created while the archive was read.

        Such a key has neither a row nor a deletion yet, so a former owner's older deletion would be listed.
        """
        rows, next_key = self._read_current_rows(
            query.start, page.next_page_key or query.end, query.limit, reverse=False
        )
        page.current_rows = sorted((dict(rows) | dict(page.current_rows)).items())
        page.next_page_key = next_key or page.next_page_key

    def _get_rows_for_keys(self, keys: set[bytes]) -> list[tuple[bytes, bytes]]:
        """Return (key, current row) for each of ``keys`` that exists."""
        return [(key, row) for key in keys if (row := self._kv_store.get_row(key)) is not None]

    def _read_current_rows(
        self, start: bytes, end: bytes | None, limit: int, *, reverse: bool
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """Return the first rows of a range, and the key at which it continues (None at its end)."""
        rows: list[tuple[bytes, bytes]] = []
        is_hidden = self._shard_locator.make_hidden_key_filter()
        size_bytes = 0
        for count, (key, row) in enumerate(self._kv_store.iter_rows(start, end, reverse=reverse)):
            if count == limit or size_bytes >= _PAGE_BYTES:
                # In reverse, the returned key is the exclusive end of the next page.
                return rows, (key + b"\0" if reverse else key)
            if is_hidden is None or not is_hidden(key):
                rows.append((key, row))
                size_bytes += len(key) + len(row)
        return rows, None

    def _resolve_position(
        self, point: PointInTime, start: bytes, end: bytes | None, now_ms: int
    ) -> HistoryPosition:
        """Resolve a point in time to this group's position, without checking that the archive has it."""
        if point.revision is not None:
            return HistoryPosition(self._choose_read_revision(point.revision, start, end))
        # Neither a revision nor a timestamp means now.
        if point.wall_ms is None:
            return HistoryPosition(self._kv_store.revision)
        position = self._resolve_wall_time(point, point.wall_ms, now_ms)
        if (removal := self._last_group_removal) is not None:
            if position.revision is None:
                is_before_removal = position.earliest_ms < removal.history_time_ms
            else:
                is_before_removal = position.revision <= removal.revision
            if is_before_removal:
                raise self._make_history_lost_error()
        return position

    def _resolve_wall_time(self, point: PointInTime, wall_ms: int, now_ms: int) -> HistoryPosition:
        """Return this group's position for a timestamp, reusing the one that an earlier request pinned."""
        timeline = self._machine.timeline
        if (position := point.pinned_positions.get(self._shard_locator.identity.cluster_id)) is not None:
            return position
        if point.pinned_positions and (
            self._shard_locator.local_shard_state is None or self._shard_locator.is_home_cluster
        ):
            raise make_store_mismatch_error()

        # Only other groups have a pinned position. This group therefore joined (or rejoined) after the
        # pinning, and all its changes are later. If it has lost history since, by leaving or being restored,
        # the home group rejects the query in ``_resolve_position``.
        if point.pinned_positions:
            return HistoryPosition(timeline.start_after_revision)
        earliest_ms, latest_ms = self._archive.reader.resolve_wall_time(
            wall_ms, now_ms, is_relative=point.age_ms is not None
        )
        if earliest_ms >= timeline.last_entry_history_ms and timeline.covers_time(earliest_ms):
            # Nothing was written after that time. Use the revision, because a later write may still get the
            # same time.
            return HistoryPosition(self._kv_store.revision)
        return HistoryPosition(
            revision=None, earliest_ms=earliest_ms, latest_ms=min(latest_ms, timeline.last_entry_history_ms)
        )

    async def _position_to_revision(self, position: HistoryPosition, deadline: float) -> int:
        """Return the revision at which to read ``position``. Every higher revision happened after it."""
        if (revision := position.revision) is None:
            return await self._archive.reader.revision_at(position.earliest_ms, deadline)
        check_revision_applied(self._kv_store, revision)
        await self._archive.reader.wait_until_backfilled_to(revision, deadline)
        return revision

    def _revision_when_shard_left(self, start: bytes, end: bytes | None) -> int:
        """Return the revision at which the range's shard left this group.

        Return 0 if the shard hasn't left, or if the range isn't within a single shard.
        """
        if (shards := self._shard_locator.local_shard_state) is None:
            return 0
        try:
            shard = _shard_of_range_or_zero(start, end)
        except CrossShardError:
            return 0
        return 0 if shards.served_shard_flags[shard] else shards.local_shards[shard].frozen_revision

    def _choose_read_revision(self, revision: int, start: bytes, end: bytes | None) -> int:
        """Translate a requested revision to the revision at which this group must read the range.

        Example: a shard left group A at revision 100, and its revisions continue in group B. A has since
        reached revision 500 through writes to other shards. A request for revision 150 means B's revision
        150, not A's. A has no later changes to that shard, so it reads at 500.
        """
        shards = self._shard_locator.local_shard_state
        if shards is None:
            return revision
        try:
            shard = _shard_of_range_or_zero(start, end)
        except CrossShardError:
            raise CrossShard(
                "these keys are in different shards, whose revisions differ: give a time or an age"
            ) from None
        local_shard = shards.local_shards[shard]
        if shards.served_shard_flags[shard]:
            return self._choose_revision_as_owner(revision, local_shard)
        return self._choose_revision_as_non_owner(revision, local_shard)

    def _choose_revision_as_owner(self, revision: int, local_shard: LocalShardState) -> int:
        was_with_previous_owner = revision < local_shard.previous_owner_last_revision
        if self._group_removed_at_ms and was_with_previous_owner:
            # That owner may be the removed group, whose history is lost.
            error = self._make_history_lost_error()
            error.extra["oldest"] = local_shard.previous_owner_last_revision
            raise error

        # The archive rejects a revision from before its history. If this group has lost no changes, reading
        # at the start of its history is equivalent.
        timeline = self._machine.timeline
        return max(revision, timeline.start_after_revision) if timeline.covers_entire_past else revision

    def _choose_revision_as_non_owner(self, revision: int, local_shard: LocalShardState) -> int:
        was_never_here = local_shard == LocalShardState()
        had_already_left = 0 < local_shard.frozen_revision <= revision
        if was_never_here or had_already_left:
            # This group has no later changes to the shard, so it reads at its current revision.
            revision = self._kv_store.revision
        else:
            revision = min(revision, self._kv_store.revision)

        # Like the owner, skip ahead to the start of a complete history. That is also safe after a group was
        # removed, because the owner then rejects the revisions that may be lost.
        timeline = self._machine.timeline
        if timeline.covers_entire_past or self._group_removed_at_ms:
            return max(revision, timeline.start_after_revision)
        return revision

    def _make_history_lost_error(self) -> RevisionCompacted:
        return RevisionCompacted(
            f"the history begins at {format_rfc3339(self._group_removed_at_ms)}, when a group was removed or "
            "replaced: that group had a part of the earlier changes"
        )

    async def read_key_changes(self, query: KeyChangesQuery, deadline: float) -> KeyChanges:
        """Return a key's current row, and a page of its changes, reading the archive backwards."""
        archive = self._archive
        key = query.key
        is_hidden = self._shard_locator.make_hidden_key_filter()
        row = None if is_hidden is not None and is_hidden(key) else self._kv_store.get_row(key)
        changes = KeyChanges(
            served_shard_flags=self._shard_locator.shard_visibility.served_shard_flags,
            shard_epochs=self._shard_epochs,
            current_row=row,
            records=[],
            has_more=True,
            gap=None,
            complete_since_ms=0,
            arrival_revision=self._shard_locator.get_arrival_revision(key),
        )
        before_revision = (
            self._kv_store.revision if query.until_revision is None else query.until_revision
        ) + 1
        size_bytes = 0
        while changes.has_more:
            wanted_count = query.limit if size_bytes < _PAGE_BYTES else _MIN_RECORDS_PER_PAGE
            if len(changes.records) >= wanted_count:
                break
            records, changes.gap = await archive.reader.read_key_history(
                key, before_revision, query.limit, deadline
            )
            changes.records += self._convert_to_wall_times(records)
            size_bytes += sum(len(key) + len(record.old or b"") for record in records)
            changes.has_more = bool(records)
            before_revision = records[-1].revision if records else 0
        changes.complete_since_ms = self._history_complete_since_ms
        return changes

    @property
    def _history_complete_since_ms(self) -> int:
        return max(self._group_removed_at_ms, self._archive.reader.history_start_ms)

    def _convert_to_wall_times(self, records: list[ChangeRecord]) -> list[ChangeRecord]:
        """Convert the records' timestamps from history time, which never decreases, to wall-clock time."""
        timeline = self._machine.timeline
        if not timeline.rewinds:
            # The clocks were never set back, so both times are the same.
            return records
        return [record._replace(wall_ms=timeline.to_wall_ms(record.wall_ms)) for record in records]


def require_archive(archive: Archive | None) -> Archive:
    """Return a node's archive. Raises ``RevisionCompacted`` if it has none."""
    if archive is None:
        raise RevisionCompacted("this node keeps no history on disk: it runs with --archive-bytes 0")
    return archive


def _shard_of_range_or_zero(start: bytes, end: bytes | None) -> int:
    """Return a range's shard, or 0 if its keys belong to no shard. Raises ``CrossShardError``."""
    return shard_of_range(start, end) or 0


def _require_unambiguous_time(position: HistoryPosition, past: HistoricalRangePage) -> None:
    """Raise ``RevisionCompacted`` if a key changed within the uncertainty interval of ``position``."""
    if position.revision is not None:
        return
    for record in past.records:
        if record.wall_ms <= position.latest_ms:
            uncertainty = format_duration(position.latest_ms - position.earliest_ms)
            key = format_stored_key(record.key[:_MAX_KEY_BYTES_IN_ERROR])
            raise RevisionCompacted(
                f"the cluster's clocks were set back, so that time is only known to within {uncertainty}, "
                f"in which the key {key!r} has changed. Give a revision, which raftkv history shows"
            )


def _collect_changed_keys(past: HistoricalRangePage) -> set[bytes]:
    return {*(record.key for record in past.records), *past.unavailable_keys}


def _filter_by_keys(past: HistoricalRangePage, keys: set[bytes]) -> HistoricalRangePage:
    records = [record for record in past.records if record.key in keys]
    return HistoricalRangePage(
        records, [key for key in past.unavailable_keys if key in keys], past.next_key, past.range_gaps
    )


def _clip_range_gaps(past: HistoricalRangePage, start: bytes, end: bytes | None) -> HistoricalRangePage:
    """Clip the ranges with evicted changes to the queried range, so they reveal no key outside it."""
    gaps = [
        gap._replace(start=max(start, gap.start), end=gap.end if end is None else min(end, gap.end))
        for gap in past.range_gaps
    ]
    return past._replace(range_gaps=tuple(gaps))
