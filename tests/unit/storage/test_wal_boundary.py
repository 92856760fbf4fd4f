"""Tests for WAL compaction and snapshot boundary records."""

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
from tests.support.storage.samples import (
    DIRECTORY,
    NODE,
    get_entry_indexes,
    make_entry,
    make_snapshot_meta,
    make_write,
    open_wal,
)

SINGLE_ENTRY_SEGMENT_BYTES = 600  # a batch with one large entry fills a segment


def segments(files: SimFileSystem) -> list[int]:
    return [int(name[4:14]) for name in files.list_directory(DIRECTORY) if name.endswith(".log")]


def log(last: int, *, files: SimFileSystem | None = None) -> tuple[SimFileSystem, Wal]:
    """Entries 1 to ``last``, each in a segment of its own."""
    files = files or SimFileSystem(Random(1))
    wal, _ = open_wal(files, segment_bytes=SINGLE_ENTRY_SEGMENT_BYTES)
    for index in range(1, last + 1):
        wal.append_and_sync([make_write(make_entry(index, bytes(300)))])
    return files, wal


def reopened(files: SimFileSystem) -> WalRecoveryState:
    files.lose_power(TornWriteMode.LOST)
    return open_wal(files, segment_bytes=SINGLE_ENTRY_SEGMENT_BYTES)[1]


def remove_first_segments(files: SimFileSystem, count: int) -> None:
    """Remove the first ``count`` segments, like a compaction interrupted by a power cut."""
    for path in require_consecutive_segments(DIRECTORY, files.list_directory(DIRECTORY))[:count]:
        files.unlink(path)
    files.sync_directory(DIRECTORY)


def state(recovered: WalRecoveryState) -> tuple[SnapshotMeta, list[int]]:
    return recovered.log.boundary, get_entry_indexes(recovered)


@pytest.mark.parametrize("index", range(8))
def test_compaction_removes_covered_segments_except_active_segment(index: int) -> None:
    files, wal = log(5)
    assert segments(files) == [1, 2, 3, 4, 5]
    dropped = min(index, 4)  # the active segment is never removed
    assert wal.compact_through(Index(index)) == dropped
    wal.append_and_sync([make_write(make_entry(6))])
    expected = make_snapshot_meta(dropped) if dropped else NO_SNAPSHOT
    assert state(reopened(files)) == (expected, list(range(dropped + 1, 7)))
    assert segments(files)[0] == dropped + 1


def test_vote_and_incarnation_survive_compaction() -> None:
    files, wal = log(3)
    wal.append_and_sync([make_write(term=7, vote="n2")])
    wal.append_and_sync([make_write(make_entry(4))])
    wal.compact_through(Index(4))
    assert reopened(files).log.hard_state.voted_for == "n2"
    for incarnation in (2, 3):
        assert reopened(files).incarnation == incarnation


def test_compaction_after_reopen_keeps_segment_with_overwritten_later_entry() -> None:
    """The indexes written to a segment decide whether it is removed, even if they were overwritten."""
    files, wal = log(4)
    wal.append_and_sync([make_write(make_entry(3, bytes(300), term=2))])
    assert segments(files) == [1, 2, 3, 4, 5]
    files.on_process_death()
    wal, _ = open_wal(files, segment_bytes=SINGLE_ENTRY_SEGMENT_BYTES)
    assert wal.compact_through(Index(3)) == 3
    assert segments(files) == [4, 5], "segment 4 holds entry 4"
    assert state(reopened(files)) == (make_snapshot_meta(3, 2), [])


def test_overwrite_of_entry_in_removed_segment_becomes_log_boundary() -> None:
    """The log ended at 4@1 when segment 5 was created. After the overwrite, it starts after 3@2."""
    files, wal = log(4)
    wal.append_and_sync([make_write(*(make_entry(index, term=2) for index in range(3, 7)))])
    assert wal.compact_through(Index(4)) == 4
    assert state(reopened(files)) == (make_snapshot_meta(3, 2), [4, 5, 6])
    wal, _ = open_wal(files, segment_bytes=SINGLE_ENTRY_SEGMENT_BYTES)
    wal.append_and_sync([make_write(make_entry(7, term=2))])
    assert state(reopened(files)) == (make_snapshot_meta(3, 2), [4, 5, 6, 7])


def test_write_that_conflicts_with_compacted_prefix_is_rejected() -> None:
    for bad in (
        make_write(make_entry(3, term=9)),
        make_write(boundary=make_snapshot_meta(2)),
        make_write(boundary=make_snapshot_meta(3, 9)),
    ):
        files, wal = log(5)
        wal.compact_through(Index(3))
        with pytest.raises(FatalNodeError, match="broken invariant") as raised:
            wal.append_and_sync([bad])
        assert raised.value.exit_code == 70
    files, wal = log(5)
    wal.compact_through(Index(9))
    wal.append_and_sync([make_write(make_entry(6))])
    assert get_entry_indexes(reopened(files))[-1] == 6, "no more is final than there is"


def test_compaction_syncs_pending_overwrite() -> None:
    files, wal = log(3)
    wal.append([make_write(make_entry(3, term=2))])
    wal.compact_through(Index(3))
    assert state(reopened(files))[0] == make_snapshot_meta(3, 2)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("tear", list(TornWriteMode))
@pytest.mark.parametrize("calls", range(6))
def test_power_loss_during_compaction_keeps_uncompacted_entries(calls: int, tear: TornWriteMode) -> None:
    files, wal = log(4)
    files.calls_until_power_cut = calls
    with pytest.raises(PowerCut):
        wal.compact_through(Index(3))
    files.lose_power(tear)
    recovered = open_wal(files, segment_bytes=SINGLE_ENTRY_SEGMENT_BYTES)[1]
    assert get_entry_indexes(recovered)[-1] == 4
    assert recovered.log.boundary.index <= 3


def test_io_error_during_compaction_fails_wal_permanently(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(path: object) -> None:
        raise OSError(5, "Input/output error")

    files, wal = log(4)
    monkeypatch.setattr(files, "sync_directory", fail)
    with pytest.raises(FatalNodeError, match=r"0001\.log: removing a segment failed: Input/output") as raised:
        wal.compact_through(Index(3))
    assert raised.value.exit_code == 74
    with pytest.raises(FatalNodeError, match="closed or has failed"):
        wal.compact_through(Index(3))


@pytest.mark.parametrize(
    ("boundary", "expected"),
    [
        (make_snapshot_meta(2, 9), []),  # conflicts with the entry at that index
        (make_snapshot_meta(9), []),
    ],
)
def test_snapshot_boundary_without_matching_entry_clears_log_and_allows_appends(
    boundary: SnapshotMeta, expected: list[int]
) -> None:
    files, wal = log(4)
    wal.append_and_sync([make_write(boundary=boundary, term=9)])
    for restart in range(2):  # the second reads a POSITION that the log wrote after the boundary
        recovered = reopened(files)
        assert state(recovered) == (boundary, expected)
        assert recovered.log.hard_state.current_term == 9
        wal, _ = open_wal(files, segment_bytes=SINGLE_ENTRY_SEGMENT_BYTES)
        following = (expected or [boundary.index])[-1] + 1
        term = boundary.term
        wal.append_and_sync([make_write(make_entry(following, bytes(900), term=term))])
        wal.append_and_sync([make_write(make_entry(following + 1, term=term), term=10 + restart)])
        expected = [*expected, following, following + 1]
        assert state(reopened(files)) == (boundary, expected)
        wal, _ = open_wal(files, segment_bytes=SINGLE_ENTRY_SEGMENT_BYTES)
        wal.append_and_sync([make_write(term=9)])


@pytest.mark.parametrize("gone", range(4))
@pytest.mark.parametrize("index", [1, 3])
def test_snapshot_boundary_at_matching_entry_keeps_log_and_forbids_overwriting_entry(
    index: int, gone: int
) -> None:
    """This also holds once the entry's segment is removed, and the log starts beyond the boundary."""
    files, wal = log(3)
    wal.append_and_sync([make_write(term=9, boundary=make_snapshot_meta(index))])
    wal.append_and_sync([make_write(make_entry(4))])
    remove_first_segments(files, gone)
    assert state(reopened(files)) == (make_snapshot_meta(gone) if gone else NO_SNAPSHOT, [1, 2, 3, 4][gone:])
    files, wal = log(3)
    wal.append_and_sync([make_write(boundary=make_snapshot_meta(index))])
    with pytest.raises(FatalNodeError, match=f"entry {index}"):
        wal.append_and_sync([make_write(make_entry(index, term=9))])


def test_replayed_snapshot_boundary_at_matching_entry_keeps_later_entries() -> None:
    """Earlier versions wrote such boundary records."""
    log = RecoveredLog()
    assert all(log.try_append_or_replace(make_entry(index)) for index in range(1, 5))
    assert log.try_set_boundary(make_snapshot_meta(2))
    assert (log.boundary, log.entries) == (make_snapshot_meta(2), [make_entry(3), make_entry(4)])
    assert log.try_set_boundary(make_snapshot_meta(3))
    assert (log.boundary, log.entries) == (make_snapshot_meta(3), [make_entry(4)])


@pytest.mark.parametrize("gone", range(7))
def test_conflicting_snapshot_boundary_is_recovered_with_any_number_of_old_segments_left(gone: int) -> None:
    """The boundary discards all entries, even if it lies before the first remaining segment's position."""
    files, wal = log(5)
    wal.append_and_sync([make_write(boundary=make_snapshot_meta(3, 2))])
    wal.append_and_sync([make_write(*(make_entry(index, term=2) for index in range(4, 7)))])
    assert segments(files) == [1, 2, 3, 4, 5, 6, 7]
    remove_first_segments(files, gone)
    assert state(reopened(files)) == (make_snapshot_meta(3, 2), [4, 5, 6])


def test_write_stores_hard_state_then_snapshot_boundary_then_entries() -> None:
    files, wal = log(2)
    wal.append_and_sync(
        [make_write(make_entry(8, term=2), make_entry(9, term=2), term=3, boundary=make_snapshot_meta(7, 2))]
    )
    types = [line.type for line in dump_wal(DIRECTORY, files)]
    assert types[-5:] == [
        RecordType.HARD_STATE, RecordType.BOUNDARY, RecordType.ENTRY, RecordType.ENTRY, RecordType.COMMIT,
    ]  # fmt: skip
    assert state(reopened(files)) == (make_snapshot_meta(7, 2), [8, 9])


def test_segments_before_snapshot_boundary_can_be_compacted() -> None:
    files, wal = log(3)
    wal.append_and_sync([make_write(boundary=make_snapshot_meta(9, 2))])
    wal.append_and_sync([make_write(make_entry(10, bytes(300), term=2))])
    wal.append_and_sync([make_write(make_entry(11, term=2))])
    assert wal.compact_through(Index(9)) >= 3
    assert state(reopened(files)) == (make_snapshot_meta(9, 2), [10, 11])


@pytest.mark.parametrize("boundary", [make_snapshot_meta(0), make_snapshot_meta(3), make_snapshot_meta(4, 7)])
def test_snapshot_boundary_before_or_conflicting_with_previous_boundary_is_rejected(
    boundary: SnapshotMeta,
) -> None:
    _, wal = log(2)
    wal.append_and_sync([make_write(boundary=make_snapshot_meta(4, 2))])
    with pytest.raises(FatalNodeError, match=f"a boundary at {boundary.index}@{boundary.term}"):
        wal.append_and_sync([make_write(boundary=boundary)])


def test_entry_not_directly_after_snapshot_boundary_is_rejected() -> None:
    for bad in (4, 6):
        _, wal = log(2)
        with pytest.raises(FatalNodeError, match=f"entry {bad} would follow entry 4"):
            wal.append_and_sync([make_write(make_entry(bad), boundary=make_snapshot_meta(4, 2))])


def strip_positions(files: SimFileSystem) -> None:
    """Rewrite all segments in the older format, which has no POSITION records."""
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


def test_legacy_segments_without_position_records_are_not_compacted() -> None:
    files, _ = log(3)
    files.on_process_death()
    strip_positions(files)
    wal, recovered = open_wal(files, segment_bytes=SINGLE_ENTRY_SEGMENT_BYTES)
    assert state(recovered) == (NO_SNAPSHOT, [1, 2, 3])
    assert wal.compact_through(Index(3)) == 0
    for index in (4, 5):
        wal.append_and_sync([make_write(make_entry(index, bytes(300)))])
    assert wal.compact_through(Index(5)) == 0, "the second couldn't be the first if the power went then"
    assert get_entry_indexes(reopened(files)) == [1, 2, 3, 4, 5]
    files.unlink(require_consecutive_segments(DIRECTORY, files.list_directory(DIRECTORY))[0])
    with pytest.raises(FatalNodeError, match="begins at index 2, but the previous segment ends at 0"):
        open_wal(files)


def test_open_rejects_compacted_wal_of_another_node() -> None:
    files, wal = log(3)
    wal.compact_through(Index(2))
    with pytest.raises(FatalNodeError, match=f"belongs to node '{NODE}'"):
        open_wal(files, node_id=NodeId("n2"))
