"""Tests for bootstrapping a data directory: its identity, restored data and initial log."""

from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from raftkv.consensus.membership import encode_membership
from raftkv.consensus.types import EntryKind, HardState, Index, Membership, NodeId, Term
from raftkv.errors import FatalNodeError
from raftkv.sim.world.files import PowerCut, SimFileSystem, TornWriteMode
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.storage.bootstrap import (
    RESTORED_DIRECTORY_NAME,
    InitialClusterState,
    check_directory_empty,
    has_empty_log,
    initialize_log,
    load_or_create_identity,
    reset_identity,
    write_restored_data,
)
from raftkv.storage.identity import IDENTITY_NAME, NodeIdentity, read_identity
from raftkv.storage.snapshot import snapshot_file_name
from raftkv.storage.startup import OpenedStorage, open_storage
from tests.support.state_machine.dump import get_visible_state
from tests.support.storage.bootstrap import META, make_machine
from tests.support.storage.samples import DIRECTORY, open_wal

N1 = NodeId("n1")
N2 = NodeId("n2")
CLUSTER_ID = "fedcba9876543210"
OLD_ID = "0123456789abcdef"
MEMBERS = encode_membership(Membership.from_voters("n1", "n2", addresses={"n1": "a:1", "n2": "b:2"}))
INITIAL_STATE = InitialClusterState(
    CLUSTER_ID, {N1: "a:1", N2: "b:2"}, ((EntryKind.CONFIG, MEMBERS), (EntryKind.BATCH, b"level"))
)


def new_files(seed: int = 1) -> SimFileSystem:
    files = SimFileSystem(Random(seed))
    files.make_directory(DIRECTORY)
    return files


def restore_directory(files: SimFileSystem, keys: int = 300) -> NodeIdentity:
    return write_restored_data(
        files, DIRECTORY, N1, last_entry=META, cluster_ids=(OLD_ID,), chunks=make_machine(keys).export()
    )


def start(files: SimFileSystem) -> tuple[NodeIdentity, OpenedStorage]:
    identity = read_identity(files, DIRECTORY)
    assert identity is not None
    opened = open_storage(files, DIRECTORY, identity.cluster_id, identity.node_id)
    opened.wal.close()
    return identity, opened


def test_directory_id_is_unique_and_survives_power_loss() -> None:
    ids = set()
    for seed in range(20):
        files = new_files(seed)
        identity = load_or_create_identity(files, DIRECTORY, N1)
        files.lose_power(TornWriteMode.LOST)
        assert load_or_create_identity(files, DIRECTORY, N1) == identity
        ids.add(identity.directory)
        assert load_or_create_identity(files, DIRECTORY, N2).directory != identity.directory, (
            "it had no cluster yet"
        )
    assert len(ids) == 20


def test_initialize_log_persists_cluster_identity_and_initial_entries() -> None:
    files = new_files()
    initialize_log(files, DIRECTORY, load_or_create_identity(files, DIRECTORY, N1), INITIAL_STATE)
    files.lose_power(TornWriteMode.LOST)
    identity, opened = start(files)
    assert (identity.cluster_id, identity.contacts) == (CLUSTER_ID, {N1: "a:1", N2: "b:2"})
    log = opened.recovery.log
    assert [(entry.index, entry.term, entry.kind) for entry in log.entries] == [(1, 1, 1 + 1), (2, 1, 1)]
    assert log.hard_state == HardState(Term(1), None)
    with pytest.raises(FatalNodeError, match="belongs to node 'n1', and this is node 'n2'"):
        load_or_create_identity(files, DIRECTORY, N2)


def test_restored_log_starts_after_restored_snapshot() -> None:
    files = new_files()
    identity = restore_directory(files)
    assert identity.starting_data is not None
    assert identity.starting_data.cluster_ids == (OLD_ID,)
    initialize_log(files, DIRECTORY, identity, INITIAL_STATE)
    files.lose_power(TornWriteMode.LOST)
    _, opened = start(files)
    assert opened.snapshot == META
    log = opened.recovery.log
    assert (log.boundary, log.hard_state) == (META, HardState(Term(10), None))
    assert [(entry.index, entry.term) for entry in log.entries] == [(4712, 10), (4713, 10)]
    restorer = KvMachine().create_restorer()
    with opened.snapshots.open(META) as reader:
        for chunk in reader:
            restorer.feed(chunk)
    assert get_visible_state(restorer.finish()) == get_visible_state(make_machine())
    assert files.list_directory(DIRECTORY / RESTORED_DIRECTORY_NAME) == []


def test_restored_data_checksum_depends_only_on_data() -> None:
    sums = [
        restore_directory(new_files(seed), keys).starting_data
        for seed, keys in ((1, 300), (2, 300), (3, 299))
    ]
    assert [None if data is None else data.checksum for data in sums].count(sums[0].checksum) == 2  # type: ignore[union-attr]


@pytest.mark.slow
@pytest.mark.parametrize("tear", list(TornWriteMode))
@pytest.mark.parametrize("is_restored", [False, True])
def test_bootstrap_interrupted_by_power_loss_is_complete_or_can_be_retried(
    is_restored: bool, tear: TornWriteMode
) -> None:
    def prepared(seed: int) -> tuple[SimFileSystem, NodeIdentity]:
        files = new_files(seed)
        return files, restore_directory(files, 30) if is_restored else load_or_create_identity(
            files, DIRECTORY, N1
        )

    files, identity = prepared(0)
    files.calls_until_power_cut = 1_000
    initialize_log(files, DIRECTORY, identity, INITIAL_STATE)
    members = 0
    for calls in range(1_000 - files.calls_until_power_cut):
        files, identity = prepared(calls)
        files.calls_until_power_cut = calls
        with pytest.raises(PowerCut):
            initialize_log(files, DIRECTORY, identity, INITIAL_STATE)
        files.lose_power(tear)
        files.clear_faults()
        reloaded = load_or_create_identity(files, DIRECTORY, N1)
        if reloaded.cluster_id:
            members += 1
        else:
            assert reloaded == identity, "it is the same directory, and may begin anew"
            initialize_log(files, DIRECTORY, reloaded, INITIAL_STATE)
        _, opened = start(files)
        assert len(opened.recovery.log.entries) == 2
    assert members > 0 or not is_restored


def test_compacted_log_without_entries_does_not_count_as_empty() -> None:
    """Otherwise, a node with ``--add-self`` could leave its cluster, and forget its votes and acks."""
    files = new_files(0)
    identity = initialize_log(files, DIRECTORY, load_or_create_identity(files, DIRECTORY, N1), INITIAL_STATE)
    wal = open_storage(files, DIRECTORY, CLUSTER_ID, N1).wal
    wal.request_rotation(wal.active_segment_path)
    wal.append_and_sync([])
    assert wal.remove_segments_through(Index(2)) == 1
    assert not has_empty_log(files, DIRECTORY, identity, allow_stored_term=True)


@pytest.mark.slow
@pytest.mark.parametrize("tear", list(TornWriteMode))
def test_switching_clusters_with_empty_log_can_be_retried_after_power_loss(tear: TornWriteMode) -> None:
    def prepared(seed: int) -> SimFileSystem:
        files = new_files(seed)
        initialize_log(
            files, DIRECTORY, load_or_create_identity(files, DIRECTORY, N1), InitialClusterState(OLD_ID, {})
        )
        start(files)
        return files

    def change(files: SimFileSystem) -> None:
        identity = load_or_create_identity(files, DIRECTORY, N1)
        if identity.cluster_id == OLD_ID:
            assert has_empty_log(files, DIRECTORY, identity)
            identity = reset_identity(files, DIRECTORY, identity)
        if not identity.cluster_id:
            initialize_log(files, DIRECTORY, identity, InitialClusterState(CLUSTER_ID, {}))

    files = prepared(0)
    files.calls_until_power_cut = 1_000
    change(files)
    for calls in range(1_000 - files.calls_until_power_cut):
        files = prepared(calls)
        files.calls_until_power_cut = calls
        with pytest.raises(PowerCut):
            change(files)
        files.lose_power(tear)
        files.clear_faults()
        change(files)
        assert start(files)[0].cluster_id == CLUSTER_ID


@pytest.mark.mostly_slow
@pytest.mark.parametrize("tear", list(TornWriteMode))
def test_partially_restored_directory_is_rejected_at_startup(tear: TornWriteMode) -> None:
    files = new_files()
    files.calls_until_power_cut = 1_000
    restore_directory(files, 30)
    for calls in range(1_000 - files.calls_until_power_cut):
        files = new_files(calls)
        files.calls_until_power_cut = calls
        with pytest.raises(PowerCut):
            restore_directory(files, 30)
        files.lose_power(tear)
        files.clear_faults()
        names = files.list_directory(DIRECTORY)
        if IDENTITY_NAME in names:
            assert load_or_create_identity(files, DIRECTORY, N1).starting_data is not None
        elif RESTORED_DIRECTORY_NAME in names:
            with pytest.raises(FatalNodeError, match="raftkv restore did not finish") as raised:
                load_or_create_identity(files, DIRECTORY, N1)
            assert raised.value.exit_code == 65


def test_directory_with_log_but_no_identity_file_is_rejected() -> None:
    files = new_files()
    open_wal(files)[0].close()
    with pytest.raises(FatalNodeError, match=r"no IDENTITY file.*raftkv backup") as raised:
        load_or_create_identity(files, DIRECTORY, N1)
    assert raised.value.exit_code == 78


def test_empty_directory_check_ignores_lock_and_lost_found_but_rejects_other_files() -> None:
    files = new_files()
    for name in ("LOCK", "lost+found"):
        files.put_durable_file(DIRECTORY / name, b"")
    check_directory_empty(files, DIRECTORY)
    files.put_durable_file(DIRECTORY / "notes.txt", b"")
    with pytest.raises(FatalNodeError, match=r"isn't empty \(it has 'notes.txt'\)") as raised:
        check_directory_empty(files, DIRECTORY)
    assert raised.value.exit_code == 73


def test_bootstrap_error_names_leftover_file_that_cannot_be_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    files = new_files()
    identity = restore_directory(files)
    first, second = (DIRECTORY / snapshot_file_name(replace(META, index=Index(index))) for index in (2, 1))
    for path in (first, second):
        files.create(path).close()

    def unlink(self: SimFileSystem, path: Path) -> None:
        if path == second:
            raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(SimFileSystem, "unlink", unlink)
    with pytest.raises(FatalNodeError, match=f"{second}: removing the file failed"):
        initialize_log(files, DIRECTORY, identity, INITIAL_STATE)
