"""Limiting and reuse of connection attempts, for both HTTP transports.

A TLS handshake is far more expensive for a node than a request. If every caller started its own handshake and
aborted it on timeout, a slow node would spend all its time on handshakes that were already abandoned.
Concurrent connection attempts are therefore limited, and keep running after their caller times out. The next
caller adopts the abandoned attempt, or the connection that it established.

This module does no I/O itself.
"""

from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any

from raftkv.client.http.limits import FifoSemaphoreState, Permit
from raftkv.client.runtime.interface import Runtime, Task, wait_for_task

# The maximum number of concurrent connection attempts per endpoint and request kind.
MAX_CONCURRENT_CONNECTS = 8

# Longer than a node's 10 s handshake timeout, because the node may be slow to accept the connection.
CONNECT_TIMEOUT_S = 20.0

# If an address doesn't respond within this time, the host's next address is tried in parallel (RFC 8305).
HAPPY_EYEBALLS_DELAY_S = 0.25

_CLOSED_MESSAGE = "the client is closed"


class ConnectionAttemptPool[T]:
    """The connection attempts to one endpoint, each running in its own task. Thread-safe."""

    def __init__(
        self, runtime: Runtime, *, is_usable: Callable[[T], bool], close_connection: Callable[[T], object]
    ) -> None:
        """``is_usable`` checks whether the connection from an abandoned attempt can still be used."""
        self._runtime = runtime
        self._is_usable = is_usable
        self._close_connection = close_connection
        self._semaphore = FifoSemaphoreState(runtime, MAX_CONCURRENT_CONNECTS)
        self._running_attempts: set[Task[T]] = set()
        self._abandoned_attempts: deque[Task[T]] = deque()
        self._is_closed = False

    async def establish_connection(self, connect: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return a connection from an abandoned or new attempt. Errors from ``connect`` propagate."""
        with Permit(self._semaphore) as permit:
            await permit.wait()
            if self._is_closed:
                raise ConnectionAbortedError(_CLOSED_MESSAGE)
            attempt = self._pop_reusable_attempt() or self._start_attempt(connect)
            if attempt is None:
                # No task could be started, so connect in the caller's task.
                return await connect()
            try:
                await wait_for_task(self._runtime, attempt)
            except BaseException:
                self._abandoned_attempts.append(attempt)
                attempt.add_done_callback(_mark_exception_retrieved)
                raise
            if attempt.cancelled():
                raise ConnectionAbortedError(_CLOSED_MESSAGE)
            return attempt.result()

    async def close(self) -> None:
        """Cancel all attempts, and close the connections that no caller is waiting for."""
        self._is_closed = True
        for attempt in self._running_attempts.copy():
            await self._runtime.cancel_and_wait(attempt)
        while (unused := self._pop_reusable_attempt()) is not None:
            # In a forked child, attempts inherited from the parent never finish.
            if unused.done():
                self._close_connection(unused.result())

    def _start_attempt(self, connect: Callable[[], Coroutine[Any, Any, T]]) -> Task[T] | None:
        """Start an attempt in a new task. Return None if the process is exiting or has too many threads."""
        coroutine = connect()
        try:
            attempt = self._runtime.spawn(coroutine)
        except RuntimeError:
            coroutine.close()
            return None
        self._running_attempts.add(attempt)
        attempt.add_done_callback(self._running_attempts.discard)
        return attempt

    def _pop_reusable_attempt(self) -> Task[T] | None:
        """Pop the oldest abandoned attempt that is still running or has a usable connection, if any."""
        with suppress(IndexError):
            while True:
                attempt = self._abandoned_attempts.popleft()
                if not attempt.done():
                    return attempt
                # Skip failed attempts, because an old failure says nothing about the node's current state.
                if _has_connected(attempt):
                    if self._is_usable(attempt.result()):
                        return attempt
                    self._close_connection(attempt.result())
        return None


def _has_connected(finished_attempt: Task[object]) -> bool:
    return not finished_attempt.cancelled() and finished_attempt.exception() is None


def _mark_exception_retrieved(finished_attempt: Task[object]) -> None:
    """Keep asyncio from logging the error of an attempt that no caller is waiting for."""
    if not finished_attempt.cancelled():
        finished_attempt.exception()


def rotate_addresses[T](addresses: Sequence[T], families: Sequence[int], connection_number: int) -> list[T]:
    """Return a host's addresses, rotated according to ``connection_number``.

    The starting address cycles through the preferred (first) address family. A fixed order could select a
    hung node every time, because such a node still accepts connections.
    """
    preferred_indexes = [index for index, family in enumerate(families) if family == families[0]]
    start = preferred_indexes[connection_number % len(preferred_indexes)] if preferred_indexes else 0
    return [*addresses[start:], *addresses[:start]]
