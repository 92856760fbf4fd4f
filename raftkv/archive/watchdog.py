"""Tells an archive's thread that hangs from one that has much to do (decision 67).

The thread is *quiet* while it has work, and makes no progress.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Protocol, TypeVar

from raftkv.archive.file import ArchiveFile
from raftkv.base.logs import get_logger

logger = get_logger(__name__)

T = TypeVar("T")

# The watchdog counts its checks, not the time: a pause of the whole process says nothing about the thread.
_CHECK_INTERVAL_S = 0.25
# A thread that is quiet for this long blocks the archive, until it makes progress.
HANG_TIMEOUT_S = 30.0
HUNG_REASON = "its disk doesn't respond"


class ThreadExecutor(Protocol):
    async def run(self, call: Callable[[], T]) -> T: ...

    def submit(self, call: Callable[[], object]) -> None: ...


class ThreadWatchdog:
    """Passes the calls of a file to a thread, and checks its progress. Use it on the event loop."""

    def __init__(self, file: ArchiveFile, thread: ThreadExecutor) -> None:
        self._file = file
        self._thread = thread
        self._submitted_calls = 0
        # The thread counts the calls that have ended, because a call outlasts a caller that is cancelled.
        self._finished_calls = 0
        # The progress has had this value for ``_stalled_s``.
        self._last_progress = 0
        self._stalled_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        # Each of these timeouts expires when the thread has been quiet for its number of seconds.
        self._timeouts: dict[asyncio.Timeout, float] = {}

    async def run(self, call: Callable[[], T]) -> T:
        """Runs ``call`` in the thread, and returns its result or raises its error."""

        def counted() -> T:
            try:
                return call()
            finally:
                self._finished_calls += 1

        self._submitted_calls += 1
        if self._timer is None:
            self._schedule_check()
        return await self._thread.run(counted)

    def submit(self, call: Callable[[], object]) -> None:
        """Runs ``call`` in the thread, without waiting for it or checking it. It must not raise."""
        self._thread.submit(call)

    def is_stalled_for(self, quiet_s: float) -> bool:
        return self._stalled_s >= quiet_s and self._progress_count == self._last_progress

    @asynccontextmanager
    async def stall_timeout(self, quiet_s: float) -> AsyncIterator[None]:
        """Cancels the block, and raises ``TimeoutError``, once the thread has been quiet for ``quiet_s``.

        If it has been so already, the block doesn't run.
        """
        if self.is_stalled_for(quiet_s):
            raise TimeoutError
        async with asyncio.timeout(None) as timeout:
            self._timeouts[timeout] = quiet_s
            try:
                yield
            finally:
                del self._timeouts[timeout]

    def stop(self) -> None:
        """Ends the checks, even if the thread still has work."""
        if self._timer is not None:
            self._timer.cancel()

    @property
    def _progress_count(self) -> int:
        return self._finished_calls + self._file.progress_count

    def _schedule_check(self) -> None:
        if (progress := self._progress_count) != self._last_progress:
            self._last_progress = progress
            self._stalled_s = 0.0
        self._timer = asyncio.get_running_loop().call_later(_CHECK_INTERVAL_S, self._check_progress)

    def _check_progress(self) -> None:
        self._timer = None
        if self._finished_calls == self._submitted_calls:
            return
        was_hung = self.is_stalled_for(HANG_TIMEOUT_S)
        self._stalled_s += _CHECK_INTERVAL_S
        if self.is_stalled_for(HANG_TIMEOUT_S) and not was_hung:
            logger.warning("The archive is blocked, waiting", file=str(self._file.path), reason=HUNG_REASON)
        for timeout, quiet_s in self._timeouts.items():
            if self.is_stalled_for(quiet_s) and not timeout.expired():
                timeout.reschedule(asyncio.get_running_loop().time())
        self._schedule_check()
