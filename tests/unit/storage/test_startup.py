"""Tests for storage startup: choosing a snapshot, joining it to the log, and rejecting gaps."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import deepcopy
from pathlib import Path
from random import Random

import google_crc32c
import pytest

from raftkv.consensus.types import Entry, HardState, Index, NodeId, SnapshotMeta, Term
from raftkv.errors import FatalNodeError
from raftkv.sim.world.files import PowerCut, SimFileSystem, TornWriteMode
from raftkv.storage.manifest import MANIFEST_NAME
from raftkv.storage.recovery import RecoveredLog
from raftkv.storage.segment import OwningNode
from raftkv.storage.snapshot_files import SnapshotStore
from raftkv.storage.startup import OpenedStorage, open_storage
from tests.support.storage.machine import open_sample_storage, recover_all_entries, write_entry_snapshot
from tests.support.storage.samples import (
    CLUSTER,
    DIRECTORY,
    NODE,
    make_entry,
    make_snapshot_meta,
    make_write,
    open_wal,
)


def large_entry(index: int) -> Entry:
    return make_entry(index, b"%d" % index + bytes(300))


def stopped_node_files(last: int, *snapshots: int, drop: int = 0) -> SimFileSystem:
    """Return a stopped node's files, with entries 1 to ``last`` (a segment each) and ``snapshots``.

    The log is compacted through index ``drop``.
    """
    files = SimFileSystem(Random(1))
    opened = open_sample_storage(files)
    entries = [large_entry(index) for index in range(1, last + 1)]
    opened.wal.append_and_sync([make_write(term=1)])
    for log_entry in entries:
        opened.wal.append_and_sync([make_write(log_entry)])
    for index in snapshots:
        write_entry_snapshot(opened.snapshots, make_snapshot_meta(index), entries[:index])
    opened.wal.compact_through(Index(drop))
    files.lose_power(TornWriteMode.LOST)
    return files


def snapshots_in(files: SimFileSystem) -> SnapshotStore:
    return SnapshotStore(files, DIRECTORY, OwningNode(CLUSTER, NODE))


def indexes(opened: OpenedStorage) -> list[int]:
    return [log_entry.index for log_entry in recover_all_entries(opened)]


def names(files: SimFileSystem, prefix: str = "") -> list[str]:
    return [name for name in files.list_directory(DIRECTORY) if name.startswith(prefix)]


def newest_snapshot_path(files: SimFileSystem) -> Path:
    return DIRECTORY / names(files, "snapshot-")[-1]


def contents(files: SimFileSystem) -> dict[str, bytes]:
    return {name: files.read(DIRECTORY / name) for name in files.list_directory(DIRECTORY)}


def startup_error(files: SimFileSystem) -> FatalNodeError:
    """Return the startup error, and assert that no file has changed."""
    before = contents(files)
    with pytest.raises(FatalNodeError) as raised:
        open_sample_storage(files)
    assert contents(files) == before
    return raised.value


@pytest.mark.parametrize(
    ("snapshots", "drop", "used", "boundary"),
    [
        ((), 0, None, 0),
        ((3,), 0, 3, 0),
        ((3,), 3, 3, 3),
        ((3, 5), 3, 5, 3),
        ((3, 5), 5, 5, 5),
        ((3, 6), 6, 6, 5),
    ],
)
def test_startup_loads_newest_snapshot_and_following_log_entries(
    snapshots: tuple[int, ...], drop: int, used: int | None, boundary: int
) -> None:
    files = stopped_node_files(6, *snapshots, drop=drop)
    for _ in range(2):
        opened = open_sample_storage(files)
        assert opened.snapshot == (None if used is None else make_snapshot_meta(used))
        assert opened.recovery.log.boundary.index == boundary
        assert indexes(opened) == [1, 2, 3, 4, 5, 6]
        assert opened.quarantine_reasons == ()


def test_new_directory_starts_with_no_snapshot_and_empty_log() -> None:
    opened = open_sample_storage(SimFileSystem(Random(1)))
    assert (opened.snapshot, opened.recovery.log, opened.wal.incarnation) == (None, RecoveredLog(), 1)


def corrupt_variants(data: bytes) -> Iterator[bytes]:
    yield from (data[:cut] for cut in range(len(data)))
    yield from (data[:at] + bytes((data[at] ^ 1,)) + data[at + 1 :] for at in range(len(data)))


@pytest.mark.deep
def test_corrupt_newest_snapshot_is_quarantined_and_older_snapshot_is_used() -> None:
    intact = stopped_node_files(4, 2, 3, drop=2)
    path = newest_snapshot_path(intact)
    for content in corrupt_variants(intact.read(path)):
        files = deepcopy(intact)
        files.put_durable_file(path, content)
        opened = open_sample_storage(files)
        assert (opened.snapshot, indexes(opened)) == (make_snapshot_meta(2), [1, 2, 3, 4])
        (reason,) = opened.quarantine_reasons
        assert reason.startswith(f"{path}: byte ")
        assert files.read(path.with_name(path.name + ".damaged")) == content


@pytest.mark.deep
def test_corrupt_snapshot_fails_startup_if_older_snapshot_does_not_reach_log() -> None:
    files = stopped_node_files(4, 2, 3, drop=3)
    path = newest_snapshot_path(files)
    data = files.read(path)
    for content in corrupt_variants(data):
        files.put_durable_file(path, content)
        error = startup_error(files)
        assert error.exit_code == 65
        assert str(error).startswith(f"{path}: corrupt at byte ")
        assert "; without it the log begins after entry 3@1, and the previous snapshot ends at 2@1" in str(
            error
        )
        assert "Replace this member" in str(error)
    files.put_durable_file(path, data)
    assert indexes(open_sample_storage(files)) == [1, 2, 3, 4]


def test_startup_replays_uncompacted_log_if_sole_snapshot_is_corrupt() -> None:
    files = stopped_node_files(4, 3)
    files.put_durable_file(newest_snapshot_path(files), b"nothing")
    opened = open_sample_storage(files)
    assert (opened.snapshot, indexes(opened)) == (None, [1, 2, 3, 4])
    assert names(files, "snapshot-") == [f"snapshot-{3:020}-{1:020}.snap.damaged"]
    assert open_sample_storage(files).quarantine_reasons == ()


def test_compacted_log_without_covering_snapshot_is_rejected() -> None:
    files = stopped_node_files(4, 3, drop=3)
    files.unlink(newest_snapshot_path(files))
    error = startup_error(files)
    assert error.exit_code == 65
    first = DIRECTORY / names(files, "wal-")[0]
    assert f"{first}: corrupt at byte 0: the log begins after entry 3@1, and there is no snapshot" in str(
        error
    )
    write_entry_snapshot(snapshots_in(files), make_snapshot_meta(2), [])
    assert "and the previous snapshot ends at 2@1" in str(startup_error(files))


def test_snapshot_without_log_segments_is_rejected() -> None:
    files = stopped_node_files(4, 3, drop=3)
    for name in names(files, "wal-"):
        files.unlink(DIRECTORY / name)
    assert "the newest segment is missing" in str(startup_error(files))
    files.unlink(DIRECTORY / "MANIFEST")
    error = startup_error(files)
    assert error.exit_code == 65
    assert "the log of this snapshot is missing, and with it the node's votes" in str(error)


def test_snapshot_in_newer_format_fails_startup_instead_of_being_skipped() -> None:
    files = stopped_node_files(4, 2, 3)
    path = newest_snapshot_path(files)
    data = bytearray(files.read(path))
    data[8] += 1
    data[508:512] = google_crc32c.value(bytes(data[:508])).to_bytes(4, "little")
    files.put_durable_file(path, bytes(data))
    assert startup_error(files).exit_code == 78


def test_startup_rejects_snapshot_of_another_node() -> None:
    files = stopped_node_files(4, 3)
    for name in names(files, "wal-"):
        files.unlink(DIRECTORY / name)
    files.unlink(DIRECTORY / MANIFEST_NAME)
    open_wal(files, node_id=NodeId("n2"))
    with pytest.raises(FatalNodeError, match="belongs to node 'n1', but this is node 'n2'"):
        open_storage(files, DIRECTORY, CLUSTER, NodeId("n2"))


def test_temporary_snapshot_is_removed_only_by_successful_startup() -> None:
    files = stopped_node_files(4, 3, drop=3)
    path = newest_snapshot_path(files)
    temporary = path.with_name(path.name + ".1.tmp")
    files.put_durable_file(temporary, b"half")
    data = files.read(path)
    files.put_durable_file(path, data[:-1])
    startup_error(files)
    files.put_durable_file(path, data)
    open_sample_storage(files)
    assert temporary.name not in files.list_directory(DIRECTORY)


@pytest.mark.parametrize(
    ("last", "at", "expected"),
    [
        (2, make_snapshot_meta(5), [1, 2, 3, 4, 5]),  # the log ends before the snapshot
        (4, make_snapshot_meta(4), [1, 2, 3, 4]),  # the log contains the snapshot's last entry
        (4, make_snapshot_meta(3, 2), [1, 2, 3]),  # conflicting entry, so later entries were never committed
        (4, make_snapshot_meta(4, 2), [1, 2, 3, 4]),
    ],
)
def test_log_continues_from_snapshot_even_if_shorter_or_conflicting(
    last: int, at: SnapshotMeta, expected: list[int]
) -> None:
    files = stopped_node_files(last)
    machine = [large_entry(index) for index in range(1, at.index + 1)]
    if at.term > 1:
        machine[-1] = make_entry(at.index, term=at.term)
    write_entry_snapshot(snapshots_in(files), at, machine)
    for restart in range(3):
        opened = open_sample_storage(files)
        state = opened.recovery.log
        assert (opened.snapshot, indexes(opened)) == (at, expected)
        assert state.hard_state == HardState(at.term, None)
        assert opened.wal.incarnation == restart + 2
        opened.wal.append_and_sync([make_write(make_entry(expected[-1] + 1, term=at.term))])
        expected = [*expected, expected[-1] + 1]
        files.lose_power(TornWriteMode.LOST)


def test_startup_keeps_vote_from_term_later_than_snapshot() -> None:
    files = stopped_node_files(2)
    wal = open_wal(files)[0]
    wal.append_and_sync([make_write(term=9, vote="n3")])
    write_entry_snapshot(snapshots_in(files), make_snapshot_meta(5, 4), [make_entry(n) for n in range(1, 6)])
    assert open_sample_storage(files).recovery.log == RecoveredLog(
        HardState(Term(9), NodeId("n3")), make_snapshot_meta(5, 4), []
    )


def install(opened: OpenedStorage) -> None:
    """A leader's snapshot at 6@2: the file first, then the log."""
    write_entry_snapshot(
        opened.snapshots, make_snapshot_meta(6, 2), [make_entry(n, b"leader's", term=2) for n in range(1, 7)]
    )
    opened.wal.append_and_sync([make_write(boundary=make_snapshot_meta(6, 2), term=2)])


def snapshot_and_compact(opened: OpenedStorage) -> None:
    write_entry_snapshot(opened.snapshots, make_snapshot_meta(3), recover_all_entries(opened)[:3])
    opened.snapshots.remove_all_but_newest(2)
    opened.wal.compact_through(Index(2))


@pytest.mark.slow
@pytest.mark.parametrize("tear", list(TornWriteMode))
@pytest.mark.parametrize(
    ("work", "after"), [(install, [1, 2, 3, 4, 5, 6]), (snapshot_and_compact, [1, 2, 3, 4])]
)
def test_crash_during_snapshot_install_or_compaction_leaves_old_or_new_state(
    work: Callable[[OpenedStorage], None], after: list[int], tear: TornWriteMode
) -> None:
    calls = 0
    is_done = False
    while not is_done:
        files = stopped_node_files(4, 1, 2, drop=1)
        opened = open_sample_storage(files)
        files.random.seed(calls)
        files.calls_until_power_cut = calls
        try:
            work(opened)
            is_done = True
        except PowerCut:
            calls += 1
        files.lose_power(tear)
        reopened = open_sample_storage(files)
        recovered = indexes(reopened)
        assert recovered == after or (not is_done and recovered == [1, 2, 3, 4])
        if work is install:
            assert [e.term for e in recover_all_entries(reopened)] == [
                1 if recovered[-1] == 4 else 2
            ] * recovered[-1]
        reopened.wal.append_and_sync([make_write(make_entry(recovered[-1] + 1, term=2))])
        files.lose_power(tear)
        assert indexes(open_sample_storage(files)) == [*recovered, recovered[-1] + 1]
    assert calls > 8


def test_startup_fails_if_installed_snapshot_is_missing_or_corrupt() -> None:
    files = stopped_node_files(4, 2)
    install(open_sample_storage(files))
    path = newest_snapshot_path(files)
    data = files.read(path)
    files.put_durable_file(path, data[:-1])
    error = startup_error(files)
    assert error.exit_code == 65
    assert f"{path}: corrupt at byte " in str(error)
    assert "the log begins after entry 6@2, and the previous snapshot ends at 2@1" in str(error)
    files.unlink(path)
    assert "the log begins after entry 6@2, and the previous snapshot ends at 2@1" in str(
        startup_error(files)
    )
    write_entry_snapshot(snapshots_in(files), make_snapshot_meta(6, 1), [])
    assert "the previous snapshot ends at 6@1" in str(startup_error(files)), "another one of that index"


@pytest.mark.mostly_slow
@pytest.mark.parametrize("calls", range(12))
@pytest.mark.parametrize("tear", list(TornWriteMode))
def test_startup_interrupted_by_power_loss_succeeds_on_next_attempt(calls: int, tear: TornWriteMode) -> None:
    """The directory has a corrupt snapshot, a snapshot ahead of the log, and a partial snapshot."""
    files = stopped_node_files(2, 1)
    store = snapshots_in(files)
    write_entry_snapshot(store, make_snapshot_meta(5), [make_entry(n) for n in range(1, 6)])
    write_entry_snapshot(store, make_snapshot_meta(7), [])
    files.put_durable_file(newest_snapshot_path(files), b"damaged")
    store.create_writer(make_snapshot_meta(8), b"").append(b"half")
    files.random.seed(calls)
    files.calls_until_power_cut = calls
    with suppress(PowerCut):
        open_sample_storage(files)
    files.lose_power(tear)
    opened = open_sample_storage(files)
    assert (opened.snapshot, indexes(opened)) == (make_snapshot_meta(5), [1, 2, 3, 4, 5])
    assert opened.wal.incarnation >= 2
    assert not [name for name in files.list_directory(DIRECTORY) if name.endswith(".tmp")]
