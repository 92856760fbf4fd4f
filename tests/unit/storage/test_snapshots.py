"""Tests for snapshot files: round trips, atomic creation, corruption detection and pruning."""

import re
import struct
from contextlib import nullcontext
from itertools import product
from pathlib import Path
from random import Random

import google_crc32c
import pytest

from raftkv.consensus.types import Index, NodeId, SnapshotMeta, Term
from raftkv.errors import FatalNodeError
from raftkv.sim.world.files import PowerCut, SimFileSystem, TornWriteMode
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.segment import OwningNode
from raftkv.storage.snapshot import (
    MAX_CHUNK_BYTES,
    SYNC_INTERVAL_BYTES,
    CorruptSnapshotError,
    SnapshotEncoder,
    SnapshotReader,
)
from raftkv.storage.snapshot_files import SnapshotStore
from tests.support.scale import sample_cases
from tests.support.storage.faulty_files import FaultyFileSystem
from tests.support.storage.samples import CLUSTER, DIRECTORY, NODE, make_snapshot_meta

OWNER = OwningNode(CLUSTER, NODE)
EXTRA = b"members"
CHUNKS = [b"one", bytes(40), b"", b"three" * 9]
LARGE = [bytes(SYNC_INTERVAL_BYTES), b"small"]
META = SnapshotMeta(Index(7), Term(3), 1234)


def snapshots(files: SimFileSystem | OsFileSystem, directory: Path = DIRECTORY) -> SnapshotStore:
    return SnapshotStore(files, directory, OWNER)


def write_snapshot(store: SnapshotStore, meta: SnapshotMeta = META, chunks: list[bytes] = CHUNKS) -> Path:
    writer = store.create_writer(meta, EXTRA)
    for chunk in chunks:
        writer.append(chunk)
    return writer.finish()


def read_snapshot(store: SnapshotStore, meta: SnapshotMeta = META) -> tuple[SnapshotMeta, bytes, list[bytes]]:
    with store.open(meta) as reader:
        return reader.meta, reader.extra, list(reader)


@pytest.mark.parametrize("chunks", [[], CHUNKS, [bytes(SYNC_INTERVAL_BYTES + 1)] * 2])
def test_finished_snapshot_reads_back_unchanged_after_power_loss(chunks: list[bytes]) -> None:
    files = SimFileSystem(Random(1))
    path = write_snapshot(snapshots(files), chunks=chunks)
    assert path.name == "snapshot-00000000000000000007-00000000000000000003.snap"
    files.lose_power(TornWriteMode.LOST)
    store = snapshots(files)
    assert read_snapshot(store) == (META, EXTRA, chunks)
    assert store.list_metadata() == [META]
    store.verify(META)


def test_snapshots_are_written_read_and_pruned_on_real_file_system(tmp_path: Path) -> None:
    store = snapshots(OsFileSystem(), tmp_path)
    for index in range(1, 4):
        write_snapshot(store, make_snapshot_meta(index), [bytes([index]) * 3_000_000] * 4)
    assert store.list_metadata() == [make_snapshot_meta(3), make_snapshot_meta(2), make_snapshot_meta(1)]
    assert read_snapshot(store, make_snapshot_meta(2)) == (
        make_snapshot_meta(2),
        EXTRA,
        [bytes([2]) * 3_000_000] * 4,
    )
    assert store.remove_all_but_newest(2) == 1
    abandoned = store.create_writer(make_snapshot_meta(4), b"")
    abandoned.append(b"x")
    assert store.remove_temporary_files() == 1
    abandoned.abort()
    assert sorted(path.name for path in tmp_path.iterdir()) == sorted(
        path.name for path in store.list_paths()
    )
    assert store.list_metadata() == [make_snapshot_meta(3), make_snapshot_meta(2)]


def test_snapshots_are_listed_by_descending_index_then_term() -> None:
    store = snapshots(SimFileSystem(Random(1)))
    metas = [make_snapshot_meta(index, term) for index, term in [(100, 2), (9, 30), (9, 4)]]
    for meta in reversed(metas):
        write_snapshot(store, meta)
    assert store.list_metadata() == metas
    with pytest.raises(FatalNodeError, match="reading a snapshot failed: No such file"):
        store.open(make_snapshot_meta(9, 5))


def test_snapshot_with_missing_or_trailing_bytes_is_rejected() -> None:
    files = SimFileSystem(Random(1))
    store = snapshots(files)
    path = write_snapshot(store)
    data = files.read(path)
    for cut in range(len(data)):
        files.put_durable_file(path, data[:cut])
        with pytest.raises(CorruptSnapshotError) as raised:
            store.verify(META)
        assert raised.value.exit_code == 65
        assert re.match(rf"{path}: corrupt at byte \d+: the file ends ", str(raised.value))
        assert raised.value.offset <= cut
    for more in (b"\0", data):
        files.put_durable_file(path, data + more)
        with pytest.raises(CorruptSnapshotError, match="continues after its end"):
            store.verify(META)
    files.put_durable_file(path, data)
    assert read_snapshot(store) == (META, EXTRA, CHUNKS)


@pytest.mark.slow
def test_any_corrupt_byte_raises_before_wrong_chunk_is_returned() -> None:
    files = SimFileSystem(Random(1))
    store = snapshots(files)
    path = write_snapshot(store)
    data = files.read(path)
    for at in range(len(data)):
        for byte in {data[at] ^ 1, data[at] ^ 0x80, 0, 255} - {data[at]}:
            files.put_durable_file(path, data[:at] + bytes((byte,)) + data[at + 1 :])
            read: list[bytes] = []
            with pytest.raises(CorruptSnapshotError) as raised, store.open(META) as reader:
                read.extend(reader)
            assert read == CHUNKS[: len(read)]
            assert raised.value.offset <= at
            assert store.list_metadata() in ([], [META])


def test_reordered_duplicated_or_missing_chunk_records_are_rejected() -> None:
    """Each record is intact, so only the checksum chain can detect this."""
    files = SimFileSystem(Random(1))
    store = snapshots(files)
    same = [b"a" * 20, b"b" * 20, b"b" * 20]
    path = write_snapshot(store, chunks=same)
    data = files.read(path)
    begin = 512 + 12 + len(EXTRA)
    size = 32
    head, one, two, three, end = (
        data[:begin], *(data[begin + n * size : begin + n * size + size] for n in range(3)), data[-28:]
    )  # fmt: skip
    assert head + one + two + three + end == data
    for parts in ([two, one, three], [one, three, two], [one, two, two], [one, two], [one, three], []):
        files.put_durable_file(path, b"".join((head, *parts, end)))
        with pytest.raises(CorruptSnapshotError, match="doesn't match its checksum"):
            store.verify(META)


def append_records(data: bytes, *records: tuple[int, bytes]) -> bytes:
    """Return ``data`` followed by ``records``, with a valid checksum chain."""
    chain = google_crc32c.value(data[:508]) if len(data) == 512 else struct.unpack_from("<I", data, 520)[0]
    for kind, payload in records:
        head = struct.pack("<II", len(payload), kind)
        chain = google_crc32c.extend(google_crc32c.extend(chain, head), payload)
        data += head + struct.pack("<I", chain) + payload
    return data


def test_inconsistent_records_with_valid_checksums_are_rejected() -> None:
    files = SimFileSystem(Random(1))
    store = snapshots(files)
    path = write_snapshot(store, chunks=[])
    data = files.read(path)
    begun = data[: 512 + 12 + len(EXTRA)]
    for content_, message, exit_code in [
        (append_records(begun, (3, struct.pack("<QQ", 0, len(begun)))), None, 0),
        (
            append_records(begun, (3, struct.pack("<QQ", 1, len(begun)))),
            "0 chunks don't match the end record",
            65,
        ),
        (append_records(begun, (3, struct.pack("<QQ", 0, len(begun) + 1))), "don't match the end record", 65),
        (append_records(begun, (1, b"")), "unexpected record of type 1", 65),
        (append_records(data[:512], (2, b"")), "the first record has type 2", 65),
        (
            append_records(begun, (9, b"")),
            f"byte {len(begun)}: a record of type 9 was written by a newer version",
            78,
        ),
        (
            begun + struct.pack("<III", MAX_CHUNK_BYTES + 1, 2, 0),
            f"a record of {MAX_CHUNK_BYTES + 1} bytes",
            65,
        ),
    ]:
        files.put_durable_file(path, content_)
        if message is None:
            store.verify(META)
            continue
        with pytest.raises(FatalNodeError, match=re.escape(message)) as raised:
            store.verify(META)
        assert raised.value.exit_code == exit_code


@pytest.mark.parametrize(
    ("at", "new", "message", "exit_code"),
    [
        (8, b"\2", "format version 2 was written by an older build", 78),
        (8, b"\4", "format version 4 was written by a newer version", 78),
        (0, b"sqlite", "doesn't begin with raftkvSN", 65),
        (20, b"\2", "the file's name is snapshot-00000000000000000002-", 65),
        (12, b"\2", "belongs to cluster 02", 78),
        (46, b"2", "belongs to node 'n2', but this is node 'n1'", 78),
    ],
)
def test_header_with_wrong_version_magic_file_name_or_owner_is_rejected(
    at: int, new: bytes, message: str, exit_code: int
) -> None:
    files = SimFileSystem(Random(1))
    path = write_snapshot(snapshots(files))
    data = files.read(path)
    header = data[:at] + new + data[at + len(new) : 508]
    files.put_durable_file(path, header + google_crc32c.value(header).to_bytes(4, "little") + data[512:])
    with pytest.raises(FatalNodeError, match=message) as raised:
        snapshots(files).verify(META)
    assert raised.value.exit_code == exit_code


def test_store_without_owner_can_read_but_not_write_snapshots() -> None:
    files = SimFileSystem(Random(1))
    path = write_snapshot(snapshots(files))
    with SnapshotStore(files, path.parent, None).open_path(path) as reader:
        assert reader.owner == OWNER
    with pytest.raises(ValueError, match="owner"):
        SnapshotStore(files, DIRECTORY, None).create_writer(META, b"")


def count_snapshot_calls(before: list[SnapshotMeta]) -> int:
    """Count the mutating ``FileSystem`` calls needed to write a snapshot."""
    files = SimFileSystem(Random(1))
    for meta in before:
        write_snapshot(snapshots(files), meta)
    files.calls_until_power_cut = 1000
    write_snapshot(snapshots(files), chunks=LARGE)
    return 1000 - files.calls_until_power_cut


@pytest.mark.slow
@pytest.mark.parametrize("tear", list(TornWriteMode))
@pytest.mark.parametrize(
    "before", sample_cases([[], [make_snapshot_meta(4)], [META]], 3), ids=["first", "second", "again"]
)
def test_power_loss_while_writing_leaves_snapshot_complete_or_absent(
    before: list[SnapshotMeta], tear: TornWriteMode
) -> None:
    needed = count_snapshot_calls(before)
    # create; header and extra, chunk; sync; chunk, end; sync; rename; and the directory's sync
    assert needed == 9
    for seed, calls in product(range(3), range(needed + 1)):
        files = SimFileSystem(Random(seed))
        for meta in before:
            write_snapshot(snapshots(files), meta, [b"before"])
        files.calls_until_power_cut = calls
        with pytest.raises(PowerCut) if calls < needed else nullcontext():
            write_snapshot(snapshots(files), chunks=LARGE)
        files.lose_power(tear)
        store = snapshots(files)
        assert set(before) <= set(store.list_metadata()) <= {*before, META}
        for meta in store.list_metadata():
            chunks = read_snapshot(store, meta)[2]
            assert chunks == LARGE if meta not in before else chunks in ([b"before"], LARGE)
        assert calls < needed or read_snapshot(store)[2] == LARGE
        store.remove_temporary_files()
        assert len(files.list_directory(DIRECTORY)) == len(store.list_metadata())
        write_snapshot(store)
        assert read_snapshot(store) == (META, EXTRA, CHUNKS)


@pytest.mark.parametrize("nth", range(len(CHUNKS)))
def test_failed_write_makes_writer_unusable_and_abort_leaves_no_file(nth: int) -> None:
    files = SimFileSystem(Random(1))
    store = snapshots(files)
    write_snapshot(store, make_snapshot_meta(4))
    writer = store.create_writer(META, EXTRA)
    for chunk in CHUNKS[:nth]:
        writer.append(chunk)
    files.writes_to_fail = 1
    with pytest.raises(
        FatalNodeError, match=r"\.tmp: writing a snapshot failed: Input/output error"
    ) as failed:
        writer.append(CHUNKS[nth])
    assert failed.value.exit_code == 74
    with pytest.raises(ValueError, match="aborted or failed"):
        writer.append(b"")
    with pytest.raises(ValueError, match="aborted or failed"):
        writer.finish()
    writer.abort()
    writer.abort()
    assert files.list_directory(DIRECTORY) == [path.name for path in store.list_paths()]
    assert store.list_metadata() == [make_snapshot_meta(4)]


def test_creating_writer_on_full_disk_fails_and_leaves_no_file() -> None:
    files = FaultyFileSystem()
    files.is_full = True
    with pytest.raises(FatalNodeError, match="writing a snapshot failed: No space left on device"):
        snapshots(files).create_writer(META, EXTRA)
    assert files.list_directory(DIRECTORY) == []


def test_failed_sync_raises_and_publishes_no_snapshot() -> None:
    files = SimFileSystem(Random(1))
    store = snapshots(files)
    for chunks in ([b"small"], [bytes(SYNC_INTERVAL_BYTES)]):
        files.syncs_to_fail = 1
        with pytest.raises(FatalNodeError, match="writing a snapshot failed: Input/output error"):
            write_snapshot(store, chunks=chunks)
        assert (files.syncs_to_fail, store.list_metadata()) == (0, [])


def test_abort_removes_unfinished_snapshot_but_keeps_finished_snapshot() -> None:
    files = SimFileSystem(Random(1))
    store = snapshots(files)
    writer = store.create_writer(META, EXTRA)
    writer.append(b"one")
    writer.abort()
    assert files.list_directory(DIRECTORY) == []
    writer = store.create_writer(META, EXTRA)
    assert writer.size_bytes == 512 + 12 + len(EXTRA)
    writer.finish()
    writer.abort()
    assert store.list_metadata() == [META]
    with pytest.raises(ValueError, match="is finished"):
        writer.append(b"more")


def test_concurrent_writers_for_same_position_do_not_mix_data() -> None:
    store = snapshots(SimFileSystem(Random(1)))
    one = store.create_writer(META, b"1")
    two = store.create_writer(META, b"2")
    one.append(b"one")
    two.append(b"two")
    two.finish()
    assert read_snapshot(store) == (META, b"2", [b"two"])
    one.finish()
    assert read_snapshot(store) == (META, b"1", [b"one"])


def test_appending_oversized_chunk_raises_value_error() -> None:
    files = SimFileSystem(Random(1))
    writer = snapshots(files).create_writer(META, EXTRA)
    with pytest.raises(ValueError, match="a chunk has at most"):
        writer.append(bytes(MAX_CHUNK_BYTES + 1))


def test_snapshot_quarantine_survives_power_loss() -> None:
    files = SimFileSystem(Random(1))
    store = snapshots(files)
    quarantined = store.quarantine(write_snapshot(store))
    files.lose_power(TornWriteMode.LOST)
    assert (store.list_paths(), files.list_directory(DIRECTORY)) == ([], [quarantined.name])


def test_pruning_keeps_newest_snapshots_and_unrelated_files() -> None:
    files = SimFileSystem(Random(1))
    store = snapshots(files)
    files.put_durable_file(DIRECTORY / "snapshot-notes.snap", b"not ours")
    for index in range(1, 6):
        write_snapshot(store, make_snapshot_meta(index))
    store.quarantine(store.list_paths()[0])
    store.quarantine(store.list_paths()[3])
    assert store.remove_all_but_newest(4) == 0, "there are three"
    assert store.remove_all_but_newest(2) == 2
    files.lose_power(TornWriteMode.LOST)
    assert store.list_metadata() == [make_snapshot_meta(4), make_snapshot_meta(3)]
    assert [name[-30:] for name in files.list_directory(DIRECTORY)][2:] == [
        "0000000000000000001.snap.damaged"[-30:], "snapshot-notes.snap"
    ]  # fmt: skip
    assert any(name.startswith("snapshot-00000000000000000005") for name in files.list_directory(DIRECTORY))


def test_read_error_is_reported_as_disk_failure_not_corruption() -> None:
    files = SimFileSystem(Random(1))
    write_snapshot(snapshots(files))
    with snapshots(files).open(META) as reader:
        files.reads_to_fail = 1
        with pytest.raises(FatalNodeError, match="reading a snapshot failed: Input/output error") as failed:
            next(reader)
    assert failed.value.exit_code == 74
    assert not isinstance(failed.value, CorruptSnapshotError)


def test_snapshot_of_another_node_is_rejected() -> None:
    files = SimFileSystem(Random(1))
    write_snapshot(snapshots(files))
    with pytest.raises(FatalNodeError, match="belongs to node 'n1', but this is node 'n2'"):
        SnapshotStore(files, DIRECTORY, OwningNode(CLUSTER, NodeId("n2"))).open(META)


def test_encoder_stream_is_byte_identical_to_snapshot_file() -> None:
    files = SimFileSystem(Random(1))
    encoder = SnapshotEncoder(OWNER, META)
    stream = b"".join(
        [encoder.encode_header(EXTRA), *map(encoder.encode_chunk, CHUNKS), encoder.encode_trailer()]
    )
    assert stream == files.read(write_snapshot(snapshots(files)))


def test_renamed_snapshot_is_accepted_by_reader_but_rejected_by_store() -> None:
    files = SimFileSystem(Random(1))
    path = Path("any-name")
    files.put_durable_file(path, files.read(write_snapshot(snapshots(files))))
    with SnapshotReader(files.open(path), path) as reader:
        assert (reader.owner, reader.meta, list(reader)) == (OWNER, META, CHUNKS)
    with pytest.raises(CorruptSnapshotError, match="the file's name is snapshot-0"):
        SnapshotStore(files, path.parent, None).open_path(path)


@pytest.mark.parametrize(("at", "value"), [(44, 65), (45, 0xFF), (44, 0)])
def test_header_with_invalid_node_id_is_rejected_as_corrupt(at: int, value: int) -> None:
    files = SimFileSystem(Random(1))
    path = write_snapshot(snapshots(files))
    data = bytearray(files.read(path))
    data[at] = value
    data[508:512] = struct.pack("<I", google_crc32c.value(bytes(data[:508])))
    files.put_durable_file(path, bytes(data))
    with pytest.raises(CorruptSnapshotError, match="byte 44: the node id is invalid"):
        snapshots(files).verify(META)
