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
_CHECK_EVERY_S = 0.25
# A thread that is quiet for this long blocks the archive, until it makes progress.
HUNG_S = 30.0
HUNG = "its disk doesn't respond"


class Thread(Protocol):
    async def do(self, call: Callable[[], T]) -> T: ...

    def later(self, call: Callable[[], object]) -> None: ...


class Watchdog:
    """Passes the calls of a file to a thread, and checks its progress. Use it on the event loop."""

    def __init__(self, file: ArchiveFile, thread: Thread) -> None:
        self._file = file
        self._thread = thread
        self._requested = 0
        # The thread counts the calls that have ended, because a call outlasts a caller that is cancelled.
        self._ended = 0
        # The progress has had this value for ``_quiet_s``.
        self._last_progress = 0
        self._quiet_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        # Each of these timeouts expires when the thread has been quiet for its number of seconds.
        self._timeouts: dict[asyncio.Timeout, float] = {}

    async def do(self, call: Callable[[], T]) -> T:
        """Runs ``call`` in the thread, and returns its result or raises its error."""

        def counted() -> T:
            try:
                return call()
            finally:
                self._ended += 1

        self._requested += 1
        if self._timer is None:
            self._check_later()
        return await self._thread.do(counted)

    def later(self, call: Callable[[], object]) -> None:
        """Runs ``call`` in the thread, without waiting for it or checking it. It must not raise."""
        self._thread.later(call)

    def is_quiet_for(self, quiet_s: float) -> bool:
        return self._quiet_s >= quiet_s and self._progress == self._last_progress

    @asynccontextmanager
    async def timeout(self, quiet_s: float) -> AsyncIterator[None]:
        """Cancels the block, and raises ``TimeoutError``, once the thread has been quiet for ``quiet_s``.

        If it has been so already, the block doesn't run.
        """
        if self.is_quiet_for(quiet_s):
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
    def _progress(self) -> int:
        return self._ended + self._file.steps

    def _check_later(self) -> None:
        if (progress := self._progress) != self._last_progress:
            self._last_progress = progress
            self._quiet_s = 0.0
        self._timer = asyncio.get_running_loop().call_later(_CHECK_EVERY_S, self._check)

    def _check(self) -> None:
        self._timer = None
        if self._ended == self._requested:
            return
        was_hung = self.is_quiet_for(HUNG_S)
        self._quiet_s += _CHECK_EVERY_S
        if self.is_quiet_for(HUNG_S) and not was_hung:
            logger.warning("The archive is blocked, waiting", file=str(self._file.path), reason=HUNG)
        for timeout, quiet_s in self._timeouts.items():
            if self.is_quiet_for(quiet_s) and not timeout.expired():
                timeout.reschedule(asyncio.get_running_loop().time())
        self._check_later()
