"""Watches: every change of a key, a prefix or a range, in order and exactly once, even if nodes fail."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing
from functools import partial
from types import TracebackType
from typing import Any, Self, TypeVar, Unpack

from raftkv.base.durations import Duration, to_timeout_s
from raftkv.client.encoding import decode_field, decode_key, encode_key
from raftkv.client.http.executor import RequestExecutor
from raftkv.client.http.streams import EventGroup, ServerSentEvent, StreamOptions, stream_events
from raftkv.client.requests import QueryParams, build_query
from raftkv.client.results import Event, parse_item
from raftkv.client.runtime.interface import Task, wait_for_task

T = TypeVar("T")

# Such a function repeats a step for the user's loop, until the client's ``stop``.
IteratorFactory = Callable[[Callable[[], Awaitable[Any]]], AsyncIterator[Any]]

PUT = "put"
DELETE = "delete"

# A large revision is handled in steps of this size, so that the client keeps renewing its leases.
_EVENTS_PER_YIELD = 500


class AsyncWatch:
    """An endless stream of changes. Get one from ``AsyncClient.watch``, and read it with ``async for``.

    Without ``from_revision``, it starts with its ``async with`` block, or else with the first read. To end
    it, leave the block or call ``aclose``. The client's ``stop`` ends its loop, and SIGTERM doesn't.

    Attributes:
        revision: You have got all changes up to this revision. Once you have handled them, a new watch from
            ``revision + 1`` misses nothing. A transaction only counts with its last change.
    """

    def __init__(
        self,
        caller: RequestExecutor,
        iterate: IteratorFactory,
        query: QueryParams,
        from_revision: int | None,
        **options: Unpack[StreamOptions],
    ) -> None:
        self.revision = 0 if from_revision is None else from_revision - 1
        self._runtime = caller.runtime
        self._iterate = iterate
        begin = build_query(**{"from": from_revision})
        self._has_start_revision = from_revision is not None
        what = f"the watch of {decode_key(encode_key(query[0][1]))!r}"
        self._open_stream = partial(stream_events, caller, what, "/v1/watch", query, start=begin, **options)
        self._received = self._decode_groups(self._open_stream())

        # This holds the events that ``start`` has already received.
        self._prefetched: list[tuple[Event, ...]] = []

        # These are the latest changes that were received, and the revision that is reached with them.
        self._latest_events: tuple[Event, ...] = ()
        self._latest_revision = self.revision

        # Whatever passes an item of these two on to the program must call ``_mark_delivered``.
        self._groups = self._iter_groups()
        self._changes = self._iter_events()

        self._delivered_groups = self._track_delivery(self._groups)

        # This goes on waiting for the next change after a ``poll`` has returned without one.
        self._poll_task: Task[Event | None] | None = None

    async def start(self, *, timeout: Duration | None = None) -> None:
        """Wait until a node watches the keys, so that no later change is missed.

        Args:
            timeout: The time limit in seconds. None means the one that ``watch`` was given.

        Raises:
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        if not self._has_start_revision:
            await self._open(timeout)

    async def _open(self, timeout: Duration | None) -> None:
        """Waits until a node has accepted the watch."""
        if timeout is not None:
            self._received = self._decode_groups(self._open_stream(timeout=timeout))
        self._prefetched.append(await anext(self._received))

    async def _decode_groups(self, groups: AsyncGenerator[EventGroup]) -> AsyncGenerator[tuple[Event, ...]]:
        async with aclosing(groups):
            async for group in groups:
                self._has_start_revision = True
                events: list[Event] = []
                for count, sent in enumerate(group.events, start=1):
                    if sent.name in (PUT, DELETE):
                        events.append(_parse_event(sent))
                    if count % _EVENTS_PER_YIELD == 0:
                        await self._runtime.sleep(0)
                last = group.events[-1].data.get("revision")
                if isinstance(last, int):
                    self._latest_revision = max(self._latest_revision, last)
                self._latest_events = tuple(events)

                # The next group is only read after all earlier changes were delivered.
                delivered = events[0].revision - 1 if events else self._latest_revision
                self.revision = max(self.revision, delivered)
                yield self._latest_events

    def _mark_delivered(self, item: object) -> None:
        """Notes that the program gets ``item``, which is a change or all changes of a revision."""
        if self._latest_events and (item is self._latest_events or item is self._latest_events[-1]):
            self.revision = self._latest_revision

    async def _track_delivery(self, items: AsyncGenerator[T]) -> AsyncGenerator[T]:
        async for item in items:
            self._mark_delivered(item)
            yield item

    async def _iter_groups(self) -> AsyncGenerator[tuple[Event, ...]]:
        if self._prefetched:
            yield self._prefetched.pop()
        async with aclosing(self._received):
            async for events in self._received:
                yield events

    async def _iter_events(self) -> AsyncGenerator[Event]:
        async for events in self._groups:
            for count, event in enumerate(events, start=1):
                yield event
                if count % _EVENTS_PER_YIELD == 0:
                    await self._runtime.sleep(0)

    def __aiter__(self) -> AsyncIterator[Event]:
        """Iterate over the changes.

        Raises ``RevisionCompacted`` if some of them were compacted. The error's ``extra`` has the ``oldest``
        revision that can still be read.
        """
        return self._iterate(self._next_event)

    async def _next_event(self) -> Event:
        if self._poll_task is None:
            event = await anext(self._changes, None)
        else:
            await wait_for_task(self._runtime, polling := self._poll_task)
            self._poll_task = None
            event = None if polling.cancelled() else polling.result()
        if event is None:
            raise StopAsyncIteration
        self._mark_delivered(event)
        return event

    async def poll(self, timeout: Duration) -> Event | None:
        """Wait for the next change, but only for a limited time.

        Args:
            timeout: How long to wait, in seconds.

        Returns:
            The next change, or None if there was none in time. No change is lost by that.

        Raises:
            RuntimeError: The watch has ended, or was closed.
            RaftkvError: The watch has failed, as it would in a loop.
        """

        async def receive() -> Event | None:
            return await anext(self._changes, None)

        timeout_s = to_timeout_s(timeout)
        polling = self._poll_task = self._poll_task or self._runtime.spawn(receive())
        await wait_for_task(self._runtime, polling, timeout_s)
        try:
            return await self._next_event() if polling.done() else None
        except StopAsyncIteration:
            raise RuntimeError("this watch has ended: it was closed, or has raised an error before") from None

    def together(self) -> AsyncIterator[tuple[Event, ...]]:
        """Iterate over whole revisions instead of single changes. Use only one of the two ways.

        Returns:
            An endless iterator that has a tuple with the changes of each revision. An empty tuple means that
            the watch has reached its ``revision``, and the first one comes at once.
        """
        return self._iterate(self._delivered_groups.__anext__)

    async def aclose(self) -> None:
        """End the watch, and close its connection."""
        polling, self._poll_task = self._poll_task, None
        if polling is not None:
            await self._runtime.shield(self._cancel_poll_and_close(polling))
        else:
            await self._close_stream()

    close = aclose

    async def _cancel_poll_and_close(self, polling: Task[Event | None]) -> None:
        await self._runtime.cancel_and_wait(polling)
        await self._close_stream()

    async def _close_stream(self) -> None:
        for each in (self._delivered_groups, self._changes, self._groups, self._received):
            await each.aclose()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()


def _parse_event(sent: ServerSentEvent) -> Event:
    data = sent.data
    previous: Mapping[str, Any] | None = data.get("prev")
    return Event(
        document={"event": sent.name, **({} if sent.id is None else {"id": sent.id}), **data},
        kind="put" if sent.name == PUT else "delete",
        key=decode_key(decode_field(data, "key")),
        revision=int(data["revision"]),
        item=parse_item(data) if sent.name == PUT else None,
        previous=None if previous is None else parse_item(previous),
    )
