"""Tests for the simulator's snapshot support: model checks, expected disk state, corruption and streams."""

from pathlib import Path
from random import Random

import pytest

from raftkv.consensus.types import (
    Entry,
    EntryKind,
    HardState,
    Index,
    InvariantViolation,
    NodeId,
    SnapshotMeta,
    StorageWrite,
    Term,
)
from raftkv.sim.checks.reference import ReferenceModelChecker
from raftkv.sim.world.durable import ExpectedDiskState
from raftkv.sim.world.files import SimFileSystem, TornWriteMode
from raftkv.sim.world.network import SimNetwork
from raftkv.sim.world.plan import NetworkPlan
from raftkv.sim.world.world import SimWorld
from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.storage.segment import OwningNode
from raftkv.storage.snapshot import CorruptSnapshotError, snapshot_file_name
from raftkv.storage.snapshot_files import SnapshotStore
from tools.harness.encoded import encode_delete, encode_put

DIRECTORY = Path("/data")
N1 = NodeId("n1")
N2 = NodeId("n2")


def meta(index: int, term: int = 1) -> SnapshotMeta:
    return SnapshotMeta(Index(index), Term(term), 0)


def entries(*terms: int) -> list[Entry]:
    """Return entries with the given terms, starting at index 1."""
    return [Entry(Index(at), Term(term), EntryKind.NOOP, 0, b"") for at, term in enumerate(terms, start=1)]


# -- Reference model --

BATCHES = (
    (BatchId("n1", 1, 1, 1), [encode_put(b"a", b"1"), encode_put(b"b", b"2")]),
    (BatchId("n2", 1, 1, 1), [encode_put(b"a", b"3"), encode_delete(b"b")]),
    (BatchId("n1", 1, 1, 1), [encode_put(b"a", b"1"), encode_put(b"b", b"2")]),  # a duplicate
    (BatchId("n1", 1, 2, 2), [encode_put(b"b", b"4")]),
    (BatchId("n2", 3, 1, 1), [encode_delete(b"c")]),
)


def make_reference_and_machine(batches: int) -> tuple[ReferenceModelChecker, KvMachine]:
    """Return a reference with all of ``BATCHES``, and a machine that has applied the first ``batches``."""
    reference = ReferenceModelChecker()
    whole = KvMachine()
    machine = KvMachine()
    for position, (name, commands) in enumerate(BATCHES):
        data = whole.encode_batch(name, commands)
        reference.check_and_record_batch_results(position, 0, data, whole.apply(0, data))
        if position < batches:
            machine.apply(0, data)
    return reference, machine


@pytest.mark.parametrize("batches", range(len(BATCHES) + 1))
def test_snapshot_matches_reference_model_after_each_batch(batches: int) -> None:
    reference, machine = make_reference_and_machine(batches)
    reference.check_machine("n1", batches, machine)
    reference.check_snapshot("n1", batches, machine.export())


@pytest.mark.parametrize("batches", range(len(BATCHES)))
def test_model_detects_snapshot_that_lacks_one_batch_unless_batch_is_duplicate(batches: int) -> None:
    """A duplicate batch changes nothing."""
    reference, machine = make_reference_and_machine(batches)
    if batches == 2:
        reference.check_snapshot("n1", batches + 1, machine.export())
    else:
        with pytest.raises(InvariantViolation, match="differs from the model"):
            reference.check_snapshot("n1", batches + 1, machine.export())


@pytest.mark.parametrize("name", [BatchId("n1", 1, 3, 2), BatchId("n1", 1, 2, 1), BatchId("n1", 2, 2, 2)])
def test_model_detects_snapshot_with_different_session(name: BatchId) -> None:
    reference, machine = make_reference_and_machine(3)
    machine.apply(0, machine.encode_batch(name, BATCHES[3][1]))
    with pytest.raises(InvariantViolation, match="differs from the model"):
        reference.check_snapshot("n1", 4, machine.export())


@pytest.mark.parametrize("value", [b"5", b""])
def test_model_detects_snapshot_with_different_value(value: bytes) -> None:
    reference, machine = make_reference_and_machine(3)
    machine.apply(0, machine.encode_batch(BATCHES[3][0], [encode_put(b"b", value)]))
    with pytest.raises(InvariantViolation, match="differs from the model"):
        reference.check_snapshot("n1", 4, machine.export())


# -- Expected disk state --


def test_installed_snapshot_replaces_expected_log_only_if_log_lacks_last_snapshot_entry() -> None:
    durable = ExpectedDiskState(entries(1, 1, 2, 2, 2), entries=entries(1, 1, 1))
    durable.record_durable_writes([StorageWrite(None, (), meta(4, 2))])
    assert durable.entries == entries(1, 1, 2, 2)
    durable.record_durable_writes([StorageWrite(None, (), meta(3, 2))])
    assert durable.entries == entries(1, 1, 2, 2), "what follows that entry stays"


def test_checker_accepts_snapshot_install_in_log_only_once_snapshot_is_durable() -> None:
    durable = ExpectedDiskState(entries(1, 1, 1))
    write = StorageWrite(None, (), meta(2))
    assert not durable.is_backed_by_snapshot(write)
    durable.record_snapshot(meta(2))
    assert durable.is_backed_by_snapshot(write)


def test_pruning_check_requires_two_newest_snapshots_to_remain() -> None:
    durable = ExpectedDiskState(entries(*[1] * 9))
    for index in (4, 8, 6):
        durable.record_snapshot(meta(index))
    names = [snapshot_file_name(meta(index)) for index in (4, 6, 8)]
    durable.record_snapshot_pruning(set(names[1:]))
    with pytest.raises(InvariantViolation, match="of the newest 2"):
        durable.record_snapshot_pruning(set(names[2:]))


def test_predicted_recovery_adopts_term_and_entries_of_snapshot_ahead_of_log() -> None:
    durable = ExpectedDiskState(entries(1, 2, 2), HardState(Term(1), N1), entries(1))
    assert durable.predict_recovery(None) == (HardState(Term(1), N1), entries(1))
    assert durable.predict_recovery(meta(1)) == (HardState(Term(1), N1), entries(1))
    assert durable.predict_recovery(meta(3, 2)) == (HardState(Term(2), None), entries(1, 2, 2))


def test_startup_check_requires_newest_intact_snapshot() -> None:
    durable = ExpectedDiskState(entries(*[1] * 9))
    for index in (4, 8):
        durable.record_snapshot(meta(index))
    names = [snapshot_file_name(meta(index)) for index in (4, 8)]
    with pytest.raises(InvariantViolation, match="at 8 was durable"):
        durable.record_successful_startup(names, [], meta(4))
    durable.record_successful_startup(names, names[1:], meta(4))


@pytest.mark.parametrize(
    ("floor", "dropped", "sound", "damaged", "must"),
    [
        (0, 0, [], [], True),
        (0, 0, [], [8], True),  # the log is complete
        (0, 4, [4], [8], True),
        (0, 4, [8], [4], True),
        (0, 4, [], [8], False),
        (8, 0, [4], [8], False),  # there is a gap between the older snapshot and the log
        (4, 0, [4], [8], True),
    ],
)
def test_startup_needs_repair_unless_intact_snapshot_and_log_cover_all_entries(
    floor: int, dropped: int, sound: list[int], damaged: list[int], must: bool
) -> None:
    durable = ExpectedDiskState(
        entries(*[1] * 9), min_recovery_index=Index(floor), removed_through_index=Index(dropped)
    )
    names = [snapshot_file_name(meta(index)) for index in sorted(sound + damaged)]
    bad = [snapshot_file_name(meta(index)) for index in damaged]
    assert durable.can_start_without_repair(names, bad) is must
    assert not durable.can_start_without_repair(names, [*bad, "wal-1.log"])


def test_older_snapshot_is_not_expected_as_fallback_after_interrupted_startup() -> None:
    durable = ExpectedDiskState(entries(*[1] * 9), removed_through_index=Index(4))
    names = [snapshot_file_name(meta(index)) for index in (4, 8)]
    assert durable.can_start_without_repair(names, names[1:])
    durable.record_interrupted_startup(names, [])
    assert not durable.can_start_without_repair(names, names[1:])


# -- File corruption --


def with_a_flipped_bit(seed: int) -> tuple[SimFileSystem, SnapshotStore]:
    """Create a WAL segment and two snapshots, and flip a bit in one of these files."""
    files = SimFileSystem(Random(seed))
    files.put_durable_file(DIRECTORY / "wal-1.log", b"durable")
    snapshots = SnapshotStore(files, DIRECTORY, OwningNode("5" * 16, N1))
    for index in (4, 8):
        writer = snapshots.create_writer(meta(index), b"")
        writer.append(b"chunk")
        writer.finish()
    files.flip_random_bit()
    return files, snapshots


def test_random_bit_flip_can_hit_wal_segment_or_either_snapshot() -> None:
    hit = {tuple(with_a_flipped_bit(seed)[0].list_corrupt_files()) for seed in range(60)}
    assert hit == {("wal-1.log",), (snapshot_file_name(meta(4)),), (snapshot_file_name(meta(8)),)}


def test_corrupt_snapshot_counts_as_corruption_until_quarantined() -> None:
    newest = snapshot_file_name(meta(8))
    tried = map(with_a_flipped_bit, range(60))
    files, snapshots = next(candidate for candidate in tried if candidate[0].list_corrupt_files() == [newest])
    with pytest.raises(CorruptSnapshotError):
        snapshots.verify(meta(8))
    snapshots.quarantine(DIRECTORY / newest)
    assert not files.list_corrupt_files()
    assert not files.has_corruption


def test_deleted_corrupt_file_may_reappear_after_power_loss() -> None:
    came_back = set()
    for seed in range(20):
        files = SimFileSystem(Random(seed))
        name = DIRECTORY / "wal-1.log"
        files.put_durable_file(name, b"durable")
        files.flip_random_bit()
        files.unlink(name)
        assert not files.list_corrupt_files()
        assert files.has_corruption
        files.lose_power(TornWriteMode.LOST)
        came_back.add(bool(files.list_corrupt_files()))
        assert files.has_corruption == bool(files.list_corrupt_files())
    assert came_back == {False, True}


# -- Snapshot streams --


def test_stream_chunk_arrives_unless_link_is_cut_or_connection_is_closed() -> None:
    world = SimWorld(0)
    plan = NetworkPlan(0.5, 0.5, 0.0, 0.0, True, 1.0, 10)
    network = SimNetwork(world, plan, [N1, N2], lambda *_: None, lambda *_: None)
    delivered: list[str] = []
    link = N1, N2

    def send_chunk(name: str) -> None:
        network.send_stream_chunk(link, 0, 1.0, lambda: delivered.append(name))

    send_chunk("first")
    world.run(100)
    send_chunk("cut on its way")
    network.cut_links([link])
    send_chunk("cut before")
    world.run(200)
    network.heal_links([link])
    send_chunk("of the old connection")
    network.disconnect(N1, N2, [])
    send_chunk("of the old connection, too")
    world.run(300)
    network.send_stream_chunk(link, 1, 1.0, lambda: delivered.append("of the new connection"))
    network.clog_links([link], 1000)
    network.send_stream_chunk(link, 1, 1.0, lambda: delivered.append("clogged"))
    world.run(500)
    assert delivered == ["first", "of the new connection"]
    world.run(1100)
    assert delivered[-1] == "clogged"
