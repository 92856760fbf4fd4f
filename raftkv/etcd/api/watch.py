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

from raftkv.api.http.memory_reservation import PAGE_BYTES, SMALL_BYTES
from raftkv.database.large_requests import LARGE_BYTES, TimeSlicer, wait_for_time_slice
from raftkv.database.watching import Change, CompactedError, Watch
from raftkv.errors import (
    PermissionDenied,
    RaftkvError,
    TimedOut,
    TooManyRequests,
    Unauthenticated,
    UserLimitExceeded,
)
from raftkv.etcd.api.calls import EtcdCall, rpc_method
from raftkv.etcd.api.keys import parse_key_range
from raftkv.etcd.api.status import GrpcError, StatusCode, to_grpc_error
from raftkv.etcd.formats.messages import Fields, Message, make_key_value, split_into_batches
from raftkv.state_machine.commands.etcd import EtcdRange
from raftkv.state_machine.store.row import MAX_REVISION, to_client_key, unpack_item

_NO_WATCH_ID = -1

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
_MAX_COMPACTED_IDS = 100
_POLL_S = 0.05

# A watch waits for a blocked archive. If its client has sent ``hasleader``, and so prefers an error to an
# outage, the stream ends after this long.
_MAX_BLOCKED_S = 30.0
_RETRY_S = 0.5


@rpc_method("etcdserverpb.Watch.Watch", "watch", is_read=True, is_long_running=True)
async def watch(call: EtcdCall) -> None:
    with closing(_WatchStream(call)) as stream:
        await stream.run()


async def reject_watches(call: EtcdCall, error: GrpcError) -> None:
    """Rejects the watches of a stream without valid credentials, until the request timeout."""
    with suppress(TimeoutError):
        async with asyncio.timeout_at(call.deadline):
            while (request := await call.receive()) is not None:
                if request.HasField("create_request"):
                    await call.send(_make_rejection_response(call, error.go_error_text))
                await asyncio.sleep(0)


def _make_rejection_response(call: EtcdCall, reason: str) -> Fields:
    return {
        "header": call.make_header(),
        "watch_id": _NO_WATCH_ID,
        "created": True,
        "canceled": True,
        "cancel_reason": reason,
    }


@dataclass(slots=True)
class _WatchSubscription:
    id: int
    watch: Watch
    filters: set[int]
    with_previous: bool
    with_progress: bool
    allows_fragments: bool
    # This was ``client_compact_revision`` when the watch began. As in etcd, its events have no previous values.
    compact_revision: int
    # These changes of the compacted revision are still to be sent. The watch's position is after them.
    initial_changes: Sequence[Change]
    # Whether the watch had no event since the last heartbeat.
    is_idle: bool = True
    # The watch has waited for a blocked archive since this time.
    blocked_since_s: float | None = None
    # This timer makes the watch try the archive again.
    retry_timer: asyncio.TimerHandle | None = None


class _WatchStream:
    def __init__(self, call: EtcdCall) -> None:
        self._call = call
        self._watches: dict[int, _WatchSubscription] = {}
        self._ready_ids: dict[int, None] = {}
        # As in etcd, a watch that compaction has ended keeps its id until its client cancels it.
        self._compacted_ids = deque[int](maxlen=_MAX_COMPACTED_IDS)
        self._next_id = 0
        self._slicer = TimeSlicer()

    def close(self) -> None:
        for each in self._watches.values():
            each.watch.close()

    async def run(self) -> None:
        call = self._call
        while True:
            if not (self._ready_ids or (call.requests and not call.is_throttled)):
                await call.wait()
                self._slicer = TimeSlicer()
            if arrived := call.admit_requests(min(len(call.requests), _MAX_REQUESTS)):
                await self._catch_up()
            for _ in range(arrived):
                await self._handle_request(call.pop_request())
                await self._slicer.maybe_yield()
            woken, self._ready_ids = self._ready_ids, {}
            for watch_id in woken:
                if watch_id in self._watches:
                    await self._deliver_changes(self._watches[watch_id])

    async def _catch_up(self) -> None:
        """Catches up with the leader, so that a new watch sees no change that was acknowledged before it.

        Without a quorum, the watch begins at this node's revision, as in etcd: an error would end the
        stream's other watches, too.
        """
        context = self._call.context
        if not context.is_leaderless or context.service.leader is not None:
            with suppress(RaftkvError):
                await self._call.database.service.read_barrier(self._call.deadline)

    def _wake_watch(self, watch_id: int) -> None:
        self._ready_ids[watch_id] = None
        self._call.wake()

    async def _handle_request(self, request: Message) -> None:
        match request.WhichOneof("kind"):
            case "create_request":
                await self._create_watch(request.create_request)
            case "cancel_request" if watched := self._watches.get(request.cancel_request.watch_id):
                await self._cancel_watch(watched, self._call.make_header())
            case "cancel_request" if (watch_id := request.cancel_request.watch_id) in self._compacted_ids:
                self._compacted_ids.remove(watch_id)
                await self._call.send(
                    {"header": self._call.make_header(), "watch_id": watch_id, "canceled": True}
                )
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
                await self._deliver_changes(each, until=revision)
                if each.blocked_since_s is not None:
                    return
        if not is_behind:
            await self._call.send({"header": self._call.make_header(revision), "watch_id": _NO_WATCH_ID})

    async def _create_watch(self, request: Message) -> None:
        call = self._call
        database = self._call.database
        key = request.key or b"\0"
        if request.range_end not in (b"", b"\0") and request.range_end <= key:
            return await call.send(_make_rejection_response(call, "mvcc: watcher range is empty"))
        if request.watch_id and self._is_id_in_use(request.watch_id):
            return await call.send(
                _make_rejection_response(call, "mvcc: duplicate watch ID provided on the WatchStream")
            )
        if max(len(key), len(request.range_end) - 1) > call.context.limits.max_key_bytes:
            return await call.send(
                _make_rejection_response(call, "raftkv: the key is longer than --max-key-bytes")
            )
        span = parse_key_range(key, request.range_end)
        first = request.start_revision
        call.operation = EtcdRange(*span)
        compacted = database.etcd.client_compact_revision
        try:
            database.check_watch_limit(call.context.limits.max_watches)
            earliest = database.etcd.get_changes_at_compaction(*span) if 0 < first == compacted else None
            after = max(0, first - (earliest is None)) if first else None
            opened = database.watch(*span, after)
        except (PermissionDenied, Unauthenticated, TooManyRequests, UserLimitExceeded) as error:
            call.record_audit_and_stats(to_grpc_error(error))
            return await call.send(_make_rejection_response(call, to_grpc_error(error).go_error_text))
        call.record_audit_and_stats()
        watch_id = request.watch_id or self._allocate_watch_id()
        filters = {_PUT, _DELETE}.intersection(request.filters)
        watched = _WatchSubscription(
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
        opened.set_wake_callback(partial(self._wake_watch, watched.id))
        await call.send({"header": call.make_header(), "watch_id": watched.id, "created": True})
        return await self._deliver_changes(watched) if earliest else None

    def _is_id_in_use(self, watch_id: int) -> bool:
        return watch_id in self._watches or watch_id in self._compacted_ids

    def _allocate_watch_id(self) -> int:
        while self._is_id_in_use(self._next_id):
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    async def _cancel_watch(self, watched: _WatchSubscription, header: Fields, **why: int | str) -> None:
        del self._watches[watched.id]
        watched.watch.close()
        await self._call.send({"header": header, "watch_id": watched.id, "canceled": True, **why})

    async def _deliver_changes(self, watched: _WatchSubscription, until: int = MAX_REVISION) -> None:
        try:
            await self._pull_and_send_changes(watched, until)
        finally:
            self._call.reservation.release_reservation()
            self._call.unsent_bytes = 0

    async def _pull_and_send_changes(self, watched: _WatchSubscription, until: int) -> None:
        call = self._call
        opened = watched.watch
        await self._slicer.maybe_yield()
        while call.has_stale_admission:  # noqa: ASYNC110 - the server ends it in a moment
            await asyncio.sleep(_POLL_S)
        if opened.is_awaiting_backfill:
            await asyncio.sleep(_POLL_S)
            return self._wake_watch(watched.id)
        if size_bytes := opened.max_prefetch_bytes:
            await call.reservation.wait_and_reserve(size_bytes)
        try:
            await opened.prefetch_from_archive(with_previous=watched.with_previous)
        except TimedOut as error:
            return self._schedule_archive_retry(watched, error)
        watched.blocked_since_s = None
        try:
            changes, more = opened.pull_changes(until)

            # A slow client gets small messages, so that its next pause takes little memory.
            for _ in range(0 if call.was_paused else _MAX_PULLS):
                if more and len(changes) < _MAX_REVISIONS:
                    later, more = opened.pull_changes(until)
                    changes += later
        except CompactedError as error:
            # The client may watch again from there.
            is_in_memory = call.database.etcd.get_changes_at_compaction(opened.start, opened.end) is not None
            oldest = (
                error.oldest
                if is_in_memory or opened.can_resume_from_archive(error.oldest)
                else error.oldest + 1
            )
            self._compacted_ids.append(watched.id)
            return await self._cancel_watch(
                watched, call.make_header() | {"revision": 0}, compact_revision=oldest
            )
        except (PermissionDenied, Unauthenticated) as error:
            return await self._cancel_watch(
                watched, call.make_header(), cancel_reason=to_grpc_error(error).go_error_text
            )
        if more:
            self._wake_watch(watched.id)
        changes = [*watched.initial_changes, *changes]
        watched.initial_changes = ()
        await self._send_changes(watched, changes, min(until, opened.position))
        if opened.consume_heartbeat():
            was_quiet, watched.is_idle = watched.is_idle, True
            if was_quiet and watched.with_progress and opened.position == call.database.revision:
                await call.send({"header": call.make_header(), "watch_id": watched.id})
        return None

    def _schedule_archive_retry(self, watched: _WatchSubscription, error: TimedOut) -> None:
        """Lets the watch try again soon, while the others go on. Raises ``GrpcError`` to end the stream."""
        loop = asyncio.get_running_loop()
        if watched.blocked_since_s is None:
            watched.blocked_since_s = loop.time()
        if self._call.needs_leader and loop.time() >= watched.blocked_since_s + _MAX_BLOCKED_S:
            raise GrpcError(StatusCode.UNAVAILABLE, f"raftkv: {error.detail}")
        if watched.retry_timer is not None:
            watched.retry_timer.cancel()
        watched.retry_timer = loop.call_later(_RETRY_S, self._wake_watch, watched.id)

    async def _send_changes(
        self, watched: _WatchSubscription, changes: Sequence[Change], position: int
    ) -> None:
        """Sends ``changes``, which are all changes up to the revision ``position``.

        Messages have whole revisions, unless the client accepts fragments.
        """
        call = self._call
        filters = watched.filters
        with_previous = watched.with_previous
        context = call.context

        # A sample is enough, because more changes than this are large anyway.
        sample = changes[: LARGE_BYTES // _EVENT_BYTES + 1]
        total_bytes = sum(map(_estimate_event_bytes, sample))
        call.unsent_bytes = total_bytes * len(changes) // max(1, len(sample))
        if total_bytes > LARGE_BYTES:
            await wait_for_time_slice()
        if (
            total_bytes > SMALL_BYTES
            and _event_cache_key(call, changes[0], with_previous) not in context.event_cache
        ):
            await call.reservation.wait_and_reserve(min(total_bytes, PAGE_BYTES))
        while total_bytes > _SMALL_BYTES and context.budget.is_exhausted:
            await asyncio.sleep(_POLL_S)
            await wait_for_time_slice()
        max_bytes = context.limits.max_request_bytes if watched.allows_fragments else float("inf")
        events: list[Change] = []
        last = revisions = size_bytes = 0
        for change in changes:
            if self._slicer.should_yield:
                await self._slicer.maybe_yield()
            revision, key, _, new = change
            if (_DELETE if new is None else _PUT) in filters:
                continue
            more_bytes = _estimate_event_bytes(change, with_previous=with_previous)
            is_full = revision != last and (revisions == _MAX_REVISIONS or size_bytes >= _MESSAGE_BYTES)
            if is_full or (events and size_bytes + more_bytes > max_bytes):
                await self._send_events(
                    watched, events, last * (revisions < _MAX_REVISIONS), is_fragment=revision == last
                )
                events = []
                revisions = 0
                size_bytes = 0
            events.append(change if revision > watched.compact_revision else (revision, key, None, new))
            last, revisions, size_bytes = revision, revisions + (revision != last), size_bytes + more_bytes
        if events:
            await self._send_events(watched, events, position, is_fragment=False)

    async def _send_events(
        self, watched: _WatchSubscription, events: list[Change], revision: int, *, is_fragment: bool
    ) -> None:
        """Sends one message. ``revision`` is for its header, or 0 for the current revision.

        NB: npm's etcd3 resumes after that revision. So it is only ahead of what was sent where etcd's is,
        too: after a message with a thousand revisions.
        """
        watched.is_idle, call = False, self._call
        fields = {"header": call.make_header(revision), "watch_id": watched.id, "fragment": is_fragment}
        with_previous = watched.with_previous
        call.count_response_memory(1, _REFERENCE_BYTES * len(events))
        pieces = await self._slicer.collect(
            call.make_chunk(partial(_encode_events, call, tuple(part), with_previous=with_previous))
            for part in split_into_batches(
                events, partial(_estimate_event_bytes, with_previous=with_previous)
            )
        )
        await call.send_encoded(
            call.codec.encode_with_elements(call.method.response_type, fields, "events", pieces)
        )


def _estimate_event_bytes(change: Change, *, with_previous: bool = True) -> int:
    """Returns an upper bound for the size of a change's event."""
    _, key, old, new = change
    return 2 * len(key) + len(old or b"") * with_previous + len(new or b"") + _EVENT_BYTES


def _event_cache_key(call: EtcdCall, change: Change, with_previous: bool) -> Hashable:
    """Returns the key of a change's event in the cache that streams share."""
    revision, key, old, _ = change
    return type(call.codec), revision, key, old is None or not with_previous


def _encode_events(call: EtcdCall, changes: Sequence[Change], *, with_previous: bool) -> bytes:
    events = []
    for revision, key, old, new in changes:
        change = revision, key, old if with_previous else None, new
        name = _event_cache_key(call, change, with_previous)
        events.append(
            call.context.event_cache.get_or_create(
                name, partial(_encode_event, call, change), _estimate_event_bytes(change)
            )
        )
    return call.codec.separator.join(events)


def _encode_event(call: EtcdCall, change: Change) -> bytes:
    revision, key, old, new = change
    event: Fields = {"type": _DELETE, "kv": {"key": to_client_key(key), "mod_revision": revision}}
    if new is not None:
        event = {"kv": make_key_value(key, unpack_item(new))}
    event["prev_kv"] = None if old is None else make_key_value(key, unpack_item(old))
    return call.codec.encode_element(call.method.response_type, "events", event)
