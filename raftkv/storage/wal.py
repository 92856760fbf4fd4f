"""The write-ahead log: continues after a recovery, appends batches to the last segment, and creates segments.

- One ``append`` writes one batch: records and a COMMIT record. One ``sync`` makes it durable.
- The first failure is final. A failed fsync is never repeated; only a restart can continue.
- A start copies the last segment to a new file before anything depends on it. After a failed fsync, the page
  cache may have data that the disk doesn't have (ATC'20). That also drops a torn tail.
- A full disk is not a failure: an incomplete append is undone, and repeated when there is space
  (``wait_for_space``). A start on a full disk overwrites the last segment with the same data.
- Segments are created and removed in order. A new one is created only when all earlier data is durable.
- With ``repeats_state``, each batch ends with the term and vote, so that a repair finds them after any damage
  (``repair.py``).
- By the manifest, a start can tell whether the log has lost its end (``manifest.py``). For that, the last
  segment has its full size from the beginning, and a batch that doesn't fit goes to a new segment.
- Appends to a file that was deleted or replaced succeed, and are lost. Only ``check_files_not_replaced`` notices that.

It doesn't know threads or clocks: ``disk.WalWriterThread`` calls it from its thread, and the simulator directly.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from raftkv.consensus.types import MAX_NUMBER, NOTHING_LOST, Index, LogEnd, StorageWrite, Term
from raftkv.errors import FatalNodeError
from raftkv.storage.files import AppendFile, FileSystem, is_out_of_space
from raftkv.storage.identity import replace_member_advice
from raftkv.storage.manifest import MANIFEST_NAME, Manifest, write_manifest
from raftkv.storage.record import (
    ALIGNMENT_BYTES,
    CommitPayload,
    count_sparse_sectors,
    encode_boot_record,
    encode_boundary,
    encode_commit,
    encode_entry,
    encode_hard_state,
    encode_lost_log_end,
    encode_position,
)
from raftkv.storage.recovery import NO_HARD_STATE, SegmentInfo, WalRecovery
from raftkv.storage.scan import SegmentScan
from raftkv.storage.segment import (
    EXIT_CORRUPT,
    EXIT_INVARIANT,
    HEADER_BYTES,
    TEMPORARY_SUFFIX,
    FileOwner,
    SegmentHeader,
    disk_failure_error,
    encode_header,
    temporary_segment_names,
)

SEGMENT_BYTES = 16 << 20
PREALLOCATE_BYTES = 1 << 20
# At most 1/16 of the free space is allocated in advance.
_PREALLOCATE_SHARE = 16
# A segment takes at most 1/32 of the disk, because the last segment can't be removed.
_SEGMENT_SHARE = 32
_MIN_SEGMENT_BYTES = 4096
# A file is this much larger than a full segment, to leave room for the batch that fills it.
_SPARE_BYTES = 4096
# An entry needs at most this much besides its data.
_ENTRY_OVERHEAD_BYTES = 80
# A write's other records need at most this much, and so do the end of a batch and the zeros after it.
_WRITE_OVERHEAD_BYTES = 256

# The manifest allows this many further terms, so that elections don't have to write it.
TERMS_AHEAD = 100


class Wal:
    """An open log. Not thread-safe: one thread at a time."""

    def __init__(
        self, files: FileSystem, directory: Path, owner: FileOwner, segment_bytes: int, recovery: WalRecovery
    ) -> None:
        self._files = files
        self._directory = directory
        self._directory_id = files.file_id(directory)
        self._owner = owner
        self._segment_bytes = segment_bytes
        # The number of starts of this node, including this start.
        self.incarnation = recovery.incarnation + 1
        self._hard_state = recovery.log.hard_state
        self._summary = recovery.log.summary
        self._lost_end = recovery.log.lost_end
        self._repeats_state = False
        # The highest term that the manifest allows.
        self._max_term = Term(0)
        # This is the size of the last segment's file.
        self._file_bytes = 0
        # All segments but the last.
        self._sealed_segments = recovery.segments.copy()
        self._active_segment = self._sealed_segments.pop() if self._sealed_segments else None
        self._next_batch = recovery.last_scan.next_batch if recovery.last_scan else 1
        self._path = directory
        self._header: SegmentHeader | None = None
        # This is None if the log is closed or has failed.
        self._file: AppendFile | None = None
        self._size_bytes = 0
        # The last segment, and its file id. Any thread may read this.
        self._open_file_identity = directory, self._directory_id
        # Whether data was appended, but not synced yet.
        self._is_dirty = False
        # Nothing more is appended to this segment.
        self._retired_path: Path | None = None
        # The last segment, and how many of its bytes are synced. Any thread may read this.
        self.durable_position = directory, 0
        # This is called when the disk is full, and returns whether to retry.
        self.wait_for_space: Callable[[], bool] = lambda: False

    @staticmethod
    def resume(
        files: FileSystem,
        directory: Path,
        owner: FileOwner,
        recovery: WalRecovery,
        segment_bytes: int,
        *,
        repeats_state: bool = False,
        first_segment: int = 1,
    ) -> Wal:
        """Continue from the result of ``recover``. The caller must have locked ``directory``.

        On return, everything in ``recovery`` and this start itself are durable. ``first_segment`` is the
        number of the segment that is created if ``recovery`` has none. Raises ``FatalNodeError`` (73 or 74) if
        the disk fails.
        """
        try:
            share_bytes = files.disk_usage(directory).total_bytes // _SEGMENT_SHARE
            segment_bytes = min(segment_bytes, max(_MIN_SEGMENT_BYTES, share_bytes))
            wal = Wal(files, directory, owner, segment_bytes, recovery)
            # Only now, when everything has been found intact: a refused start must change nothing.
            for name in temporary_segment_names(files.list_directory(directory)):
                files.unlink(directory / name)
        except OSError as error:
            raise disk_failure_error(directory, "removing a temporary file", error) from error
        wal._repeats_state = repeats_state
        if recovery.last_scan is None:
            wal._create_segment(first_segment)
        else:
            wal._rewrite_last_segment(recovery.last_scan)
            wal._write_manifest()
        wal.durable_position = wal._path, wal._size_bytes
        return wal

    @property
    def path(self) -> Path:
        """The path of the current segment."""
        return self._path

    def retire_segment(self, path: Path) -> None:
        """If ``path`` is the current segment, the next ``append`` begins a new one, even if it has nothing to
        write. Any thread may call this.
        """
        self._retired_path = path

    def check_files_not_replaced(self) -> None:
        """Raises ``FatalNodeError`` (65) if the directory or the last segment was deleted, moved or replaced, and
        ``OSError`` if that is unknown. Any thread may call this.
        """
        opened = self._open_file_identity
        path, file_id = opened
        if self._files.file_id(self._directory) != self._directory_id:
            raise self._file_lost_error(self._directory, "the data directory")
        # Meanwhile, the log's thread may have begun a new segment, and removed this one.
        if self._files.file_id(path) != file_id and self._open_file_identity is opened:
            raise self._file_lost_error(path, "the current log file")

    def _file_lost_error(self, path: Path, what: str) -> FatalNodeError:
        return FatalNodeError(
            f"{path}: {what} was deleted, moved or replaced while the node ran. The node stops, and may "
            "have lost writes that it has acknowledged. If it was moved, move it back. If not, it is lost. "
            f"{replace_member_advice(self._owner.node_id)}. If this is the only member, restore a backup instead",
            EXIT_CORRUPT,
        )

    def commit(self, writes: Sequence[StorageWrite]) -> None:
        """Make ``writes`` durable in one batch, in order. Raises like ``append`` and ``sync``."""
        if self.append(writes):
            self.sync()

    def append(self, writes: Sequence[StorageWrite]) -> int:
        """Write ``writes`` as one batch. Returns its size in bytes, or 0 if there was nothing to write.

        NB: nothing is durable before ``sync``. Raises ``FatalNodeError``: 70 for entries that leave a gap or
        replace final ones (then nothing of the batch is written), 73 or 74 if the disk fails, and 65 as
        ``check_files_not_replaced``. All are final.
        """
        self._require_open_file()
        try:
            if self._is_dirty:
                # A torn batch before a complete batch would look like damage (scan.py, rule 1).
                self.sync()
            room_bytes = max_batch_bytes(writes)
            if self._needs_new_segment(room_bytes):
                self._rotate_segment(room_bytes)
            batch = self._encode_writes(self._validate_writes(writes))
            if self._hard_state.current_term > self._max_term:
                self._write_manifest()
        except BaseException:
            self.close()
            raise
        if batch:
            self._append_batch(batch)
        return len(batch)

    def sync(self) -> None:
        """Make everything that was appended durable. Raises ``FatalNodeError`` (73, 74), which is final."""
        file = self._require_open_file()
        try:
            file.sync()
        except OSError as error:
            self.close()
            raise disk_failure_error(self._path, "fdatasync", error) from error
        self._is_dirty = False
        self.durable_position = self._path, self._size_bytes

    def drop_before(self, index: Index) -> int:
        """Remove the oldest segments that only have entries up to ``index``. Returns how many.

        Entries up to ``index`` are final from now on. NB: a snapshot that covers them must be durable, and so
        must an older one in case the newest is damaged. So pass the position of the *older* kept snapshot,
        minus a margin for slow followers. Raises ``FatalNodeError`` (73, 74), which is final.
        """
        self._require_open_file()
        if self._is_dirty:
            # Without this sync, entries that replace those of a removed segment could get lost.
            self.sync()
        self._summary.finalize_through(index)
        return self.remove_before(index)

    def remove_before(self, index: Index) -> int:
        """Like ``drop_before``, for ``wait_for_space``: the batch that is being appended isn't written yet,
        and may replace entries up to ``index``. Recovery handles that case (``RecoveredLog.append_or_replace``).
        """
        dropped = 0
        while self._sealed_segments and self._can_remove_oldest_segment(index):
            path = self._sealed_segments.pop(0).path
            try:
                # Each removal is synced separately, because a missing segment in the middle would be damage.
                # The file may already be missing, if scrubbing has found it so.
                with suppress(FileNotFoundError):
                    self._files.unlink(path)
                self._files.sync_directory(self._directory)
            except OSError as error:
                self.close()
                raise disk_failure_error(path, "removing a segment", error) from error
            dropped += 1
        return dropped

    def _can_remove_oldest_segment(self, index: Index) -> bool:
        following = self._sealed_segments[1] if len(self._sealed_segments) > 1 else self._active_segment
        assert following is not None
        position = following.position
        return position is not None and position.index <= index

    def close_cleanly(self) -> bool:
        """Close the log in an orderly way, so that the next start notices any change of its end. Returns
        False if the log is closed already or gone, or the disk fails: then the stop counts as a crash.
        """
        try:
            if self._is_dirty:
                self.sync()
            file = self._require_open_file()
            # Another directory isn't this node's, and an emptied one must stay empty. But if only the segment
            # was replaced, the manifest tells the next start what that file lacks.
            is_own_directory = self._files.file_id(self._directory) == self._directory_id
            if not is_own_directory or self._files.file_id(self._path) is None:
                return False
            self._write_manifest(is_open=False)
            file.resize(self._size_bytes)
        except (FatalNodeError, OSError):
            return False
        finally:
            self.close()
        return True

    def close(self) -> None:
        """Closes the file. Data that wasn't synced may or may not survive. Can be called repeatedly."""
        file, self._file = self._file, None
        if file is not None:
            file.close()

    def _require_open_file(self) -> AppendFile:
        if self._file is None:
            raise FatalNodeError(f"{self._path}: the log is closed or has failed", EXIT_INVARIANT)
        return self._file

    def _validate_writes(self, writes: Sequence[StorageWrite]) -> list[StorageWrite]:
        """Check ``writes``, and return what must be written. Every entry must follow an existing entry, or
        replace an entry that isn't final.

        A boundary at an existing entry removes nothing and isn't written. Once the segment with that entry is
        removed, recovery couldn't distinguish it from one that starts a new log.
        """
        checked: list[StorageWrite] = []
        summary = self._summary
        for write in writes:
            boundary = write.boundary
            was_there = False
            if boundary is not None:
                was_there = summary.term_at(boundary.index) == boundary.term
                if not summary.set_boundary(boundary):
                    raise self._invariant_error(f"a boundary at {boundary.index}@{boundary.term}")
            for entry in write.entries:
                # This is a fast path for nearly all entries.
                if entry.index == summary.tail.index + 1 and entry.term == summary.tail.term:
                    summary.tail = entry
                elif not summary.append_or_replace(entry):
                    raise self._invariant_error(f"entry {entry.index}")
            checked.append(replace(write, boundary=None) if was_there else write)
        return checked

    def _invariant_error(self, what: str) -> FatalNodeError:
        return FatalNodeError(
            f"{self._path}: broken invariant: {what} would follow entry {self._summary.last_position.index}; "
            "nothing of its batch was written",
            EXIT_INVARIANT,
        )

    def _encode_writes(self, writes: Sequence[StorageWrite]) -> bytes:
        salt = self._salt
        records: list[bytes | tuple[bytes, ...]] = []
        for write in writes:
            if write.hard_state is not None:
                self._hard_state = write.hard_state
                records += self._encode_state()
            if write.boundary is not None:
                records.append(encode_boundary(salt, write.boundary))
            records += [encode_entry(salt, entry) for entry in write.entries]
        return (
            self._encode_batch([*records, *self._encode_repeated_state()], self._size_bytes)
            if records
            else b""
        )

    def _encode_state(self) -> list[bytes]:
        """Encodes the hard state.

        NB: a reader of the hard state must also learn of a repair that this batch doesn't end. So a LOST
        record follows until the log has caught up.
        """
        records = [encode_hard_state(self._salt, self._hard_state)]
        if self._lost_end is not NOTHING_LOST:
            if LogEnd.from_entry(self._summary.tail) < self._lost_end:
                records.append(encode_lost_log_end(self._salt, self._lost_end))
            else:
                self._lost_end = NOTHING_LOST
        return records

    def _encode_repeated_state(self) -> list[bytes]:
        return self._encode_state() if self._repeats_state and self._hard_state is not NO_HARD_STATE else []

    @property
    def _salt(self) -> int:
        assert self._header is not None
        return self._header.salt

    def _encode_batch(self, records: Sequence[bytes | tuple[bytes, ...]], offset: int) -> bytes:
        """Encodes ``records`` and their COMMIT record for position ``offset``.

        Takes the next batch number.
        """
        pieces = [piece for each in records for piece in ((each,) if isinstance(each, bytes) else each)]
        commit = CommitPayload(self._next_batch, len(records), sparse_sectors=0)
        self._next_batch += 1
        batch = b"".join([*pieces, encode_commit(self._salt, commit)])
        # A COMMIT record is never in a sparse sector, so encoding it again doesn't change the count.
        if sparse := count_sparse_sectors(batch, offset):
            return b"".join([*pieces, encode_commit(self._salt, commit._replace(sparse_sectors=sparse))])
        return batch

    def _append_batch(self, batch: bytes) -> None:
        file = self._require_open_file()
        while True:
            try:
                file.append(batch)
                break
            except OSError as error:
                if not self._wait_if_disk_full(error):
                    self.close()
                    raise disk_failure_error(self._path, "writing", error) from error
                file.rewind(self._size_bytes)
        self._size_bytes += len(batch)
        self._is_dirty = True

    def _wait_if_disk_full(self, error: OSError) -> bool:
        return is_out_of_space(error) and self.wait_for_space()

    def _write_manifest(self, *, is_open: bool = True) -> None:
        """Record how far the log goes, all of which must be durable, and how far it may go."""
        header = self._header
        term = self._hard_state.current_term
        assert header is not None
        if is_open:
            term = Term(min(term + TERMS_AHEAD, MAX_NUMBER))
            end = LogEnd(term, Index(MAX_NUMBER))
        else:
            end = max(LogEnd.from_entry(self._summary.tail), self._lost_end)
        manifest = Manifest(
            self.incarnation, header.number, header.first_index, self._size_bytes, is_open, term, end
        )
        while True:
            try:
                write_manifest(self._files, self._directory, self._owner, manifest)
                break
            except OSError as error:
                # Each attempt writes the whole file again, so it doesn't rely on a sync that has failed.
                if not self._wait_if_disk_full(error):
                    self.close()
                    raise disk_failure_error(self._directory / MANIFEST_NAME, "writing", error) from error
        self._max_term = term

    def _needs_new_segment(self, room_bytes: int) -> bool:
        """Whether a batch that needs ``room_bytes`` must go to a new segment."""
        if self._size_bytes + room_bytes > self._file_bytes:
            return True
        return self._size_bytes >= self._segment_bytes or self._retired_path == self._path

    def _rotate_segment(self, room_bytes: int) -> None:
        assert self._header is not None
        try:
            # Once there is a new segment, no check would notice the loss of this one.
            with suppress(OSError):
                self.check_files_not_replaced()
        except FatalNodeError:
            self.close_cleanly()
            raise
        # Free the unused space. Without any zeros at its end, the segment would look shortened.
        with suppress(OSError):
            self._require_open_file().resize(self._size_bytes + ALIGNMENT_BYTES)
        self.close()
        self._create_segment(self._header.number + 1, room_bytes)
        self.durable_position = self._path, self._size_bytes

    def _create_segment(self, number: int, room_bytes: int = 0) -> None:
        """Create a segment with its first batch, which has what recovery needs if older ones are removed."""
        last = self._summary.last_position
        salt = int.from_bytes(self._files.random_bytes(4), "little")
        self._header = SegmentHeader(self._owner, number, last.index + 1, self._next_batch, salt)
        self._path = self._directory / self._header.name
        records = [encode_boot_record(salt, self.incarnation)]
        if self._hard_state is not NO_HARD_STATE:
            records += self._encode_state()
        if last.index:
            records.append(encode_position(salt, last))
        self._write_segment_atomically(
            encode_header(self._header) + self._encode_batch(records, HEADER_BYTES), room_bytes
        )
        self._write_manifest()
        # NB: the previous segment becomes removable only now, when the new segment exists.
        if self._active_segment is not None:
            self._sealed_segments.append(self._active_segment)
        self._active_segment = SegmentInfo(self._path, last)

    def _rewrite_last_segment(self, last: SegmentScan) -> None:
        """Write the last segment to a new file, without its torn tail, and add this start's incarnation."""
        self._header = last.header
        self._path = last.path
        valid = last.data[: last.valid_bytes]
        boot = self._encode_batch(
            [encode_boot_record(self._salt, self.incarnation), *self._encode_repeated_state()], len(valid)
        )
        try:
            self._write_segment_atomically(valid + boot)
        except FatalNodeError as error:
            if not is_out_of_space(error):
                raise
            self._rewrite_in_place(valid, last.torn_bytes, boot)

    def _rewrite_in_place(self, valid: bytes, torn_bytes: int, boot: bytes) -> None:
        """Like ``_write_segment_atomically``, if there is no space for a second file."""
        try:
            if self._temp_path.name in self._files.list_directory(self._directory):
                self._files.unlink(self._temp_path)
            self._file = self._files.rewrite(self._path, valid + bytes(torn_bytes))
            self._file.rewind(len(valid))
            # NB: the torn tail must be durably gone before it is cut or overwritten.
            self._file.sync()
            self._extend_file(len(valid) + len(boot))
            self._file.sync()
            self._file.append(boot)
            self._file.sync()
            # The previous process may have ended before the name of this segment was durable.
            self._files.sync_directory(self._directory)
            self._open_file_identity = self._path, self._files.file_id(self._path)
        except OSError as error:
            self.close()
            raise disk_failure_error(self._path, "writing the last segment again", error) from error
        self._size_bytes = len(valid) + len(boot)

    def _write_segment_atomically(self, content: bytes, room_bytes: int = 0) -> None:
        """Atomically and durably replace the file at ``_path`` by ``content``, and open it for appending."""
        temporary = self._temp_path
        while True:
            try:
                free_bytes = self._files.disk_usage(self._directory).free_bytes
                ahead_bytes = min(PREALLOCATE_BYTES, free_bytes // _PREALLOCATE_SHARE)
                self._file = self._files.create(temporary, ahead_bytes=ahead_bytes)
                self._extend_file(len(content), room_bytes)
                self._file.append(content)
                break
            except OSError as error:
                self.close()
                if not self._wait_if_disk_full(error):
                    raise disk_failure_error(temporary, "writing a new segment", error) from error
        try:
            self._require_open_file().sync()
            self._files.rename(temporary, self._path)
            self._open_file_identity = self._path, self._files.file_id(self._path)
            self._files.sync_directory(self._directory)
        except OSError as error:
            self.close()
            raise disk_failure_error(temporary, "writing a new segment", error) from error
        self._size_bytes = len(content)

    def _extend_file(self, size_bytes: int, room_bytes: int = 0) -> None:
        """Give the open file its final size: enough for ``size_bytes``, and a batch of ``room_bytes``."""
        self._file_bytes = max(self._segment_bytes, size_bytes + room_bytes) + _SPARE_BYTES
        self._require_open_file().resize(self._file_bytes)

    @property
    def _temp_path(self) -> Path:
        return self._path.with_name(self._path.name + TEMPORARY_SUFFIX)


def max_batch_bytes(writes: Sequence[StorageWrite]) -> int:
    """An upper limit of the bytes that ``writes`` need as a batch, with the zeros that must follow it."""
    sizes = [len(entry.data) for write in writes for entry in write.entries]
    return sum(sizes) + _ENTRY_OVERHEAD_BYTES * len(sizes) + _WRITE_OVERHEAD_BYTES * (len(writes) + 1)
