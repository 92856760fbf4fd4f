"""Reading the batches of a write-ahead log file (*segment*), and telling torn writes from corruption.

A batch is a group of records followed by a COMMIT record. Each batch is synced before it is acknowledged, and
before the next batch is written. An invalid batch therefore has one of two causes:

- It is *torn*: the power failed while it was being written. It was never acknowledged, so it is dropped.
- It is *corrupt*: it was written completely, and changed later. It must not be dropped, because a majority
  may rely on it.

A disk sector is written atomically, and reads as zeros if it was never written. To make that unambiguous,
payloads are *masked*: XORed with a byte that removes long runs of zeros (``record.py``).

Only the last batch of the last segment can be torn. Such a batch is classified by its first invalid record:

1. If an intact COMMIT record of a later batch follows, the batch is corrupt.
2. If the file ends within the record, or without a COMMIT record, the batch is torn.
3. If the record's header is invalid, look at the one sector that holds the header. If the batch's part of
   that sector is all zeros, it was never written and the batch is torn. Otherwise the batch is corrupt.
4. If the record's payload is invalid, the batch is torn if one of the record's sectors is all zeros, and
   otherwise corrupt. However, a value may be crafted to defeat masking. The COMMIT record therefore counts
   the *sparse* sectors (at most one nonzero byte) that the batch was written with. If that record is intact,
   the batch is torn only if it now has more all-zero sectors than that count.

For example, the last batch has a record at bytes 1024-2559 whose payload fails its checksum. If the sector at
1536-2047 is all zeros, that sector never reached the disk, and the batch is torn. If all three sectors hold
data, the record changed after it was written, and the batch is corrupt.

Space is preallocated (``files.py``), so a segment may end in zeros. This module is read-only and sees a
single file. Truncation of the log is detected afterwards, by ``manifest.py``.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from raftkv.storage.record import (
    ALIGNMENT_BYTES,
    SECTOR_BYTES,
    BadRecordError,
    CommitRecordPayload,
    RecordDefect,
    RecordType,
    UnknownFormatError,
    WalRecord,
    count_zero_sectors,
    decode_commit_record,
    find_commit_records,
    read_record,
)
from raftkv.storage.segment import (
    FILE_HEADER_BYTES,
    SegmentHeader,
    make_corruption_error,
    make_newer_format_error,
)

# The defects that mean that the file ends before the batch does.
_TRUNCATION_DEFECTS = (RecordDefect.NO_COMMIT, RecordDefect.HEADER_TRUNCATED, RecordDefect.PAYLOAD_TRUNCATED)

_ZERO_BLOCK = bytes(64 << 10)


class RecordBatch(NamedTuple):
    """A complete batch. ``records`` doesn't include the COMMIT record."""

    number: int
    records: list[WalRecord]
    commit_record: WalRecord


class SegmentScanner:
    """Reads a segment in a single pass. ``read_batches`` advances it, and records where and why it stops."""

    def __init__(self, path: Path, data: bytes, header: SegmentHeader, *, is_last: bool) -> None:
        self.path = path
        self.data = data
        self.header = header
        # Whether this is the log's last segment. If not, every invalid batch counts as corrupt.
        self.is_last = is_last
        # The end offset of the last complete batch read so far.
        self.valid_bytes = FILE_HEADER_BYTES
        # The number that the next batch must have. Batches are numbered consecutively.
        self.next_batch_number = header.first_batch_number
        # The defect in the torn batch after ``valid_bytes``, or None if there is no torn batch.
        self.torn_write_error: BadRecordError | None = None

    @property
    def torn_write_bytes(self) -> int:
        """The size of the torn batch, excluding any unused space after it; 0 if there is no torn batch."""
        if not self.torn_write_error:
            return 0
        used_data = self.data if self.ends_without_padding else self.data.rstrip(b"\0")
        return len(used_data) - self.valid_bytes

    @property
    def ends_without_padding(self) -> bool:
        """Whether the file ends within a batch or right after one, instead of with unused space."""
        if self.torn_write_error:
            return self.torn_write_error.defect in _TRUNCATION_DEFECTS
        # Records are aligned, so less than one alignment unit doesn't count as unused space.
        return len(self.data) - self.valid_bytes < ALIGNMENT_BYTES

    def read_batches(self) -> Iterator[RecordBatch]:
        """Yield the complete batches in order, up to any torn batch. Raises ``FatalNodeError`` if corrupt."""
        data = self.data
        salt = self.header.salt
        size = len(self.data)
        # Every segment has a first batch, so try to read it even if the file ends after the header.
        while self.valid_bytes < size or self.next_batch_number == self.header.first_batch_number:
            records: list[WalRecord] = []
            offset = self.valid_bytes
            try:
                while (record := read_record(data, offset, salt)).type != RecordType.COMMIT:
                    records.append(record)
                    offset = record.end
            except BadRecordError as error:
                if self._is_clean_end(error):
                    return
                if not self._is_torn_write(error):
                    raise make_corruption_error(self.path, error.offset, error.defect.value) from None
                self.torn_write_error = error
                return
            self._check_commit_record(record, len(records))
            yield RecordBatch(self.next_batch_number, records, record)
            self.valid_bytes = record.end
            self.next_batch_number += 1

    def _check_commit_record(self, record: WalRecord, record_count: int) -> None:
        try:
            commit = decode_commit_record(record)
        except UnknownFormatError as error:
            raise make_newer_format_error(self.path, record.offset, str(error)) from None
        if commit.batch_number != self.next_batch_number:
            problem = f"batch {self.next_batch_number} expected, found {commit.batch_number}"
            raise make_corruption_error(self.path, record.offset, problem)
        if commit.record_count != record_count:
            problem = f"a batch has {record_count} records, but its commit record says {commit.record_count}"
            raise make_corruption_error(self.path, record.offset, problem)

    def _is_clean_end(self, error: BadRecordError) -> bool:
        """Return whether only zeros follow the last complete batch."""
        is_at_batch_start = error.offset == self.valid_bytes
        has_complete_batch = self.next_batch_number != self.header.first_batch_number
        if not (is_at_batch_start and has_complete_batch):
            return False
        # Comparing blocks is much faster than counting the zeros, of which there may be 16 MiB.
        data = self.data
        offsets = range(error.offset, len(data), len(_ZERO_BLOCK))
        return all(data.startswith(_ZERO_BLOCK[: len(data) - offset], offset) for offset in offsets)

    def _is_torn_write(self, error: BadRecordError) -> bool:
        """Return whether ``error`` is due to a torn write, by the rules in the module docstring.

        Raises ``FatalNodeError`` if a later batch proves corruption (rule 1).
        """
        batch_start = self.valid_bytes
        batch_number = self.next_batch_number
        # A segment's first batch can't be torn, because it is synced before the file gets its final name.
        if not self.is_last or batch_number == self.header.first_batch_number:
            return False
        # This batch's COMMIT record and its decoded payload, if that record is intact.
        batch_commit: tuple[WalRecord, CommitRecordPayload] | None = None
        # Rule 1: a later batch was committed.
        for record, commit in find_commit_records(self.data, error.offset, self.header.salt):
            if commit.batch_number > batch_number:
                evidence = f"batch {commit.batch_number} was committed later, at byte {record.offset}"
                raise make_corruption_error(self.path, error.offset, f"{error.defect.value}, but {evidence}")
            if commit.batch_number == batch_number:
                batch_commit = record, commit
            # Ignore the COMMIT record of an earlier batch: it is part of a client value that contains a copy
            # of this segment.

        # Rule 2: the file ends early.
        if error.defect in _TRUNCATION_DEFECTS:
            return True
        # Rule 3: invalid header.
        if error.defect is RecordDefect.HEADER_CORRUPT:
            return self._is_sector_zeroed(error.offset, batch_start)
        # Rule 4: invalid payload. Take an offset in each of the record's sectors. Stepping from the record's
        # start can miss its last sector, so add its last byte.
        sample_offsets = [*range(error.offset, error.end, SECTOR_BYTES), error.end - 1]
        if not any(self._is_sector_zeroed(offset, batch_start) for offset in sample_offsets):
            return False
        if batch_commit is None:
            return True
        record, commit = batch_commit
        zero_sector_count = count_zero_sectors(self.data, batch_start, record.end)
        return zero_sector_count > commit.sparse_sectors

    def _is_sector_zeroed(self, offset: int, batch_start: int) -> bool:
        """Return whether the sector containing ``offset`` is all zeros, ignoring bytes before the batch."""
        sector_start = offset - offset % SECTOR_BYTES
        return not any(self.data[max(sector_start, batch_start) : sector_start + SECTOR_BYTES])
