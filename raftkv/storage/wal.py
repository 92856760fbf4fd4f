"""The write-ahead log (WAL), which stores a node's Raft log entries, current term and vote on disk.

The log is a sequence of files called *segments*. Only the last, *active* segment is appended to; the others
are *sealed*. ``Wal.append`` writes one *WAL batch* (a group of records followed by a COMMIT record), and
``Wal.sync`` makes the batch durable. The COMMIT record only marks the batch as complete, and is unrelated to
Raft's commit index. This module is the write path. See ``recovery.py`` for the read path, and
``docs/internals/formats.md`` for the file format.

For example, the active segment after two appends, with each batch in brackets::

    header [BOOT HARD_STATE POSITION COMMIT] [ENTRY ENTRY COMMIT] [HARD_STATE ENTRY COMMIT] zeros...

The first batch makes the segment self-contained. It holds the node's incarnation number (BOOT), the term and
vote (HARD_STATE), and the index and term of the entry that precedes the segment (POSITION).

Disk errors:

- The first failure closes the log until the node restarts. In particular, a failed fsync of a segment is
  never retried, because the retry may report success without writing the data ("Can applications recover from
  fsync failures?", ATC'20).
- After a failed fsync, the page cache may hold data that never reached the disk. Startup therefore copies the
  last segment to a new file before relying on its contents. The copy omits any *torn tail*: a batch that a
  crash left partly written.
- A full disk during an append is not a failure. The partial append is undone, and retried once there is space
  (``wait_for_space``). If startup has no space for its copy, it rewrites the last segment in place.

Lost or corrupt data:

- Segments are created and removed in order, and a segment is created only when all earlier data is durable.
- A separate file, the manifest, lets startup detect that the log was truncated (``manifest.py``). That check
  requires an open log to end in zeros, so the active segment is created at its full size, and a batch that
  doesn't fit goes to a new segment.
- With ``repeats_hard_state``, every appended batch ends with a copy of the term and vote, so that a repair
  can read them from any intact batch after the corruption (``repair.py``).
- Appends to a deleted or replaced file succeed, but the data is lost. ``check_files_not_replaced`` detects
  this.

The module uses no threads or clocks. The server calls it from ``disk.WalWriterThread``, and the simulator
calls it directly.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from raftkv.base.exit_codes import EXIT_CORRUPT, EXIT_INTERNAL_ERROR
from raftkv.consensus.types import MAX_NUMBER, NOTHING_LOST, Index, LogEnd, StorageWrite, Term
from raftkv.errors import FatalNodeError
from raftkv.protocol.diagnosis import format_member_replacement_advice
from raftkv.storage.files import AppendFile, FileSystem, is_out_of_space
from raftkv.storage.manifest import MANIFEST_NAME, WalManifest, write_manifest
from raftkv.storage.record import (
    ALIGNMENT_BYTES,
    CommitRecordPayload,
    count_sparse_sectors,
    encode_boot_record,
    encode_boundary_record,
    encode_commit_record,
    encode_entry_parts,
    encode_hard_state_record,
    encode_lost_log_end_record,
    encode_position_record,
)
from raftkv.storage.recovery import NO_HARD_STATE, SegmentInfo, WalRecoveryState
from raftkv.storage.scan import SegmentScanner
from raftkv.storage.segment import (
    FILE_HEADER_BYTES,
    TEMPORARY_SUFFIX,
    OwningNode,
    SegmentHeader,
    encode_segment_header,
    filter_temporary_segment_names,
    make_disk_failure_error,
)

# The default size limit, at which a segment is sealed.
SEGMENT_BYTES = 16 << 20
# The maximum disk space to allocate ahead of the appended data.
PREALLOCATE_BYTES = 1 << 20
# Preallocate at most 1/16 of the free disk space.
_PREALLOCATE_DIVISOR = 16
# Limit segments to 1/32 of the disk, because the active segment can't be removed to free space.
_SEGMENT_SIZE_DIVISOR = 32
_MIN_SEGMENT_BYTES = 4096
# Extra space at the end of a segment file, for the batch that crosses the segment size limit.
_SPARE_BYTES = 4096
_SALT_BYTES = 4
# Upper bound on the size of an entry's record, excluding the entry's data.
_ENTRY_OVERHEAD_BYTES = 80
# Upper bound on the size of a write's other records. Also counted once per batch, to cover the closing
# records and the trailing zeros.
_WRITE_OVERHEAD_BYTES = 256

# The manifest's ``max_term`` is an upper bound on the terms in the log, which a repair relies on. It is set
# this far above the current term, so that most elections don't have to rewrite the manifest.
MANIFEST_TERM_HEADROOM = 100


class Wal:
    """A write-ahead log that is open for appending. Create it with ``Wal.open_for_append``.

    Not thread-safe, except where noted. A ``FatalNodeError`` from writing, syncing or removing segments
    leaves the log closed.
    """

    def __init__(
        self,
        files: FileSystem,
        directory: Path,
        owner: OwningNode,
        segment_limit_bytes: int,
        recovery: WalRecoveryState,
    ) -> None:
        self._files = files
        self._directory = directory
        self._directory_id = files.file_id(directory)
        self._owner = owner
        self._segment_limit_bytes = segment_limit_bytes
        self._repeats_hard_state = False
        # Hook that is called when the disk is full. It may block, and returns whether to retry the write.
        self.wait_for_space: Callable[[], bool] = lambda: False

        # -- the log's contents --
        # How many times this node has started, including this time.
        self.incarnation = recovery.incarnation + 1
        # The latest term and vote.
        self._hard_state = recovery.log.hard_state
        # Tracks the log's last entry and the entries' terms, for validating new writes.
        self._term_tracker = recovery.log.term_tracker
        # The last term and index before a repair dropped entries (``repair.py``), or ``NOTHING_LOST``.
        self._log_end_before_repair = recovery.log.log_end_before_repair
        # Must be raised before a higher term is written to the log.
        self._manifest_max_term = Term(0)
        # Batches are numbered consecutively across segments.
        self._next_batch_number = recovery.last_scan.next_batch_number if recovery.last_scan else 1
        # All segments before the active segment, oldest first.
        self._sealed_segments = recovery.segments.copy()

        # -- the active segment --
        self._active_segment = self._sealed_segments.pop() if self._sealed_segments else None
        # Both are placeholders until ``open_for_append`` sets them.
        self._active_path = directory
        self._active_header: SegmentHeader | None = None
        # None once the log is closed or has failed.
        self._file: AppendFile | None = None
        # The file's size, including the unused space at its end.
        self._file_capacity_bytes = 0
        # The number of bytes written to the file, and thus the offset of the next batch.
        self._written_bytes = 0
        self._has_unsynced_batch = False

        # -- shared with other threads; tuples let them read two values atomically --
        self._active_path_and_file_id = directory, self._directory_id
        # The end of the active segment's durable data.
        self.synced_path_and_offset = directory, 0
        # A segment that must receive no more appends (``request_rotation``).
        self._path_to_rotate: Path | None = None

    @staticmethod
    def open_for_append(
        files: FileSystem,
        directory: Path,
        owner: OwningNode,
        recovery: WalRecoveryState,
        segment_bytes: int,
        *,
        repeats_hard_state: bool = False,
        first_segment_number: int = 1,
    ) -> Wal:
        """Open the log for appending, given the result of ``recover_wal``.

        The caller must hold the lock on ``directory``. On return, both the recovered state and the new
        incarnation number are durable. If ``recovery`` has no segments, a segment with the number
        ``first_segment_number`` is created.

        Raises ``FatalNodeError`` if the disk is full or fails.
        """
        try:
            disk_share_bytes = files.disk_usage(directory).total_bytes // _SEGMENT_SIZE_DIVISOR
            segment_bytes = min(segment_bytes, max(_MIN_SEGMENT_BYTES, disk_share_bytes))
            wal = Wal(files, directory, owner, segment_bytes, recovery)
            # Clean up only now that the data has been verified, because a node that rejects its data
            # directory must leave the directory unchanged.
            for name in filter_temporary_segment_names(files.list_directory(directory)):
                files.unlink(directory / name)
        except OSError as error:
            raise make_disk_failure_error(directory, "removing a temporary file", error) from error
        wal._repeats_hard_state = repeats_hard_state
        if recovery.last_scan is None:
            wal._create_segment(first_segment_number)
        else:
            wal._rewrite_last_segment(recovery.last_scan)
            wal._write_manifest()
        wal.synced_path_and_offset = wal._active_path, wal._written_bytes
        return wal

    @property
    def active_segment_path(self) -> Path:
        """The path of the active segment."""
        return self._active_path

    def request_rotation(self, path: Path) -> None:
        """Stop appending to ``path``, if it is the active segment. Safe to call from any thread.

        The next ``append`` starts a new segment, even if it has nothing to write.
        """
        self._path_to_rotate = path

    def check_files_not_replaced(self) -> None:
        """Check that neither the data directory nor the active segment was deleted, moved or replaced.

        Safe to call from any thread. Raises ``FatalNodeError`` (``EXIT_CORRUPT``) if either is gone, or
        ``OSError`` if the check itself fails.
        """
        active_before_check = self._active_path_and_file_id
        path, file_id = active_before_check
        if self._files.file_id(self._directory) != self._directory_id:
            raise self._make_file_lost_error(self._directory, "the data directory")
        # Ignore a mismatch if the active segment changed during the check: the writer thread may have started
        # a new segment and removed the old one.
        if self._files.file_id(path) != file_id and self._active_path_and_file_id is active_before_check:
            raise self._make_file_lost_error(path, "the current log file")

    def _make_file_lost_error(self, path: Path, description: str) -> FatalNodeError:
        return FatalNodeError(
            f"{path}: {description} was deleted, moved or replaced while the node ran. The node stops, and "
            "may have lost writes that it has acknowledged. If it was moved, move it back. If not, it is "
            f"lost. {format_member_replacement_advice(self._owner.node_id)}. If this is the only member, "
            "restore a backup instead",
            EXIT_CORRUPT,
        )

    def append_and_sync(self, writes: Sequence[StorageWrite]) -> None:
        """Append ``writes`` in order as one batch, and sync it. See ``append`` and ``sync`` for errors."""
        if self.append(writes):
            self.sync()

    def append(self, writes: Sequence[StorageWrite]) -> int:
        """Append ``writes`` as one batch, and return its size in bytes (0 if there is nothing to write).

        The batch is not durable until ``sync`` returns.

        Raises ``FatalNodeError`` with one of these exit codes:

        - ``EXIT_CORRUPT`` if ``check_files_not_replaced`` fails during segment rotation.
        - ``EXIT_INTERNAL_ERROR`` if the entries would leave a gap, or replace entries that are final because
          a snapshot covers them (``compact_through``). No part of the batch is written.
        - ``EXIT_UNUSABLE`` or ``EXIT_DISK`` if the disk is full or fails.
        """
        self._require_open_file()
        try:
            if self._has_unsynced_batch:
                # Allow only one unsynced batch. Otherwise a crash could leave a torn batch followed by a
                # complete batch, which recovery treats as corruption (``scan.py``, rule 1).
                self.sync()
            needed_bytes = batch_size_upper_bound(writes)
            if self._needs_new_segment(needed_bytes):
                self._rotate_segment(needed_bytes)
            batch = self._update_hard_state_and_build_batch(self._validate_and_track_writes(writes))
            if self._hard_state.current_term > self._manifest_max_term:
                # Raise the manifest's ``max_term`` before the new term reaches the log.
                self._write_manifest()
        except BaseException:
            self.close()
            raise
        if batch:
            self._append_batch(batch)
        return len(batch)

    def sync(self) -> None:
        """Make all appended data durable. Raises ``FatalNodeError`` if the disk is full or fails."""
        file = self._require_open_file()
        try:
            file.sync()
        except OSError as error:
            self.close()
            raise make_disk_failure_error(self._active_path, "fdatasync", error) from error
        self._has_unsynced_batch = False
        self.synced_path_and_offset = self._active_path, self._written_bytes

    def compact_through(self, index: Index) -> int:
        """Make the entries through ``index`` final, and remove the oldest segments that hold no later entry.

        Return the number of segments removed.

        *Final* entries can never be replaced. A durable snapshot must cover them, and preferably two, in case
        the newer turns out to be corrupt. Callers therefore normally pass the index of the *older* retained
        snapshot, minus a margin for slow followers.

        Raises ``FatalNodeError`` if the disk is full or fails.
        """
        self._require_open_file()
        if self._has_unsynced_batch:
            # The unsynced batch may replace entries in a segment that is about to be removed. Sync first, so
            # that a crash can't lose the replacements.
            self.sync()
        self._term_tracker.finalize_through(index)
        return self.remove_segments_through(index)

    def remove_segments_through(self, index: Index) -> int:
        """Remove the oldest segments that hold no entries after ``index``, and return how many were removed.

        This neither syncs the log nor makes entries final, so it can be called from ``wait_for_space``, in
        the middle of an append. The pending batch may still replace entries up to ``index``, which recovery
        handles in ``RecoveredLog.try_append_or_replace``.
        """
        removed_count = 0
        while self._sealed_segments and self._can_remove_oldest_segment(index):
            path = self._sealed_segments.pop(0).path
            try:
                # Sync after each removal, so that a crash can't leave a gap between segments, which would
                # look like corruption. The file may have been lost already (``scrub.py`` detects that).
                with suppress(FileNotFoundError):
                    self._files.unlink(path)
                self._files.sync_directory(self._directory)
            except OSError as error:
                self.close()
                raise make_disk_failure_error(path, "removing a segment", error) from error
            removed_count += 1
        return removed_count

    def _can_remove_oldest_segment(self, index: Index) -> bool:
        """Return whether the oldest segment is known to end at or before ``index``."""
        next_segment = self._sealed_segments[1] if len(self._sealed_segments) > 1 else self._active_segment
        assert next_segment is not None
        oldest_segment_end = next_segment.preceding_position
        return oldest_segment_end is not None and oldest_segment_end.index <= index

    def close_cleanly(self) -> bool:
        """Close the log and record its exact end in the manifest, so that startup detects any change to it.

        Return False if the log is already closed, its files are gone, or the disk fails. Unless the end has
        been recorded by then, the next startup treats the shutdown as a crash.
        """
        try:
            if self._has_unsynced_batch:
                self.sync()
            file = self._require_open_file()
            # Don't write a manifest into a directory that was replaced (it isn't this node's) or emptied (it
            # must stay empty). If only the segment was replaced, do write the manifest, so that the next
            # startup can tell which data is missing.
            is_same_directory = self._files.file_id(self._directory) == self._directory_id
            if not is_same_directory or self._files.file_id(self._active_path) is None:
                return False
            self._write_manifest(is_open=False)
            file.resize(self._written_bytes)
        except FatalNodeError, OSError:
            return False
        finally:
            self.close()
        return True

    def close(self) -> None:
        """Close the log without syncing, so unsynced data may or may not survive. Idempotent."""
        file, self._file = self._file, None
        if file is not None:
            file.close()

    def _require_open_file(self) -> AppendFile:
        if self._file is None:
            raise FatalNodeError(f"{self._active_path}: the log is closed or has failed", EXIT_INTERNAL_ERROR)
        return self._file

    def _validate_and_track_writes(self, writes: Sequence[StorageWrite]) -> list[StorageWrite]:
        """Validate ``writes``, apply them to the term tracker, and return the writes to encode.

        Every entry must either follow an existing entry, or replace an entry that isn't final.

        A write's ``boundary`` is the last entry covered by an installed snapshot. If the log already contains
        that entry, the boundary is stripped from the write, because writing it would be unsafe. For example,
        take a log with entries 1-120 and a boundary at 100. Once the segment with entries 1-110 is removed,
        recovery wouldn't find entry 100, and would therefore discard entries 111-120.
        """
        validated: list[StorageWrite] = []
        tracker = self._term_tracker
        for write in writes:
            boundary = write.boundary
            has_boundary_entry = False
            if boundary is not None:
                has_boundary_entry = tracker.term_at(boundary.index) == boundary.term
                if not tracker.try_set_boundary(boundary):
                    raise self._make_invariant_error(f"a boundary at {boundary.index}@{boundary.term}")
            for entry in write.entries:
                # Fast path: nearly every entry extends the log within the same term.
                if entry.index == tracker.last_entry.index + 1 and entry.term == tracker.last_entry.term:
                    tracker.last_entry = entry
                elif not tracker.try_append_or_replace(entry):
                    raise self._make_invariant_error(f"entry {entry.index}")
            validated.append(replace(write, boundary=None) if has_boundary_entry else write)
        return validated

    def _make_invariant_error(self, description: str) -> FatalNodeError:
        return FatalNodeError(
            f"{self._active_path}: broken invariant: {description} would follow entry "
            f"{self._term_tracker.last_position.index}; no part of its batch was written",
            EXIT_INTERNAL_ERROR,
        )

    def _update_hard_state_and_build_batch(self, writes: Sequence[StorageWrite]) -> bytes:
        """Encode ``writes`` as one batch, and update the cached hard state. The result may be empty."""
        salt = self._salt
        records: list[bytes | tuple[bytes, ...]] = []
        for write in writes:
            if write.hard_state is not None:
                self._hard_state = write.hard_state
                records += self._encode_hard_state_records()
            if write.boundary is not None:
                records.append(encode_boundary_record(salt, write.boundary))
            records += [encode_entry_parts(salt, entry) for entry in write.entries]
        if not records:
            return b""
        return self._build_batch_from_records(
            [*records, *self._maybe_encode_hard_state_copy()], self._written_bytes
        )

    def _encode_hard_state_records(self) -> list[bytes]:
        """Encode the hard state (term and vote), followed by a LOST record if a repair is in progress.

        A LOST record says where the log ended before a repair dropped entries. It must follow every
        HARD_STATE record, or recovery would conclude that no entries are missing. Once the log has grown back
        to that point, this method clears ``_log_end_before_repair``.
        """
        records = [encode_hard_state_record(self._salt, self._hard_state)]
        if self._log_end_before_repair is not NOTHING_LOST:
            is_still_repairing = (
                LogEnd.from_entry(self._term_tracker.last_entry) < self._log_end_before_repair
            )
            if is_still_repairing:
                records.append(encode_lost_log_end_record(self._salt, self._log_end_before_repair))
            else:
                self._log_end_before_repair = NOTHING_LOST
        return records

    def _maybe_encode_hard_state_copy(self) -> list[bytes]:
        """Encode the copy of the hard state that ends each batch if ``repeats_hard_state`` is set."""
        if self._repeats_hard_state and self._hard_state is not NO_HARD_STATE:
            return self._encode_hard_state_records()
        return []

    @property
    def _salt(self) -> int:
        """The active segment's random checksum seed, which keeps client values from passing as records."""
        assert self._active_header is not None
        return self._active_header.salt

    def _build_batch_from_records(self, records: Sequence[bytes | tuple[bytes, ...]], offset: int) -> bytes:
        """Join ``records`` and a COMMIT record into a batch, consuming the next batch number.

        Each record is either bytes or a tuple of parts (``encode_entry_parts``). ``offset`` is the file
        offset at which the batch will be written.
        """
        parts: list[bytes] = []
        for record in records:
            parts += (record,) if isinstance(record, bytes) else record
        commit = CommitRecordPayload(self._next_batch_number, len(records), sparse_sectors=0)
        self._next_batch_number += 1
        batch = b"".join([*parts, encode_commit_record(self._salt, commit)])
        # Recovery takes an all-zero sector for one that a crash left unwritten. In the rare batch with
        # *sparse* sectors (at most one nonzero byte), the COMMIT record must therefore count them
        # (``scan.py``, rule 4). Re-encoding that record can't change the count, because its sector is never
        # sparse.
        if sparse_count := count_sparse_sectors(batch, offset):
            return b"".join(
                [*parts, encode_commit_record(self._salt, commit._replace(sparse_sectors=sparse_count))]
            )
        return batch

    def _append_batch(self, batch: bytes) -> None:
        """Write an encoded batch to the active segment, retrying while the disk is full."""
        file = self._require_open_file()
        while True:
            try:
                file.append(batch)
                break
            except OSError as error:
                if not self._wait_if_disk_full(error):
                    self.close()
                    raise make_disk_failure_error(self._active_path, "writing", error) from error
                file.rewind(self._written_bytes)
        self._written_bytes += len(batch)
        self._has_unsynced_batch = True

    def _wait_if_disk_full(self, error: OSError) -> bool:
        """Wait for space if ``error`` means that the disk is full, and return whether to retry."""
        return is_out_of_space(error) and self.wait_for_space()

    def _write_manifest(self, *, is_open: bool = True) -> None:
        """Write the manifest: where the written data ends, and upper bounds on the term and last entry.

        All appended data must already be durable. While the log is open, the upper bounds allow for future
        writes. With ``is_open=False``, they are exact.
        """
        header = self._active_header
        max_term = self._hard_state.current_term
        assert header is not None
        if is_open:
            max_term = Term(min(max_term + MANIFEST_TERM_HEADROOM, MAX_NUMBER))
            max_log_end = LogEnd(max_term, Index(MAX_NUMBER))
        else:
            max_log_end = max(LogEnd.from_entry(self._term_tracker.last_entry), self._log_end_before_repair)
        manifest = WalManifest(
            incarnation=self.incarnation,
            segment_number=header.number,
            segment_first_index=header.first_index,
            durable_bytes=self._written_bytes,
            is_open=is_open,
            max_term=max_term,
            max_log_end=max_log_end,
        )
        while True:
            try:
                write_manifest(self._files, self._directory, self._owner, manifest)
                break
            except OSError as error:
                # Retrying is safe even after a failed sync, because each attempt rewrites the whole file.
                if not self._wait_if_disk_full(error):
                    self.close()
                    raise make_disk_failure_error(
                        self._directory / MANIFEST_NAME, "writing", error
                    ) from error
        self._manifest_max_term = max_term

    def _needs_new_segment(self, needed_bytes: int) -> bool:
        """Return whether a batch of up to ``needed_bytes`` must go to a new segment."""
        if self._written_bytes + needed_bytes > self._file_capacity_bytes:
            return True
        return self._written_bytes >= self._segment_limit_bytes or self._path_to_rotate == self._active_path

    def _rotate_segment(self, needed_bytes: int) -> None:
        """Seal the active segment, and start a new segment with space for a batch of ``needed_bytes``."""
        assert self._active_header is not None
        try:
            # ``check_files_not_replaced`` ignores sealed segments, so run it one last time before sealing.
            with suppress(OSError):
                self.check_files_not_replaced()
        except FatalNodeError:
            # Record the log's exact end if possible, so that the next startup can tell which data is missing.
            self.close_cleanly()
            raise
        # Free the unused space, but keep a few trailing zeros so that the segment doesn't look truncated.
        with suppress(OSError):
            self._require_open_file().resize(self._written_bytes + ALIGNMENT_BYTES)
        self.close()
        self._create_segment(self._active_header.number + 1, needed_bytes)
        self.synced_path_and_offset = self._active_path, self._written_bytes

    def _create_segment(self, number: int, needed_bytes: int = 0) -> None:
        """Create a segment durably, and make it the active segment.

        Its first batch repeats the incarnation, hard state and log position, so that recovery can start from
        this segment once older segments are removed.
        """
        last_position = self._term_tracker.last_position
        salt = int.from_bytes(self._files.random_bytes(_SALT_BYTES), "little")
        self._active_header = SegmentHeader(
            self._owner, number, last_position.index + 1, self._next_batch_number, salt
        )
        self._active_path = self._directory / self._active_header.file_name
        records = [encode_boot_record(salt, self.incarnation)]
        if self._hard_state is not NO_HARD_STATE:
            records += self._encode_hard_state_records()
        if last_position.index:
            records.append(encode_position_record(salt, last_position))
        content = encode_segment_header(self._active_header) + self._build_batch_from_records(
            records, offset=FILE_HEADER_BYTES
        )
        self._write_segment_atomically(content, needed_bytes)
        self._write_manifest()
        # Seal the previous segment last: it must not become removable before the new segment exists.
        if self._active_segment is not None:
            self._sealed_segments.append(self._active_segment)
        self._active_segment = SegmentInfo(self._active_path, last_position)

    def _rewrite_last_segment(self, scanner: SegmentScanner) -> None:
        """Copy the last segment to a new file without its torn tail, and record the new incarnation."""
        self._active_header = scanner.header
        self._active_path = scanner.path
        valid_data = scanner.data[: scanner.valid_bytes]
        boot_records = [
            encode_boot_record(self._salt, self.incarnation),
            *self._maybe_encode_hard_state_copy(),
        ]
        boot_batch = self._build_batch_from_records(boot_records, offset=len(valid_data))
        try:
            self._write_segment_atomically(valid_data + boot_batch)
        except FatalNodeError as error:
            if not is_out_of_space(error):
                raise
            self._rewrite_last_segment_in_place(valid_data, scanner.torn_write_bytes, boot_batch)

    def _rewrite_last_segment_in_place(self, valid_data: bytes, torn_bytes: int, boot_batch: bytes) -> None:
        """Rewrite the last segment in place, as a fallback when the disk has no space for a copy.

        ``valid_data`` is written again, and the ``torn_bytes`` after it are zeroed. Then ``boot_batch``,
        which records the new incarnation, is appended to ``valid_data``.
        """
        try:
            if self._temp_path.name in self._files.list_directory(self._directory):
                self._files.unlink(self._temp_path)
            self._file = self._files.open_and_overwrite(self._active_path, valid_data + bytes(torn_bytes))
            self._file.rewind(len(valid_data))
            # The torn tail must be durably zeroed before it is truncated or overwritten with new data.
            self._file.sync()
            self._resize_to_full_capacity(len(valid_data) + len(boot_batch))
            self._file.sync()
            self._file.append(boot_batch)
            self._file.sync()
            # The previous process may have exited before this segment's directory entry was durable.
            self._files.sync_directory(self._directory)
            self._active_path_and_file_id = self._active_path, self._files.file_id(self._active_path)
        except OSError as error:
            self.close()
            raise make_disk_failure_error(self._active_path, "rewriting the last segment", error) from error
        self._written_bytes = len(valid_data) + len(boot_batch)

    def _write_segment_atomically(self, content: bytes, needed_bytes: int = 0) -> None:
        """Write ``content`` to ``_active_path`` atomically and durably, and keep it open for appending.

        The file gets space for a further batch of at least ``needed_bytes``.
        """
        temp_path = self._temp_path
        while True:
            try:
                free_bytes = self._files.disk_usage(self._directory).free_bytes
                preallocate_bytes = min(PREALLOCATE_BYTES, free_bytes // _PREALLOCATE_DIVISOR)
                self._file = self._files.create(temp_path, preallocate_bytes=preallocate_bytes)
                self._resize_to_full_capacity(len(content), needed_bytes)
                self._file.append(content)
                break
            except OSError as error:
                self.close()
                if not self._wait_if_disk_full(error):
                    raise make_disk_failure_error(temp_path, "writing a new segment", error) from error
        try:
            self._require_open_file().sync()
            self._files.rename(temp_path, self._active_path)
            self._active_path_and_file_id = self._active_path, self._files.file_id(self._active_path)
            self._files.sync_directory(self._directory)
        except OSError as error:
            self.close()
            raise make_disk_failure_error(temp_path, "writing a new segment", error) from error
        self._written_bytes = len(content)

    def _resize_to_full_capacity(self, content_bytes: int, needed_bytes: int = 0) -> None:
        """Give the file its full size, enough for its content plus a batch of ``needed_bytes``."""
        self._file_capacity_bytes = (
            max(self._segment_limit_bytes, content_bytes + needed_bytes) + _SPARE_BYTES
        )
        self._require_open_file().resize(self._file_capacity_bytes)

    @property
    def _temp_path(self) -> Path:
        return self._active_path.with_name(self._active_path.name + TEMPORARY_SUFFIX)


def batch_size_upper_bound(writes: Sequence[StorageWrite]) -> int:
    """Return an upper bound on the size of a batch of ``writes``, including its trailing zeros."""
    sizes = [len(entry.data) for write in writes for entry in write.entries]
    return sum(sizes) + _ENTRY_OVERHEAD_BYTES * len(sizes) + _WRITE_OVERHEAD_BYTES * (len(writes) + 1)
