"""What SIGTERM does to a simulated process. As in a real one, that depends on what handles it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from raftkv.client.runtime.sigterm import LINGER_S


class Sigterm:
    """Of one process, from its start to its end."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.handler: Callable[[], object] | None = None  # the program's own
        self._loop = loop
        # Each function stops one running part, such as a worker.
        self._stops: list[Callable[[], None]] = []
        self._terminate: Callable[[], None] | None = None  # once it has stopped those

    def deliver(self, terminate: Callable[[], None]) -> None:
        """Call this on the loop. ``terminate`` ends the process without any cleanup."""
        if self.handler is not None:
            self.handler()
        elif self._stops:
            self._terminate = terminate
            for stop in self._stops.copy():
                stop()
        else:
            terminate()

    @contextmanager
    def stopping(self, stop: Callable[[], None]) -> Iterator[None]:
        """Replaces ``stopping_on_sigterm`` of the clients."""
        self._stops.append(stop)
        try:
            if self._terminate is not None:
                stop()
            yield
        finally:
            self._stops.remove(stop)
            if self._terminate is not None and not self._stops and not self._loop.is_closed():
                self._loop.call_later(LINGER_S, self._terminate)
