"""Tests for storage startup: choosing a snapshot, joining it to the log, and rejecting gaps."""

from __future__ import annotations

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
from tests.support.storage.machine import all_of, start, take
from tests.support.storage.samples import CLUSTER, DIRECTORY, NODE, entry, open_wal, position, write


def large(index: int) -> Entry:
    return entry(index, b"%d" % index + bytes(300))


def node(last: int, *snapshots: int, drop: int = 0) -> SimFileSystem:
    """Return a stopped node's files, with entries 1 to ``last`` (a segment each) and ``snapshots``.

    The log is compacted through index ``drop``.
    """
    files = SimFileSystem(Random(1))
    opened = start(files)
    entries = [large(index) for index in range(1, last + 1)]
    opened.wal.append_and_sync([write(term=1)])
    for log_entry in entries:
        opened.wal.append_and_sync([write(log_entry)])
    for index in snapshots:
        take(opened.snapshots, position(index), entries[:index])
    opened.wal.compact_through(Index(drop))
    files.lose_power(TornWriteMode.LOST)
    return files


def snapshots_in(files: SimFileSystem) -> SnapshotStore:
    return SnapshotStore(files, DIRECTORY, OwningNode(CLUSTER, NODE))


def indexes(opened: OpenedStorage) -> list[int]:
    return [log_entry.index for log_entry in all_of(opened)]


def names(files: SimFileSystem, prefix: str = "") -> list[str]:
    return [name for name in files.list_directory(DIRECTORY) if name.startswith(prefix)]


def newest(files: SimFileSystem) -> Path:
    return DIRECTORY / names(files, "snapshot-")[-1]


def contents(files: SimFileSystem) -> dict[str, bytes]:
    return {name: files.read(DIRECTORY / name) for name in files.list_directory(DIRECTORY)}


def refusal(files: SimFileSystem) -> FatalNodeError:
    """Return the startup error, and assert that no file has changed."""
    before = contents(files)
    with pytest.raises(FatalNodeError) as raised:
        start(files)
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
    files = node(6, *snapshots, drop=drop)
    for _ in range(2):
        opened = start(files)
        assert opened.snapshot == (None if used is None else position(used))
        assert opened.recovery.log.boundary.index == boundary
        assert indexes(opened) == [1, 2, 3, 4, 5, 6]
        assert opened.quarantine_reasons == ()


def test_new_directory_starts_with_no_snapshot_and_empty_log() -> None:
    opened = start(SimFileSystem(Random(1)))
    assert (opened.snapshot, opened.recovery.log, opened.wal.incarnation) == (None, RecoveredLog(), 1)


def cut_and_flipped(data: bytes) -> Iterator[bytes]:
    yield from (data[:cut] for cut in range(len(data)))
    yield from (data[:at] + bytes((data[at] ^ 1,)) + data[at + 1 :] for at in range(len(data)))


@pytest.mark.deep
def test_corrupt_newest_snapshot_is_quarantined_and_older_snapshot_is_used() -> None:
    intact = node(4, 2, 3, drop=2)
    path = newest(intact)
    for content in cut_and_flipped(intact.read(path)):
        files = deepcopy(intact)
        files.put_durable_file(path, content)
        opened = start(files)
        assert (opened.snapshot, indexes(opened)) == (position(2), [1, 2, 3, 4])
        (reason,) = opened.quarantine_reasons
        assert reason.startswith(f"{path}: byte ")
        assert files.read(path.with_name(path.name + ".damaged")) == content


@pytest.mark.deep
def test_corrupt_snapshot_fails_startup_if_older_snapshot_does_not_reach_log() -> None:
    files = node(4, 2, 3, drop=3)
    path = newest(files)
    data = files.read(path)
    for content in cut_and_flipped(data):
        files.put_durable_file(path, content)
        error = refusal(files)
        assert error.exit_code == 65
        assert str(error).startswith(f"{path}: damaged at byte ")
        assert "; without it the log begins after entry 3@1, and the previous snapshot ends at 2@1" in str(
            error
        )
        assert "Replace this member" in str(error)
    files.put_durable_file(path, data)
    assert indexes(start(files)) == [1, 2, 3, 4]


def test_uncompacted_log_starts_even_if_its_only_snapshot_is_corrupt() -> None:
    files = node(4, 3)
    files.put_durable_file(newest(files), b"nothing")
    opened = start(files)
    assert (opened.snapshot, indexes(opened)) == (None, [1, 2, 3, 4])
    assert names(files, "snapshot-") == [f"snapshot-{3:020}-{1:020}.snap.damaged"]
    assert start(files).quarantine_reasons == ()


def test_compacted_log_without_covering_snapshot_is_rejected() -> None:
    files = node(4, 3, drop=3)
    files.unlink(newest(files))
    error = refusal(files)
    assert error.exit_code == 65
    first = DIRECTORY / names(files, "wal-")[0]
    assert f"{first}: damaged at byte 0: the log begins after entry 3@1, and there is no snapshot" in str(
        error
    )
    take(snapshots_in(files), position(2), [])
    assert "and the previous snapshot ends at 2@1" in str(refusal(files))


def test_snapshot_without_log_segments_is_rejected() -> None:
    files = node(4, 3, drop=3)
    for name in names(files, "wal-"):
        files.unlink(DIRECTORY / name)
    assert "the newest segment is missing" in str(refusal(files))
    files.unlink(DIRECTORY / "MANIFEST")
    error = refusal(files)
    assert error.exit_code == 65
    assert "the log of this snapshot is missing, and with it the node's votes" in str(error)


def test_snapshot_in_newer_format_fails_startup_instead_of_being_skipped() -> None:
    files = node(4, 2, 3)
    path = newest(files)
    data = bytearray(files.read(path))
    data[8] += 1
    data[508:512] = google_crc32c.value(bytes(data[:508])).to_bytes(4, "little")
    files.put_durable_file(path, bytes(data))
    assert refusal(files).exit_code == 78


def test_startup_rejects_snapshot_of_another_node() -> None:
    files = node(4, 3)
    for name in names(files, "wal-"):
        files.unlink(DIRECTORY / name)
    files.unlink(DIRECTORY / MANIFEST_NAME)
    open_wal(files, node_id=NodeId("n2"))
    with pytest.raises(FatalNodeError, match="belongs to node 'n1', but this is node 'n2'"):
        open_storage(files, DIRECTORY, CLUSTER, NodeId("n2"))


def test_temporary_snapshot_is_removed_only_by_successful_startup() -> None:
    files = node(4, 3, drop=3)
    path = newest(files)
    temporary = path.with_name(path.name + ".1.tmp")
    files.put_durable_file(temporary, b"half")
    data = files.read(path)
    files.put_durable_file(path, data[:-1])
    refusal(files)
    files.put_durable_file(path, data)
    start(files)
    assert temporary.name not in files.list_directory(DIRECTORY)


@pytest.mark.parametrize(
    ("last", "at", "expected"),
    [
        (2, position(5), [1, 2, 3, 4, 5]),  # the log ends before the snapshot
        (4, position(4), [1, 2, 3, 4]),  # the log contains the snapshot's last entry
        (4, position(3, 2), [1, 2, 3]),  # conflicting entry, so later entries were never committed
        (4, position(4, 2), [1, 2, 3, 4]),
    ],
)
def test_log_continues_from_snapshot_even_if_shorter_or_conflicting(
    last: int, at: SnapshotMeta, expected: list[int]
) -> None:
    files = node(last)
    machine = [large(index) for index in range(1, at.index + 1)]
    if at.term > 1:
        machine[-1] = entry(at.index, term=at.term)
    take(snapshots_in(files), at, machine)
    for restart in range(3):
        opened = start(files)
        state = opened.recovery.log
        assert (opened.snapshot, indexes(opened)) == (at, expected)
        assert state.hard_state == HardState(at.term, None)
        assert opened.wal.incarnation == restart + 2
        opened.wal.append_and_sync([write(entry(expected[-1] + 1, term=at.term))])
        expected = [*expected, expected[-1] + 1]
        files.lose_power(TornWriteMode.LOST)


def test_startup_keeps_vote_from_term_later_than_snapshot() -> None:
    files = node(2)
    wal = open_wal(files)[0]
    wal.append_and_sync([write(term=9, vote="n3")])
    take(snapshots_in(files), position(5, 4), [entry(n) for n in range(1, 6)])
    assert start(files).recovery.log == RecoveredLog(HardState(Term(9), NodeId("n3")), position(5, 4), [])


def install(opened: OpenedStorage) -> None:
    """A leader's snapshot at 6@2: the file first, then the log."""
    take(opened.snapshots, position(6, 2), [entry(n, b"leader's", term=2) for n in range(1, 7)])
    opened.wal.append_and_sync([write(boundary=position(6, 2), term=2)])


def snapshot_and_drop(opened: OpenedStorage) -> None:
    take(opened.snapshots, position(3), all_of(opened)[:3])
    opened.snapshots.remove_all_but_newest(2)
    opened.wal.compact_through(Index(2))


@pytest.mark.parametrize("tear", list(TornWriteMode))
@pytest.mark.parametrize(
    ("work", "after"), [(install, [1, 2, 3, 4, 5, 6]), (snapshot_and_drop, [1, 2, 3, 4])]
)
def test_crash_during_snapshot_install_or_compaction_leaves_old_or_new_state(
    work: Callable[[OpenedStorage], None], after: list[int], tear: TornWriteMode
) -> None:
    calls = 0
    is_done = False
    while not is_done:
        files = node(4, 1, 2, drop=1)
        opened = start(files)
        files.random.seed(calls)
        files.calls_until_power_cut = calls
        try:
            work(opened)
            is_done = True
        except PowerCut:
            calls += 1
        files.lose_power(tear)
        reopened = start(files)
        recovered = indexes(reopened)
        assert recovered == after or (not is_done and recovered == [1, 2, 3, 4])
        if work is install:
            assert [e.term for e in all_of(reopened)] == [1 if recovered[-1] == 4 else 2] * recovered[-1]
        reopened.wal.append_and_sync([write(entry(recovered[-1] + 1, term=2))])
        files.lose_power(tear)
        assert indexes(start(files)) == [*recovered, recovered[-1] + 1]
    assert calls > 8


def test_startup_fails_if_installed_snapshot_is_missing_or_corrupt() -> None:
    files = node(4, 2)
    install(start(files))
    path = newest(files)
    data = files.read(path)
    files.put_durable_file(path, data[:-1])
    error = refusal(files)
    assert error.exit_code == 65
    assert f"{path}: damaged at byte " in str(error)
    assert "the log begins after entry 6@2, and the previous snapshot ends at 2@1" in str(error)
    files.unlink(path)
    assert "the log begins after entry 6@2, and the previous snapshot ends at 2@1" in str(refusal(files))
    take(snapshots_in(files), position(6, 1), [])
    assert "the previous snapshot ends at 6@1" in str(refusal(files)), "another one of that index"


@pytest.mark.parametrize("calls", range(12))
@pytest.mark.parametrize("tear", list(TornWriteMode))
def test_startup_interrupted_by_power_loss_succeeds_on_next_attempt(calls: int, tear: TornWriteMode) -> None:
    """The directory has a corrupt snapshot, a snapshot ahead of the log, and a partial snapshot."""
    files = node(2, 1)
    store = snapshots_in(files)
    take(store, position(5), [entry(n) for n in range(1, 6)])
    take(store, position(7), [])
    files.put_durable_file(newest(files), b"damaged")
    store.create_writer(position(8), b"").append(b"half")
    files.random.seed(calls)
    files.calls_until_power_cut = calls
    with suppress(PowerCut):
        start(files)
    files.lose_power(tear)
    opened = start(files)
    assert (opened.snapshot, indexes(opened)) == (position(5), [1, 2, 3, 4, 5])
    assert opened.wal.incarnation >= 2
    assert not [name for name in files.list_directory(DIRECTORY) if name.endswith(".tmp")]
