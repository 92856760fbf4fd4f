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
from raftkv.archive.records import Cause, Changed, Note, Skipped
from raftkv.base.logs import get_logger
from raftkv.errors import RaftkvError, RevisionCompacted, TimedOut

logger = get_logger(__name__)

T = TypeVar("T")

# Changes that haven't fitted on the disk for this long are dropped, so that later ones can be written.
_MAX_WAIT_FOR_SPACE_S = 60.0
# The log says that the archive has caught up when it hasn't been blocked for this long. On a full disk, small
# writes may succeed between the calls that fail.
_RECOVERED_AFTER_S = 10.0


class Flush(NamedTuple):
    """Notes that are handed to the thread together."""

    notes: list[Note]
    # The store has this revision after the notes.
    revision: int
    # The notes take about this much space in the file.
    size_bytes: int
    # The notes have added this much to the node's memory.
    added_bytes: int
    # The first note was handed over at this time of the event loop.
    began_s: float

    def followed_by(self, later: Flush) -> Flush:
        return Flush(
            self.notes + later.notes,
            later.revision,
            self.size_bytes + later.size_bytes,
            self.added_bytes + later.added_bytes,
            self.began_s,
        )


class Guard:
    """Makes the calls of an archive's file. Other threads may read its public attributes."""

    def __init__(self, file: ArchiveFile, max_waiting_bytes: int) -> None:
        """Changes are dropped if they add more than ``max_waiting_bytes`` to the memory while they wait."""
        self._file = file
        self._max_waiting_bytes = max_waiting_bytes
        self._unwritten: Flush | None = None
        # This says why the archive is blocked, or is None. Only a write ends that.
        self.blocked: str | None = None
        # The log has given this reason, and hasn't said since that the archive has caught up.
        self._logged: str | None = None
        self._unblocked_since_s: float | None = None
        # This says why the file was erased, until there is a new one.
        self._erased: Cause | None = None
        self.failures = 0
        # An unknown error sets this, and the start of a check resets it.
        self.is_suspect = False
        # This describes the last unknown error, until the archive has worked for a while.
        self.unknown_reason: str | None = None

    @property
    def has_failed(self) -> bool:
        """Whether the file was erased, and there is no new one yet."""
        return self._erased is not None

    def write(self, flush: Flush, room_bytes: float, skipped: Skipped) -> None:
        """Writes ``flush``, and all that has waited before it, unless that takes more than ``room_bytes``.

        For ``skipped``, see ``call``. Raises nothing.
        """
        whole = flush if self._unwritten is None else self._unwritten.followed_by(flush)
        self._unwritten = whole
        if whole.size_bytes > room_bytes:
            self._block(sqlite.NO_SPACE)
        else:
            with suppress(RevisionCompacted, TimedOut):
                self.call(lambda: self._file.write(whole.notes, whole.revision), skipped)
                self._unwritten = None
                self.blocked = None
                return
        lacks_space = self.blocked == sqlite.NO_SPACE
        is_overdue = lacks_space and flush.began_s - whole.began_s > _MAX_WAIT_FOR_SPACE_S
        if whole.added_bytes > self._max_waiting_bytes or (is_overdue and whole.size_bytes > room_bytes):
            logger.warning("The archive is blocked for too long: it lacks some changes", reason=self.blocked)
            kept = [each for each in whole.notes if type(each) is not Changed]
            cause = Cause.SPACE if lacks_space else Cause.BLOCKED
            self._unwritten = Flush(
                [*kept, skipped._replace(cause=cause)], whole.revision, 0, 0, flush.began_s
            )

    def check_written(self) -> None:
        """Raises ``TimedOut`` if the archive is blocked."""
        if (reason := self.blocked) is not None:
            raise blocked_error(reason)

    def call(self, call: Callable[[], T], skipped: Skipped) -> T:
        """Returns the result of ``call``. After damage, the new file begins with ``skipped``.

        Raises ``RevisionCompacted`` for damage, and ``TimedOut`` for any other error of the file.
        """
        try:
            if self._erased is not None:
                self._file.erase()
                self._file.write([skipped._replace(cause=self._erased)], skipped.revision)
                self._erased = None
            return call()
        except (RaftkvError, OverflowError):
            # The request is at fault, for example with a number that is too large for SQLite.
            raise
        except Exception as error:
            if not sqlite.is_damage(error):
                reason = sqlite.passing_reason(error) or self._suspect(error)
                # The next call opens the file again, and reads its state.
                self._file.close()
                self._block(reason)
                raise blocked_error(reason) from None
            if not self.has_failed:
                logger.warning(
                    "Can't use the archive: erasing it, and fetching it from the other members",
                    file=str(self._file.path),
                    reason=repr(error),
                )
            self.failures += 1
            self._erase(Cause.DAMAGE)
            raise RevisionCompacted(f"this node's archive has failed ({error}): ask another") from None

    def _suspect(self, error: Exception) -> str:
        """Notes an unknown error, and returns it as a clause."""
        # Clients see the reason, and the error's text may quote stored data.
        reason = f"an unexpected error has occurred ({type(error).__name__}, see its log)"
        if self.unknown_reason is None:
            logger.error("Unexpected error in the archive: checking the file", exc_info=error)
        self.is_suspect = True
        self.unknown_reason = reason
        return reason

    def give_up(self) -> None:
        """Erases the file to make space for the log. The backfill fetches it again when there is room."""
        logger.warning("The log needs the space of the archive: erasing it", file=str(self._file.path))
        self._erase(Cause.SPACE)

    def _erase(self, cause: Cause) -> None:
        self._erased = cause
        with suppress(OSError):
            self._file.erase()

    def _block(self, reason: str) -> None:
        if reason != self._logged:
            logger.warning("The archive is blocked, retrying", file=str(self._file.path), reason=reason)
        self.blocked = self._logged = reason
        self._unblocked_since_s = None

    def log_recovery(self, now_s: float) -> None:
        """Logs the end of a blockage, once it has lasted. Call it regularly with the event loop's time."""
        if self._logged is None or self.blocked is not None:
            return
        if self._unblocked_since_s is None:
            self._unblocked_since_s = now_s
        elif now_s - self._unblocked_since_s >= _RECOVERED_AFTER_S:
            logger.info("The archive has caught up")
            self._logged = self.unknown_reason = None


def blocked_error(reason: str) -> TimedOut:
    """Returns the error for a read of an archive that is blocked. ``reason`` is a clause."""
    detail = f"this node can't use its archive at the moment, because {reason}: ask another node, or wait"
    return TimedOut(detail, retry_after_ms=1000)
