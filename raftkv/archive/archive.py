"""A node's archive, as it is used on the event loop.

It collects the changes that the state machine applies, and a thread writes them about once a second. So no
entry waits for the archive, and after a crash the log supplies the changes that weren't written.

If the file fails, it is erased and fetched from the other members again. The node keeps running.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol, TypedDict, TypeVar

from raftkv.archive.file import KEPT_VERSIONS, ArchiveFile, State
from raftkv.archive.range_gaps import RECIPE_PREFIXES
from raftkv.archive.records import (
    Changed,
    ChangeRecord,
    Former,
    Founded,
    Gap,
    Note,
    Older,
    Purged,
    Skipped,
    Span,
)
from raftkv.base.logs import get_logger
from raftkv.base.moments import as_text
from raftkv.base.text import format_duration, size_text
from raftkv.errors import RaftkvError, RevisionCompacted, TimedOut
from raftkv.kv.machine.machine import KvMachine
from raftkv.kv.machine.timeline import Period, Timeline
from raftkv.kv.store.history import Change
from raftkv.kv.store.row import MAX_REVISION, key_text, mod_revision_of

logger = get_logger(__name__)

T = TypeVar("T")

WRITE_EVERY_S = 1.0
# A timer that ends early must not cause two writes in one turn.
_MIN_WAIT_S = 0.1
# Once the waiting changes exceed this size, they are written at once.
_EARLY_WRITE_BYTES = 4 << 20
# Once the waiting changes add this much memory, new writes wait, unless the disk is stalled.
_BACKPRESSURE_BYTES = 8 << 20
# Writes only wait if this node has accepted 1/64 of that memory: a change is far larger than a short key.
_OWN_SHARE = 64
_STALLED_S = 10.0
# Beyond this much added memory, the disk is too slow. The changes are dropped, and left to the backfill.
_MAX_WAITING_BYTES = 64 << 20
# A change takes this much memory, besides its rows.
_CHANGE_BYTES = 200
# After making room, the archive takes this share of its size limit.
KEPT_SHARE = 0.9
# One pass of the event loop handles this many changes of a large revision.
_STEP_CHANGES = 2_000
_ATTEMPTS = 5
# The scrub pauses for this long after each MiB.
_SCRUB_PAUSE_S = 0.25
_FETCH_WAIT_S = 2.0


class Thread(Protocol):
    async def do(self, call: Callable[[], T]) -> T: ...


class ArchiveStatus(TypedDict):
    """The field ``archive`` of a node's status."""

    bytes: int
    after_revision: int
    since: str | None
    reach_ms: int
    cut_short_ms: int | None
    fetching: bool
    failures: int


class Archive:
    """Stores this node's history on disk, and reads it.

    Reads raise ``RevisionCompacted`` if the changes that they need are gone. They check no permissions, and
    see all that this node has applied. Compaction doesn't affect them: see ``oldest_revision``.
    """

    def __init__(
        self,
        machine: KvMachine,
        file: ArchiveFile,
        thread: Thread,
        *,
        max_bytes: int,
        max_age_ms: float,
        cluster_ms: Callable[[], int],
        busy_prefixes: Sequence[bytes] = (),
    ) -> None:
        """Creates the archive, and subscribes to the changes of ``machine``.

        ``cluster_ms`` returns the current cluster time, by which changes expire. Stored keys with one of the
        ``busy_prefixes`` give way, as the keys of recipes do.
        """
        self._busy_prefixes = (*RECIPE_PREFIXES, *busy_prefixes)
        self._machine, self._store, self._file, self._thread = machine, machine.store, file, thread
        self._max_bytes, self._max_age_ms, self._cluster_ms = max_bytes, max_age_ms, cluster_ms
        # This is the disk space that is left for clients' data.
        self.free_disk_bytes = float("inf")
        # This returns the time up to which history was lost together with another group.
        self.lost_ms: Callable[[], int] = lambda: 0
        self.failures = 0
        # The backfill is stalled while it gets no answers.
        self._is_stalled = False
        self._notes: list[Note] = []
        self._waiting_bytes = 0
        # This is the highest memory use of the store since the last write.
        self._stored_bytes = self._memory_bytes
        # The waiting changes have added this much memory.
        self._added_bytes = 0
        # This node's clients have sent this much of keys and values since the last write.
        self.accepted_bytes = 0
        # The last write began at this time, and the store then had the revision ``_written``.
        self._flushed_s = float("-inf")
        self._written = -1
        # Changes up to this revision were skipped, as by a snapshot. The file may not know that yet.
        self._skipped = 0
        self._has_failed = False
        self._is_due = asyncio.Event()
        # Reads take turns, so that a write waits for at most one read.
        self._reading = asyncio.Lock()
        self._removing = asyncio.Lock()
        # This event is set and replaced after each attempt of the backfill.
        self._progress = asyncio.Event()
        # This event is set when a read waits for the backfill, which then shouldn't pause.
        self.is_wanted = asyncio.Event()
        machine.recorder, machine.store.on_changes = self, self._note_changes
        self.note_snapshot()

    # -- what happens in the state machine -------------------------------------------------------------------

    @property
    def timeline(self) -> Timeline:
        return self._machine.timeline

    @property
    def _memory_bytes(self) -> int:
        """The memory of the store, counted like the changes that would delete all its keys."""
        return self._store.size_bytes + _CHANGE_BYTES * len(self._store)

    def _note_changes(self, changes: list[Change]) -> None:
        machine = self._machine
        self._notes.append(Changed(changes, machine.timeline.now_ms, machine.time_ms, machine.user))
        self._waiting_bytes += sum([len(key) + len(old or b"") + _CHANGE_BYTES for _, key, old, _ in changes])
        if self._waiting_bytes > _EARLY_WRITE_BYTES:
            self._is_due.set()
        # NB: deleted rows take no more memory than before. One deletion may exceed the limit on all members.
        self._stored_bytes = max(self._stored_bytes, memory_bytes := self._memory_bytes)
        self._added_bytes = self._waiting_bytes - (self._stored_bytes - memory_bytes)
        if self._added_bytes > _MAX_WAITING_BYTES:
            logger.warning("The disk is too slow for the archive: it lacks some changes")
            self._notes = [each for each in self._notes if type(each) is not Changed]
            self._waiting_bytes = self._added_bytes = 0
            self.note_snapshot()

    @property
    def is_behind(self) -> bool:
        """Whether this node should accept no more data for the moment.

        Without this backpressure, a long bulk load would make all members drop changes, and lose all earlier
        history. Holding back this node's clients is of no use if the load comes through another node.
        """
        return (
            _BACKPRESSURE_BYTES < self._added_bytes < _OWN_SHARE * self.accepted_bytes
            and asyncio.get_running_loop().time() < self._flushed_s + _STALLED_S
        )

    def note_snapshot(self) -> None:
        self._skipped, self._stored_bytes = self._store.revision, self._memory_bytes
        self._notes.append(self._skipped_to(self._skipped))
        self._is_due.set()

    def _skipped_to(self, revision: int) -> Skipped:
        timeline = self.timeline
        return Skipped(revision, timeline.now_ms or self._machine.wall_clock(), timeline.purged)

    def note_purge(self, key: bytes, prefix: bytes) -> None:
        self._notes.append(Purged(key, self._store.revision, prefix))
        self._is_due.set()

    # -- writing and removing --------------------------------------------------------------------------------

    async def flush(self) -> None:
        """Return when all changes that were applied before are on disk, or lost with the file."""
        notes, self._notes, self._waiting_bytes, self._added_bytes = self._notes, [], 0, 0
        self._stored_bytes, self._flushed_s = self._memory_bytes, asyncio.get_running_loop().time()
        self.accepted_bytes = 0
        if (founded := self.timeline.begins_after) > self.state.founded:
            notes.append(Founded(founded))
        revision, written = self._store.revision, self._written
        self._written = revision
        write = partial(self._file.write, notes, revision)
        with suppress(RevisionCompacted):
            # Even with nothing to write, a call in the thread waits for the earlier writes.
            await self._do(write if notes or revision != written else lambda: None)

    async def _do(self, call: Callable[[], T]) -> T:
        skipped = self._skipped_to(self._written)

        def call_or_erase() -> T:
            try:
                if self._has_failed:
                    self._file.erase()
                    self._file.write([skipped], skipped.revision)
                    self._has_failed = False
                return call()
            except (RaftkvError, OverflowError):
                # The request is at fault, for example with a number that is too large for SQLite.
                raise
            except Exception as error:
                # Damage may also show as a decoding error or a memory error.
                if not self._has_failed:
                    path = str(self._file.path)
                    logger.warning(
                        "Can't use the archive: erasing it, and fetching it from the other members",
                        file=path,
                        reason=repr(error),
                    )
                self._has_failed, self.failures = True, self.failures + 1
                with suppress(OSError):
                    self._file.erase()
                raise RevisionCompacted(f"this node's archive has failed ({error}): ask another") from None

        return await self._thread.do(call_or_erase)

    async def write_for_ever(self, turn: Callable[[], float] = lambda: 0) -> None:
        """Writes the waiting changes regularly, until cancelled. ``turn`` returns when this node writes, as a
        fraction of ``WRITE_EVERY_S`` by the wall clock.

        A write delays the syncs of the log on the same disk. The members take turns, so that only one of
        them is delayed at a time.
        """
        while True:
            self._is_due.clear()
            await self.flush()
            earliest_s = self._machine.wall_clock() / 1000 + _MIN_WAIT_S
            wait_s = _MIN_WAIT_S + (turn() * WRITE_EVERY_S - earliest_s) % WRITE_EVERY_S
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._is_due.wait()

    async def remove_for_ever(self) -> None:
        while True:
            await asyncio.sleep(WRITE_EVERY_S)
            with suppress(RevisionCompacted):
                await self.make_room()

    async def scrub_for_ever(self, interval_s: float) -> None:
        """Find damage while the other members still have good copies."""
        while True:
            await asyncio.sleep(interval_s)
            await self.scrub()

    async def scrub(self) -> None:
        before = None
        with suppress(RevisionCompacted):
            while before := await self._do(partial(self._file.scrub, before)):  # noqa: ASYNC110 - a pause
                await asyncio.sleep(_SCRUB_PAUSE_S)

    @property
    def limit_bytes(self) -> float:
        """The size limit: at most half of the disk space that is left for the archive and clients' data."""
        return min(self._max_bytes, (self._file.size_bytes + self.free_disk_bytes) / 2)

    async def make_room(self) -> None:
        """Removes changes that are too old, and more if the archive is too large.

        The changes of keys that give way go first, then the older changes of the busiest keys, and only then
        the oldest changes of all keys.
        """
        file = self._file
        async with self._removing:
            while await self._do(partial(file.expire, self._cluster_ms() - self._max_age_ms)):
                pass
            limit_bytes = self.limit_bytes
            target_bytes = limit_bytes * KEPT_SHARE
            if file.size_bytes <= limit_bytes or await self._give_way(target_bytes) <= limit_bytes:
                return
            counts = await self._do(file.busiest)
            # Changes that are written meanwhile may give way, too.
            while (excess := await self._give_way(target_bytes) - target_bytes) > 0:
                if counts:
                    counts = await self._thin(counts, excess)
                elif not await self._do(partial(file.expire, float("inf"), excess)):
                    return

    async def _give_way(self, target_bytes: float) -> int:
        """Removes changes of keys that give way, and returns the size that is left.

        If that size is above the target, nothing more can give way.
        """
        while (size_bytes := self._file.size_bytes) > target_bytes:
            if not await self._do(
                partial(self._file.give_way, self._busy_prefixes, size_bytes - target_bytes)
            ):
                break
        return size_bytes

    async def _thin(self, counts: dict[bytes, int], excess_bytes: float) -> dict[bytes, int]:
        """Removes some old changes of the busiest keys.

        ``counts`` and the result have the number of changes of each key that has too many.
        """
        kept = max(KEPT_VERSIONS, max(counts.values()) // 2)
        most = [(key, count - kept) for key, count in counts.items() if count > kept]
        removed = await self._do(partial(self._file.thin, most, excess_bytes))
        left = {key: count - removed.get(key, 0) for key, count in counts.items()} if removed else {}
        return {key: count for key, count in left.items() if count > KEPT_VERSIONS}

    async def close(self) -> None:
        await self.flush()
        with suppress(RevisionCompacted):
            await self._do(self._file.close)

    # -- the backfill ----------------------------------------------------------------------------------------

    @property
    def state(self) -> State:
        """The state of the file after the last write."""
        return self._file.state

    @property
    def size_bytes(self) -> int:
        return self._file.size_bytes

    @property
    def reach(self) -> tuple[int, bool]:
        """The revision after which the archive has all changes except gaps, and whether it may fetch more."""
        span = self.state.span
        if self._has_failed or self._skipped > span.until:
            return self._store.revision, True
        return span.after, not span.is_final

    async def older(self, after: int, until: int, missing: int) -> Older | None:
        """Returns a page of older changes for another member. See ``ArchiveFile.older``."""
        return await self._read(partial(self._file.older, after, until, missing))

    async def add_older(self, older: Older | None, asked: Span) -> None:
        """Adds another member's answer about the changes before the span ``asked``.

        ``older`` is None if no member has those changes. The answer is dropped if a purge is applied
        meanwhile, because it may contain what the purge has erased.
        """
        purged = self.timeline.purged
        if older is not None and self._file.size_bytes > self.limit_bytes:
            await self.make_room()
        if self.timeline.purged != purged:
            return
        if older is None or self._file.size_bytes > self.limit_bytes:
            await self._do(partial(self._file.end_backfill, asked.after, older.records if older else ()))
        else:
            await self._do(partial(self._file.add_older, older, asked))

    def note_backfill(self, *, is_stalled: bool) -> None:
        """Notes that the backfill has asked for a page, and wakes the reads that wait."""
        self._is_stalled = is_stalled
        self._progress.set()
        self._progress = asyncio.Event()

    async def _read_when_fetched(self, call: Callable[[], T | None], deadline: float) -> T | None:
        """Repeats a read while it returns None and the backfill makes progress. Raises ``TimedOut``."""
        # Wait once even if the backfill is stalled: members that didn't answer before may do so now.
        has_waited = False
        while True:
            progress, span = self._progress, self.state.span
            if (found := await self._read(call)) is not None:
                return found
            if span.after != self.state.span.after:
                continue
            if self.state.span.is_final or (self._is_stalled and has_waited):
                return None
            has_waited = True
            self.is_wanted.set()
            try:
                async with asyncio.timeout_at(deadline):
                    await progress.wait()
            except TimeoutError:
                detail = "this node is still fetching the history from the others: ask another, or wait"
                raise TimedOut(detail, retry_after_ms=1000) from None

    # -- reading ---------------------------------------------------------------------------------------------

    async def _read(self, call: Callable[[], T], after: int = MAX_REVISION) -> T:
        """Flushes, and runs ``call`` in the thread. The call needs all changes after revision ``after``."""

        def checked() -> T:
            if after < self.state.span.after:
                raise RevisionCompacted(f"the changes after revision {after} are no longer kept")
            return call()

        async with self._reading:
            await self.flush()
            return await self._do(checked)

    @property
    def oldest_revision(self) -> int:
        """The oldest revision that clients may read by its number. Compaction raises it, as in etcd."""
        state = self.state
        skipped = self._skipped if self._skipped > state.span.until else 0
        if self._has_failed:
            return self._store.revision
        return max(state.span.after, skipped, self._oldest_anywhere)

    @property
    def _oldest_anywhere(self) -> int:
        return max(self.timeline.compacted, self.timeline.begins_after)

    def is_fetching(self, revision: int) -> bool:
        """Whether the archive lacks the changes after ``revision``, but may still get them from others."""
        is_missing = self._oldest_anywhere <= revision < self.state.span.after
        return is_missing and not (self.state.span.is_final or self._is_stalled or self._has_failed)

    async def can_read(self, revision: int) -> bool:
        """Whether ``revision`` is at least ``oldest_revision``. Waits briefly if it is being fetched."""
        if self._oldest_anywhere <= revision < self.oldest_revision:
            deadline = asyncio.get_running_loop().time() + _FETCH_WAIT_S
            with suppress(TimedOut, RevisionCompacted):
                await self._read_when_fetched(lambda: self.state.span.after <= revision or None, deadline)
        return revision >= self.oldest_revision

    @property
    def since_ms(self) -> int:
        """The wall time since which the archive has the changes, except for gaps, or 0 for the beginning."""
        timeline, span = self.timeline, self.state.span
        if timeline.is_undated:
            return self._machine.wall_clock()
        return timeline.wall_ms(max(timeline.begins_ms, span.after_wall_ms if span.after else 0))

    def period_of(self, wall_ms: int, now_ms: int, *, is_age: bool) -> Period:
        """Returns the history times that the wall time ``wall_ms`` may mean. See ``Timeline.period_of``."""
        return self.timeline.period_of(wall_ms, now_ms, self._cluster_ms(), is_age=is_age)

    async def revision_at(self, history_ms: int, deadline: float) -> int:
        """Returns a revision that has the keys as they were at a history time.

        Keys with a later gap are excepted, so the revision may be too early for another member. Also raises
        ``TimedOut``.
        """
        revision = None
        if self.timeline.has(history_ms):
            revision = await self._read_when_fetched(partial(self._file.revision_at, history_ms), deadline)
        if revision is None:
            begin = as_text(self.since_ms)
            raise self._too_old(f"the history of that time is no longer kept: it begins at {begin}")
        return revision

    async def is_exact(self, revision: int) -> bool:
        """Whether a result of ``revision_at`` is what a member with all changes would find."""
        return await self._read(partial(self._file.is_exact, revision))

    async def require(self, revision: int, deadline: float) -> None:
        """Waits until the archive has the changes after ``revision``. Also raises ``TimedOut``."""
        if not await self._read_when_fetched(lambda: revision >= self.state.span.after or None, deadline):
            oldest = self.state.span.after
            raise self._too_old(f"revision {revision} is no longer kept: the oldest is {oldest}")

    def _too_old(self, problem: str) -> RevisionCompacted:
        """Return the error for a moment before the history begins. It adds the reason to ``problem``."""
        oldest = self.state.span.after
        if 0 < oldest <= self.timeline.begins_after:
            reason = "The history began anew then, as it does after a restore or an import"
        else:
            reason = (
                f"Changes are removed after {format_duration(self._max_age_ms)}, and earlier if the disk is "
                f"full or they exceed {size_text(self._max_bytes)}. To keep more, raise --archive-bytes or "
                "--archive-retention"
            )
        return RevisionCompacted(f"{problem}. {reason}", extra={"oldest": oldest})

    async def deletions(self, start: bytes, end: bytes | None, limit: int, deadline: float) -> Former:
        """Returns deletions in a range of keys. See ``ArchiveFile.deletions``.

        Waits for the backfill first, and so may also raise ``TimedOut``.
        """
        await self._read_when_fetched(lambda: self.state.span.is_final or None, deadline)
        return await self._read(partial(self._file.deletions, start, end, limit))

    async def former(
        self, start: bytes, end: bytes | None, revision: int, limit: int, *, reverse: bool = False
    ) -> Former:
        """Returns the keys of a range that changed after ``revision``: up to ``limit``, and about 1 MiB."""
        return await self._read(
            partial(self._file.former, start, end, revision, limit, reverse=reverse), revision
        )

    async def of_key(
        self, key: bytes, before: int, limit: int, deadline: float
    ) -> tuple[list[ChangeRecord], Gap | None]:
        """Returns a key's last changes before a revision, newest first, and its gap if it has one.

        There are up to ``limit`` changes and about 1 MiB, or none if no more are kept. Also raises
        ``TimedOut``.
        """

        def read() -> list[ChangeRecord] | None:
            after = self.state.span.after
            return [each for each in self._file.of_key(key, before, limit) if each.revision > after] or None

        records = await self._read_when_fetched(read, deadline)
        return records or [], await self._read(partial(self._file.gap_of, key))

    async def changes(
        self, start: bytes, end: bytes | None, after: int, *, with_previous: bool = True
    ) -> tuple[list[Change], int]:
        """Returns a range's next changes in whole revisions, and the revision up to which they are
        complete.
        """
        # Retry, because a key may change between reading the file and looking at the store.
        for _ in range(_ATTEMPTS):
            found = await self._read(
                partial(self._file.since, start, end, after, with_previous=with_previous), after
            )
            if isinstance(found, Gap):
                raise gone(found.key, found.revision)
            changes, until = await self._with_new_rows(*found)
            if until > after:
                return changes, until
        raise RevisionCompacted(f"the changes after revision {after} can no longer be read here")

    async def _with_new_rows(
        self, found: list[tuple[ChangeRecord, bytes | None]], until: int
    ) -> tuple[list[Change], int]:
        changes: list[Change] = []
        for record, replaced in found:
            revision, key = record[:2]
            new = None if record.is_deletion else replaced or self._store.row(key)
            if not record.is_deletion and (new is None or mod_revision_of(new) != revision):
                return [each for each in changes if each[0] < revision], revision - 1
            changes.append((revision, key, record.old, new))
            if len(changes) % _STEP_CHANGES == 0:
                await asyncio.sleep(0)
        return changes, until

    @property
    def _reach_ms(self) -> int:
        """The age of the earliest moment in the archive, except for gaps, or 0 before the first change."""
        first_ms = self.state.first_ms
        since_ms = max(self.lost_ms(), self.since_ms or (first_ms and self.timeline.wall_ms(first_ms)))
        return since_ms and max(0, self._machine.wall_clock() - since_ms)

    @property
    def _cut_short_ms(self) -> int | None:
        """The age of the last change that was removed for lack of space, unless it has expired by now."""
        if (cut_ms := self.state.cut_cluster_ms) is None:
            return None
        age_ms = max(0, self._cluster_ms() - cut_ms)
        return age_ms if age_ms < self._max_age_ms else None

    def status(self) -> ArchiveStatus:
        """Returns the status of the archive, in JSON types."""
        span = self.state.span
        return {
            "bytes": self._file.size_bytes,
            "after_revision": span.after,
            "since": as_text(since_ms) if (since_ms := self.since_ms) else None,
            "reach_ms": self._reach_ms,
            "cut_short_ms": self._cut_short_ms,
            "fetching": not span.is_final or self._skipped > span.until,
            "failures": self.failures,
        }


def gone(key: bytes, revision: int | None = None) -> RevisionCompacted:
    """Returns the error for a key whose old versions were removed, up to ``revision``."""
    name = key_text(key[:200])
    detail = f"the old versions of the key {name!r} were purged, or removed to make room"
    return RevisionCompacted(detail, extra={} if revision is None else {"oldest": revision})
