"""SIGTERM delivery to a simulated process.

As in a real process, the program's own handler takes precedence. Without one, the client's running
activities, such as workers, stop gracefully. If there are none, the process terminates immediately.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from raftkv.client.runtime.sigterm import LINGER_S


class SigtermDispatcher:
    """The SIGTERM handlers of one process, from startup to exit."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.program_handler: Callable[[], object] | None = None
        self._loop = loop
        # One callback per running activity, such as a worker.
        self._stop_callbacks: list[Callable[[], None]] = []

        # Kills the process. None until SIGTERM has asked the activities to stop. Once they have all stopped,
        # the program gets ``LINGER_S`` seconds to exit before this is called.
        self._deferred_terminate: Callable[[], None] | None = None

    def deliver(self, terminate: Callable[[], None]) -> None:
        """Deliver SIGTERM. Must be called on the process's event loop.

        ``terminate`` kills the process without any cleanup.
        """
        if self.program_handler is not None:
            self.program_handler()
        elif self._stop_callbacks:
            self._deferred_terminate = terminate
            for stop in self._stop_callbacks.copy():
                stop()
        else:
            terminate()

    @contextmanager
    def register_stop_callback(self, stop: Callable[[], None]) -> Iterator[None]:
        """Call ``stop`` on SIGTERM while the block runs. Replaces the client's ``stop_on_sigterm``."""
        self._stop_callbacks.append(stop)
        try:
            # An activity that starts after SIGTERM is stopped immediately.
            if self._deferred_terminate is not None:
                stop()
            yield
        finally:
            self._stop_callbacks.remove(stop)
            if (
                self._deferred_terminate is not None
                and not self._stop_callbacks
                and not self._loop.is_closed()
            ):
                self._loop.call_later(LINGER_S, self._deferred_terminate)
