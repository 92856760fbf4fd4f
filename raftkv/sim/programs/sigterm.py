"""What SIGTERM does to a simulated process. As in a real one, that depends on what handles it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from raftkv.client.runtime.sigterm import LINGER_S


class SigtermDispatcher:
    """The handling of SIGTERM in one process, from its start to its end."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        # This is the program's own handler, if it has set one.
        self.handler: Callable[[], object] | None = None
        self._loop = loop
        # Each function stops one running part, such as a worker.
        self._stop_callbacks: list[Callable[[], None]] = []

        # ``_terminate`` is set once SIGTERM has told the running parts to stop. It ends the process when they
        # have stopped.
        self._terminate: Callable[[], None] | None = None

    def deliver(self, terminate: Callable[[], None]) -> None:
        """Delivers SIGTERM. Must be called on the loop.

        ``terminate`` ends the process without any cleanup.
        """
        if self.handler is not None:
            self.handler()
        elif self._stop_callbacks:
            self._terminate = terminate
            for stop in self._stop_callbacks.copy():
                stop()
        else:
            terminate()

    @contextmanager
    def register_stop_callback(self, stop: Callable[[], None]) -> Iterator[None]:
        """Replaces ``stop_on_sigterm`` of the clients."""
        self._stop_callbacks.append(stop)
        try:
            if self._terminate is not None:
                stop()
            yield
        finally:
            self._stop_callbacks.remove(stop)
            if self._terminate is not None and not self._stop_callbacks and not self._loop.is_closed():
                self._loop.call_later(LINGER_S, self._terminate)
