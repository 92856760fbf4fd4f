"""How long an orderly stop waits for a cluster that doesn't answer (decision 88)."""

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
    """Limits the time of the requests with which a client ends its work and gives up its leases."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._is_stopping = False
        self._stop_callbacks: dict[Callable[[], object], None] = {}
        self._failing_since = self._failed_at = -inf

    def begin_shutdown(self) -> None:
        """Limit the running requests, and all later ones. Any thread or signal handler may call this."""
        self._is_stopping = True
        for callback in self._stop_callbacks.copy():
            callback()

    @property
    def _is_cleanup_failing(self) -> bool:
        return self._runtime.time() < self._failed_at + _CLEANUP_WINDOW_S

    @asynccontextmanager
    async def apply_timeout(self, not_before: Callable[[], float] = lambda: -inf) -> AsyncIterator[None]:
        """Limits a block of requests once the client is stopping.

        The block then raises ``Unreachable`` after ``RELEASE_TIMEOUT_S``, or at ``not_before()`` if that is later.
        Blocks that fail one after the other share that time.
        """
        now = self._runtime.time
        since = inf
        is_running = True

        def begin_limit() -> None:
            nonlocal since
            if is_running and since == inf:
                since = self._failing_since if self._is_cleanup_failing else now()
                timeout.reschedule(max(since + RELEASE_TIMEOUT_S, not_before()))

        if self._is_cleanup_failing and max(self._failing_since + RELEASE_TIMEOUT_S, not_before()) <= now():
            raise Unreachable(_NO_RESPONSE_DETAIL)
        callback = self._runtime.make_threadsafe(begin_limit)
        try:
            async with self._runtime.timeout(None) as timeout:
                self._stop_callbacks[callback] = None
                if self._is_stopping:
                    begin_limit()
                yield
        except TimeoutError:
            if not timeout.expired():
                raise
            self._failing_since, self._failed_at = since, now()
            raise Unreachable(
                f"{_NO_RESPONSE_DETAIL}. The request may be applied", outcome=Outcome.UNKNOWN
            ) from None
        except RaftkvError as error:
            if since < inf and is_outage(error):
                self._failing_since, self._failed_at = since, now()
            raise
        finally:
            is_running = False
            self._stop_callbacks.pop(callback, None)
