"""Watches: every change of a key, a prefix or a range, in order and exactly once, even if nodes fail."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import aclosing
from types import TracebackType
from typing import Any, Self, Unpack

from raftkv.client.encoding import Key, key_bytes, key_text, read_field
from raftkv.client.http.caller import Caller, Calls
from raftkv.client.http.streams import EventGroup, ServerEvent, StreamOptions, follow
from raftkv.client.requests import Query, flag, key_range, query_of
from raftkv.client.results import Event, read_item
from raftkv.errors import BadRequest

PUT, DELETE = "put", "delete"


class AsyncWatch:
    """An endless stream of changes. Get one from ``AsyncClient.watch``, and read it with ``async for``.

    Without ``from_revision``, it starts with its ``async with`` block, or else with the first read. To end
    it, leave the block or call ``aclose``.

    Attributes:
        revision: All changes up to this revision were received. Once you have handled them, a new watch from
            ``revision + 1`` misses nothing.
    """

    def __init__(
        self, caller: Caller, query: Query, from_revision: int | None, **options: Unpack[StreamOptions]
    ) -> None:
        self.revision = 0 if from_revision is None else from_revision - 1
        begin = query_of(**{"from": from_revision})
        self._has_start = from_revision is not None
        self._received = self._read(follow(caller, "/v1/watch", query, start=begin, **options))
        self._first: list[tuple[Event, ...]] = []  # received by ``start``
        self._together = self._all()
        self._events = _one_by_one(self._together)

    async def start(self) -> None:
        """Wait until a node watches the keys, so that no later change is missed.

        Raises:
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        if not self._has_start:
            self._first.append(await anext(self._received))

    async def _read(self, groups: AsyncGenerator[EventGroup]) -> AsyncGenerator[tuple[Event, ...]]:
        async with aclosing(groups):
            async for group in groups:
                self._has_start = True
                events = tuple(_event(sent) for sent in group.events if sent.name in (PUT, DELETE))
                last = group.events[-1].data.get("revision")
                if isinstance(last, int):
                    self.revision = max(self.revision, last)
                yield events

    async def _all(self) -> AsyncGenerator[tuple[Event, ...]]:
        if self._first:
            yield self._first.pop()
        async with aclosing(self._received):
            async for events in self._received:
                yield events

    def __aiter__(self) -> AsyncIterator[Event]:
        """The changes. Raises ``RevisionCompacted`` if some of them were compacted. Its ``extra`` has the
        ``oldest`` revision that can still be read.
        """
        return self._events

    def together(self) -> AsyncIterator[tuple[Event, ...]]:
        """Iterate over whole revisions instead of single changes. Use only one of the two ways.

        Returns:
            An endless iterator that has a tuple with the changes of each revision. An empty tuple means that
            the watch has reached its ``revision``, and the first one comes at once.
        """
        return self._together

    async def aclose(self) -> None:
        """End the watch, and close its connection."""
        await self._events.aclose()
        await self._together.aclose()
        await self._received.aclose()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()


class WatchCalls(Calls):
    def watch(
        self,
        key: Key | None = None,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        from_revision: int | None = None,
        previous: bool = False,
        **options: Unpack[StreamOptions],
    ) -> AsyncWatch:
        """Watch a key or a range of keys. Use the result as a context manager, and iterate over it.

        Each change arrives once and in order, even if nodes fail. The iteration raises ``RevisionCompacted``
        if changes were compacted before they could be delivered. In that case, read the keys again and start
        a new watch, or use ``view``, which does this for you.

        Args:
            key: The one key to watch.
            prefix: Instead of ``key``, watch the keys that begin with it. "" means all keys.
            start: Instead of ``key`` or ``prefix``, the first key of a range.
            end: The key after that range, which is not included. None means up to the last key.
            from_revision: The first revision whose changes are delivered. By default, nodes keep 50,000
                changes, for up to an hour. None means the changes after the watch's block has begun.
            previous: Whether each event also has the key as it was before the change.
            **options: ``patience`` and ``on_moved``, as described in ``StreamOptions``. By default, it looks
                for another node for as long as it takes.

        Returns:
            The watch, which delivers an ``Event`` for each change.

        Raises:
            BadRequest: Not exactly one of a key, a prefix and a range was given.
        """
        if (key is not None) + (prefix is not None) + (start is not None or end is not None) != 1:
            raise BadRequest("watch a key, a prefix, or from start to end; all keys: prefix=''")
        keys = key_range(prefix, start, end) if key is None else (("key", key_bytes(key)),)
        return AsyncWatch(self._caller, (*keys, *query_of(prev=flag(previous))), from_revision, **options)


async def _one_by_one(groups: AsyncGenerator[tuple[Event, ...]]) -> AsyncGenerator[Event]:
    async for events in groups:
        for event in events:
            yield event


def _event(sent: ServerEvent) -> Event:
    data = sent.data
    previous: Mapping[str, Any] | None = data.get("prev")
    return Event(
        document={"event": sent.name, **({} if sent.id is None else {"id": sent.id}), **data},
        kind=sent.name,
        key=key_text(read_field(data, "key")),
        revision=int(data["revision"]),
        item=read_item(data) if sent.name == PUT else None,
        previous=None if previous is None else read_item(previous),
    )
