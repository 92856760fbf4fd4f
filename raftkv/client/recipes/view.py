"""A view: a copy of the keys under a prefix in this process, which a watch keeps up to date."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator, Mapping

from raftkv.base.durations import Duration, limit
from raftkv.client.calls.kv import KvCalls
from raftkv.client.calls.watching import Watch, WatchCalls
from raftkv.client.encoding import Key, key_text
from raftkv.client.http.caller import Caller
from raftkv.client.results import Item
from raftkv.client.tasks import Background, is_ours
from raftkv.errors import RaftkvError, RevisionCompacted

_PAUSE_S = 0.2
TEMPORARY_STATUS = 429  # and above: retry later


class View(Background, Mapping[str, Item]):
    """A mapping of keys to items, unordered, as of ``revision``. Reading it needs no request, and works in
    any thread. It may be slightly behind: to see your own write, call ``wait_for`` with its revision.

    It reads all keys again if changes were compacted while it was disconnected, and if the cluster was
    restored or recovered.
    """

    def __init__(self, caller: Caller, prefix: Key) -> None:
        self._prefix = prefix
        self._caller = caller
        self._items: dict[str, Item] = {}
        self.revision = 0
        self._changes = 0  # number of changes so far
        self._moved = asyncio.Event()  # set and replaced each time the revision grows

    def __getitem__(self, key: Key) -> Item:
        return self._items[key if isinstance(key, str) else key_text(key)]

    def __iter__(self) -> Iterator[str]:
        return iter(list(self._items))  # NB: a copy, because it may change during the iteration

    def __len__(self) -> int:
        return len(self._items)

    def value(self, key: Key, default: bytes | None = None) -> bytes | None:
        """The value of the key, or ``default``."""
        item = self._items.get(key if isinstance(key, str) else key_text(key))
        return default if item is None else item.value

    async def wait_for(self, revision: int, timeout: Duration | None = None) -> None:
        """Wait until the view has reached ``revision``. Raises ``TimeoutError``, and the error that ended the
        view.
        """
        async with asyncio.timeout(limit(timeout)):
            while self.revision < revision:
                await self._until_moved()

    async def changed(self, timeout: Duration | None = None) -> int:
        """Wait for the next change, and return its revision. Raises the same errors as ``wait_for``."""
        seen = self.revision
        async with asyncio.timeout(limit(timeout)):
            while self.revision == seen:
                await self._until_moved()
        return self.revision

    async def changes(self) -> AsyncGenerator[dict[str, Item]]:
        """All items now, and again after each change, as a new dict of one revision. Endless. If changes
        arrive faster than they are read, only the last state is returned. Raises the same errors as
        ``wait_for``.
        """
        seen = -1
        while True:
            if self._changes == seen:
                await self._until_moved()
            else:
                seen = self._changes
                yield self._items.copy()

    async def _until_moved(self) -> None:
        following = self._task
        if following is None:
            raise RuntimeError("this view is closed")
        if not is_ours(following):
            raise RuntimeError("this view's event loop has ended: start it again")
        moving = asyncio.create_task(self._moved.wait())
        try:
            await asyncio.wait({moving, following}, return_when=asyncio.FIRST_COMPLETED)
            if following.cancelled():
                raise RuntimeError("this view is closed")
            if following.done():
                following.result()
        finally:
            moving.cancel()

    async def start(self) -> None:
        """Read all keys, and start to follow them. Raises ``RaftkvError``."""
        self._moved = asyncio.Event()
        await self._load()
        self._task = asyncio.create_task(self._follow())

    async def _load(self) -> None:
        items: dict[str, Item] = {}
        calls, cursor, revision = KvCalls(self._caller), None, 0
        while True:
            try:
                page = await calls.page(prefix=self._prefix, limit=500, cursor=cursor)
            except RevisionCompacted:
                if cursor is None:
                    raise
                items, cursor = {}, None  # the revision of the first page was compacted in the meantime
                continue
            items.update((item.key, item) for item in page.items)
            cursor, revision = page.cursor, page.revision
            if cursor is None:
                break
        self._items = items
        self._changes += 1
        self._move(revision)

    async def _follow(self) -> None:
        while True:
            watch = WatchCalls(self._caller).watch(prefix=self._prefix, from_revision=self.revision + 1)
            try:
                async with watch:
                    await self._apply(watch)
            except RaftkvError as error:
                if not isinstance(error, RevisionCompacted) and error.status < TEMPORARY_STATUS:
                    raise
            await self._load_anew()

    async def _load_anew(self) -> None:
        while True:
            try:
                return await self._load()
            except RaftkvError as error:
                if error.status < TEMPORARY_STATUS:
                    raise
                await asyncio.sleep(_PAUSE_S)

    async def _apply(self, watch: Watch) -> None:
        async for events in watch.together():
            for event in events:
                if event.item is None:  # deleted
                    self._items.pop(event.key, None)
                else:
                    self._items[event.key] = event.item
            self._changes += bool(events)
            self._move(watch.revision)

    def _move(self, revision: int) -> None:
        if revision != self.revision:  # NB: a restored cluster may go on from a smaller one
            self.revision = revision
            self._moved.set()
            self._moved = asyncio.Event()
