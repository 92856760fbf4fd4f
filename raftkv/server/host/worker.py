"""A worker thread for disk I/O that must block neither the event loop nor the WAL writer thread."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from typing import Any

# A call, and the future for its result (None if nobody waits for it).
_Job = tuple[Callable[[], Any], asyncio.Future[Any] | None]


class OsIoThread:
    """Runs calls in order on a dedicated thread. Implements ``server.environment.IoThread``.

    The thread is a daemon, so that a hung disk can't prevent the process from exiting.
    """

    def __init__(self, name: str) -> None:
        self._loop = asyncio.get_running_loop()
        # None tells the thread to exit.
        self._queue: SimpleQueue[_Job | None] = SimpleQueue()
        threading.Thread(target=self._process_queue, name=name, daemon=True).start()

    async def run[T](self, call: Callable[[], T]) -> T:
        """Run ``call`` on the thread, and return its result or raise its exception.

        Cancelling this coroutine doesn't cancel the call.
        """
        future: asyncio.Future[T] = self._loop.create_future()
        self._queue.put((call, future))
        return await future

    def submit(self, call: Callable[[], object]) -> None:
        """Queue ``call`` without waiting for its result. The call must not raise."""
        self._queue.put((call, None))

    def close(self) -> None:
        """Stop the thread once it has finished the queued calls."""
        self._queue.put(None)

    def _process_queue(self) -> None:
        while (job := self._queue.get()) is not None:
            call, future = job
            result: Any = None
            error: BaseException | None = None
            try:
                result = call()
            except BaseException as exception:
                # The error is raised in the caller of ``run``.
                error = exception
            if future is not None:
                # RuntimeError means that the event loop is already closed.
                with suppress(RuntimeError):
                    self._loop.call_soon_threadsafe(resolve_future, future, result, error)


def resolve_future(future: asyncio.Future[Any], result: Any, error: BaseException | None) -> None:
    """Complete ``future`` with ``error`` if there is one, or with ``result``. Skip a cancelled future."""
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
