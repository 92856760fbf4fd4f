"""Limits how long a client's graceful shutdown waits for an unresponsive cluster.

Shutdown takes several requests, such as releasing a job and then revoking its lease. If they keep failing,
they share one timeout. For example, if releasing the job fails after 2 of the 3 seconds, revoking the lease
gets only the remaining second.

Waiting until the leases expire would exceed the grace period, and the supervisor would kill the process.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from math import inf

from raftkv.client.errors import Unreachable, is_outage
from raftkv.client.runtime.interface import Runtime, Timeout
from raftkv.errors import Outcome, RaftkvError

RELEASE_TIMEOUT_S = 3.0

# A request that follows a failed one within this time shares that request's timeout.
_RECENT_FAILURE_WINDOW_S = 0.5
_NO_RESPONSE_DETAIL = "the cluster didn't respond in time, and this process is shutting down"


class ShutdownTimeoutPolicy:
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
    def _has_recent_failure(self) -> bool:
        return self._runtime.time() < self._last_failure_at_s + _RECENT_FAILURE_WINDOW_S

    def _record_failure(self, timeout_started_at_s: float) -> None:
        """Make the next request continue the failed request's timeout."""
        # Store both values with no call in between, because other threads read them together.
        self._shared_timeout_started_at_s, self._last_failure_at_s = (
            timeout_started_at_s,
            self._runtime.time(),
        )

    @asynccontextmanager
    async def timeout_on_shutdown(
        self, get_earliest_deadline: Callable[[], float] = lambda: -inf
    ) -> AsyncIterator[None]:
        """Raise ``Unreachable`` if the block runs for more than ``RELEASE_TIMEOUT_S`` during shutdown.

        Consecutive failing blocks share one timeout. It never expires before the time that
        ``get_earliest_deadline`` returns, such as the end of a grace period.
        """
        # None until the client starts to shut down.
        timeout_started_at_s: float | None = None
        has_block_exited = False
        # Created below without a deadline, before ``start_timeout`` can be called.
        timeout: Timeout

        def compute_deadline(started_at_s: float) -> float:
            return max(started_at_s + RELEASE_TIMEOUT_S, get_earliest_deadline())

        def start_timeout() -> None:
            """Set the deadline once. A call from ``begin_shutdown`` may arrive after the block has exited."""
            nonlocal timeout_started_at_s
            if has_block_exited or timeout_started_at_s is not None:
                return
            if self._has_recent_failure:
                timeout_started_at_s = self._shared_timeout_started_at_s
            else:
                timeout_started_at_s = self._runtime.time()
            timeout.reschedule(compute_deadline(timeout_started_at_s))

        # Don't send a request if earlier ones have used up the shared timeout.
        if self._has_recent_failure:
            shared_deadline = compute_deadline(self._shared_timeout_started_at_s)
            if shared_deadline <= self._runtime.time():
                raise Unreachable(_NO_RESPONSE_DETAIL)
        start_timeout_threadsafe = self._runtime.make_threadsafe(start_timeout)
        try:
            async with self._runtime.timeout(None) as timeout:
                self._start_timeout_callbacks[start_timeout_threadsafe] = None
                if self._is_shutting_down:
                    start_timeout()
                yield
        except TimeoutError:
            if timeout_started_at_s is None or not timeout.expired():
                raise  # This error comes from another timeout, inside the block.
            self._record_failure(timeout_started_at_s)
            raise Unreachable(
                f"{_NO_RESPONSE_DETAIL}. The request may be applied", outcome=Outcome.UNKNOWN
            ) from None
        except RaftkvError as error:
            if timeout_started_at_s is not None and is_outage(error):
                self._record_failure(timeout_started_at_s)
            raise
        finally:
            has_block_exited = True
            self._start_timeout_callbacks.pop(start_timeout_threadsafe, None)
