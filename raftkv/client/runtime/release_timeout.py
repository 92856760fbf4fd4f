"""Limits how long a client's graceful shutdown waits for an unresponsive cluster.

A *cleanup* is a series of requests, such as releasing a job and then revoking its lease. If they keep
failing, they share one timeout, instead of each waiting for its own. See ``docs/decisions/88-stopping.md``.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from math import inf

from raftkv.client.errors import Unreachable, is_outage
from raftkv.client.runtime.interface import Runtime, Timeout
from raftkv.errors import Outcome, RaftkvError

RELEASE_TIMEOUT_S = 3.0

# A request that follows a failed one within this time belongs to the same cleanup.
_CLEANUP_WINDOW_S = 0.5
_NO_RESPONSE_DETAIL = "the cluster didn't respond in time, and this process is shutting down"


class ReleaseTimeoutPolicy:
    """Applies a shutdown timeout to the requests that finish a client's work and release its leases."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._is_shutting_down = False
        # An ordered set, with one callback per active ``timeout_on_shutdown`` block.
        self._start_timeout_callbacks: dict[Callable[[], object], None] = {}
        # Both are ``-inf`` until a request fails during shutdown.
        self._shared_timeout_started_at_s = -inf
        self._last_failure_at_s = -inf

    def begin_shutdown(self) -> None:
        """Apply the timeout to in-flight and future requests. Safe in any thread or signal handler."""
        self._is_shutting_down = True
        for callback in self._start_timeout_callbacks.copy():
            callback()

    @property
    def _is_cleanup_failing(self) -> bool:
        return self._runtime.time() < self._last_failure_at_s + _CLEANUP_WINDOW_S

    def _record_failure(self, timeout_started_at_s: float) -> None:
        """Make the cleanup's next request continue the failed request's timeout."""
        self._shared_timeout_started_at_s, self._last_failure_at_s = (
            timeout_started_at_s,
            self._runtime.time(),
        )

    @asynccontextmanager
    async def timeout_on_shutdown(
        self, not_before: Callable[[], float] = lambda: -inf
    ) -> AsyncIterator[None]:
        """Apply a timeout to the block's requests once the client is shutting down.

        The block then raises ``Unreachable`` after ``RELEASE_TIMEOUT_S``. Consecutive failing blocks share
        one timeout. ``not_before`` can extend the timeout: it returns the earliest allowed deadline, such as
        the end of a grace period.
        """
        now = self._runtime.time
        # ``inf`` until this block's timeout starts.
        timeout_started_at_s = inf
        is_block_active = True
        # Created below without a deadline, before ``start_timeout`` can be called.
        timeout: Timeout

        def start_timeout() -> None:
            nonlocal timeout_started_at_s
            if is_block_active and timeout_started_at_s == inf:
                timeout_started_at_s = (
                    self._shared_timeout_started_at_s if self._is_cleanup_failing else now()
                )
                timeout.reschedule(max(timeout_started_at_s + RELEASE_TIMEOUT_S, not_before()))

        if self._is_cleanup_failing:
            shared_deadline = max(self._shared_timeout_started_at_s + RELEASE_TIMEOUT_S, not_before())
            if shared_deadline <= now():
                raise Unreachable(_NO_RESPONSE_DETAIL)
        start_timeout_threadsafe = self._runtime.make_threadsafe(start_timeout)
        try:
            async with self._runtime.timeout(None) as timeout:
                self._start_timeout_callbacks[start_timeout_threadsafe] = None
                if self._is_shutting_down:
                    start_timeout()
                yield
        except TimeoutError:
            if not timeout.expired():
                raise
            self._record_failure(timeout_started_at_s)
            raise Unreachable(
                f"{_NO_RESPONSE_DETAIL}. The request may be applied", outcome=Outcome.UNKNOWN
            ) from None
        except RaftkvError as error:
            has_timeout_started = timeout_started_at_s < inf
            if has_timeout_started and is_outage(error):
                self._record_failure(timeout_started_at_s)
            raise
        finally:
            is_block_active = False
            self._start_timeout_callbacks.pop(start_timeout_threadsafe, None)
