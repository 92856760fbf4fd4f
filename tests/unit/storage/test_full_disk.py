"""Tests for storage on a full disk: no data is lost, and writes resume once space is freed."""

import errno
import os
import sys
from pathlib import Path
from random import Random

import pytest

from raftkv.consensus.types import NodeId
from raftkv.errors import FatalNodeError
from raftkv.sim.world.files import PowerCut, SimFileSystem
from raftkv.storage.bootstrap import (
    InitialClusterState,
    initialize_log,
    load_or_create_identity,
    write_restored_data,
)
from raftkv.storage.datadir import DiskSpaceReserve, lock_data_dir
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.identity import NodeIdentity, read_identity, write_identity
from raftkv.storage.segment import (
    FILE_HEADER_BYTES,
    NO_SPACE_ADVICE,
    OwningNode,
    filter_temporary_segment_names,
    make_disk_failure_error,
)
from raftkv.storage.snapshot_files import SnapshotStore
from raftkv.storage.startup import open_storage
from raftkv.storage.wal import MANIFEST_TERM_HEADROOM
from tests.support.storage.faulty_files import FaultyFileSystem, FullUntilUnlinkFileSystem, TornWriteMode
from tests.support.storage.samples import (
    CLUSTER,
    DIRECTORY,
    NODE,
    get_entry_indexes,
    make_entry,
    make_snapshot_meta,
    make_write,
    open_wal,
)


@pytest.mark.parametrize("tear", list(TornWriteMode))
@pytest.mark.parametrize("segment_bytes", [1 << 20, FILE_HEADER_BYTES], ids=["in a segment", "at its end"])
def test_wal_append_on_full_disk_succeeds_once_space_is_freed(
    tear: TornWriteMode, segment_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The failed attempts leave neither a gap nor a duplicate."""
    files = FaultyFileSystem()
    wal, _ = open_wal(files, segment_bytes=segment_bytes)
    wal.append_and_sync([make_write(make_entry(1))])
    attempts = []

    def wait_for_space() -> bool:
        attempts.append(files.writes)
        files.is_full = len(attempts) < 3
        return True

    monkeypatch.setattr(wal, "wait_for_space", wait_for_space)
    files.is_full = True
    wal.append_and_sync([make_write(make_entry(2, b"x" * 3000), make_entry(3))])
    wal.append_and_sync([make_write(make_entry(4))])
    assert len(attempts) == 3
    files.lose_power(tear)
    _, recovered = open_wal(files)
    assert get_entry_indexes(recovered) == [1, 2, 3, 4]
    assert recovered.log.entries[1].data == b"x" * 3000


@pytest.mark.mostly_slow
@pytest.mark.parametrize("tear", list(TornWriteMode))
def test_power_loss_during_wal_recovery_on_full_disk_keeps_synced_entries(tear: TornWriteMode) -> None:
    """Without space for a copy, recovery rewrites the last segment in place."""
    calls = 0
    lost_power = True
    while lost_power:
        files = FaultyFileSystem(seed=calls)
        wal, _ = open_wal(files)
        wal.append_and_sync([make_write(make_entry(1), make_entry(2))])
        wal.append([make_write(make_entry(3, b"never acknowledged"))])
        files.lose_power(TornWriteMode.RANDOM_SECTORS)
        # Only the first write, which copies the segment, runs out of space.
        files.write_errno = errno.ENOSPC
        files.fail_write_at = 1
        files.calls_until_power_cut = calls
        try:
            _, recovered = open_wal(files)
            assert get_entry_indexes(recovered)[:2] == [1, 2]
            lost_power = False
        except PowerCut:
            pass
        files.lose_power(tear)
        _, recovered = open_wal(files)
        assert get_entry_indexes(recovered)[:2] == [1, 2]
        calls += 1
    assert calls > 4


def test_wal_that_was_rewritten_in_place_keeps_later_appends_on_full_disk() -> None:
    files = FaultyFileSystem()
    wal, _ = open_wal(files)
    wal.append_and_sync([make_write(make_entry(1))])
    files.on_process_death()
    files.write_errno = errno.ENOSPC
    files.fail_write_at = 1
    wal, _ = open_wal(files)
    assert not filter_temporary_segment_names(files.list_directory(DIRECTORY)), "the copy wastes space"
    wal.check_files_not_replaced()
    wal.wait_for_space = lambda: True
    files.fail_write_at = files.writes + 1
    wal.append_and_sync([make_write(make_entry(2))])
    files.lose_power(TornWriteMode.LOST)
    _, recovered = open_wal(files)
    assert get_entry_indexes(recovered) == [1, 2]


def test_term_that_needs_new_manifest_waits_for_space() -> None:
    files = FaultyFileSystem()
    wal, _ = open_wal(files)
    wal.wait_for_space = lambda: True
    files.sync_errno = errno.ENOSPC
    files.fail_sync_at = files.syncs + 1
    wal.append_and_sync([make_write(term=MANIFEST_TERM_HEADROOM + 1)])
    files.lose_power(TornWriteMode.LOST)
    _, recovered = open_wal(files)
    assert recovered.log.hard_state.current_term == MANIFEST_TERM_HEADROOM + 1


def test_os_file_can_be_rewound_overwritten_and_resized_in_place(tmp_path: Path) -> None:
    files = OsFileSystem()
    path = tmp_path / "file"
    file = files.create(path, preallocate_bytes=4096)
    file.append(b"one, ")
    file.append(b"half of")
    file.rewind(5)
    file.append(b"two")
    file.close()
    assert path.read_bytes() == b"one, two"
    reopened = files.open_and_overwrite(path, b"one")
    reopened.append(b"!")
    assert path.read_bytes() == b"one! two"
    reopened.resize(10)
    reopened.rewind(3)
    reopened.append(b"?")
    reopened.close()
    assert path.read_bytes() == b"one? two\0\0"
    space = files.disk_usage(tmp_path)
    assert 0 <= space.free_bytes <= space.total_bytes


def test_identity_file_write_on_full_disk_uses_reserved_space_and_fails_when_none_is_left() -> None:
    files = FullUntilUnlinkFileSystem()
    identity = NodeIdentity(NodeId("n1"), "00ff" * 4)
    files.create(DIRECTORY / "RESERVE.0").close()
    files.is_full = True
    write_identity(files, DIRECTORY, identity)
    assert read_identity(files, DIRECTORY) == identity
    files.is_full = True
    with pytest.raises(FatalNodeError, match="No space left"):
        write_identity(files, DIRECTORY, identity)


def test_disk_reserve_is_released_file_by_file(tmp_path: Path) -> None:
    reserve = DiskSpaceReserve(OsFileSystem(), tmp_path)
    reserve.allocate()
    held = os.listdir(tmp_path)  # noqa: PTH208
    if not held:
        pytest.skip("NOT TESTED: this machine's disk has no room for a reserve")
    reserve.allocate()
    assert sorted(os.listdir(tmp_path)) == sorted(held)  # noqa: PTH208
    for left in reversed(range(len(held))):
        assert reserve.release_one_file()
        assert len(os.listdir(tmp_path)) == left  # noqa: PTH208
    assert not reserve.release_one_file()


def test_lock_is_acquired_even_if_writing_pid_hits_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "pwrite", full)
    OsFileSystem().lock(tmp_path / "LOCK").release()


class LimitedSpaceFiles(SimFileSystem):
    """A disk that has space for ``appends`` more writes, and then fails with ``code``."""

    def __init__(self, code: int, appends: int) -> None:
        super().__init__(Random(0))
        self._code = code
        self._appends = appends

    def make_directory(self, path: Path) -> None:
        if code := self.consume_write_errno():
            raise OSError(code, os.strerror(code))

    def consume_write_errno(self) -> int:
        self._appends -= 1
        return self._code if self._appends < 0 else 0


def restore_and_start(files: SimFileSystem) -> None:
    lock_data_dir(files, DIRECTORY)
    write_restored_data(
        files, DIRECTORY, NODE, last_entry=make_snapshot_meta(1), cluster_ids=(), chunks=[b"data"]
    )
    initialize_log(
        files, DIRECTORY, load_or_create_identity(files, DIRECTORY, NODE), InitialClusterState(CLUSTER, {})
    )
    open_storage(files, DIRECTORY, CLUSTER, NODE)


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT], ids=errno.errorcode.get)
def test_full_disk_at_any_write_of_restore_or_first_startup_reports_no_space(code: int) -> None:
    failures: list[FatalNodeError] = []
    while True:
        try:
            restore_and_start(LimitedSpaceFiles(code, appends=len(failures)))
            break
        except FatalNodeError as error:
            failures.append(error)
    assert {(error.exit_code, NO_SPACE_ADVICE in str(error)) for error in failures} == {(73, True)}
    for name in ("IDENTITY", "MANIFEST", "snapshot-", "wal-"):
        assert any(name in str(error) for error in failures), name


@pytest.mark.parametrize(("code", "exit_code"), [(errno.EMFILE, 73), (errno.ENOMEM, 73), (errno.EIO, 74)])
def test_io_error_has_exit_code_74_and_resource_exhaustion_has_73(code: int, exit_code: int) -> None:
    """Exit code 74 prevents an automatic restart, so it is reserved for a failed disk."""
    assert (
        make_disk_failure_error(DIRECTORY, "writing", OSError(code, os.strerror(code))).exit_code == exit_code
    )


def test_snapshot_on_full_disk_may_use_all_but_last_reserve_file() -> None:
    files = SimFileSystem(Random(0))
    snapshots = SnapshotStore(files, DIRECTORY, OwningNode(CLUSTER, NODE))
    snapshots.space_reserve.allocate()
    file_bytes = snapshots.space_reserve.file_sizes()[0]
    files.fill_disk(0)
    writer = snapshots.create_writer(make_snapshot_meta(1), b"")
    writer.append(bytes(2 * file_bytes))
    writer.finish()
    snapshots.verify(make_snapshot_meta(1))
    assert len(snapshots.space_reserve.file_sizes()) == 5
    with pytest.raises(FatalNodeError, match=NO_SPACE_ADVICE):
        snapshots.create_writer(make_snapshot_meta(2), b"").append(bytes(5 * file_bytes))
    assert snapshots.space_reserve.file_sizes() == [file_bytes]


def test_allocating_reserve_extends_partial_file_to_full_size() -> None:
    files = SimFileSystem(Random(0))
    files.allocate(DIRECTORY / "RESERVE.0", 1)
    reserve = DiskSpaceReserve(files, DIRECTORY)
    reserve.allocate()
    assert len(set(reserve.file_sizes())) == 1


def test_checking_reserve_adds_no_names_to_table_of_interned_strings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = OsFileSystem()
    usage = files.disk_usage(tmp_path)._replace(total_bytes=4 << 20, free_bytes=4 << 20)
    monkeypatch.setattr(files, "disk_usage", lambda _: usage)
    reserve = DiskSpaceReserve(files, tmp_path)
    reserve.allocate()
    intern = sys.intern
    added_names = []

    def recording_intern(name: str) -> str:
        # ``intern`` returns a copy of the name only if the table lacks it.
        copy = name.encode().decode()
        if name.startswith("RESERVE") and intern(copy) is copy:
            added_names.append(name)
        return intern(name)

    with monkeypatch.context() as patch:
        patch.setattr(sys, "intern", recording_intern)
        reserve.allocate()
        assert len(reserve.file_sizes()) == 8
    assert not added_names
