"""Blocking iterators whose items take a while to arrive, such as the changes of a watch."""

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
    """An iterator whose items may take a while to arrive. Close it, or use it in a ``with`` block.

    If the wait for an item is interrupted, for example by Ctrl-C, the next call continues that wait.
    """

    def __init__(
        self,
        runner: CoroutineRunner,
        inner: AsyncIterator[T],
        on_delivery: Callable[[T], None] = lambda item: None,
    ) -> None:
        super().__init__(runner, inner)
        self._on_delivery = on_delivery
        # The next item is awaited in another thread, because an interruption in the caller's thread would end
        # the iterator.
        self._fetch_task: ThreadTask[T] | None = None

    def __iter__(self) -> Iterator[T]:
        """Iterate over the items. The loop ends without an error after ``close`` or the client's ``stop``."""

        async def step() -> T:
            await wait_for_task(self._runner.runtime, task := self._ensure_fetch_started())
            self._fetch_task = None
            if task.cancelled():
                raise StopAsyncIteration
            return self._deliver_item(task)

        return self._runner.iterate(self._runner.lifecycle.repeat_until_stopped(step))

    def __next__(self) -> T:
        try:
            return self._next_item()
        except StopAsyncIteration:
            raise StopIteration from None

    def poll(self, timeout: Duration) -> T | None:
        """Wait for the next item, but only for a limited time.

        Args:
            timeout: How long to wait, in seconds.

        Returns:
            The next item, or None if there was none in time. No item is lost by that.

        Raises:
            RuntimeError: The iteration has ended, or was closed.
            RaftkvError: The iteration has failed, as it would in a ``for`` loop.
        """
        try:
            return self._next_item() if self._wait_for_fetch(timeout).done() else None
        except StopAsyncIteration:
            raise RuntimeError("this has ended: it was closed, or has raised an error before") from None

    def _ensure_fetch_started(self) -> Task[T]:
        self._bind_to_process()
        runtime = self._runner.runtime
        step = self._fetch_task = self._fetch_task or ThreadTask(await_next(self._inner))
        # NB: The step must be stored first, because Ctrl-C may come while its thread starts.
        runtime.start_task(step)
        return step

    def _wait_for_fetch(self, timeout: Duration | None) -> Task[T]:
        step = self._ensure_fetch_started()
        self._runner.run(wait_for_task(self._runner.runtime, step, to_timeout_s(timeout)))
        return step

    def _next_item(self) -> T:
        step = self._wait_for_fetch(None)
        self._fetch_task = None
        if step.cancelled():
            raise RuntimeError(CLIENT_CLOSED_MESSAGE if self._runner.runtime.is_closed else "this was closed")
        return self._deliver_item(step)

    def _deliver_item(self, step: Task[T]) -> T:
        """Returns the item of a step, which may have ended long before the program asks for it."""
        item = step.result()
        self._on_delivery(item)
        return item

    def close(self) -> None:
        """End the iteration, and close its connection if it has one."""
        if self._belongs_to_parent:
            return
        step, self._fetch_task = self._fetch_task, None
        if step is not None:
            self._runner.runtime.start_task(step)
            self._runner.run_cleanup(self._runner.runtime.cancel_and_wait(step))
        if self._owner_pid is not None and isinstance(self._inner, AsyncGenerator):
            self._runner.run_cleanup(self._inner.aclose())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class Watch(BlockingIterator[Event]):
    """An endless stream of changes. Get one from ``Client.watch``, and read it with ``for`` or ``poll``.

    Without ``from_revision``, it starts with its ``with`` block, or else with the first read. To end it,
    leave the block or call ``close``.
    """

    def __init__(self, runner: CoroutineRunner, inner: AsyncWatch) -> None:
        super().__init__(runner, inner._changes, inner._mark_delivered)
        self._watch = inner

    def start(self, *, timeout: Duration | None = None) -> None:
        self._bind_to_process()
        if self._fetch_task is None:
            self._runner.run(self._watch.start(timeout=timeout))

    start.__doc__ = AsyncWatch.start.__doc__

    def __enter__(self) -> Self:
        self.start()
        return self

    @property
    def revision(self) -> int:
        """You have got all changes up to this revision. A transaction only counts with its last change.

        Once you have handled them, a new watch from ``revision + 1`` misses nothing.
        """
        return self._watch.revision

    def together(self) -> BlockingIterator[tuple[Event, ...]]:
        return BlockingIterator(self._runner, self._watch._groups, self._watch._mark_delivered)

    together.__doc__ = AsyncWatch.together.__doc__

    def close(self) -> None:
        """End the watch, and close its connection."""
        super().close()
        if not self._belongs_to_parent:
            self._runner.run_cleanup(self._watch.aclose())
