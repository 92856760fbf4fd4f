"""What both transports do when they need a new connection (decision 126). It does no I/O itself.

A TLS handshake costs a node far more than a request. If callers began one each, and dropped it at their
timeout, a slow node would only shake hands with clients that have left. So attempts to connect are limited,
and outlast their callers: the next caller takes over an attempt, or the connection that it has made.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Generic, TypeVar

from raftkv.client.http.limits import FifoSemaphore, Permit
from raftkv.client.runtime.interface import Runtime, Task, wait_for_task

T = TypeVar("T")

# This limit is for each endpoint, and each kind of request.
MAX_ATTEMPTS = 8

# An attempt fails after this time. A node gives a handshake 10 s, but may accept the connection late.
CONNECT_TIMEOUT_S = 20.0

# If an address is silent for this long, the name's next address is tried, too (RFC 8305).
HAPPY_EYEBALLS_DELAY_S = 0.25

_CLOSED_MESSAGE = "the client is closed"


class PendingConnections(Generic[T]):
    """The attempts to connect to one endpoint, each in a task. Threads may share it."""

    def __init__(
        self, runtime: Runtime, *, is_usable: Callable[[T], bool], close: Callable[[T], object]
    ) -> None:
        """``is_usable`` checks a connection that has waited for a caller."""
        self._runtime = runtime
        self._is_usable = is_usable
        self._close = close
        self._semaphore = FifoSemaphore(runtime, MAX_ATTEMPTS)
        self._running: set[Task[T]] = set()
        self._abandoned: deque[Task[T]] = deque()
        self._is_closed = False

    async def get_connection(self, connect: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Returns an unused connection, or raises the error of ``connect``."""
        with Permit(self._semaphore) as place:
            await place.wait()
            if self._is_closed:
                raise ConnectionAbortedError(_CLOSED_MESSAGE)
            attempt = self._adopt_abandoned_attempt() or self._start_attempt(connect)
            if attempt is None:
                return await connect()
            try:
                await wait_for_task(self._runtime, attempt)
            except BaseException:
                self._abandoned.append(attempt)
                attempt.add_done_callback(_has_connected)
                raise
            if attempt.cancelled():
                raise ConnectionAbortedError(_CLOSED_MESSAGE)
            return attempt.result()

    async def close(self) -> None:
        """Ends all attempts, and closes the connections for which no caller waits."""
        self._is_closed = True
        for attempt in self._running.copy():
            await self._runtime.cancel_and_wait(attempt)
        while (unused := self._adopt_abandoned_attempt()) is not None:
            # After a fork, the attempts of the parent never end.
            if unused.done():
                self._close(unused.result())

    def _start_attempt(self, connect: Callable[[], Coroutine[Any, Any, T]]) -> Task[T] | None:
        """Starts an attempt. Returns None if the process is ending, or has too many threads."""
        work = connect()
        try:
            attempt = self._runtime.spawn(work)
        except RuntimeError:
            work.close()
            return None
        self._running.add(attempt)
        attempt.add_done_callback(self._running.discard)
        return attempt

    def _adopt_abandoned_attempt(self) -> Task[T] | None:
        """Returns the oldest abandoned attempt that is still of use, if there is one."""
        with suppress(IndexError):
            while True:
                attempt = self._abandoned.popleft()
                if not attempt.done():
                    return attempt
                # An earlier failure says nothing about the node's present state.
                if _has_connected(attempt):
                    if self._is_usable(attempt.result()):
                        return attempt
                    self._close(attempt.result())
        return None


def _has_connected(ended: Task[object]) -> bool:
    """NB: asking for the exception also keeps asyncio from logging it."""
    return not ended.cancelled() and ended.exception() is None


def rotate_addresses(addresses: Sequence[T], families: Sequence[int], turn: int) -> list[T]:
    """Returns the addresses of a name in the order for its connection number ``turn``.

    Those of the preferred family take turns to be first, because a node that hangs still accepts connections.
    """
    firsts = [index for index, family in enumerate(families) if family == families[0]]
    first = firsts[turn % len(firsts)] if firsts else 0
    return [*addresses[first:], *addresses[:first]]
