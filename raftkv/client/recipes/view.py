"""A view: a copy of the keys under a prefix in this process, which a watch keeps up to date."""

from __future__ import annotations

import threading
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from functools import partial
from typing import Protocol

from raftkv.base.durations import Duration, limit
from raftkv.client.calls.watching import AsyncWatch
from raftkv.client.encoding import Key, key_text
from raftkv.client.results import Item, Page
from raftkv.client.runtime.background import Background
from raftkv.client.runtime.interface import Runtime, Signal
from raftkv.errors import RaftkvError, RevisionCompacted

_PAUSE_S = 0.2
TEMPORARY_STATUS = 429  # and above: retry later


class ViewCalls(Protocol):
    """What a view needs of its client."""

    async def page(self, *, prefix: Key, limit: int, cursor: str | None) -> Page: ...

    def watch(self, *, prefix: Key, from_revision: int) -> AsyncWatch: ...


class AsyncView(Background, Mapping[str, Item]):
    """A copy of the keys under a prefix, which is kept up to date. Get one from the client's ``view``.

    It is an unordered mapping of keys to items. Reading it needs no request, and works in any thread. It may
    be slightly behind the cluster: to see your own write, call ``wait_for`` with its revision.

    It reads all keys again if changes were compacted while it was disconnected, and if the cluster was
    restored or recovered.

    Attributes:
        revision: The revision of the store that the view shows.
    """

    def __init__(self, runtime: Runtime, calls: ViewCalls, prefix: Key) -> None:
        super().__init__(runtime)
        self._prefix = prefix
        self._calls = calls
        self._items: dict[str, Item] = {}
        self.revision = 0
        self._changes = 0  # number of changes so far
        self._moved = Signal(self._runtime)
        self._lock = threading.Lock()  # so that another thread never copies half of a revision

    def __getitem__(self, key: Key) -> Item:
        return self._items[key if isinstance(key, str) else key_text(key)]

    def __iter__(self) -> Iterator[str]:
        return iter(list(self._items))  # NB: a copy, because it may change during the iteration

    def __len__(self) -> int:
        return len(self._items)

    def value(self, key: Key, default: bytes | None = None) -> bytes | None:
        """Look up the value of a key.

        Args:
            key: The whole key, including the view's prefix.
            default: What to return if the key doesn't exist.

        Returns:
            The value, or ``default``.
        """
        item = self._items.get(key if isinstance(key, str) else key_text(key))
        return default if item is None else item.value

    async def wait_for(self, revision: int, timeout: Duration | None = None) -> None:
        """Wait until the view has reached a revision.

        Args:
            revision: The revision, for example that of your own write to one of its keys.
            timeout: How long to wait, in seconds. None means no limit.

        Raises:
            TimeoutError: The view didn't reach the revision in time.
            RuntimeError: The view is closed.
            RaftkvError: The view has ended with this error, for example because a permission was removed.
        """
        await self._until(lambda: self.revision >= revision, timeout)

    async def changed(self, timeout: Duration | None = None) -> int:
        """Wait until the view moves on to another revision.

        Args:
            timeout: How long to wait, in seconds. None means no limit.

        Returns:
            The view's new revision.

        Raises:
            TimeoutError: Nothing changed in time.
            RuntimeError: The view is closed.
            RaftkvError: The view has ended with this error.
        """
        seen = self.revision
        await self._until(lambda: self.revision != seen, timeout)
        return self.revision

    async def changes(self) -> AsyncGenerator[dict[str, Item]]:
        """Iterate over the states of the view. The iteration is endless.

        Yields:
            A new dict with all items of one revision: now, and again after each change. If changes arrive
            faster than you read them, you only get the latest state.

        Raises:
            RuntimeError: The view is closed.
            RaftkvError: The view has ended with this error.
        """
        while True:
            with self._lock:
                seen, items = self._changes, self._items.copy()
            yield items
            await self._until(partial(self._has_changed, seen), None)

    def copy(self) -> dict[str, Item]:
        """Return all items as a new dict of one revision."""
        with self._lock:
            return self._items.copy()

    def _has_changed(self, seen: int) -> bool:
        return self._changes != seen

    async def _until(self, condition: Callable[[], bool], timeout: Duration | None) -> None:
        timeout_s, following = limit(timeout), self._task
        if condition():
            return
        if following is None:
            raise RuntimeError("this view is closed")
        if not self._runtime.owns(following):
            raise RuntimeError("this view's event loop has ended: start it again")
        if not await self._moved.until(lambda: condition() or following.done(), timeout_s):
            raise TimeoutError
        if following.cancelled():
            raise RuntimeError("this view is closed")
        if following.done():
            following.result()

    async def start(self) -> None:
        """Read all keys and start to follow them, as the beginning of its block does.

        Raises:
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        await self._load()
        self._task = self._runtime.spawn(self._follow())
        self._task.add_done_callback(self._moved.notify)

    async def _load(self) -> None:
        items: dict[str, Item] = {}
        cursor, revision = None, 0
        while True:
            try:
                page = await self._calls.page(prefix=self._prefix, limit=500, cursor=cursor)
            except RevisionCompacted:
                if cursor is None:
                    raise
                items, cursor = {}, None  # the revision of the first page was compacted in the meantime
                continue
            items.update((item.key, item) for item in page.items)
            cursor, revision = page.cursor, page.revision
            if cursor is None:
                break
        with self._lock:
            self._items = items
            self._changes += 1
        self._move(revision)

    async def _follow(self) -> None:
        while True:
            watch = self._calls.watch(prefix=self._prefix, from_revision=self.revision + 1)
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
                await self._runtime.sleep(_PAUSE_S)

    async def _apply(self, watch: AsyncWatch) -> None:
        async for events in watch.together():
            with self._lock:
                for event in events:
                    if event.item is None:  # deleted
                        self._items.pop(event.key, None)
                    else:
                        self._items[event.key] = event.item
                self._changes += bool(events)
            self._move(watch.revision)

    def _move(self, revision: int) -> None:
        self.revision = revision  # NB: a restored cluster may go on from a smaller one
        self._moved.notify()
