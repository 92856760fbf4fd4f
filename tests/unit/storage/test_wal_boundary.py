"""A log that begins after a snapshot: boundary records, segments that go, what the first one left says."""

from __future__ import annotations

from random import Random

import pytest

from raftkv.consensus.types import NO_SNAPSHOT, Index, NodeId, SnapshotMeta
from raftkv.errors import FatalNodeError
from raftkv.sim.world.files import PowerCut, SimFileSystem, TornWriteMode
from raftkv.storage.inspect import dump_wal
from raftkv.storage.record import CommitRecordPayload, RecordType, encode_commit_record
from raftkv.storage.recovery import RecoveredLog, WalRecoveryState
from raftkv.storage.scan import SegmentScanner
from raftkv.storage.segment import FILE_HEADER_BYTES, decode_segment_header, require_consecutive_segments
from raftkv.storage.wal import Wal
from tests.support.storage.samples import DIRECTORY, NODE, entry, indexes, open_wal, position, write

ONE_EACH = 600  # bytes a segment, so that a batch of one large entry fills it


def segments(files: SimFileSystem) -> list[int]:
    return [int(name[4:14]) for name in files.list_directory(DIRECTORY) if name.endswith(".log")]


def log(last: int, *, files: SimFileSystem | None = None) -> tuple[SimFileSystem, Wal]:
    """Entries 1 to ``last``, each in a segment of its own."""
    files = files or SimFileSystem(Random(1))
    wal, _ = open_wal(files, segment_bytes=ONE_EACH)
    for index in range(1, last + 1):
        wal.append_and_sync([write(entry(index, bytes(300)))])
    return files, wal


def reopened(files: SimFileSystem) -> WalRecoveryState:
    files.lose_power(TornWriteMode.LOST)
    return open_wal(files, segment_bytes=ONE_EACH)[1]


def lose(files: SimFileSystem, count: int) -> None:
    """The first ``count`` segments, as when the power goes while more are removed."""
    for path in require_consecutive_segments(DIRECTORY, files.list_directory(DIRECTORY))[:count]:
        files.unlink(path)
    files.sync_directory(DIRECTORY)


def state(recovered: WalRecoveryState) -> tuple[SnapshotMeta, list[int]]:
    return recovered.log.boundary, indexes(recovered)


@pytest.mark.parametrize("index", range(8))
def test_dropped_segments_leave_the_rest(index: int) -> None:
    files, wal = log(5)
    assert segments(files) == [1, 2, 3, 4, 5]
    dropped = min(index, 4)  # the segment that is written now stays
    assert wal.compact_through(Index(index)) == dropped
    wal.append_and_sync([write(entry(6))])
    expected = position(dropped) if dropped else NO_SNAPSHOT
    assert state(reopened(files)) == (expected, list(range(dropped + 1, 7)))
    assert segments(files)[0] == dropped + 1


def test_the_first_segment_left_carries_incarnation_and_votes() -> None:
    files, wal = log(3)
    wal.append_and_sync([write(term=7, vote="n2")])
    wal.append_and_sync([write(entry(4))])
    wal.compact_through(Index(4))
    assert reopened(files).log.hard_state.voted_for == "n2"
    for incarnation in (2, 3):
        assert reopened(files).incarnation == incarnation


def test_a_reopened_log_knows_what_may_go() -> None:
    """... also where a suffix was replaced: what is in the old segment counts, not what became of it."""
    files, wal = log(4)
    wal.append_and_sync([write(entry(3, bytes(300), term=2))])
    assert segments(files) == [1, 2, 3, 4, 5]
    files.on_process_death()
    wal, _ = open_wal(files, segment_bytes=ONE_EACH)
    assert wal.compact_through(Index(3)) == 3
    assert segments(files) == [4, 5], "segment 4 holds entry 4"
    assert state(reopened(files)) == (position(3, 2), [])


def test_what_replaces_an_entry_below_the_first_segment_left() -> None:
    """The log stood at 4@1 when segment 5 was begun, and 3@2 replaced it: what is left begins after 3@2."""
    files, wal = log(4)
    wal.append_and_sync([write(*(entry(index, term=2) for index in range(3, 7)))])
    assert wal.compact_through(Index(4)) == 4
    assert state(reopened(files)) == (position(3, 2), [4, 5, 6])
    wal, _ = open_wal(files, segment_bytes=ONE_EACH)
    wal.append_and_sync([write(entry(7, term=2))])
    assert state(reopened(files)) == (position(3, 2), [4, 5, 6, 7])


def test_what_is_final_is_not_replaced() -> None:
    for bad in (write(entry(3, term=9)), write(boundary=position(2)), write(boundary=position(3, 9))):
        files, wal = log(5)
        wal.compact_through(Index(3))
        with pytest.raises(FatalNodeError, match="broken invariant") as refused:
            wal.append_and_sync([bad])
        assert refused.value.exit_code == 70
    files, wal = log(5)
    wal.compact_through(Index(9))
    wal.append_and_sync([write(entry(6))])
    assert indexes(reopened(files))[-1] == 6, "no more is final than there is"


def test_a_drop_makes_what_replaces_an_entry_durable_first() -> None:
    files, wal = log(3)
    wal.append([write(entry(3, term=2))])
    wal.compact_through(Index(3))
    assert state(reopened(files))[0] == position(3, 2)


@pytest.mark.parametrize("tear", list(TornWriteMode))
@pytest.mark.parametrize("calls", range(6))
def test_power_cuts_while_segments_go(calls: int, tear: TornWriteMode) -> None:
    files, wal = log(4)
    files.calls_until_power_cut = calls
    with pytest.raises(PowerCut):
        wal.compact_through(Index(3))
    files.lose_power(tear)
    recovered = open_wal(files, segment_bytes=ONE_EACH)[1]
    assert indexes(recovered)[-1] == 4
    assert recovered.log.boundary.index <= 3


def test_a_disk_that_fails_while_segments_go_stops_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(path: object) -> None:
        raise OSError(5, "Input/output error")

    files, wal = log(4)
    monkeypatch.setattr(files, "sync_directory", fail)
    with pytest.raises(
        FatalNodeError, match=r"0001\.log: removing a segment failed: Input/output"
    ) as refused:
        wal.compact_through(Index(3))
    assert refused.value.exit_code == 74
    with pytest.raises(FatalNodeError, match="closed or has failed"):
        wal.compact_through(Index(3))


@pytest.mark.parametrize(
    ("boundary", "expected"),
    [
        (position(2, 9), []),  # another entry was there
        (position(9), []),
    ],
)
def test_a_boundary(boundary: SnapshotMeta, expected: list[int]) -> None:
    files, wal = log(4)
    wal.append_and_sync([write(boundary=boundary, term=9)])
    for life in range(2):  # the second reads a POSITION that the log wrote after the boundary
        recovered = reopened(files)
        assert state(recovered) == (boundary, expected)
        assert recovered.log.hard_state.current_term == 9
        wal, _ = open_wal(files, segment_bytes=ONE_EACH)
        following = (expected or [boundary.index])[-1] + 1
        term = boundary.term
        wal.append_and_sync([write(entry(following, bytes(900), term=term))])
        wal.append_and_sync([write(entry(following + 1, term=term), term=10 + life)])
        expected = [*expected, following, following + 1]
        assert state(reopened(files)) == (boundary, expected)
        wal, _ = open_wal(files, segment_bytes=ONE_EACH)
        wal.append_and_sync([write(term=9)])


@pytest.mark.parametrize("gone", range(4))
@pytest.mark.parametrize("index", [1, 3])
def test_a_boundary_at_an_entry_that_is_there_leaves_the_log_as_it_is(index: int, gone: int) -> None:
    """... also once that entry's segment is gone, and the first one left was begun beyond the boundary."""
    files, wal = log(3)
    wal.append_and_sync([write(term=9, boundary=position(index))])
    wal.append_and_sync([write(entry(4))])
    lose(files, gone)
    assert state(reopened(files)) == (position(gone) if gone else NO_SNAPSHOT, [1, 2, 3, 4][gone:])
    files, wal = log(3)
    wal.append_and_sync([write(boundary=position(index))])
    with pytest.raises(FatalNodeError, match=f"entry {index}"):
        wal.append_and_sync([write(entry(index, term=9))])


def test_a_boundary_of_an_earlier_version_at_an_entry_that_is_there_keeps_what_follows() -> None:
    log = RecoveredLog()
    assert all(log.try_append_or_replace(entry(index)) for index in range(1, 5))
    assert log.try_set_boundary(position(2))
    assert (log.boundary, log.entries) == (position(2), [entry(3), entry(4)])


@pytest.mark.parametrize("gone", range(7))
def test_a_boundary_below_where_the_log_stood_when_its_segment_was_begun(gone: int) -> None:
    """It takes all away, also as the first segment left; the next one was begun right after it."""
    files, wal = log(5)
    wal.append_and_sync([write(boundary=position(3, 2))])
    wal.append_and_sync([write(*(entry(index, term=2) for index in range(4, 7)))])
    assert segments(files) == [1, 2, 3, 4, 5, 6, 7]
    lose(files, gone)
    assert state(reopened(files)) == (position(3, 2), [4, 5, 6])


def test_order_within_a_write() -> None:
    files, wal = log(2)
    wal.append_and_sync([write(entry(8, term=2), entry(9, term=2), term=3, boundary=position(7, 2))])
    types = [line.type for line in dump_wal(DIRECTORY, files)]
    assert types[-5:] == [
        RecordType.HARD_STATE, RecordType.BOUNDARY, RecordType.ENTRY, RecordType.ENTRY, RecordType.COMMIT,
    ]  # fmt: skip
    assert state(reopened(files)) == (position(7, 2), [8, 9])


def test_after_a_boundary_the_old_segments_can_go() -> None:
    files, wal = log(3)
    wal.append_and_sync([write(boundary=position(9, 2))])
    wal.append_and_sync([write(entry(10, bytes(300), term=2))])
    wal.append_and_sync([write(entry(11, term=2))])
    assert wal.compact_through(Index(9)) >= 3
    assert state(reopened(files)) == (position(9, 2), [10, 11])


@pytest.mark.parametrize("boundary", [position(0), position(3), position(4, 7)])
def test_a_boundary_below_the_last_one_is_refused(boundary: SnapshotMeta) -> None:
    _, wal = log(2)
    wal.append_and_sync([write(boundary=position(4, 2))])
    with pytest.raises(FatalNodeError, match=f"a boundary at {boundary.index}@{boundary.term}"):
        wal.append_and_sync([write(boundary=boundary)])


def test_entries_must_follow_a_boundary() -> None:
    for bad in (4, 6):
        _, wal = log(2)
        with pytest.raises(FatalNodeError, match=f"entry {bad} would follow entry 4"):
            wal.append_and_sync([write(entry(bad), boundary=position(4, 2))])


def strip_positions(files: SimFileSystem) -> None:
    """Make of all segments what a version before there were POSITION records wrote."""
    for path in require_consecutive_segments(DIRECTORY, files.list_directory(DIRECTORY)):
        data = files.read(path)
        header = decode_segment_header(data, path)
        scan = SegmentScanner(path, data, header, is_last=True)
        first = next(scan.read_batches())
        kept = [record for record in first.records if record.type != RecordType.POSITION]
        raw = b"".join(data[record.offset : record.end] for record in kept)
        commit = encode_commit_record(header.salt, CommitRecordPayload(first.number, len(kept), 0))
        file = files.create(path)
        file.append(data[:FILE_HEADER_BYTES] + raw + commit + data[first.commit_record.end :])
        file.sync()
        files.sync_directory(DIRECTORY)


def test_segments_that_don_t_say_where_they_begin_stay_until_there_is_one_that_does() -> None:
    files, _ = log(3)
    files.on_process_death()
    strip_positions(files)
    wal, recovered = open_wal(files, segment_bytes=ONE_EACH)
    assert state(recovered) == (NO_SNAPSHOT, [1, 2, 3])
    assert wal.compact_through(Index(3)) == 0
    for index in (4, 5):
        wal.append_and_sync([write(entry(index, bytes(300)))])
    assert wal.compact_through(Index(5)) == 0, "the second couldn't be the first if the power went then"
    assert indexes(reopened(files)) == [1, 2, 3, 4, 5]
    files.unlink(require_consecutive_segments(DIRECTORY, files.list_directory(DIRECTORY))[0])
    with pytest.raises(FatalNodeError, match="begins at index 2, but the previous segment ends at 0"):
        open_wal(files)


def test_the_first_segment_left_says_whose_it_is() -> None:
    files, wal = log(3)
    wal.compact_through(Index(2))
    with pytest.raises(FatalNodeError, match=f"belongs to node '{NODE}'"):
        open_wal(files, node_id=NodeId("n2"))
