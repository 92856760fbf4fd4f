"""Blocking iterators over streams, such as the events of a watch."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from types import TracebackType
from typing import Self, TypeVar

from raftkv.base.durations import Duration, to_timeout_s
from raftkv.client.calls.watches import AsyncWatch
from raftkv.client.results import Event
from raftkv.client.runtime.interface import Task, wait_for_task
from raftkv.client.runtime.threads import CLIENT_CLOSED_MESSAGE, ThreadTask
from raftkv.client.sync.runner import CoroutineRunner, await_next
from raftkv.client.sync.wrapper import BlockingWrapper

T = TypeVar("T")


class BlockingIterator(BlockingWrapper[AsyncIterator[T]], Iterator[T]):
    """An iterator that blocks until an item arrives. Close it, or use it in a ``with`` block.

    If the wait for an item is interrupted, for example by Ctrl-C, the next call continues that wait.
    """

    def __init__(
        self,
        runner: CoroutineRunner,
        inner: AsyncIterator[T],
        on_delivery: Callable[[T], None] = lambda item: None,
    ) -> None:
        super().__init__(runner, inner)
        # Called with each item when the application receives it. A watch advances its ``revision`` then.
        self._on_delivery = on_delivery
        # The next item is awaited in another thread, because an interruption in the caller's thread would end
        # the iterator.
        self._fetch_task: ThreadTask[T] | None = None

    def __iter__(self) -> Iterator[T]:
        """Iterate over the items. The loop ends without an error after ``close`` or the client's ``stop``."""

        # This is a coroutine, so that the client's ``stop`` can interrupt its wait.
        async def next_item_or_stop() -> T:
            task = self._ensure_fetch_started()
            await wait_for_task(self._runner.runtime, task)
            self._fetch_task = None
            if task.cancelled():
                raise StopAsyncIteration
            return self._get_item_and_mark_delivered(task)

        return self._runner.iterate(self._runner.lifecycle.yield_results_until_stopped(next_item_or_stop))

    def __next__(self) -> T:
        try:
            return self._wait_for_next_item()
        except StopAsyncIteration:
            raise StopIteration from None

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
        try:
            if not self._wait_for_fetch(timeout).done():
                return None
            return self._wait_for_next_item()
        except StopAsyncIteration:
            raise RuntimeError("this iterator has ended: it was closed, or raised an error earlier") from None

    def _ensure_fetch_started(self) -> Task[T]:
        """Return the task that fetches the next item, starting it if necessary."""
        self._bind_to_process()
        runtime = self._runner.runtime
        task = self._fetch_task or ThreadTask(await_next(self._inner))
        self._fetch_task = task
        # NB: Store the task before starting it, because Ctrl-C may arrive while its thread starts.
        runtime.ensure_task_started(task)
        return task

    def _wait_for_fetch(self, timeout: Duration | None) -> Task[T]:
        """Wait for the fetch task and return it. After a timeout, the task isn't done yet."""
        task = self._ensure_fetch_started()
        self._runner.run(wait_for_task(self._runner.runtime, task, to_timeout_s(timeout)))
        return task

    def _wait_for_next_item(self) -> T:
        """Block until the next item arrives. Raises ``RuntimeError`` if the iterator is closed meanwhile."""
        task = self._wait_for_fetch(timeout=None)
        self._fetch_task = None
        if task.cancelled():
            raise RuntimeError(
                CLIENT_CLOSED_MESSAGE
                if self._runner.runtime.is_rejecting_calls
                else "this iterator was closed"
            )
        return self._get_item_and_mark_delivered(task)

    def _get_item_and_mark_delivered(self, task: Task[T]) -> T:
        """Return the fetched item. It counts as delivered only now, although it may have arrived long ago."""
        item = task.result()
        self._on_delivery(item)
        return item

    def close(self) -> None:
        """End the iteration, and close its connection if it has one."""
        # A forked child must not close its parent process's stream.
        if self._is_forked_copy:
            return
        task, self._fetch_task = self._fetch_task, None
        if task is not None:
            # Ctrl-C may have left the task without a thread, in which case it would never finish.
            self._runner.runtime.ensure_task_started(task)
            self._runner.run_cleanup(self._runner.runtime.cancel_and_wait(task))
        # ``_bind_to_process`` sets ``_owner_pid`` on first use.
        was_started = self._owner_pid is not None
        if was_started and isinstance(self._inner, AsyncGenerator):
            self._runner.run_cleanup(self._inner.aclose())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()


class Watch(BlockingIterator[Event]):
    """An endless stream of changes. Get one from ``Client.watch``, and read it with ``for`` or ``poll``.

    Without ``from_revision``, it starts with its ``with`` block, or else with the first read. To end it,
    leave the block or call ``close``.
    """

    def __init__(self, runner: CoroutineRunner, watch: AsyncWatch) -> None:
        super().__init__(runner, watch._events, on_delivery=watch._mark_delivered)
        self._watch = watch

    def start(self, *, timeout: Duration | None = None) -> None:
        self._bind_to_process()
        # A pending fetch starts the watch itself.
        if self._fetch_task is None:
            self._runner.run(self._watch.start(timeout=timeout))

    start.__doc__ = AsyncWatch.start.__doc__

    def __enter__(self) -> Self:
        self.start()
        return self

    @property
    def revision(self) -> int:
        """The revision up to which all changes were delivered. A transaction counts after its last change.

        Once you have handled those changes, a new watch from ``revision + 1`` misses nothing.
        """
        return self._watch.revision

    def together(self) -> BlockingIterator[tuple[Event, ...]]:
        # ``_batches`` yields all events of one revision as a tuple.
        return BlockingIterator(self._runner, self._watch._batches, on_delivery=self._watch._mark_delivered)

    together.__doc__ = AsyncWatch.together.__doc__

    def close(self) -> None:
        """End the watch, and close its connection."""
        super().close()
        if not self._is_forked_copy:
            self._runner.run_cleanup(self._watch.aclose())
