"""Limits how long a client's graceful shutdown waits for an unresponsive cluster (decision 88)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from math import inf

from raftkv.client.errors import Unreachable, is_outage
from raftkv.client.runtime.interface import Runtime
from raftkv.errors import Outcome, RaftkvError

RELEASE_TIMEOUT_S = 3.0

# A request that follows a failed one within this time belongs to the same cleanup.
_CLEANUP_WINDOW_S = 0.5
_NO_RESPONSE_DETAIL = "the cluster has not answered in time, and this process is stopping"


class ReleaseTimeoutPolicy:
    """Applies a shutdown timeout to the requests that finish a client's work and release its leases."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._is_stopping = False
        self._stop_callbacks: dict[Callable[[], object], None] = {}
        # When the timeout of the failing cleanup started, and when its latest request failed.
        self._failing_since = -inf
        self._failed_at = -inf

    def begin_shutdown(self) -> None:
        """Apply the timeout to in-flight and future requests. Safe in any thread or signal handler."""
        self._is_stopping = True
        for callback in self._stop_callbacks.copy():
            callback()

    @property
    def _is_cleanup_failing(self) -> bool:
        return self._runtime.time() < self._failed_at + _CLEANUP_WINDOW_S

    @asynccontextmanager
    async def apply_timeout(self, not_before: Callable[[], float] = lambda: -inf) -> AsyncIterator[None]:
        """Apply a timeout to the block's requests once the client is shutting down.

        The block then raises ``Unreachable`` after ``RELEASE_TIMEOUT_S``, or at ``not_before()`` if that is
        later. Consecutive failing blocks share one timeout.
        """
        now = self._runtime.time
        # ``inf`` until the timeout starts.
        started_at = inf
        is_running = True

        def start_timeout() -> None:
            nonlocal started_at
            if is_running and started_at == inf:
                started_at = self._failing_since if self._is_cleanup_failing else now()
                timeout.reschedule(max(started_at + RELEASE_TIMEOUT_S, not_before()))

        if self._is_cleanup_failing and max(self._failing_since + RELEASE_TIMEOUT_S, not_before()) <= now():
            raise Unreachable(_NO_RESPONSE_DETAIL)
        callback = self._runtime.make_threadsafe(start_timeout)
        try:
            async with self._runtime.timeout(None) as timeout:
                self._stop_callbacks[callback] = None
                if self._is_stopping:
                    start_timeout()
                yield
        except TimeoutError:
            if not timeout.expired():
                raise
            self._failing_since, self._failed_at = started_at, now()
            raise Unreachable(
                f"{_NO_RESPONSE_DETAIL}. The request may be applied", outcome=Outcome.UNKNOWN
            ) from None
        except RaftkvError as error:
            if started_at < inf and is_outage(error):
                self._failing_since, self._failed_at = started_at, now()
            raise
        finally:
            is_running = False
            self._stop_callbacks.pop(callback, None)
