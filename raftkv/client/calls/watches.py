"""Client-side watches: streams of changes to a key, prefix or range.

Changes are delivered in order and exactly once, even if nodes fail. They arrive in batches, each with all
events of one revision. An empty batch is a progress report from the node. The application reads either single
events (``async for`` and ``poll``) or whole batches (``together``).
"""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import Any, NamedTuple, Self, Unpack

from raftkv.base.durations import Duration, to_timeout_s
from raftkv.client.encoding import decode_bytes_field, decode_key, encode_key
from raftkv.client.http.executor import RequestExecutor
from raftkv.client.http.streams import (
    ServerSentEvent,
    StreamEventBatch,
    StreamOptions,
    new_tuple,
    stream_events,
)
from raftkv.client.requests import QueryParams, build_query
from raftkv.client.results import Event, UnfrozenEvent, parse_item
from raftkv.client.runtime.interface import Task, wait_for_task

# Turns a function that fetches the next item into an iterator that ends when the client's ``stop`` is called.
StoppableIteratorFactory = Callable[[Callable[[], Awaitable[Any]]], AsyncIterator[Any]]

PUT = "put"
DELETE = "delete"
_CHANGE_NAMES = (PUT, DELETE)

# Yield to other tasks after this many events, so that a large revision doesn't block lease renewals.
_EVENTS_PER_YIELD = 500


class WatchBatch(NamedTuple):
    """The changes of one revision, or none in a progress report, and the watch's revision after them."""

    events: tuple[Event, ...]
    revision: int


class AsyncWatch:
    """An endless stream of changes. Get one from ``AsyncClient.watch``, and read it with ``async for``.

    Without ``from_revision``, the watch starts on entering ``async with``, or else on the first read. To
    close it, leave the block or call ``aclose``. The client's ``stop`` ends iteration, but SIGTERM doesn't.

    Attributes:
        revision: All changes up to this revision have been delivered. Once you have handled them, a new watch
            from ``revision + 1`` misses nothing. A transaction counts only after its last change.
    """

    def __init__(
        self,
        executor: RequestExecutor,
        iterate_until_stopped: StoppableIteratorFactory,
        query: QueryParams,
        from_revision: int | None,
        **options: Unpack[StreamOptions],
    ) -> None:
        self.revision = 0 if from_revision is None else from_revision - 1
        self._runtime = executor.runtime
        self._patience = options.get("patience")
        self._iterate_until_stopped = iterate_until_stopped
        start_query = build_query(**{"from": from_revision})
        # Whether the starting point is fixed, by ``from_revision`` or by the first batch received.
        self._has_start_revision = from_revision is not None
        # The first query parameter is the watched key, prefix or range bound.
        _, watched_key = query[0]
        key_text = decode_key(encode_key(watched_key))  # The key may be text or bytes.
        description = f"the watch of {key_text!r}"
        self._open_stream = partial(
            stream_events, executor, description, "/v1/watch", query, start=start_query, **options
        )
        # The most recently received batch.
        self._current_batch = WatchBatch((), self.revision)
        # Whether ``start`` has read that batch, which the application has yet to get.
        self._is_prefetched = False

        # These two generators don't know when an item reaches the application, so their consumers must
        # advance ``revision``.
        self._batches = self._receive_batches(self._open_stream())
        self._events = self._iter_events()

        # The events of each of ``_batches``. This one advances ``revision`` itself.
        self._auto_marked_batches = self._iter_and_mark_delivered()

        # Keeps waiting for the next change after ``poll`` times out, so that the change isn't lost. Its
        # result is None if the stream has ended.
        self._poll_task: Task[Event | None] | None = None

    async def start(self, *, timeout: Duration | None = None) -> None:
        """Wait until the watch is established, so that no later change is missed.

        With ``from_revision``, this returns immediately, because the starting point is already fixed.

        Args:
            timeout: The time limit in seconds. None means the timeout passed to ``watch``.

        Raises:
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        if not self._has_start_revision:
            await self._open_and_prefetch(timeout)

    async def _open_and_prefetch(self, timeout: Duration | None) -> None:
        """Open the stream, and wait for the first batch, which shows that a node has accepted the watch."""
        if timeout is not None:
            # Replace the stream from ``__init__``, which doesn't connect until it is read.
            self._batches = self._receive_batches(self._open_stream(timeout=timeout))
        await anext(self._batches)
        self._is_prefetched = True

    async def _receive_batches(
        self, raw_batches: AsyncGenerator[StreamEventBatch]
    ) -> AsyncGenerator[WatchBatch]:
        """Parse and yield each raw batch, after advancing ``revision`` past all earlier batches."""
        async with aclosing(raw_batches):
            async for _, raw_events in raw_batches:
                self._has_start_revision = True
                if len(raw_events) == 1 and raw_events[0].name in _CHANGE_NAMES:  # Fast path.
                    events: tuple[Event, ...] = (_parse_event(raw_events[0]),)
                else:
                    events = await self._parse_events(raw_events)
                revision = raw_events[-1].data.get("revision")
                if not isinstance(revision, int) or revision < self._current_batch.revision:
                    revision = self._current_batch.revision
                self._current_batch = new_tuple(WatchBatch, (events, revision))

                # This generator resumes only after all earlier batches were delivered. So the application has
                # seen every change before this batch, and an empty batch leaves nothing to deliver.
                self.revision = max(self.revision, events[0].revision - 1 if events else revision)
                yield self._current_batch
                if self._is_prefetched:
                    self._is_prefetched = False
                    yield self._current_batch

    async def _parse_events(self, raw_events: tuple[ServerSentEvent, ...]) -> tuple[Event, ...]:
        events = []
        for count, raw_event in enumerate(raw_events, start=1):
            if raw_event.name in _CHANGE_NAMES:
                events.append(_parse_event(raw_event))
            if count % _EVENTS_PER_YIELD == 0:
                await self._runtime.sleep(0)
        return tuple(events)

    async def _iter_and_mark_delivered(self) -> AsyncGenerator[tuple[Event, ...]]:
        async for events, revision in self._batches:
            self.revision = revision
            yield events

    async def _iter_events(self) -> AsyncGenerator[Event]:
        async for events, _ in self._batches:
            for count, event in enumerate(events, start=1):
                yield event
                if count % _EVENTS_PER_YIELD == 0:
                    await self._runtime.sleep(0)

    def __aiter__(self) -> AsyncIterator[Event]:
        """Iterate over the changes.

        Raises ``RevisionCompacted`` if some of them were compacted. The error's ``extra`` has the ``oldest``
        revision that can still be read.
        """
        return self._iterate_until_stopped(self._next_event)

    async def _next_event(self) -> Event:
        """Deliver the next event. If ``poll`` has started a task to read it, take that task's result."""
        if self._poll_task is None:
            event = await anext(self._events, None)
        else:
            poll_task = self._poll_task
            await wait_for_task(self._runtime, poll_task)
            self._poll_task = None
            event = None if poll_task.cancelled() else poll_task.result()
        if event is None:
            raise StopAsyncIteration
        # Suppose that revision 7 writes the keys a and b. After the event for a, ``revision`` is still 6, so
        # a watch that resumes from ``revision + 1`` doesn't miss b. After the event for b, it is 7.
        events, revision = self._current_batch
        if events and event is events[-1]:
            self.revision = revision
        return event

    async def poll(self, timeout: Duration) -> Event | None:
        """Wait for the next change, with a timeout.

        Args:
            timeout: How long to wait, in seconds.

        Returns:
            The next change, or None on timeout. A timeout never loses a change.

        Raises:
            RuntimeError: The watch has ended, or was closed.
            RaftkvError: The watch failed, as it would during iteration.
        """

        async def receive() -> Event | None:
            return await anext(self._events, None)

        timeout_s = to_timeout_s(timeout)
        poll_task = self._poll_task or self._runtime.spawn(receive())
        self._poll_task = poll_task
        await wait_for_task(self._runtime, poll_task, timeout_s)
        if not poll_task.done():
            return None
        try:
            return await self._next_event()
        except StopAsyncIteration:
            raise RuntimeError("this watch has ended: it was closed, or already raised an error") from None

    def together(self) -> AsyncIterator[tuple[Event, ...]]:
        """Iterate over whole revisions instead of single changes. Don't mix the two styles.

        Returns:
            An endless iterator that yields a tuple of changes for each revision. An empty tuple reports that
            the watch has reached its ``revision``. The first one arrives immediately.
        """
        return self._iterate_until_stopped(self._auto_marked_batches.__anext__)

    async def aclose(self) -> None:
        """End the watch, and close its connection."""
        poll_task, self._poll_task = self._poll_task, None
        if poll_task is not None:
            await self._runtime.shield(self._cancel_poll_and_close(poll_task))
        else:
            await self._close_stream()

    close = aclose

    async def _cancel_poll_and_close(self, poll_task: Task[Event | None]) -> None:
        await self._runtime.cancel_and_wait(poll_task)
        await self._close_stream()

    async def _close_stream(self) -> None:
        for generator in (self._auto_marked_batches, self._events, self._batches):
            await generator.aclose()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


def _parse_event(raw_event: ServerSentEvent) -> Event:
    name, data, event_id = raw_event
    event: Any = UnfrozenEvent()
    event.kind = PUT if name == PUT else DELETE
    event.item = item = parse_item(data) if name == PUT else None
    event.key = decode_key(decode_bytes_field(data, "key")) if item is None else item.key
    event.revision = data["revision"]
    event.previous = parse_item(data["prev"]) if data.get("prev") else None
    event.document = {"event": name, **data} if event_id is None else {"event": name, "id": event_id, **data}
    event.__class__ = Event
    return event  # type: ignore[no-any-return]
