"""Tests for ``Wal``: appends, recovery, segment rotation, ownership checks and disk failures."""

import errno
from pathlib import Path

import pytest

from raftkv.consensus.types import HardState, NodeId, StorageWrite, Term
from raftkv.errors import FatalNodeError
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.inspect import dump_wal
from raftkv.storage.manifest import MANIFEST_NAME
from raftkv.storage.record import RecordType
from raftkv.storage.recovery import RecoveredLog
from raftkv.storage.segment import FILE_HEADER_BYTES
from tests.support.storage.faulty_files import FaultyFileSystem, TornWriteMode
from tests.support.storage.samples import (
    CLUSTER,
    DIRECTORY,
    apply_writes,
    get_entry_indexes,
    list_segments,
    make_entry,
    make_write,
    open_wal,
    read_used_bytes,
)


def segments(files: FaultyFileSystem) -> list[str]:
    return [name for name in files.list_directory(DIRECTORY) if name.endswith(".log")]


def test_new_wal_is_empty_and_creates_first_segment() -> None:
    files = FaultyFileSystem()
    wal, recovered = open_wal(files)
    assert (wal.incarnation, recovered.log, len(recovered.segments)) == (1, RecoveredLog(), 0)
    assert segments(files) == ["wal-0000000001-00000000000000000001.log"]


def test_synced_batches_are_recovered_after_power_loss() -> None:
    files = FaultyFileSystem()
    wal, _ = open_wal(files)
    batches = [
        [make_write(term=1, vote="n2")],
        [make_write(make_entry(1), make_entry(2)), make_write(make_entry(3))],
        [make_write(make_entry(4))],
        [make_write(make_entry(2, term=2), term=2)],  # replaces 2 to 4
    ]
    model = RecoveredLog()
    for batch in batches:
        wal.append_and_sync(batch)
        model = apply_writes(model, batch)
    files.lose_power(TornWriteMode.LOST)
    _, recovered = open_wal(files)
    assert recovered.log == model
    assert get_entry_indexes(recovered) == [1, 2]
    assert recovered.log.hard_state == HardState(Term(2), None)
    assert (recovered.batch_count, len(recovered.segments), recovered.torn_tail_bytes) == (5, 1, 0)


def test_vote_does_not_displace_earlier_writes_of_its_batch() -> None:
    files = FaultyFileSystem()
    wal, _ = open_wal(files)
    wal.append_and_sync([make_write(make_entry(1)), make_write(term=2, vote="n2")])
    files.lose_power(TornWriteMode.LOST)
    _, recovered = open_wal(files)
    assert get_entry_indexes(recovered) == [1]
    assert recovered.log.hard_state == HardState(Term(2), NodeId("n2"))


@pytest.mark.parametrize(
    "batch",
    [
        [make_write(make_entry(1, b"x" * 30_000))],
        [make_write(*(make_entry(index, b"") for index in range(1, 600)))],
        [make_write(term=term, vote="n2") for term in range(1, 900)],
    ],
    ids=["large entry", "many entries", "many votes"],
)
def test_batch_larger_than_segment_does_not_make_log_look_truncated(batch: list[StorageWrite]) -> None:
    files = FaultyFileSystem()
    wal, _ = open_wal(files, segment_bytes=16 << 10)
    wal.append_and_sync(batch)
    for _ in range(2):  # each startup rewrites the segment
        files.lose_power(TornWriteMode.LOST)
        _, recovered = open_wal(files)
        assert recovered.log == apply_writes(RecoveredLog(), batch)


@pytest.mark.parametrize("lost", ["directory", "segment"])
def test_lost_file_is_fatal_and_prevents_clean_close(lost: str) -> None:
    files = FaultyFileSystem()
    wal, _ = open_wal(files)
    wal.check_files_not_replaced()
    if lost == "directory":
        files.replace_directory_with_copy()
    else:
        files.unlink(wal.active_segment_path)
    with pytest.raises(FatalNodeError, match="deleted, moved or replaced") as raised:
        wal.check_files_not_replaced()
    assert raised.value.exit_code == 65
    manifest = files.read(DIRECTORY / MANIFEST_NAME)
    assert not wal.close_cleanly()
    assert files.read(DIRECTORY / MANIFEST_NAME) == manifest


def test_incarnation_increments_on_each_open_after_kill_or_power_loss() -> None:
    files = FaultyFileSystem()
    for expected in range(1, 6):
        wal, recovered = open_wal(files)
        assert wal.incarnation == expected
        wal.append_and_sync([make_write(make_entry(expected))])
        files.on_process_death() if expected % 2 else files.lose_power(TornWriteMode.LOST)
    _, recovered = open_wal(files)
    assert get_entry_indexes(recovered) == [1, 2, 3, 4, 5]


def test_batch_uses_single_write_and_single_sync() -> None:
    files = FaultyFileSystem()
    wal, _ = open_wal(files)
    writes = files.writes
    syncs = files.syncs
    wal.append_and_sync([make_write(make_entry(n), term=n) for n in range(1, 50)])
    assert (files.writes - writes, files.syncs - syncs) == (1, 1)
    wal.append_and_sync([make_write(), make_write()])
    assert (files.writes - writes, files.syncs - syncs) == (1, 1), "nothing to write, nothing to sync"


def test_append_syncs_previous_unsynced_batch() -> None:
    """A torn batch followed by a complete batch would be mistaken for corruption."""
    files = FaultyFileSystem()
    wal, _ = open_wal(files)
    wal.append([make_write(make_entry(1))])
    wal.append([make_write(make_entry(2))])
    files.lose_power(TornWriteMode.LOST)
    assert get_entry_indexes(open_wal(files)[1]) == [1]


@pytest.mark.parametrize("index", [0, 3])
def test_non_contiguous_append_is_rejected_and_fails_wal_permanently(index: int) -> None:
    files = FaultyFileSystem()
    wal, _ = open_wal(files)
    wal.append_and_sync([make_write(make_entry(1))])
    with pytest.raises(FatalNodeError, match=f"broken invariant: entry {index} .* follow entry 1") as raised:
        wal.append_and_sync([make_write(make_entry(index))])
    assert raised.value.exit_code == 70
    with pytest.raises(FatalNodeError, match="closed or has failed"):
        wal.append_and_sync([make_write(make_entry(2))])
    files.lose_power(TornWriteMode.KEPT)
    assert get_entry_indexes(open_wal(files)[1]) == [1]


def test_rotated_segments_start_with_boot_hard_state_and_position_records() -> None:
    files = FaultyFileSystem()
    wal, _ = open_wal(files, segment_bytes=4096)
    wal.append_and_sync([make_write(term=3, vote="n2")])
    for index in range(1, 31):
        wal.append_and_sync([make_write(make_entry(index, bytes(300)))])
    names = segments(files)
    assert len(names) > 2
    files.lose_power(TornWriteMode.LOST)
    for name in names[1:]:
        header_batch = [line for line in dump_wal(DIRECTORY, files) if line.file == name][:4]
        assert [line.type for line in header_batch] == [
            RecordType.BOOT, RecordType.HARD_STATE, RecordType.POSITION, RecordType.COMMIT,
        ]  # fmt: skip
        assert [line.detail.get("term") for line in header_batch] == [None, 3, 1, None]
    _, recovered = open_wal(files, segment_bytes=4096)
    assert get_entry_indexes(recovered) == list(range(1, 31))
    assert len(recovered.segments) == len(names)
    assert recovered.log.hard_state == HardState(Term(3), NodeId("n2"))


def test_overwrite_in_later_segment_truncates_entries_of_earlier_segments() -> None:
    files = FaultyFileSystem()
    wal, _ = open_wal(files, segment_bytes=1024)
    for index in range(1, 11):
        wal.append_and_sync([make_write(make_entry(index, bytes(300)))])
    wal.append_and_sync([make_write(make_entry(2, term=5))])
    assert get_entry_indexes(open_wal(files)[1]) == [1, 2]


@pytest.mark.parametrize("victim", [1, 2])
def test_open_rejects_wal_with_missing_middle_segment(victim: int) -> None:
    files = FaultyFileSystem()
    wal, _ = open_wal(files, segment_bytes=1024)
    for index in range(1, 11):
        wal.append_and_sync([make_write(make_entry(index, bytes(300)))])
    files.unlink(DIRECTORY / segments(files)[victim])
    with pytest.raises(FatalNodeError, match=f"segment {victim + 1} is missing") as raised:
        open_wal(files)
    assert raised.value.exit_code == 65


def test_open_rejects_renamed_segment() -> None:
    files = FaultyFileSystem()
    open_wal(files)
    files.rename(DIRECTORY / segments(files)[0], DIRECTORY / "wal-0000000001-00000000000000000009.log")
    with pytest.raises(FatalNodeError, match="the name of the file is"):
        open_wal(files)


def test_temporary_segment_is_removed_only_by_successful_open() -> None:
    files = FaultyFileSystem()
    open_wal(files)
    temporary = DIRECTORY / "wal-0000000002-00000000000000000001.log.tmp"
    files.put_durable_file(temporary, b"half a seg")
    files.put_durable_file(DIRECTORY / "notes.tmp", b"not ours")
    intact = files.read(DIRECTORY / segments(files)[0])
    files.put_durable_file(
        DIRECTORY / segments(files)[0], intact[:FILE_HEADER_BYTES] + b"x" + intact[FILE_HEADER_BYTES + 1 :]
    )
    with pytest.raises(FatalNodeError):
        open_wal(files)
    assert temporary in files.paths
    files.put_durable_file(DIRECTORY / segments(files)[0], intact)
    open_wal(files)
    assert files.list_directory(DIRECTORY) == [MANIFEST_NAME, "notes.tmp", *segments(files)]


@pytest.mark.parametrize("has_manifest", [True, False])
def test_open_rejects_wal_of_another_node_or_cluster(has_manifest: bool) -> None:
    files = FaultyFileSystem()
    open_wal(files)
    if not has_manifest:
        files.unlink(DIRECTORY / MANIFEST_NAME)
    with pytest.raises(FatalNodeError, match="belongs to node 'n1', but this is node 'n2'") as raised:
        open_wal(files, node_id=NodeId("n2"))
    assert raised.value.exit_code == 78
    with pytest.raises(
        FatalNodeError, match=f"cluster {CLUSTER}, but this node is configured for cluster {'f' * 16}"
    ):
        open_wal(files, cluster_id="f" * 16)


def test_entries_recovered_after_failed_fsync_survive_later_power_loss() -> None:
    """After a failed fsync, the next process reads cached data that isn't on disk (ATC'20).

    Recovery must make that data durable before building on it.
    """
    files = FaultyFileSystem()
    wal, _ = open_wal(files)
    wal.append_and_sync([make_write(make_entry(1))])
    files.fail_sync_at = files.syncs + 1
    with pytest.raises(FatalNodeError, match="fdatasync failed: Input/output error"):
        wal.append_and_sync([make_write(make_entry(2))])
    syncs = files.syncs
    with pytest.raises(FatalNodeError, match="closed or has failed"):
        wal.append_and_sync([make_write(make_entry(2))])
    with pytest.raises(FatalNodeError, match="closed or has failed"):
        wal.sync()
    assert files.syncs == syncs
    files.on_process_death()
    wal, recovered = open_wal(files)
    assert get_entry_indexes(recovered) == [1, 2]
    wal.append_and_sync([make_write(make_entry(3))])
    files.lose_power(TornWriteMode.LOST)
    assert get_entry_indexes(open_wal(files)[1]) == [1, 2, 3]


def test_open_discards_torn_tail_and_accepts_new_appends() -> None:
    files = FaultyFileSystem()
    wal, _ = open_wal(files)
    wal.append_and_sync([make_write(make_entry(1))])
    before_bytes = len(read_used_bytes(files, wal.active_segment_path))
    wal.append([make_write(make_entry(2, b"x" * 3000))])
    path = wal.active_segment_path
    data = read_used_bytes(files, wal.active_segment_path)
    # The last sectors of the batch weren't written.
    files.put_durable_file(path, data[:3072] + bytes(2048))
    wal, recovered = open_wal(files)
    assert (get_entry_indexes(recovered), recovered.torn_tail_bytes) == ([1], 3072 - before_bytes)
    wal.append_and_sync([make_write(make_entry(2, b"another"))])
    for _ in range(2):  # killed twice, without a write between
        files.on_process_death()
        _, recovered = open_wal(files)
        assert (get_entry_indexes(recovered), recovered.torn_tail_bytes, recovered.torn_tail_description) == (
            [1, 2],
            0,
            "",
        )
    assert recovered.log.entries[1].data == b"another"


@pytest.mark.parametrize("fault", ["fail_write_at", "fail_sync_at"])
def test_open_that_hits_io_error_can_be_retried_without_data_loss(fault: str) -> None:
    files = FaultyFileSystem()
    wal, _ = open_wal(files)
    wal.append_and_sync([make_write(make_entry(1))])
    files.on_process_death()
    setattr(files, fault, 1)
    with pytest.raises(FatalNodeError) as failed:
        open_wal(files)
    assert failed.value.exit_code == 74
    files.lose_power(TornWriteMode.LOST)
    wal, recovered = open_wal(files)
    assert (get_entry_indexes(recovered), wal.incarnation) == ([1], 2)


def test_full_disk_during_rotation_is_fatal_and_keeps_earlier_entries() -> None:
    files = FaultyFileSystem()
    wal, _ = open_wal(files, segment_bytes=600)
    wal.append_and_sync([make_write(make_entry(1))])
    files.fail_write_at = files.writes + 1
    files.write_errno = errno.ENOSPC
    with pytest.raises(FatalNodeError, match="writing a new segment failed: No space left on device"):
        wal.append_and_sync([make_write(make_entry(2))])
    files.lose_power(TornWriteMode.KEPT)
    assert get_entry_indexes(open_wal(files)[1]) == [1]


def test_wal_on_real_file_system_recovers_after_restarts_and_torn_tail(tmp_path: Path) -> None:
    files = OsFileSystem()
    for restart in range(3):
        wal, recovered = open_wal(files, tmp_path, segment_bytes=2000)
        assert wal.incarnation == restart + 1
        assert get_entry_indexes(recovered) == list(range(1, restart * 20 + 1))
        for index in range(restart * 20 + 1, restart * 20 + 21):
            wal.append_and_sync([make_write(make_entry(index, bytes([index]) * 200))])
        assert (recovered.torn_tail_bytes, recovered.torn_tail_description) == (0, "")
        if restart != 1:  # the second incarnation is killed, and leaves its preallocated space
            wal.close()
    assert len(list(tmp_path.glob("wal-*.log"))) > 3
    # The first sector of a further batch wasn't written.
    last = list_segments(files, tmp_path)[-1]
    data = read_used_bytes(files, last)
    last.write_bytes(data + bytes(512 + -len(data) % 512) + b"torn" + bytes(512))
    _, recovered = open_wal(files, tmp_path)
    assert get_entry_indexes(recovered) == list(range(1, 61))
    assert recovered.torn_tail_bytes == 512 + -len(data) % 512 + 4
    assert recovered.torn_tail_description.startswith(f"{last}: byte {len(data)}")
    wal.close()


def test_unreadable_segment_fails_open_with_exit_code_74(tmp_path: Path) -> None:
    (tmp_path / "wal-0000000001-00000000000000000001.log").mkdir()
    with pytest.raises(FatalNodeError, match="reading the log failed: Is a directory") as raised:
        open_wal(OsFileSystem(), tmp_path)
    assert raised.value.exit_code == 74
