"""Implements etcd's gRPC service ``Watch``, in which one stream carries many watches.

Rules:

- The node never ends a stream cleanly: clients would take that as final, and not resume.
- Many clients never resume. So a stream outlasts outages, and is paused while its client doesn't read.
- A message without events promises that all events up to its revision were sent.
- An event is the same on all nodes. If this node lacks history, the watch waits for it, or fails.
- Each event is encoded once for all streams (``EtcdServer.events``).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Hashable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial

from raftkv.api.http.allowance import PAGE_BYTES, SMALL_BYTES
from raftkv.database.large_requests import LARGE_BYTES, TimeSlice, next_slice
from raftkv.database.watching import Change, CompactedError, Watch
from raftkv.errors import PermissionDenied, RaftkvError, TimedOut, TooManyRequests, Unauthenticated, UserLimit
from raftkv.etcd.api.calls import EtcdCall, method
from raftkv.etcd.api.keys import span_of
from raftkv.etcd.api.status import Code, Status, status_of
from raftkv.etcd.formats.messages import Fields, Message, key_value, slices
from raftkv.state_machine.commands.etcd import EtcdRange
from raftkv.state_machine.store.row import MAX_REVISION, to_client_key, unpack_item

_NO_WATCH = -1

# These are the types of events, and also the filters that leave them out.
_PUT = 0
_DELETE = 1
_MAX_REVISIONS = 1_000  # per message

# Once a message has this size, the next revision begins another message.
_MESSAGE_BYTES = 1 << 20

# An event has at most this size, besides its keys and rows.
_EVENT_BYTES = 100

# A change that waits to be encoded takes this much memory.
_REFERENCE_BYTES = 32

# At most this many requests are handled before events are sent again.
_MAX_REQUESTS = 1_000

# One message takes at most this many further pulls after the first.
_MAX_PULLS = 16

# A message up to this size is sent even if the byte budget is used up.
_SMALL_BYTES = 16 << 10
_MAX_COMPACTED = 100
_PAUSE_S = 0.05

# A watch waits for a blocked archive. If its client has sent ``hasleader``, and so prefers an error to an
# outage, the stream ends after this long.
_BLOCKED_S = 30.0
_RETRY_S = 0.5


@method("etcdserverpb.Watch.Watch", "watch", is_read=True, waits=True)
async def watch(call: EtcdCall) -> None:
    with closing(_WatchStream(call)) as stream:
        await stream.run()


async def reject(call: EtcdCall, error: Status) -> None:
    """Rejects the watches of a stream without valid credentials, until the request timeout."""
    with suppress(TimeoutError):
        async with asyncio.timeout_at(call.deadline):
            while (request := await call.receive()) is not None:
                if request.HasField("create_request"):
                    await call.send(_rejection(call, error.as_reason))
                await asyncio.sleep(0)


def _rejection(call: EtcdCall, reason: str) -> Fields:
    return {
        "header": call.header(),
        "watch_id": _NO_WATCH,
        "created": True,
        "canceled": True,
        "cancel_reason": reason,
    }


@dataclass(slots=True)
class _Watched:
    id: int
    watch: Watch
    filters: set[int]
    with_previous: bool
    with_progress: bool
    in_fragments: bool
    # This was ``compacted_by_clients`` when the watch began. As in etcd, its events have no previous values.
    compacted: int
    # These changes of the compacted revision are still to be sent. The watch's position is after them.
    earliest: Sequence[Change]
    # Whether the watch had no event since the last heartbeat.
    is_quiet: bool = True
    # The watch has waited for a blocked archive since this time.
    blocked_s: float | None = None
    # This timer makes the watch try the archive again.
    retry: asyncio.TimerHandle | None = None


class _WatchStream:
    def __init__(self, call: EtcdCall) -> None:
        self._call = call
        self._watches: dict[int, _Watched] = {}
        self._woken: dict[int, None] = {}
        # As in etcd, a watch that compaction has ended keeps its id until its client cancels it.
        self._compacted = deque[int](maxlen=_MAX_COMPACTED)
        self._next_id = 0
        self._pace = TimeSlice()

    def close(self) -> None:
        for each in self._watches.values():
            each.watch.close()

    async def run(self) -> None:
        call = self._call
        while True:
            if not (self._woken or (call.requests and not call.is_throttled)):
                await call.wait()
                self._pace = TimeSlice()
            if arrived := call.admit(min(len(call.requests), _MAX_REQUESTS)):
                await self._catch_up()
            for _ in range(arrived):
                await self._handle(call.take())
                await self._pace.step()
            woken, self._woken = self._woken, {}
            for watch_id in woken:
                if watch_id in self._watches:
                    await self._pull(self._watches[watch_id])

    async def _catch_up(self) -> None:
        """Catches up with the leader, so that a new watch sees no change that was acknowledged before it.

        Without a quorum, the watch begins at this node's revision, as in etcd: an error would end the
        stream's other watches, too.
        """
        context = self._call.context
        if not context.lacks_leader or context.service.leader is not None:
            with suppress(RaftkvError):
                await self._call.database.service.barrier(self._call.deadline)

    def _wake(self, watch_id: int) -> None:
        self._woken[watch_id] = None
        self._call.wake()

    async def _handle(self, request: Message) -> None:
        match request.WhichOneof("kind"):
            case "create_request":
                await self._create(request.create_request)
            case "cancel_request" if watched := self._watches.get(request.cancel_request.watch_id):
                await self._cancel(watched, self._call.header())
            case "cancel_request" if (watch_id := request.cancel_request.watch_id) in self._compacted:
                self._compacted.remove(watch_id)
                await self._call.send({"header": self._call.header(), "watch_id": watch_id, "canceled": True})
            case "progress_request":
                await self._report_progress()

    async def _report_progress(self) -> None:
        """Sends all events up to this node's revision, and then that revision.

        As in etcd, there is no answer if it would be wrong for any watch. Waiting would hold up the others.
        """
        revision = self._call.database.revision
        watches = list(self._watches.values())

        # A watch that was resumed here may be ahead of this node. Its client must not go back.
        is_behind = any(each.watch.position > revision for each in watches)
        for each in watches:
            while each.id in self._watches and each.watch.position < revision:
                await self._pull(each, until=revision)
                if each.blocked_s is not None:
                    return
        if not is_behind:
            await self._call.send({"header": self._call.header(revision), "watch_id": _NO_WATCH})

    async def _create(self, request: Message) -> None:
        call = self._call
        database = self._call.database
        key = request.key or b"\0"
        if request.range_end not in (b"", b"\0") and request.range_end <= key:
            return await call.send(_rejection(call, "mvcc: watcher range is empty"))
        if request.watch_id and self._is_taken(request.watch_id):
            return await call.send(_rejection(call, "mvcc: duplicate watch ID provided on the WatchStream"))
        if max(len(key), len(request.range_end) - 1) > call.context.limits.max_key_bytes:
            return await call.send(_rejection(call, "raftkv: the key is longer than --max-key-bytes"))
        span = span_of(key, request.range_end)
        first = request.start_revision
        call.operation = EtcdRange(*span)
        compacted = database.etcd.compacted_by_clients
        try:
            database.check_watches(call.context.limits.max_watches)
            earliest = database.etcd.last_compacted(*span) if 0 < first == compacted else None
            after = max(0, first - (earliest is None)) if first else None
            opened = database.watch(*span, after)
        except (PermissionDenied, Unauthenticated, TooManyRequests, UserLimit) as error:
            call.record(status_of(error))
            return await call.send(_rejection(call, status_of(error).as_reason))
        call.record()
        watch_id = request.watch_id or self._free_id()
        filters = {_PUT, _DELETE}.intersection(request.filters)
        watched = _Watched(
            watch_id,
            opened,
            filters,
            request.prev_kv,
            request.progress_notify,
            request.fragment,
            compacted,
            earliest or (),
        )
        self._watches[watched.id] = watched
        opened.call_back(partial(self._wake, watched.id))
        await call.send({"header": call.header(), "watch_id": watched.id, "created": True})
        return await self._pull(watched) if earliest else None

    def _is_taken(self, watch_id: int) -> bool:
        return watch_id in self._watches or watch_id in self._compacted

    def _free_id(self) -> int:
        while self._is_taken(self._next_id):
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    async def _cancel(self, watched: _Watched, header: Fields, **why: int | str) -> None:
        del self._watches[watched.id]
        watched.watch.close()
        await self._call.send({"header": header, "watch_id": watched.id, "canceled": True, **why})

    async def _pull(self, watched: _Watched, until: int = MAX_REVISION) -> None:
        try:
            await self._pull_with_memory(watched, until)
        finally:
            self._call.allowance.release_reservation()
            self._call.unsent_bytes = 0

    async def _pull_with_memory(self, watched: _Watched, until: int) -> None:
        call = self._call
        opened = watched.watch
        await self._pace.step()
        while call.is_outdated:  # noqa: ASYNC110 - the server ends it in a moment
            await asyncio.sleep(_PAUSE_S)
        if opened.awaits_history:
            await asyncio.sleep(_PAUSE_S)
            return self._wake(watched.id)
        if size_bytes := opened.load_bytes:
            await call.allowance.wait_and_reserve(size_bytes)
        try:
            await opened.load(with_previous=watched.with_previous)
        except TimedOut as error:
            return self._wait_for_archive(watched, error)
        watched.blocked_s = None
        try:
            changes, more = opened.pull(until)

            # A slow client gets small messages, so that its next pause takes little memory.
            for _ in range(0 if call.was_paused else _MAX_PULLS):
                if more and len(changes) < _MAX_REVISIONS:
                    later, more = opened.pull(until)
                    changes += later
        except CompactedError as error:
            # The client may watch again from there.
            is_in_memory = call.database.etcd.last_compacted(opened.start, opened.end) is not None
            oldest = error.oldest if is_in_memory or opened.can_load(error.oldest) else error.oldest + 1
            self._compacted.append(watched.id)
            return await self._cancel(watched, call.header() | {"revision": 0}, compact_revision=oldest)
        except (PermissionDenied, Unauthenticated) as error:
            return await self._cancel(watched, call.header(), cancel_reason=status_of(error).as_reason)
        if more:
            self._wake(watched.id)
        changes = [*watched.earliest, *changes]
        watched.earliest = ()
        await self._send(watched, changes, min(until, opened.position))
        if opened.has_beaten():
            was_quiet, watched.is_quiet = watched.is_quiet, True
            if was_quiet and watched.with_progress and opened.position == call.database.revision:
                await call.send({"header": call.header(), "watch_id": watched.id})
        return None

    def _wait_for_archive(self, watched: _Watched, error: TimedOut) -> None:
        """Lets the watch try again soon, while the others go on. Raises ``Status`` to end the stream."""
        loop = asyncio.get_running_loop()
        if watched.blocked_s is None:
            watched.blocked_s = loop.time()
        if self._call.needs_leader and loop.time() >= watched.blocked_s + _BLOCKED_S:
            raise Status(Code.UNAVAILABLE, f"raftkv: {error.detail}")
        if watched.retry is not None:
            watched.retry.cancel()
        watched.retry = loop.call_later(_RETRY_S, self._wake, watched.id)

    async def _send(self, watched: _Watched, changes: Sequence[Change], position: int) -> None:
        """Sends ``changes``, which are all changes up to the revision ``position``.

        Messages have whole revisions, unless the client accepts fragments.
        """
        call = self._call
        filters = watched.filters
        with_previous = watched.with_previous
        context = call.context

        # A sample is enough, because more changes than this are large anyway.
        sample = changes[: LARGE_BYTES // _EVENT_BYTES + 1]
        total_bytes = sum(map(_size_of, sample))
        call.unsent_bytes = total_bytes * len(changes) // max(1, len(sample))
        if total_bytes > LARGE_BYTES:
            await next_slice()
        if total_bytes > SMALL_BYTES and _name_of(call, changes[0], with_previous) not in context.events:
            await call.allowance.wait_and_reserve(min(total_bytes, PAGE_BYTES))
        while total_bytes > _SMALL_BYTES and context.budget.is_used_up:
            await asyncio.sleep(_PAUSE_S)
            await next_slice()
        max_bytes = context.limits.max_request_bytes if watched.in_fragments else float("inf")
        events: list[Change] = []
        last = revisions = size_bytes = 0
        for change in changes:
            if self._pace.is_due:
                await self._pace.step()
            revision, key, _, new = change
            if (_DELETE if new is None else _PUT) in filters:
                continue
            more_bytes = _size_of(change, with_previous=with_previous)
            is_full = revision != last and (revisions == _MAX_REVISIONS or size_bytes >= _MESSAGE_BYTES)
            if is_full or (events and size_bytes + more_bytes > max_bytes):
                await self._send_events(
                    watched, events, last * (revisions < _MAX_REVISIONS), is_fragment=revision == last
                )
                events = []
                revisions = 0
                size_bytes = 0
            events.append(change if revision > watched.compacted else (revision, key, None, new))
            last, revisions, size_bytes = revision, revisions + (revision != last), size_bytes + more_bytes
        if events:
            await self._send_events(watched, events, position, is_fragment=False)

    async def _send_events(
        self, watched: _Watched, events: list[Change], revision: int, *, is_fragment: bool
    ) -> None:
        """Sends one message. ``revision`` is for its header, or 0 for the current revision.

        NB: npm's etcd3 resumes after that revision. So it is only ahead of what was sent where etcd's is,
        too: after a message with a thousand revisions.
        """
        watched.is_quiet, call = False, self._call
        fields = {"header": call.header(revision), "watch_id": watched.id, "fragment": is_fragment}
        with_previous = watched.with_previous
        call.count(1, _REFERENCE_BYTES * len(events))
        pieces = await self._pace.collect(
            call.make_piece(partial(_joined, call, tuple(part), with_previous=with_previous))
            for part in slices(events, partial(_size_of, with_previous=with_previous))
        )
        await call.send_encoded(call.format.with_elements(call.method.response, fields, "events", pieces))


def _size_of(change: Change, *, with_previous: bool = True) -> int:
    """Returns an upper bound for the size of a change's event."""
    _, key, old, new = change
    return 2 * len(key) + len(old or b"") * with_previous + len(new or b"") + _EVENT_BYTES


def _name_of(call: EtcdCall, change: Change, with_previous: bool) -> Hashable:
    """Returns the key of a change's event in the cache that streams share."""
    revision, key, old, _ = change
    return type(call.format), revision, key, old is None or not with_previous


def _joined(call: EtcdCall, changes: Sequence[Change], *, with_previous: bool) -> bytes:
    events = []
    for revision, key, old, new in changes:
        change = revision, key, old if with_previous else None, new
        name = _name_of(call, change, with_previous)
        events.append(call.context.events.get(name, partial(_encoded, call, change), _size_of(change)))
    return call.format.separator.join(events)


def _encoded(call: EtcdCall, change: Change) -> bytes:
    revision, key, old, new = change
    event: Fields = {"type": _DELETE, "kv": {"key": to_client_key(key), "mod_revision": revision}}
    if new is not None:
        event = {"kv": key_value(key, unpack_item(new))}
    event["prev_kv"] = None if old is None else key_value(key, unpack_item(old))
    return call.format.element(call.method.response, "events", event)
