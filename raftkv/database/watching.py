"""Watching keys. What watches are and cost is in ``kv/store/watch.py``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftkv.kv.store.history import Change, Compacted
from raftkv.kv.store.row import MAX_REVISION
from raftkv.kv.store.store import prefix_end
from raftkv.kv.store.watch import Hub, Pulled

__all__ = ["Change", "Compacted", "Pulled", "Watch"]


class Watch:
    """Watches the keys from ``start`` to before ``end`` (None: no end), for one task. Close it, or use it as
    a context manager.
    """

    __slots__ = ("_beats", "_hub", "_on_close", "_watcher", "_woken", "end", "pull", "skip", "start")

    def __init__(self, hub: Hub, start: bytes, end: bytes | None, after: int | None) -> None:
        self.start, self.end = start, end
        self._hub = hub
        self._beats = hub.beats
        self._woken = asyncio.Event()
        self._on_close: Callable[[], None] | None = None
        if end == start + b"\0":
            self._watcher = hub.watch_key(start, after, self._woken.set)
        elif end == prefix_end(start):
            self._watcher = hub.watch_prefix(start, end, after, self._woken.set)
        else:
            self._watcher = hub.watch_range(start, end, after, self._woken.set)
        self.pull, self.skip = self._watcher.pull, self._watcher.skip  # see ``kv.store.watch.Watcher``

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._hub.remove(self._watcher)
        if self._on_close is not None:
            self._on_close()

    def guard(self, check: Callable[[], None], on_close: Callable[[], None]) -> None:
        """From now on, call ``check`` before each ``pull`` and ``skip``, and ``on_close`` in ``close``."""

        def pull(until: int = MAX_REVISION) -> Pulled:
            check()
            return self._watcher.pull(until)

        def skip() -> None:
            check()
            self._watcher.skip()

        self.pull, self.skip, self._on_close = pull, skip, on_close

    def call_back(self, wake: Callable[[], None]) -> None:
        """Instead of ``wait``, for a task that has many watches."""
        self._watcher.wake = wake

    @property
    def position(self) -> int:
        """The revision up to which all changes are pulled."""
        return self._watcher.position

    @property
    def has_ended(self) -> bool:
        """Whether the node is stopping: the watch must continue on another."""
        return self._hub.is_closed

    def has_beaten(self) -> bool:
        """Whether there was a heartbeat since the last call: time to report progress."""
        before, self._beats = self._beats, self._hub.beats
        return before != self._beats

    async def wait(self) -> None:
        """Return when there may be changes to pull, after a heartbeat, or at the end."""
        await self._woken.wait()
        self._woken.clear()
