"""Decides what follows from an error of the archive's file. It runs in the archive's thread.

- Proven damage erases the file. The backfill then fetches the history from the other members.
- Any other error may pass, and erases nothing: it *blocks* the archive. What wasn't written waits in memory,
  in order. Nothing is read until all of that is written, because it may include a purge.
- An unknown error may come from damage, so it also makes the file *suspect*. The archive then scrubs it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple, TypeVar

from raftkv.archive import sqlite
from raftkv.archive.file import ArchiveFile
from raftkv.archive.records import ArchiveEvent, ChangeEvent, LossCause, RevisionSkipEvent
from raftkv.base.logs import get_logger
from raftkv.errors import RaftkvError, RevisionCompacted, TimedOut

logger = get_logger(__name__)

T = TypeVar("T")

# Changes that haven't fitted on the disk for this long are dropped, so that later ones can be written.
_MAX_WAIT_FOR_SPACE_S = 60.0
# The log says that the archive has caught up when it hasn't been blocked for this long. On a full disk, small
# writes may succeed between the calls that fail.
_RECOVERED_AFTER_S = 10.0


class FlushBatch(NamedTuple):
    """Notes that are handed to the thread together."""

    events: list[ArchiveEvent]
    # The store has this revision after the notes.
    revision: int
    # The notes take about this much space in the file.
    size_bytes: int
    # The notes have added this much to the node's memory.
    added_bytes: int
    # The first note was handed over at this time of the event loop.
    started_s: float

    def merge(self, later: FlushBatch) -> FlushBatch:
        return FlushBatch(
            self.events + later.events,
            later.revision,
            self.size_bytes + later.size_bytes,
            self.added_bytes + later.added_bytes,
            self.started_s,
        )


class ArchiveErrorGuard:
    """Makes the calls of an archive's file. Other threads may read its public attributes."""

    def __init__(self, file: ArchiveFile, max_waiting_bytes: int) -> None:
        """Changes are dropped if they add more than ``max_waiting_bytes`` to the memory while they wait."""
        self._file = file
        self._max_pending_bytes = max_waiting_bytes
        self._pending_batch: FlushBatch | None = None
        # This says why the archive is blocked, or is None. Only a write ends that.
        self.blocked_reason: str | None = None
        # The log has given this reason, and hasn't said since that the archive has caught up.
        self._logged_reason: str | None = None
        self._unblocked_since_s: float | None = None
        # This says why the file was erased, until there is a new one.
        self._erase_cause: LossCause | None = None
        self.corruption_count = 0
        # An unknown error sets this, and the start of a check resets it.
        self.needs_scrub = False
        # This describes the last unknown error, until the archive has worked for a while.
        self.unknown_error_reason: str | None = None

    @property
    def is_erased(self) -> bool:
        """Whether the file was erased, and there is no new one yet."""
        return self._erase_cause is not None

    def write(self, flush: FlushBatch, room_bytes: float, skipped: RevisionSkipEvent) -> None:
        """Writes ``flush``, and all that has waited before it, unless that takes more than ``room_bytes``.

        For ``skipped``, see ``call``. Raises nothing.
        """
        whole = flush if self._pending_batch is None else self._pending_batch.merge(flush)
        self._pending_batch = whole
        if whole.size_bytes > room_bytes:
            self._mark_blocked(sqlite.NO_SPACE)
        else:
            with suppress(RevisionCompacted, TimedOut):
                self.run_guarded(lambda: self._file.write(whole.events, whole.revision), skipped)
                self._pending_batch = None
                self.blocked_reason = None
                return
        lacks_space = self.blocked_reason == sqlite.NO_SPACE
        is_overdue = lacks_space and flush.started_s - whole.started_s > _MAX_WAIT_FOR_SPACE_S
        if whole.added_bytes > self._max_pending_bytes or (is_overdue and whole.size_bytes > room_bytes):
            logger.warning(
                "The archive is blocked for too long: it lacks some changes", reason=self.blocked_reason
            )
            kept = [each for each in whole.events if type(each) is not ChangeEvent]
            cause = LossCause.SPACE if lacks_space else LossCause.BLOCKED
            self._pending_batch = FlushBatch(
                [*kept, skipped._replace(cause=cause)], whole.revision, 0, 0, flush.started_s
            )

    def check_unblocked(self) -> None:
        """Raises ``TimedOut`` if the archive is blocked."""
        if (reason := self.blocked_reason) is not None:
            raise make_blocked_error(reason)

    def run_guarded(self, call: Callable[[], T], skipped: RevisionSkipEvent) -> T:
        """Returns the result of ``call``. After damage, the new file begins with ``skipped``.

        Raises ``RevisionCompacted`` for damage, and ``TimedOut`` for any other error of the file.
        """
        try:
            if self._erase_cause is not None:
                self._file.erase()
                self._file.write([skipped._replace(cause=self._erase_cause)], skipped.revision)
                self._erase_cause = None
            return call()
        except (RaftkvError, OverflowError):
            # The request is at fault, for example with a number that is too large for SQLite.
            raise
        except Exception as error:
            if not sqlite.is_corruption(error):
                reason = sqlite.describe_transient_error(error) or self._record_unknown_error(error)
                # The next call opens the file again, and reads its state.
                self._file.close()
                self._mark_blocked(reason)
                raise make_blocked_error(reason) from None
            if not self.is_erased:
                logger.warning(
                    "Can't use the archive: erasing it, and fetching it from the other members",
                    file=str(self._file.path),
                    reason=repr(error),
                )
            self.corruption_count += 1
            self._erase_file(LossCause.DAMAGE)
            raise RevisionCompacted(f"this node's archive has failed ({error}): ask another") from None

    def _record_unknown_error(self, error: Exception) -> str:
        """Notes an unknown error, and returns it as a clause."""
        # Clients see the reason, and the error's text may quote stored data.
        reason = f"an unexpected error has occurred ({type(error).__name__}, see its log)"
        if self.unknown_error_reason is None:
            logger.error("Unexpected error in the archive: checking the file", exc_info=error)
        self.needs_scrub = True
        self.unknown_error_reason = reason
        return reason

    def erase_to_free_space(self) -> None:
        """Erases the file to make space for the log. The backfill fetches it again when there is room."""
        logger.warning("The log needs the space of the archive: erasing it", file=str(self._file.path))
        self._erase_file(LossCause.SPACE)

    def _erase_file(self, cause: LossCause) -> None:
        self._erase_cause = cause
        with suppress(OSError):
            self._file.erase()

    def _mark_blocked(self, reason: str) -> None:
        if reason != self._logged_reason:
            logger.warning("The archive is blocked, retrying", file=str(self._file.path), reason=reason)
        self.blocked_reason = self._logged_reason = reason
        self._unblocked_since_s = None

    def log_recovery(self, now_s: float) -> None:
        """Logs the end of a blockage, once it has lasted. Call it regularly with the event loop's time."""
        if self._logged_reason is None or self.blocked_reason is not None:
            return
        if self._unblocked_since_s is None:
            self._unblocked_since_s = now_s
        elif now_s - self._unblocked_since_s >= _RECOVERED_AFTER_S:
            logger.info("The archive has caught up")
            self._logged_reason = self.unknown_error_reason = None


def make_blocked_error(reason: str) -> TimedOut:
    """Returns the error for a read of an archive that is blocked. ``reason`` is a clause."""
    detail = f"this node can't use its archive at the moment, because {reason}: ask another node, or wait"
    return TimedOut(detail, retry_after_ms=1000)
