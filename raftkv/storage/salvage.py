"""Salvaging the intact records of a corrupt write-ahead log. Read-only; ``repair.py`` acts on the result.

The log's files (*segments*) hold consecutively numbered WAL batches: groups of records that each end with a
COMMIT record.

Corruption splits the log into *fragments*: runs of consecutive intact records. Each fragment shows part of
the log as it was when the fragment's last record was written. The end of the last fragment is determined by
the same rules as in normal recovery. For example, if batch 5 of 9 is corrupt, one fragment has batches 1-4.
The next has the records of batch 5 that follow the corruption, if they can be located, and batches 6-9.

After corruption, reading resumes only at a known record boundary: after a record whose header is intact, or
else after the next COMMIT record. Resuming at any valid-looking record would be unsafe, because it might be
part of a client's value.
"""

from collections.abc import Sequence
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
    decode_hard_state_record,
    decode_lost_log_end_record,
    decode_position_record,
    find_commit_records,
    read_record,
)
from raftkv.storage.scan import SegmentScanner
from raftkv.storage.segment import (
    CorruptionError,
    OwningNode,
    check_owner,
    decode_segment_header,
    parse_segment_names,
)


class UnrepairableLogError(Exception):
    """A repair isn't provably safe, or can't succeed. The message gives the reason as a sentence fragment."""


@dataclass(slots=True)
class LogFragment:
    """The state recovered from a run of intact records. None means that a field's value is unknown."""

    # How many times the node had started.
    incarnation: int | None = None
    # The node's term and vote.
    hard_state: HardState | None = None
    # Where the log ended before an earlier repair. Meaningful whenever ``hard_state`` is known.
    log_end_before_repair: LogEnd = NOTHING_LOST
    # The position of the entry before ``entries``.
    boundary: SnapshotMeta | None = None
    # Consecutive entries, up to the end of the log as of the fragment's last record.
    entries: list[Entry] = field(default_factory=list)
    # The scan of the last segment whose end this fragment reaches.
    last_scan: SegmentScanner | None = None

    @property
    def last_position(self) -> Entry | SnapshotMeta | None:
        """The last entry or, without entries, the position at which the log ends. None if that is unknown."""
        return self.entries[-1] if self.entries else self.boundary

    def entries_after_snapshot(self, snapshot: SnapshotMeta) -> Sequence[Entry]:
        """Return the entries that are known to continue ``snapshot``."""
        if not self.entries:
            return ()
        first = self.entries[0]
        if first.index == snapshot.index + 1:
            continues_snapshot = (
                snapshot in (self.boundary, NO_SNAPSHOT)
                # Entries of the same term come from the same leader's log, so one follows the other.
                or first.term == snapshot.term
            )
            return self.entries[:] if continues_snapshot else ()
        # A fragment that doesn't start right after the snapshot must contain the snapshot's last entry.
        offset = snapshot.index - first.index
        has_snapshot_entry = 0 <= offset < len(self.entries) and self.entries[offset].term == snapshot.term
        return self.entries[offset + 1 :] if has_snapshot_entry else ()

    def replay_record(self, record: WalRecord) -> None:
        """Replay the next record.

        Raises ``UnrepairableLogError`` if it contradicts earlier records, or ``UnknownFormatError``.
        """
        match record.type:
            case RecordType.ENTRY:
                self._replay_entry(decode_entry(record))
            case RecordType.HARD_STATE:
                self.hard_state = decode_hard_state_record(record)
                # If entries are still missing after an earlier repair, a LOST record follows.
                self.log_end_before_repair = NOTHING_LOST
            case RecordType.LOST:
                self.log_end_before_repair = decode_lost_log_end_record(record)
            case RecordType.BOOT:
                self.incarnation = decode_boot_record(record)
            case RecordType.BOUNDARY:
                # A snapshot was installed, and the log restarted after it.
                self.boundary = decode_position_record(record)
                self.entries = []
            case RecordType.POSITION:
                # A new segment records where the log ended when the segment was created.
                position = decode_position_record(record)
                if self.last_position is None:
                    self.boundary = position
                elif LogEnd.from_entry(self.last_position) != LogEnd.from_entry(position):
                    raise UnrepairableLogError(f"intact records disagree about entry {position.index}")
            case _:
                raise UnknownFormatError(f"a record of type {record.type}")

    def _replay_entry(self, entry: Entry) -> None:
        """Append ``entry``, replacing any entries at or after its index."""
        while self.entries and self.entries[-1].index >= entry.index:
            self.entries.pop()
        if self.boundary is not None and self.boundary.index >= entry.index:
            self.boundary = None
        previous = self.last_position
        if previous is not None and (entry.index != previous.index + 1 or entry.term < previous.term):
            raise UnrepairableLogError(f"intact records disagree about entry {entry.index}")
        self.entries.append(entry)


def read_log_fragments(files: FileSystem, directory: Path, owner: OwningNode) -> list[LogFragment]:
    """Return the log's fragments in order. There is always at least one, though it may be empty.

    Raises ``UnrepairableLogError``, ``OSError``, or ``FatalNodeError`` (exit code 78) for files written by
    another node or a newer version.
    """
    try:
        return _salvage_all_segments(files, directory, owner)
    except UnknownFormatError as error:
        raise UnrepairableLogError(f"this version can't read {error}") from None


def _salvage_all_segments(files: FileSystem, directory: Path, owner: OwningNode) -> list[LogFragment]:
    """Replay the segments in order, starting a new fragment wherever records may be missing."""
    fragments = [LogFragment()]
    segments = parse_segment_names(files.list_directory(directory))
    if len({number for number, _ in segments}) < len(segments):
        raise UnrepairableLogError("two segments have the same number")
    expected_segment_number: int | None = None
    expected_batch_number: int | None = None
    for number, name in segments:
        path = directory / name
        data = files.read(path)
        try:
            header = decode_segment_header(data, path)
        except CorruptionError:
            fragments.append(LogFragment())
            continue
        check_owner(path, header.owner, owner)
        if number != expected_segment_number or header.first_batch_number != expected_batch_number:
            # Unless the segment begins at index 1, its POSITION record will set the fragment's boundary.
            fragments.append(LogFragment(boundary=NO_SNAPSHOT if header.first_index == 1 else None))
        _, last_name = segments[-1]
        scanner = SegmentScanner(path, data, header, is_last=name == last_name)
        _salvage_segment(scanner, fragments)
        fragments[-1].last_scan = scanner
        expected_segment_number = number + 1
        expected_batch_number = scanner.next_batch_number
    return fragments


def _salvage_segment(scanner: SegmentScanner, fragments: list[LogFragment]) -> None:
    """Replay a segment's intact records into the last fragment, and add a fragment at each corruption."""
    while True:
        try:
            for batch in scanner.read_batches():
                for record in batch.records:
                    fragments[-1].replay_record(record)
            return
        except CorruptionError:
            fragments.append(LogFragment())
        if not _try_resume_after_corruption(scanner, fragments[-1]):
            return


def _try_resume_after_corruption(scanner: SegmentScanner, fragment: LogFragment) -> bool:
    """Advance past the next COMMIT record, replaying the intact end of its batch into ``fragment``.

    Return False if no usable COMMIT record follows, in which case the rest of the segment is lost.
    """
    for commit_record, commit in find_commit_records(scanner.data, scanner.valid_bytes, scanner.header.salt):
        if commit.batch_number >= scanner.next_batch_number:
            for record in _records_after_corruption(scanner, commit_record.offset):
                fragment.replay_record(record)
            scanner.valid_bytes = commit_record.end
            scanner.next_batch_number = commit.batch_number + 1
            return True
    return False


def _records_after_corruption(scanner: SegmentScanner, commit_offset: int) -> Sequence[WalRecord]:
    """Return the records between a batch's last corrupt record and its COMMIT record at ``commit_offset``.

    The result is empty if the record boundaries up to that offset can't be established.
    """
    records: list[WalRecord] = []
    is_past_corruption = False
    offset = scanner.valid_bytes
    while offset < commit_offset:
        try:
            record = read_record(scanner.data, offset, scanner.header.salt)
        except BadRecordError as error:
            # A record can be skipped only if its header, which holds its length, is intact.
            if error.defect is not RecordDefect.PAYLOAD_CORRUPT:
                return ()
            is_past_corruption = True
            records = []
            offset = error.end
            continue
        # A COMMIT record of an earlier batch means that these bytes aren't the data originally written here.
        if record.type == RecordType.COMMIT:
            return ()
        if is_past_corruption:
            records.append(record)
        offset = record.end
    return records if records and offset == commit_offset else ()
