"""A watchdog that detects whether the archive thread, which writes the history file, is hung or just busy.

The thread is *stalled* while it has work but makes no progress, and *hung* once that has lasted for
``HANG_TIMEOUT_S``.

Snapshots and shutdown wait for the archive while it makes progress, because a crash after a snapshot loses
the unwritten history. They can't wait forever, or the Raft log would fill. A timeout alone couldn't tell a
large write from a hung one.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Protocol

from raftkv.archive.file import ArchiveFile
from raftkv.base.logs import get_logger

logger = get_logger(__name__)


# Stall time is measured by counting checks rather than by the clock, so that a pause of the whole process
# isn't mistaken for a stalled thread.
_CHECK_INTERVAL_S = 0.25
# After a stall of this length, the archive is blocked (its reads fail) until the thread makes progress.
HANG_TIMEOUT_S = 30.0
# Completes the sentence "this node can't currently use its archive, because".
HUNG_REASON = "its disk doesn't respond"


class ArchiveThreadExecutor(Protocol):
    """Runs calls in the archive thread. ``run`` awaits the result, and ``submit`` doesn't."""

    async def run[T](self, call: Callable[[], T]) -> T: ...

    def submit(self, call: Callable[[], object]) -> None: ...


class ArchiveThreadWatchdog:
    """Runs file operations in the archive thread, and monitors their progress. Use it on the event loop."""

    def __init__(self, file: ArchiveFile, thread: ArchiveThreadExecutor) -> None:
        self._file = file
        self._thread = thread
        self._submitted_calls = 0
        # Incremented by the archive thread, because a call keeps running even if its caller is cancelled.
        self._finished_calls = 0
        self._last_progress_count = 0
        self._stall_duration_s = 0.0
        self._check_timer: asyncio.TimerHandle | None = None
        # The active ``timeout_on_stall`` blocks, each with the stall duration at which it expires.
        self._stall_limits_s: dict[asyncio.Timeout, float] = {}

    async def run[T](self, call: Callable[[], T]) -> T:
        """Run ``call`` in the thread, and return its result or raise its exception."""

        def run_and_count() -> T:
            try:
                return call()
            finally:
                self._finished_calls += 1

        self._submitted_calls += 1
        if self._check_timer is None:
            self._record_progress_and_schedule_check()
        return await self._thread.run(run_and_count)

    def is_stalled_for(self, duration_s: float) -> bool:
        return self._stall_duration_s >= duration_s and self._progress_count == self._last_progress_count

    @asynccontextmanager
    async def timeout_on_stall(self, duration_s: float) -> AsyncIterator[None]:
        """Cancel the block and raise ``TimeoutError`` once the thread has stalled for ``duration_s``.

        If the thread has already been stalled for that long, the block doesn't run.
        """
        if self.is_stalled_for(duration_s):
            raise TimeoutError
        # The timeout has no deadline of its own: ``_check_progress`` triggers it.
        async with asyncio.timeout(None) as timeout:
            self._stall_limits_s[timeout] = duration_s
            try:
                yield
            finally:
                del self._stall_limits_s[timeout]

    def stop(self) -> None:
        """Stop monitoring, even if the thread still has work."""
        if self._check_timer is not None:
            self._check_timer.cancel()

    @property
    def _progress_count(self) -> int:
        """A counter that increases whenever a call finishes or SQLite reports progress."""
        return self._finished_calls + self._file.progress_count

    def _record_progress_and_schedule_check(self) -> None:
        """Reset the stall time if the thread has made progress, and schedule the next check."""
        if (progress := self._progress_count) != self._last_progress_count:
            self._last_progress_count = progress
            self._stall_duration_s = 0.0
        self._check_timer = asyncio.get_running_loop().call_later(_CHECK_INTERVAL_S, self._check_progress)

    def _check_progress(self) -> None:
        """Add to the stall time, and trigger the timeouts that it reaches. Stop checking once idle."""
        self._check_timer = None
        if self._finished_calls == self._submitted_calls:
            return
        was_hung = self.is_stalled_for(HANG_TIMEOUT_S)
        self._stall_duration_s += _CHECK_INTERVAL_S
        if self.is_stalled_for(HANG_TIMEOUT_S) and not was_hung:
            logger.warning("The archive is blocked, waiting", file=str(self._file.path), reason=HUNG_REASON)
        for timeout, duration_s in self._stall_limits_s.items():
            if self.is_stalled_for(duration_s) and not timeout.expired():
                timeout.reschedule(asyncio.get_running_loop().time())
        self._record_progress_and_schedule_check()
