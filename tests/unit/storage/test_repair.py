"""Tests for WAL repair, which must preserve the term and the old log end, and for scrubbing."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from random import Random

import pytest

from raftkv.consensus.membership import encode_membership
from raftkv.consensus.types import NO_MEMBERS, Entry, HardState, Index, LogEnd, NodeId, Term
from raftkv.errors import FatalNodeError
from raftkv.sim.world.files import PowerCut, SimFileSystem, TornWriteMode
from raftkv.storage.identity import NodeIdentity, write_identity
from raftkv.storage.inspect import verify_data_dir
from raftkv.storage.manifest import MANIFEST_NAME
from raftkv.storage.repair import execute_repair, plan_repair, remove_quarantined_segments
from raftkv.storage.salvage import UnrepairableLogError
from raftkv.storage.scrub import CorruptFileReport, scrub
from raftkv.storage.segment import CorruptionError
from raftkv.storage.startup import OpenedStorage, open_storage
from tests.support.scale import scaled
from tests.support.storage.machine import recover_all_entries, write_entry_snapshot
from tests.support.storage.samples import CLUSTER, DIRECTORY, NODE, make_entry, make_snapshot_meta, make_write

IDENTITY = NodeIdentity(NODE, "a" * 16, CLUSTER, {NodeId("n2"): "n2:1"}, {1: "b" * 16})
SOLE_MEMBER = replace(IDENTITY, contacts={NODE: "n1:1"})
SEGMENT_BYTES = 1_200


def tagged_entry(index: int, term: int) -> Entry:
    return make_entry(index, b"<%d@%d>" % (index, term), term)


ENTRIES = [tagged_entry(index, 1) for index in range(1, 6)] + [
    tagged_entry(index, 3) for index in range(6, 11)
]
STALE = [tagged_entry(6, 2), tagged_entry(7, 2)]
TERM = 5
END = LogEnd(Term(3), Index(10))
SAMPLED_OFFSETS = 1_200  # of about 3,300 bytes, at full scale


def start(files: SimFileSystem, identity: NodeIdentity = IDENTITY) -> OpenedStorage:
    """Open the storage as a node does, repairing it if it is corrupt."""
    with suppress(CorruptionError):
        return open_storage(
            files, DIRECTORY, CLUSTER, NODE, segment_bytes=SEGMENT_BYTES, repeats_hard_state=True
        )
    execute_repair(
        files, DIRECTORY, identity.file_header_ids, plan_repair(files, DIRECTORY, identity), SEGMENT_BYTES
    )
    return open_storage(files, DIRECTORY, CLUSTER, NODE, segment_bytes=SEGMENT_BYTES, repeats_hard_state=True)


def populated_storage() -> tuple[SimFileSystem, OpenedStorage]:
    """Several segments. Entries are replaced, and the last vote is in a term without entries."""
    files = SimFileSystem(Random(0))
    opened = start(files)
    write_identity(files, DIRECTORY, IDENTITY)
    opened.wal.append_and_sync([make_write(term=1, vote="n2")])
    for log_entry in ENTRIES[:5]:
        opened.wal.append_and_sync([make_write(log_entry)])
    opened.wal.append_and_sync([make_write(*STALE, term=2)])
    opened.wal.append_and_sync([make_write(*ENTRIES[5:7], term=3, vote="n3")])
    opened.wal.append_and_sync([make_write(ENTRIES[7])])
    opened.wal.append_and_sync([make_write(term=TERM, vote="n2")])
    opened.wal.append_and_sync([make_write(*ENTRIES[8:])])
    return files, opened


@cache
def intact() -> Mapping[Path, bytes]:
    """The segments, without a manifest and without unused space."""
    files, opened = populated_storage()
    opened.wal.close_cleanly()
    *full, last = sorted(path for path in files.copy_durable_files() if path.suffix == ".log")
    return {path: files.read(path)[:-32] for path in full} | {last: files.read(last)}


def disk(contents: Mapping[Path, bytes], seed: int = 0) -> SimFileSystem:
    files = SimFileSystem(Random(seed))
    files.replace_all_files(contents)
    return files


def sample_offsets() -> list[tuple[Path, int]]:
    every = [(path, at) for path, data in intact().items() for at in range(len(data))]
    return Random(0).sample(every, min(len(every), scaled(SAMPLED_OFFSETS)))


def corrupt(files: SimFileSystem, needle: bytes, suffix: str = ".log") -> SimFileSystem:
    path, data = next(
        file for file in files.copy_durable_files().items() if file[0].suffix == suffix and needle in file[1]
    )
    files.flip_bit_at(path, data.index(needle), 0)
    return files


def with_snapshot(index: int) -> SimFileSystem:
    files, opened = populated_storage()
    last = ENTRIES[index - 1]
    write_entry_snapshot(
        opened.snapshots, make_snapshot_meta(index, last.term), ENTRIES[:index], encode_membership(NO_MEMBERS)
    )
    return disk(files.copy_durable_files())


def check_repaired(opened: OpenedStorage) -> None:
    log = opened.recovery.log
    entries = recover_all_entries(opened)
    assert log.hard_state.current_term > TERM
    assert opened.wal.incarnation > 1
    assert entries in (ENTRIES[: len(entries)], ENTRIES[:5] + STALE)
    assert entries == ENTRIES or (log.is_repairing and log.log_end_before_repair >= END)


@pytest.mark.slow
def test_flipped_bit_outside_last_batch_and_header_of_last_segment_is_repaired() -> None:
    """Corruption in those places may hide a vote."""
    last = max(intact())
    last_batch = intact()[last].index(b"<9@3>") // 32 * 32 - 64  # with the COMMIT before it
    for path, offset in sample_offsets():
        files = disk(intact())
        files.flip_bit_at(path, offset, offset % 8)
        before = files.copy_durable_files()
        try:
            check_repaired(start(files))
        except UnrepairableLogError:
            assert path == last
            assert offset < 512 or offset >= last_batch
            assert files.copy_durable_files() == before


def test_lost_sector_or_missing_first_segment_is_repaired() -> None:
    first = min(intact())
    data = intact()[first]
    for at in range(0, len(data), 512):
        check_repaired(start(disk({**intact(), first: data[:at] + bytes(512) + data[at + 512 :]})))
        check_repaired(start(disk({**intact(), first: data[:at]})))
    check_repaired(start(disk({path: data for path, data in intact().items() if path != first})))


@pytest.mark.parametrize("needle", [b"<1@1>", b"<3@1>", b"<4@1>"])
def test_corrupt_entry_covered_by_snapshot_is_repaired_without_peers(needle: bytes) -> None:
    opened = start(corrupt(with_snapshot(4), needle), SOLE_MEMBER)
    assert recover_all_entries(opened) == ENTRIES
    assert not opened.recovery.log.is_repairing


def test_repair_of_lost_entry_without_other_voters_fails_and_changes_no_files() -> None:
    files = corrupt(disk(intact()), b"<3@1>")
    before = files.copy_durable_files()
    with pytest.raises(UnrepairableLogError, match="no other voter"):
        start(files, SOLE_MEMBER)
    assert files.copy_durable_files() == before


def test_log_older_than_identity_file_is_unrepairable() -> None:
    with pytest.raises(UnrepairableLogError, match="older copy"):
        start(corrupt(disk(intact()), b"<3@1>"), replace(IDENTITY, runs={2: "c" * 16}))


def test_repair_of_corrupt_last_entry_records_unbounded_last_index_and_bumps_term() -> None:
    log = start(corrupt(disk(intact()), b"<10@3>")).recovery.log
    assert log.log_end_before_repair > (TERM, 1 << 60)
    assert log.hard_state == HardState(Term(TERM + 1), None)


def test_repair_does_not_mistake_wal_bytes_embedded_in_entry_payload_for_records() -> None:
    files, opened = populated_storage()
    opened.wal.request_rotation(opened.wal.active_segment_path)
    opened.wal.append_and_sync([make_write(term=6)])
    _, at = opened.wal.synced_path_and_offset
    copy = files.read(opened.wal.active_segment_path)[512:at]
    opened.wal.append_and_sync(
        [make_write(make_entry(11, bytes(19) + copy, 7), term=7)]
    )  # its records are aligned
    files.flip_bit_at(opened.wal.active_segment_path, at + 32, 0)  # the entry's header
    files.flip_bit_at(
        opened.wal.active_segment_path, opened.wal.synced_path_and_offset[1] - 40, 0
    )  # the repeated term
    files.unlink(DIRECTORY / MANIFEST_NAME)
    files.sync_directory(DIRECTORY)
    with pytest.raises(UnrepairableLogError, match="voted"):
        start(disk(files.copy_durable_files()))


def test_repairing_state_survives_restarts_until_log_reaches_original_end() -> None:
    files = corrupt(disk(intact()), b"<3@1>")
    opened = start(files)
    for log_entry in ENTRIES[2:]:
        assert start(disk(files.copy_durable_files())).recovery.log.is_repairing
        assert (
            start(corrupt(disk(files.copy_durable_files()), b"<2@1>")).recovery.log.log_end_before_repair
            >= END
        )
        opened.wal.append_and_sync([make_write(log_entry)])
    assert not start(disk(files.copy_durable_files())).recovery.log.is_repairing
    opened.wal.append_and_sync([make_write(tagged_entry(11, 3))])
    assert start(disk(files.copy_durable_files())).recovery.log.entries[-1] == tagged_entry(11, 3)
    remove_quarantined_segments(files, DIRECTORY)
    assert all(name.endswith(".log") or name == MANIFEST_NAME for name in files.list_directory(DIRECTORY))


@pytest.mark.slow
@pytest.mark.parametrize("tear", TornWriteMode)
def test_repair_interrupted_by_power_loss_completes_at_next_startup(tear: TornWriteMode) -> None:
    for covered, needle in ((2, b"<1@1>"), (2, b"<4@1>"), (0, b"<1@1>")):
        damaged = corrupt(with_snapshot(covered) if covered else disk(intact()), needle).copy_durable_files()
        for calls in range(100):
            files = disk(damaged, calls)
            files.calls_until_power_cut = calls
            with suppress(PowerCut):
                start(files)
                break
            files.lose_power(tear)
            opened = start(files)
            check_repaired(opened)
            assert opened.recovery.log.log_end_before_repair <= END
            assert (recover_all_entries(opened) == ENTRIES) == (covered == 2 and needle == b"<1@1>")


def test_verify_reports_whether_log_is_repairable_or_being_repaired() -> None:
    files = corrupt(disk(intact()), b"<3@1>")
    write_identity(files, DIRECTORY, SOLE_MEMBER)
    assert verify_data_dir(DIRECTORY, files)["repairable"] is None
    write_identity(files, DIRECTORY, IDENTITY)
    assert "corrupt at byte" in verify_data_dir(DIRECTORY, files)["repairable"]
    start(files)
    report = verify_data_dir(DIRECTORY, files)
    assert (report["damage"], report["repairing"]) == (None, True)


# -- scrubbing ---------------------------------------------------------------------------------------------


def corrupt_paths(steps: Iterator[int | CorruptFileReport]) -> list[Path]:
    return [step.path for step in steps if isinstance(step, CorruptFileReport)]


@pytest.mark.slow
def test_scrub_reports_flipped_bit_in_segment_snapshot_manifest_or_identity() -> None:
    files, opened = populated_storage()
    write_entry_snapshot(opened.snapshots, make_snapshot_meta(2), ENTRIES[:2])
    (snapshot,) = opened.snapshots.list_paths()
    identity = DIRECTORY / "IDENTITY"
    for path, offset in [
        *sample_offsets(),
        (snapshot, 550),
        (DIRECTORY / MANIFEST_NAME, 30),
        (identity, files.read(identity).index(b"aaaa")),
    ]:
        files.flip_bit_at(path, offset, offset % 8)
        assert corrupt_paths(scrub(files, opened.snapshots, opened.wal.synced_path_and_offset)) == [path]
        files.flip_bit_at(path, offset, offset % 8)
    assert corrupt_paths(scrub(files, opened.snapshots, opened.wal.synced_path_and_offset)) == []


def test_scrub_reports_zeroed_batches_and_unreadable_segments() -> None:
    for path, data in intact().items():
        files, opened = populated_storage()
        files.put_durable_file(path, data[:-128] + bytes(128))
        assert corrupt_paths(scrub(files, opened.snapshots, opened.wal.synced_path_and_offset)) == [path]
    files, opened = populated_storage()
    steps = scrub(files, opened.snapshots, opened.wal.synced_path_and_offset)
    assert [next(steps), next(steps)] == [0, 0], "the identity file and the manifest"
    files.reads_to_fail = 1
    assert corrupt_paths(steps) == [min(intact())]


def test_scrub_does_not_read_active_segment_in_full(monkeypatch: pytest.MonkeyPatch) -> None:
    files, opened = populated_storage()
    read = files.read
    fully_read = []

    def recording(path: Path) -> bytes:
        fully_read.append(path)
        return read(path)

    monkeypatch.setattr(files, "read", recording)
    assert corrupt_paths(scrub(files, opened.snapshots, opened.wal.synced_path_and_offset)) == []
    assert fully_read
    assert opened.wal.synced_path_and_offset[0] not in fully_read


def test_scrub_ignores_concurrent_append_and_compaction() -> None:
    files, opened = populated_storage()
    steps = scrub(files, opened.snapshots, opened.wal.synced_path_and_offset)
    next(steps)
    opened.wal.append([make_write(tagged_entry(11, 5))])
    assert opened.wal.compact_through(Index(10))
    assert corrupt_paths(steps) == []


def test_repair_on_full_disk_changes_nothing_and_succeeds_once_space_is_freed() -> None:
    files = corrupt(disk(intact()), b"<9@3>")
    before = files.copy_durable_files()
    files.fill_disk(700)
    with pytest.raises(FatalNodeError, match="more disk space") as raised:
        start(files)
    assert raised.value.exit_code == 73
    assert files.copy_durable_files() == before
    files.restore_free_space()
    assert recover_all_entries(start(files)) == ENTRIES[:8]
