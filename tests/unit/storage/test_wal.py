"""The log opened, written, closed, rolled; who it belongs to; the real file system below it."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from raftkv.consensus.types import HardState, NodeId, Term
from raftkv.errors import FatalNodeError
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.inspect import dump_wal
from raftkv.storage.manifest import MANIFEST_NAME
from raftkv.storage.record import RecordType
from raftkv.storage.recovery import RecoveredLog
from raftkv.storage.segment import FILE_HEADER_BYTES
from tests.support.storage.faulty_files import FaultyFiles, TornWriteMode
from tests.support.storage.samples import (
    CLUSTER,
    DIRECTORY,
    apply,
    entry,
    indexes,
    open_wal,
    segments_in,
    write,
    written,
)


def segments(files: FaultyFiles) -> list[str]:
    return [name for name in files.list_directory(DIRECTORY) if name.endswith(".log")]


def test_a_new_log_is_empty() -> None:
    files = FaultyFiles()
    wal, recovered = open_wal(files)
    assert (wal.incarnation, recovered.log, len(recovered.segments)) == (1, RecoveredLog(), 0)
    assert segments(files) == ["wal-0000000001-00000000000000000001.log"]


def test_what_was_committed_is_recovered() -> None:
    files = FaultyFiles()
    wal, _ = open_wal(files)
    batches = [
        [write(term=1, vote="n2")],
        [write(entry(1), entry(2)), write(entry(3))],
        [write(entry(4))],
        [write(entry(2, term=2), term=2)],  # replaces 2 to 4
    ]
    model = RecoveredLog()
    for batch in batches:
        wal.append_and_sync(batch)
        model = apply(model, batch)
    files.lose_power(TornWriteMode.LOST)
    _, recovered = open_wal(files)
    assert recovered.log == model
    assert indexes(recovered) == [1, 2]
    assert recovered.log.hard_state == HardState(Term(2), None)
    assert (recovered.batch_count, len(recovered.segments), recovered.torn_tail_bytes) == (5, 1, 0)


def test_the_incarnation_grows_with_each_start_however_the_last_one_ended() -> None:
    files = FaultyFiles()
    for expected in range(1, 6):
        wal, recovered = open_wal(files)
        assert wal.incarnation == expected
        wal.append_and_sync([write(entry(expected))])
        files.on_process_death() if expected % 2 else files.lose_power(TornWriteMode.LOST)
    _, recovered = open_wal(files)
    assert indexes(recovered) == [1, 2, 3, 4, 5]


def test_a_batch_is_one_write_and_one_sync() -> None:
    files = FaultyFiles()
    wal, _ = open_wal(files)
    writes = files.writes
    syncs = files.syncs
    wal.append_and_sync([write(entry(n), term=n) for n in range(1, 50)])
    assert (files.writes - writes, files.syncs - syncs) == (1, 1)
    wal.append_and_sync([write(), write()])
    assert (files.writes - writes, files.syncs - syncs) == (1, 1), "nothing to write, nothing to sync"


def test_a_second_append_syncs_the_first() -> None:
    """A torn batch with a whole one after it would look like damage."""
    files = FaultyFiles()
    wal, _ = open_wal(files)
    wal.append([write(entry(1))])
    wal.append([write(entry(2))])
    files.lose_power(TornWriteMode.LOST)
    assert indexes(open_wal(files)[1]) == [1]


@pytest.mark.parametrize("index", [0, 3])
def test_a_gap_is_refused_and_final(index: int) -> None:
    files = FaultyFiles()
    wal, _ = open_wal(files)
    wal.append_and_sync([write(entry(1))])
    with pytest.raises(FatalNodeError, match=f"broken invariant: entry {index} .* follow entry 1") as refused:
        wal.append_and_sync([write(entry(index))])
    assert refused.value.exit_code == 70
    with pytest.raises(FatalNodeError, match="closed or has failed"):
        wal.append_and_sync([write(entry(2))])
    files.lose_power(TornWriteMode.KEPT)
    assert indexes(open_wal(files)[1]) == [1]


def test_segments_roll_and_repeat_what_recovery_needs() -> None:
    files = FaultyFiles()
    wal, _ = open_wal(files, segment_bytes=4096)
    wal.append_and_sync([write(term=3, vote="n2")])
    for index in range(1, 31):
        wal.append_and_sync([write(entry(index, bytes(300)))])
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
    assert indexes(recovered) == list(range(1, 31))
    assert len(recovered.segments) == len(names)
    assert recovered.log.hard_state == HardState(Term(3), NodeId("n2"))


def test_an_entry_may_be_replaced_in_a_later_segment() -> None:
    files = FaultyFiles()
    wal, _ = open_wal(files, segment_bytes=1024)
    for index in range(1, 11):
        wal.append_and_sync([write(entry(index, bytes(300)))])
    wal.append_and_sync([write(entry(2, term=5))])
    assert indexes(open_wal(files)[1]) == [1, 2]


@pytest.mark.parametrize("victim", [1, 2])
def test_a_missing_segment_is_refused(victim: int) -> None:
    files = FaultyFiles()
    wal, _ = open_wal(files, segment_bytes=1024)
    for index in range(1, 11):
        wal.append_and_sync([write(entry(index, bytes(300)))])
    files.unlink(DIRECTORY / segments(files)[victim])
    with pytest.raises(FatalNodeError, match=f"segment {victim + 1} is missing") as refused:
        open_wal(files)
    assert refused.value.exit_code == 65


def test_a_renamed_segment_is_refused() -> None:
    files = FaultyFiles()
    open_wal(files)
    files.rename(DIRECTORY / segments(files)[0], DIRECTORY / "wal-0000000001-00000000000000000009.log")
    with pytest.raises(FatalNodeError, match="the name of the file is"):
        open_wal(files)


def test_temporary_files_go_but_only_after_all_is_sound() -> None:
    files = FaultyFiles()
    open_wal(files)
    temporary = DIRECTORY / "wal-0000000002-00000000000000000001.log.tmp"
    files.put_durable_file(temporary, b"half a seg")
    files.put_durable_file(DIRECTORY / "notes.tmp", b"not ours")
    sound = files.read(DIRECTORY / segments(files)[0])
    files.put_durable_file(
        DIRECTORY / segments(files)[0], sound[:FILE_HEADER_BYTES] + b"x" + sound[FILE_HEADER_BYTES + 1 :]
    )
    with pytest.raises(FatalNodeError):
        open_wal(files)
    assert temporary in files.paths
    files.put_durable_file(DIRECTORY / segments(files)[0], sound)
    open_wal(files)
    assert files.list_directory(DIRECTORY) == [MANIFEST_NAME, "notes.tmp", *segments(files)]


def test_another_node_s_or_cluster_s_directory_is_refused() -> None:
    files = FaultyFiles()
    open_wal(files)
    with pytest.raises(FatalNodeError, match="belongs to node 'n1', but this is node 'n2'") as refused:
        open_wal(files, node_id=NodeId("n2"))
    assert refused.value.exit_code == 78
    with pytest.raises(
        FatalNodeError, match=f"cluster {CLUSTER}, but this node is configured for cluster {'f' * 16}"
    ):
        open_wal(files, cluster_id="f" * 16)


def test_the_rewritten_segment_survives_a_failed_fsync_of_the_life_before() -> None:
    """ATC'20: after a failed fsync the next process reads from the page cache what the disk doesn't have.
    What it recovered and built upon must be durable all the same."""
    files = FaultyFiles()
    wal, _ = open_wal(files)
    wal.append_and_sync([write(entry(1))])
    files.fail_sync_at = files.syncs + 1
    with pytest.raises(FatalNodeError, match="fdatasync failed: Input/output error"):
        wal.append_and_sync([write(entry(2))])
    syncs = files.syncs
    with pytest.raises(FatalNodeError, match="closed or has failed"):
        wal.append_and_sync([write(entry(2))])
    with pytest.raises(FatalNodeError, match="closed or has failed"):
        wal.sync()
    assert files.syncs == syncs
    files.on_process_death()
    wal, recovered = open_wal(files)
    assert indexes(recovered) == [1, 2]
    wal.append_and_sync([write(entry(3))])
    files.lose_power(TornWriteMode.LOST)
    assert indexes(open_wal(files)[1]) == [1, 2, 3]


def test_a_torn_tail_is_gone_after_one_start_and_the_log_goes_on() -> None:
    files = FaultyFiles()
    wal, _ = open_wal(files)
    wal.append_and_sync([write(entry(1))])
    before_bytes = len(written(files, wal.active_segment_path))
    wal.append([write(entry(2, b"x" * 3000))])
    path = wal.active_segment_path
    data = written(files, wal.active_segment_path)
    # The last sectors of the batch weren't written.
    files.put_durable_file(path, data[:3072] + bytes(2048))
    wal, recovered = open_wal(files)
    assert (indexes(recovered), recovered.torn_tail_bytes) == ([1], 3072 - before_bytes)
    wal.append_and_sync([write(entry(2, b"another"))])
    for _ in range(2):  # killed twice, without a write between
        files.on_process_death()
        _, recovered = open_wal(files)
        assert (indexes(recovered), recovered.torn_tail_bytes, recovered.torn_tail_description) == (
            [1, 2],
            0,
            "",
        )
    assert recovered.log.entries[1].data == b"another"


@pytest.mark.parametrize("fault", ["fail_write_at", "fail_sync_at"])
def test_an_open_that_fails_changes_nothing_and_may_be_repeated(fault: str) -> None:
    files = FaultyFiles()
    wal, _ = open_wal(files)
    wal.append_and_sync([write(entry(1))])
    files.on_process_death()
    setattr(files, fault, 1)
    with pytest.raises(FatalNodeError) as failed:
        open_wal(files)
    assert failed.value.exit_code == 74
    files.lose_power(TornWriteMode.LOST)
    wal, recovered = open_wal(files)
    assert (indexes(recovered), wal.incarnation) == ([1], 2)


def test_a_full_disk_while_rolling_stops_the_log() -> None:
    files = FaultyFiles()
    wal, _ = open_wal(files, segment_bytes=600)
    wal.append_and_sync([write(entry(1))])
    files.fail_write_at, files.write_errno = files.writes + 1, errno.ENOSPC
    with pytest.raises(FatalNodeError, match="writing a new segment failed: No space left on device"):
        wal.append_and_sync([write(entry(2))])
    files.lose_power(TornWriteMode.KEPT)
    assert indexes(open_wal(files)[1]) == [1]


def test_on_the_real_file_system(tmp_path: Path) -> None:
    files = OsFileSystem()
    for life in range(3):
        wal, recovered = open_wal(files, tmp_path, segment_bytes=2000)
        assert wal.incarnation == life + 1
        assert indexes(recovered) == list(range(1, life * 20 + 1))
        for index in range(life * 20 + 1, life * 20 + 21):
            wal.append_and_sync([write(entry(index, bytes([index]) * 200))])
        assert (recovered.torn_tail_bytes, recovered.torn_tail_description) == (0, "")
        if life != 1:  # that one is killed, and leaves what it made its last segment larger
            wal.close()
    assert len(list(tmp_path.glob("wal-*.log"))) > 3
    # The first sector of a further batch wasn't written.
    last = segments_in(files, tmp_path)[-1]
    data = written(files, last)
    last.write_bytes(data + bytes(512 + -len(data) % 512) + b"torn" + bytes(512))
    _, recovered = open_wal(files, tmp_path)
    assert indexes(recovered) == list(range(1, 61))
    assert recovered.torn_tail_bytes == 512 + -len(data) % 512 + 4
    assert recovered.torn_tail_description.startswith(f"{last}: byte {len(data)}")
    wal.close()


def test_a_directory_that_can_t_be_read_is_refused(tmp_path: Path) -> None:
    (tmp_path / "wal-0000000001-00000000000000000001.log").mkdir()
    with pytest.raises(FatalNodeError, match="reading the log failed: Is a directory") as refused:
        open_wal(OsFileSystem(), tmp_path)
    assert refused.value.exit_code == 74
