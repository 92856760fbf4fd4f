"""Runs a blocking client's coroutines, and shuts down its threads and connections when it closes."""

import weakref
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Generator
from typing import Any

from raftkv.client.http.transports.urllib3_transport import Urllib3Transport
from raftkv.client.recipes.lifecycle import ClientLifecycle
from raftkv.client.runtime.threads import ThreadRuntime


class CoroutineRunner:
    """Runs coroutines for a blocking client, and owns its runtime and transport.

    Only the client and the objects that it returns reference the runner; background threads don't. An
    unreferenced client is therefore garbage-collected, which closes it.
    """

    def __init__(self) -> None:
        self.runtime = ThreadRuntime()
        self.transport = Urllib3Transport(self.runtime)
        # Tracks long-running calls for graceful shutdown. ``Client`` replaces this default with its own.
        self.lifecycle = ClientLifecycle(self.runtime)
        self.run = self.runtime.run
        weakref.finalize(self, _close_resources, self.runtime, self.transport).atexit = False

    def iterate[T](self, items: AsyncIterator[T]) -> Generator[T]:
        """Iterate over an asynchronous iterator, waiting for each item in the caller's thread."""
        try:
            while True:
                yield self.run(_await_next(items))
        except StopAsyncIteration:
            return
        finally:
            if isinstance(items, AsyncGenerator):
                self.run_cleanup(items.aclose())

    def run_cleanup(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a cleanup, such as ``__aexit__``. If the client is or gets closed, return without an error."""
        try:
            self.run(work)
        except RuntimeError:
            if not self.runtime.is_rejecting_calls:
                raise

    def close(self) -> None:
        """Interrupt all calls, close the connections, and wait briefly for the threads. Idempotent."""
        try:
            self.runtime.reject_and_cancel_calls()
        finally:
            _close_resources(self.runtime, self.transport)
        self.runtime.join()


async def _await_next[T](items: AsyncIterator[T]) -> T:
    """Wrap ``anext`` in a coroutine, because the runtime can't run other awaitables."""
    return await anext(items)


def _close_resources(runtime: ThreadRuntime, transport: Urllib3Transport) -> None:
    runtime.close()
    transport.close_sync()
    runtime.shutdown_thread_pool()
