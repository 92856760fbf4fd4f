"""Reads the batches of a segment, and decides whether a bad end is *torn* or *damaged*.

A batch, some records and a COMMIT record, is durable before it is acknowledged and before the next one is
written. An incomplete batch was never acknowledged, because the power failed while it was written: it is
*torn*, and dropped. Or it was complete and became bad later: it is *damaged*, and must not be dropped,
because a majority may rely on it. Only the last batch of the last segment can be torn. Its first bad record
decides:

1. There is an intact COMMIT of a later batch after it: damaged.
2. It is cut by the end of the file, or the file ends without a COMMIT: torn.
3. Its header is bad. A header is within one sector, and sectors are written completely or not at all. If the
   batch's part of that sector reads as zeros, it was never written: torn, else damaged.
4. Its payload is bad. If one of its sectors reads as zeros, which masked payloads never do (record.py), it is
   torn, else damaged. A value may have been made to defeat the mask. So if the batch's COMMIT is intact, it
   is torn only if more sectors are zeros now than had at most one nonzero byte when it was written.

Space is allocated before it is used (files.py), so a segment may end with zeros. This module only reads, and
sees one file: whether the log has lost its end is decided afterwards (manifest.py).
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from raftkv.storage.record import (
    ALIGNMENT_BYTES,
    SECTOR_BYTES,
    BadRecordError,
    CommitPayload,
    RecordDefect,
    RecordType,
    UnknownFormatError,
    WalRecord,
    count_zero_sectors,
    decode_commit,
    find_commits,
    read_record,
)
from raftkv.storage.segment import HEADER_BYTES, SegmentHeader, corruption_error, newer_format_error

_TRUNCATIONS = (RecordDefect.NO_COMMIT, RecordDefect.HEADER_TRUNCATED, RecordDefect.PAYLOAD_TRUNCATED)


class RecordBatch(NamedTuple):
    """A complete batch. ``records`` doesn't include the COMMIT record."""

    number: int
    records: list[WalRecord]
    commit: WalRecord


class SegmentScan:
    """One pass over a segment. Iterate over ``batches`` first; ``valid_bytes`` and ``torn_write_error`` are set then."""

    def __init__(self, path: Path, data: bytes, header: SegmentHeader, *, is_last: bool) -> None:
        self.path = path
        self.data = data
        self.header = header
        self.is_last = is_last
        # The end of the last complete batch so far.
        self.valid_bytes = HEADER_BYTES
        self.next_batch = header.first_batch
        # The reason why the bytes after ``valid_bytes`` are dropped, if they are.
        self.torn_write_error: BadRecordError | None = None

    @property
    def torn_bytes(self) -> int:
        if not self.torn_write_error:
            return 0
        return len(self.data if self.lacks_trailing_zeros else self.data.rstrip(b"\0")) - self.valid_bytes

    @property
    def lacks_trailing_zeros(self) -> bool:
        """Whether the file ends within a batch or right after one, instead of with unused space."""
        if self.torn_write_error:
            return self.torn_write_error.problem in _TRUNCATIONS
        return len(self.data) - self.valid_bytes < ALIGNMENT_BYTES

    def batches(self) -> Iterator[RecordBatch]:
        """The complete batches in order. Raises ``FatalNodeError`` for damage, and stops at a torn batch."""
        data = self.data
        salt = self.header.salt
        size = len(self.data)
        while self.valid_bytes < size or self.next_batch == self.header.first_batch:
            records: list[WalRecord] = []
            offset = self.valid_bytes
            try:
                while (record := read_record(data, offset, salt)).type != RecordType.COMMIT:
                    records.append(record)
                    offset = record.end
            except BadRecordError as bad:
                if self._is_clean_end(bad):
                    return
                if not self._is_torn_write(bad):
                    raise corruption_error(self.path, bad.offset, bad.problem.value) from None
                self.torn_write_error = bad
                return
            self._check_commit(record, len(records))
            yield RecordBatch(self.next_batch, records, record)
            self.valid_bytes = record.end
            self.next_batch += 1

    def _check_commit(self, record: WalRecord, records: int) -> None:
        try:
            commit = decode_commit(record)
        except UnknownFormatError as unknown:
            raise newer_format_error(self.path, record.offset, str(unknown)) from None
        if commit.batch != self.next_batch:
            what = f"batch {self.next_batch} expected, found {commit.batch}"
            raise corruption_error(self.path, record.offset, what)
        if commit.records != records:
            what = f"a batch has {records} records, but its commit record says {commit.records}"
            raise corruption_error(self.path, record.offset, what)

    def _is_clean_end(self, bad: BadRecordError) -> bool:
        """Whether there are only zeros after the last complete batch."""
        return (
            bad.offset == self.valid_bytes
            and self.next_batch != self.header.first_batch
            and self.data.count(b"\0", bad.offset) == len(self.data) - bad.offset
        )

    def _is_torn_write(self, bad: BadRecordError) -> bool:
        """Applies the rules in the module's docstring.

        Raises ``FatalNodeError`` if a later batch proves damage.
        """
        start = self.valid_bytes
        batch = self.next_batch
        if not self.is_last or batch == self.header.first_batch:
            return False
        own: tuple[WalRecord, CommitPayload] | None = None
        for record, commit in find_commits(self.data, bad.offset, self.header.salt):
            if commit.batch > batch:
                later = f"batch {commit.batch} was committed later, at byte {record.offset}"
                raise corruption_error(self.path, bad.offset, f"{bad.problem.value}, but {later}")
            if commit.batch == batch:
                own = record, commit
            # The COMMIT of an earlier batch is part of a value: a client has stored a copy of this segment.
        if bad.problem in _TRUNCATIONS:
            return True
        if bad.problem is RecordDefect.HEADER_CORRUPT:
            return self._is_sector_zeroed(bad.offset, start)
        if not any(self._is_sector_zeroed(at, start) for at in range(bad.offset, bad.end, SECTOR_BYTES)) and (
            not self._is_sector_zeroed(bad.end - 1, start)
        ):
            return False
        if own is None:
            return True
        record, commit = own
        return count_zero_sectors(self.data, start, record.end) > commit.sparse_sectors

    def _is_sector_zeroed(self, offset: int, start: int) -> bool:
        """Whether the part of ``offset``'s sector after ``start``, where the batch begins, is all zeros."""
        sector = offset - offset % SECTOR_BYTES
        return not any(self.data[max(sector, start) : sector + SECTOR_BYTES])
