"""Error handling for the archive file, a node's on-disk history. This code runs in the archive thread.

A corrupt file is erased, and its history is later fetched again from the other members. Any other error may
be transient, so it only blocks the archive: writes are buffered in order, and reads fail, until a write
succeeds.

Only proven corruption erases history, because an unknown error, such as a bug, can hit all nodes at once.

The proof is a checksum mismatch, a page that SQLite or the disk reports as bad, an incomplete schema, or an
undecodable record. An unknown error starts a scrub, even if regular scrubbing is off.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from raftkv.archive import sqlite
from raftkv.archive.file import ArchiveFile
from raftkv.archive.records import ArchiveEvent, ChangeEvent, LossCause, RevisionSkipEvent
from raftkv.base.logs import get_logger
from raftkv.errors import RaftkvError, RevisionCompacted, TimedOut

logger = get_logger(__name__)


# File operations raise ``RevisionCompacted`` after corruption, and ``TimedOut`` while the archive is blocked.
FILE_ERRORS = (RevisionCompacted, TimedOut)

# Key changes that wait this long for disk space are dropped, so that later ones can be written.
_MAX_WAIT_FOR_SPACE_S = 60.0
# Recovery is logged only after the archive has stayed unblocked for this long, because on a full disk small
# writes may succeed between failures.
_RECOVERED_AFTER_S = 10.0


class FlushBatch(NamedTuple):
    """A batch of events for the archive thread to write."""

    events: list[ArchiveEvent]
    # The store's revision after the events.
    revision: int
    # The approximate size of the events in the file.
    size_bytes: int
    # The net memory cost of buffering the events: their size, minus what the store has freed meanwhile.
    memory_growth_bytes: int
    # The event loop time at which the first event was passed to the thread.
    submitted_at_s: float

    def merge(self, later: FlushBatch) -> FlushBatch:
        return FlushBatch(
            self.events + later.events,
            later.revision,
            self.size_bytes + later.size_bytes,
            self.memory_growth_bytes + later.memory_growth_bytes,
            self.submitted_at_s,
        )


class ArchiveErrorGuard:
    """Runs file operations, and handles their errors. Other threads may read the public attributes."""

    def __init__(self, file: ArchiveFile) -> None:
        self._file = file
        # The events that couldn't be written yet, if any.
        self._pending_batch: FlushBatch | None = None
        # Why the archive is blocked, or None. Only a successful write clears it.
        self.blocked_reason: str | None = None
        # The last ``blocked_reason`` that was logged; None once the recovery has been logged.
        self._logged_blocked_reason: str | None = None
        self._unblocked_since_s: float | None = None
        # Why the file was erased; None once it has been recreated.
        self._erase_cause: LossCause | None = None
        self.corruption_count = 0
        # Set by an unknown error, to request a check of the whole file. Cleared when that check starts.
        self.needs_scrub = False
        # A description of the last unknown error; None once the recovery has been logged.
        self.unknown_error_reason: str | None = None

    @property
    def is_file_erased(self) -> bool:
        """Whether the file was erased and hasn't been recreated yet."""
        return self._erase_cause is not None

    def write_or_buffer(
        self,
        batch: FlushBatch,
        has_space_for: Callable[[FlushBatch], bool],
        write: Callable[[FlushBatch], None],
        skip_event: RevisionSkipEvent,
    ) -> None:
        """Write any buffered events, followed by ``batch``. File errors aren't raised.

        If the write fails or lacks disk space, the events stay buffered for the next call. Key changes that
        use too much memory, or wait too long for space, are replaced with ``skip_event``.
        """
        pending = batch if self._pending_batch is None else self._pending_batch.merge(batch)
        self._pending_batch = pending
        now_s = batch.submitted_at_s
        is_over_memory_limit = pending.memory_growth_bytes > self._file.max_pending_bytes
        if not has_space_for(pending):
            self._mark_blocked(sqlite.NO_SPACE)
            if is_over_memory_limit or now_s - pending.submitted_at_s > _MAX_WAIT_FOR_SPACE_S:
                self._drop_key_changes(pending, skip_event, now_s)
            return
        try:
            self.run_guarded(lambda: write(pending), skip_event)
        except RevisionCompacted, TimedOut:
            if is_over_memory_limit:
                self._drop_key_changes(pending, skip_event, now_s)
        else:
            self._pending_batch = None
            self.blocked_reason = None

    def _drop_key_changes(self, pending: FlushBatch, skip_event: RevisionSkipEvent, now_s: float) -> None:
        """Replace the buffered key changes with ``skip_event``, which records the gap. Other events stay."""
        logger.warning(
            "The archive was blocked for too long: dropping its pending changes", reason=self.blocked_reason
        )
        cause = LossCause.NO_SPACE if self.blocked_reason == sqlite.NO_SPACE else LossCause.WRITES_BLOCKED
        events = [event for event in pending.events if type(event) is not ChangeEvent]
        events_with_gap = [*events, skip_event._replace(cause=cause)]
        self._pending_batch = FlushBatch(
            events_with_gap, pending.revision, size_bytes=0, memory_growth_bytes=0, submitted_at_s=now_s
        )

    def raise_if_blocked(self) -> None:
        """Raise ``TimedOut`` while blocked: a read could return values that a buffered event must purge."""
        if (reason := self.blocked_reason) is not None:
            raise make_blocked_error(reason)

    def run_guarded[T](self, operation: Callable[[], T], skip_event: RevisionSkipEvent) -> T:
        """Run a file operation, and translate its errors for clients.

        If the file was erased, it is first recreated with ``skip_event`` as its first event. Raises
        ``RevisionCompacted`` for corruption, and the retryable ``TimedOut`` for any other file error.
        """
        try:
            if self._erase_cause is not None:
                # Erase again, in case ``_erase_file`` failed to delete the file.
                self._file.erase()
                self._file.write([skip_event._replace(cause=self._erase_cause)], skip_event.revision)
                self._erase_cause = None
            return operation()
        except RaftkvError, OverflowError:
            # Caused by the request rather than the file, for example by a number too large for SQLite.
            raise
        except Exception as error:
            if sqlite.is_corruption(error):
                self._erase_corrupt_file(error)
                detail = f"this node's archive has failed ({error}): try another node"
                raise RevisionCompacted(detail) from None
            reason = sqlite.describe_transient_error(error) or self._record_unknown_error(error)
            # The next operation reopens the file and reloads its state.
            self._file.close()
            self._mark_blocked(reason)
            raise make_blocked_error(reason) from None

    def _erase_corrupt_file(self, error: Exception) -> None:
        if not self.is_file_erased:
            logger.warning(
                "Can't use the archive: erasing it, and fetching it from the other members",
                file=str(self._file.path),
                reason=repr(error),
            )
        self.corruption_count += 1
        self._erase_file(LossCause.CORRUPTION)

    def _record_unknown_error(self, error: Exception) -> str:
        """Record an error that may be a symptom of corruption, and return its description for clients."""
        # Omit the error's message, because it may quote stored data, and clients see the reason.
        reason = f"an unexpected error has occurred ({type(error).__name__}, see its log)"
        if self.unknown_error_reason is None:
            logger.error("Unexpected error in the archive: checking the file", exc_info=error)
        self.needs_scrub = True
        self.unknown_error_reason = reason
        return reason

    def erase_to_free_space(self) -> None:
        """Erase the file to free disk space for the Raft log. It is fetched again when space allows."""
        logger.warning("Erasing the archive to free disk space for the log", file=str(self._file.path))
        self._erase_file(LossCause.NO_SPACE)

    def _erase_file(self, cause: LossCause) -> None:
        self._erase_cause = cause
        with suppress(OSError):
            self._file.erase()

    def _mark_blocked(self, reason: str) -> None:
        if reason != self._logged_blocked_reason:
            logger.warning("The archive is blocked, retrying", file=str(self._file.path), reason=reason)
        self.blocked_reason = self._logged_blocked_reason = reason
        self._unblocked_since_s = None

    def update_recovery_status(self, now_s: float) -> None:
        """Once unblocked for ``_RECOVERED_AFTER_S``, log the recovery and clear ``unknown_error_reason``.

        Call this periodically with the event loop's time.
        """
        if self._logged_blocked_reason is None or self.blocked_reason is not None:
            return
        if self._unblocked_since_s is None:
            self._unblocked_since_s = now_s
        elif now_s - self._unblocked_since_s >= _RECOVERED_AFTER_S:
            logger.info("The archive has caught up")
            self._logged_blocked_reason = self.unknown_error_reason = None


def make_blocked_error(reason: str) -> TimedOut:
    """Build the error for reading a blocked archive. ``reason`` follows "because" in the message."""
    detail = f"this node can't currently use its archive, because {reason}: try another node, or wait"
    return TimedOut(detail, retry_after_ms=1000)
