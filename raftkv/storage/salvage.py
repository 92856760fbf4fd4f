"""Reads what is left of a damaged log. Read-only; ``repair.py`` decides what to do with it.

Damage divides the log into *pieces*: runs of intact records. Each piece shows a part of the log as it was
when the piece's last record was written. The last piece ends where a start would end, by the same rules.

After damage, reading continues where a record is known to begin: after a record whose header is intact, or
else after the next COMMIT record. NB: not at any intact record, which may be part of a client's value.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from raftkv.consensus.types import NO_SNAPSHOT, NOTHING_LOST, Entry, HardState, LogEnd, SnapshotMeta
from raftkv.storage.files import FileSystem
from raftkv.storage.record import (
    BadRecordError,
    RecordDefect,
    RecordType,
    UnknownFormatError,
    WalRecord,
    decode_boot_record,
    decode_entry,
    decode_hard_state,
    decode_lost_log_end,
    decode_position,
    find_commits,
    read_record,
)
from raftkv.storage.scan import SegmentScan
from raftkv.storage.segment import CorruptionError, FileOwner, check_owner, decode_header, parse_segment_names


class NotRepairable(Exception):
    """A repair isn't provably safe, or can't succeed. The message is a clause that says why."""


@dataclass(slots=True)
class LogFragment:
    """The state that a run of intact records shows. A field is None if the records don't tell it."""

    incarnation: int | None = None
    hard_state: HardState | None = None
    # The lost end of an earlier repair. It is known if ``hard_state`` is known.
    lost_end: LogEnd = NOTHING_LOST
    # The position of the entry before ``entries``.
    boundary: SnapshotMeta | None = None
    # The entries are consecutive, up to the end of the log.
    entries: list[Entry] = field(default_factory=list)
    # This is the scan of the segment in which the log ends.
    scan: SegmentScan | None = None

    @property
    def tail(self) -> Entry | SnapshotMeta | None:
        return self.entries[-1] if self.entries else self.boundary

    def entries_after(self, snapshot: SnapshotMeta) -> Sequence[Entry]:
        """The entries that are known to continue ``snapshot``."""
        if not self.entries:
            return ()
        first = self.entries[0]
        at = snapshot.index - first.index
        if at == -1:
            # Two entries of the same term were in the log of the same leader, so one follows the other.
            follows = snapshot in (self.boundary, NO_SNAPSHOT) or first.term == snapshot.term
        else:
            follows = 0 <= at < len(self.entries) and self.entries[at].term == snapshot.term
        return self.entries[at + 1 :] if follows else ()

    def apply_record(self, record: WalRecord) -> None:
        """Applies the next record.

        Raises ``NotRepairable`` if it contradicts the previous records, and ``UnknownFormatError``.
        """
        match record.type:
            case RecordType.ENTRY:
                self._apply_entry(decode_entry(record))
            case RecordType.HARD_STATE:
                self.hard_state, self.lost_end = decode_hard_state(record), NOTHING_LOST
            case RecordType.LOST:
                self.lost_end = decode_lost_log_end(record)
            case RecordType.BOOT:
                self.incarnation = decode_boot_record(record)
            case RecordType.BOUNDARY:
                self.boundary, self.entries = decode_position(record), []
            case RecordType.POSITION:
                position = decode_position(record)
                if self.tail is None:
                    self.boundary = position
                elif LogEnd.from_entry(self.tail) != LogEnd.from_entry(position):
                    raise NotRepairable(f"intact records disagree about entry {position.index}")
            case _:
                raise UnknownFormatError(f"a record of type {record.type}")

    def _apply_entry(self, entry: Entry) -> None:
        while self.entries and self.entries[-1].index >= entry.index:
            self.entries.pop()
        if self.boundary is not None and self.boundary.index >= entry.index:
            self.boundary = None
        before = self.tail
        if before is not None and (entry.index != before.index + 1 or entry.term < before.term):
            raise NotRepairable(f"intact records disagree about entry {entry.index}")
        self.entries.append(entry)


def read_log_fragments(files: FileSystem, directory: Path, owner: FileOwner) -> list[LogFragment]:
    """The pieces in order; at least one, which may be empty. Raises ``NotRepairable``, ``OSError``, and
    ``FatalNodeError`` (78) for files of another node or a newer version.
    """
    pieces = [LogFragment()]
    try:
        for records in _salvage_batches(files, directory, owner):
            if isinstance(records, LogFragment):
                pieces.append(records)
            elif isinstance(records, SegmentScan):
                pieces[-1].scan = records
            else:
                for record in records:
                    pieces[-1].apply_record(record)
    except UnknownFormatError as unknown:
        raise NotRepairable(f"this version doesn't know {unknown}") from None
    return pieces


def _salvage_batches(
    files: FileSystem, directory: Path, owner: FileOwner
) -> Iterator[Sequence[WalRecord] | LogFragment | SegmentScan]:
    """The intact records of complete batches, with a new piece wherever some may be missing, and with the
    scan of each segment after its records.
    """
    segments = parse_segment_names(files.list_directory(directory))
    if len(dict(segments)) < len(segments):
        raise NotRepairable("two segments have the same number")
    # The numbers that the next segment and the next batch should have.
    expected: tuple[int, int] | None = None
    for number, name in segments:
        path = directory / name
        data = files.read(path)
        try:
            header = decode_header(data, path)
        except CorruptionError:
            yield LogFragment()
            continue
        check_owner(path, header.owner, owner)
        if (number, header.first_batch) != expected:
            yield LogFragment(boundary=NO_SNAPSHOT if header.first_index == 1 else None)
        scan = SegmentScan(path, data, header, is_last=name == segments[-1][1])
        yield from _salvage_segment(scan)
        yield scan
        expected = number + 1, scan.next_batch


def _salvage_segment(scan: SegmentScan) -> Iterator[Sequence[WalRecord] | LogFragment]:
    while True:
        try:
            for batch in scan.batches():
                yield batch.records
            return
        except CorruptionError:
            yield LogFragment()
        commits = find_commits(scan.data, scan.valid_bytes, scan.header.salt)
        found = next((each for each in commits if each[1].batch >= scan.next_batch), None)
        if found is None:
            return
        record, commit = found
        yield _records_after_corruption(scan, record.offset)
        scan.valid_bytes, scan.next_batch = record.end, commit.batch + 1


def _records_after_corruption(scan: SegmentScan, end: int) -> Sequence[WalRecord]:
    """Returns the records after the last damaged record of the batch whose COMMIT is at ``end``."""
    records: list[WalRecord] | None = None
    offset = scan.valid_bytes
    while offset < end:
        try:
            record = read_record(scan.data, offset, scan.header.salt)
        except BadRecordError as bad:
            if bad.problem is not RecordDefect.PAYLOAD_CORRUPT:
                return ()
            records, offset = [], bad.end
            continue
        # A COMMIT of an earlier batch means that these bytes aren't the data that was written here.
        if record.type == RecordType.COMMIT:
            return ()
        if records is not None:
            records.append(record)
        offset = record.end
    return records if records and offset == end else ()
