"""Blocking iterators over streams, such as the events of a watch."""

from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from math import inf
from typing import Any, Self

from raftkv.base.durations import Duration, to_timeout_s
from raftkv.client.calls.watches import AsyncWatch
from raftkv.client.results import Event
from raftkv.client.sync.buffers import FetchBuffer, FetchCancelledError, WatchBuffer
from raftkv.client.sync.runner import CoroutineRunner
from raftkv.client.sync.wrapper import BlockingWrapper


class BlockingIterator[T](BlockingWrapper[FetchBuffer[Any]], Iterator[T]):
    """An iterator that blocks until an item arrives. Close it, or use it in a ``with`` block.

    If the wait for an item is interrupted, for example by Ctrl-C, the next call continues that wait.
    """

    def __init__(self, runner: CoroutineRunner, source: AsyncIterator[T] | WatchBuffer) -> None:
        super().__init__(runner, source if isinstance(source, WatchBuffer) else FetchBuffer(runner, source))

    def __iter__(self) -> Iterator[T]:
        """Iterate over the items. The loop ends without an error after ``close`` or the client's ``stop``."""

        # This is a coroutine, so that the client's ``stop`` can interrupt its wait.
        async def wait_or_stop() -> None:
            try:
                await self._wait(inf)
            except FetchCancelledError:
                raise StopAsyncIteration from None

        runner = self._runner
        with closing(runner.iterate(runner.lifecycle.yield_results_until_stopped(wait_or_stop))) as waits:
            for _ in waits:
                yield self._take()
                while self._can_take() and not runner.lifecycle.is_stopping_all:
                    yield self._take()

    def __next__(self) -> T:
        if not self._can_take():
            try:
                self._runner.run(self._wait(inf))
            except StopAsyncIteration:
                raise StopIteration from None
        return self._take()

    def poll(self, timeout: Duration) -> T | None:
        """Wait for the next item, with a timeout.

        Args:
            timeout: How long to wait, in seconds.

        Returns:
            The next item, or None on timeout. A timeout loses no item.

        Raises:
            RuntimeError: The iteration has ended, or was closed.
            RaftkvError: The iteration has failed, as it would in a ``for`` loop.
        """
        timeout_s = to_timeout_s(timeout)

        async def wait() -> bool:
            return await self._wait(inf if timeout_s is None else self._runner.runtime.time() + timeout_s)

        try:
            has_item = self._runner.run(wait())
        except StopAsyncIteration:
            raise RuntimeError("this iterator has ended: it was closed, or raised an error earlier") from None
        return self._take() if has_item else None

    async def _wait(self, deadline: float) -> bool:
        """Wait until ``_take`` has an item to return. Return False at the deadline."""
        self._bind_to_process()
        return await self._inner.wait(deadline)

    def _can_take(self) -> bool:
        """Return whether ``_wait`` can be skipped. Entering the runtime costs more than parsing an event."""
        return False

    def _take(self) -> T:
        item: T = self._inner.take()
        return item

    def close(self) -> None:
        """End the iteration, and close its connection if it has one."""
        # A forked child must not close its parent process's stream.
        if not self._is_forked_copy:
            self._runner.run_cleanup(self._inner.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Watch(BlockingIterator[Event]):
    """An endless stream of changes. Get one from ``Client.watch``, and read it with ``for`` or ``poll``.

    Without ``from_revision``, it starts with its ``with`` block, or else with the first read. To end it,
    leave the block or call ``close``.

    A thread reads ahead of the program, by up to 1,000 changes or 1 MiB of keys and values, rounded up to a
    whole revision. An error is raised after the changes that precede it.
    """

    def __init__(self, runner: CoroutineRunner, watch: AsyncWatch) -> None:
        self._buffer = WatchBuffer(runner, watch)
        super().__init__(runner, self._buffer)

    def start(self, *, timeout: Duration | None = None) -> None:
        self._bind_to_process()
        self._runner.run(self._buffer.start(timeout))

    start.__doc__ = AsyncWatch.start.__doc__

    def __enter__(self) -> Self:
        self.start()
        return self

    @property
    def revision(self) -> int:
        """The revision up to which all changes were delivered. A transaction counts after its last change.

        Once you have handled those changes, a new watch from ``revision + 1`` misses nothing.
        """
        return self._buffer.revision

    def together(self) -> BlockingIterator[tuple[Event, ...]]:
        return _BatchIterator(self)

    together.__doc__ = AsyncWatch.together.__doc__

    async def _wait(self, deadline: float) -> bool:
        self._bind_to_process()
        return await self._buffer.wait_for_event(deadline)

    def _can_take(self) -> bool:
        return (
            self._buffer.has_event
            and not self._is_forked_copy
            and not self._runner.runtime.is_rejecting_calls
        )

    def _take(self) -> Event:
        return self._buffer.take_event()

    def close(self) -> None:
        """End the watch, and close its connection."""
        super().close()


class _BatchIterator(BlockingIterator[tuple[Event, ...]]):
    """The result of ``Watch.together``. It shares the watch's buffer, and belongs to the same process."""

    def __init__(self, watch: Watch) -> None:
        super().__init__(watch._runner, watch._buffer)
        self._watch = watch

    def _bind_to_process(self) -> None:
        self._watch._bind_to_process()

    def _take(self) -> tuple[Event, ...]:
        return self._watch._buffer.take_batch()

    def close(self) -> None:
        self._watch.close()
