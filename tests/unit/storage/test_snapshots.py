"""Snapshot files: what is written is read, whole or not at all, whatever the disk does."""

from __future__ import annotations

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
from tests.support.scale import spread
from tests.support.storage.faulty_files import FaultyFiles
from tests.support.storage.samples import CLUSTER, DIRECTORY, NODE, position

OWNER = OwningNode(CLUSTER, NODE)
EXTRA = b"members"
CHUNKS = [b"one", bytes(40), b"", b"three" * 9]
LARGE = [bytes(SYNC_INTERVAL_BYTES), b"small"]
META = SnapshotMeta(Index(7), Term(3), 1234)


def snapshots(files: SimFileSystem | OsFileSystem, directory: Path = DIRECTORY) -> SnapshotStore:
    return SnapshotStore(files, directory, OWNER)


def taken(found: SnapshotStore, meta: SnapshotMeta = META, chunks: list[bytes] = CHUNKS) -> Path:
    writer = found.create_writer(meta, EXTRA)
    for chunk in chunks:
        writer.append(chunk)
    return writer.finish()


def content(found: SnapshotStore, meta: SnapshotMeta = META) -> tuple[SnapshotMeta, bytes, list[bytes]]:
    with found.open(meta) as reader:
        return reader.meta, reader.extra, list(reader)


@pytest.mark.parametrize("chunks", [[], CHUNKS, [bytes(SYNC_INTERVAL_BYTES + 1)] * 2])
def test_what_was_written_is_read(chunks: list[bytes]) -> None:
    files = SimFileSystem(Random(1))
    path = taken(snapshots(files), chunks=chunks)
    assert path.name == "snapshot-00000000000000000007-00000000000000000003.snap"
    files.lose_power(TornWriteMode.LOST)
    found = snapshots(files)
    assert content(found) == (META, EXTRA, chunks)
    assert found.list_metadata() == [META]
    found.verify(META)


def test_on_the_real_file_system(tmp_path: Path) -> None:
    found = snapshots(OsFileSystem(), tmp_path)
    for index in range(1, 4):
        taken(found, position(index), [bytes([index]) * 3_000_000] * 4)
    assert found.list_metadata() == [position(3), position(2), position(1)]
    assert content(found, position(2)) == (position(2), EXTRA, [bytes([2]) * 3_000_000] * 4)
    assert found.remove_all_but_newest(2) == 1
    abandoned = found.create_writer(position(4), b"")
    abandoned.append(b"x")
    assert found.remove_temporary_files() == 1
    abandoned.abort()
    assert sorted(path.name for path in tmp_path.iterdir()) == sorted(
        path.name for path in found.list_paths()
    )
    assert found.list_metadata() == [position(3), position(2)]


def test_metas_are_by_index_and_then_by_term() -> None:
    found = snapshots(SimFileSystem(Random(1)))
    metas = [position(index, term) for index, term in [(100, 2), (9, 30), (9, 4)]]
    for meta in reversed(metas):
        taken(found, meta)
    assert found.list_metadata() == metas
    with pytest.raises(FatalNodeError, match="reading a snapshot failed: No such file"):
        found.open(position(9, 5))


def test_every_cut_is_refused() -> None:
    files = SimFileSystem(Random(1))
    found = snapshots(files)
    path = taken(found)
    data = files.read(path)
    for cut in range(len(data)):
        files.put_durable_file(path, data[:cut])
        with pytest.raises(CorruptSnapshotError) as refused:
            found.verify(META)
        assert refused.value.exit_code == 65
        assert re.match(rf"{path}: damaged at byte \d+: the file ends ", str(refused.value))
        assert refused.value.offset <= cut
    for more in (b"\0", data):
        files.put_durable_file(path, data + more)
        with pytest.raises(CorruptSnapshotError, match="continues after its end"):
            found.verify(META)
    files.put_durable_file(path, data)
    assert content(found) == (META, EXTRA, CHUNKS)


def test_every_flipped_byte_is_refused() -> None:
    """... and what was read before it is what was written."""
    files = SimFileSystem(Random(1))
    found = snapshots(files)
    path = taken(found)
    data = files.read(path)
    for at in range(len(data)):
        for byte in {data[at] ^ 1, data[at] ^ 0x80, 0, 255} - {data[at]}:
            files.put_durable_file(path, data[:at] + bytes((byte,)) + data[at + 1 :])
            read: list[bytes] = []
            with pytest.raises(CorruptSnapshotError) as refused, found.open(META) as reader:
                read.extend(reader)
            assert read == CHUNKS[: len(read)]
            assert refused.value.offset <= at
            assert found.list_metadata() in ([], [META])


def test_records_that_are_moved_repeated_or_left_out_are_refused() -> None:
    """Each is sound by itself: only the chain of checksums tells."""
    files = SimFileSystem(Random(1))
    found = snapshots(files)
    same = [b"a" * 20, b"b" * 20, b"b" * 20]
    path = taken(found, chunks=same)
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
            found.verify(META)


def encoded(data: bytes, *records: tuple[int, bytes]) -> bytes:
    """``data`` with more records, chained as they should be."""
    chain = google_crc32c.value(data[:508]) if len(data) == 512 else struct.unpack_from("<I", data, 520)[0]
    for kind, payload in records:
        head = struct.pack("<II", len(payload), kind)
        chain = google_crc32c.extend(google_crc32c.extend(chain, head), payload)
        data += head + struct.pack("<I", chain) + payload
    return data


def test_sound_records_that_make_no_sense_are_refused() -> None:
    files = SimFileSystem(Random(1))
    found = snapshots(files)
    path = taken(found, chunks=[])
    data = files.read(path)
    begun = data[: 512 + 12 + len(EXTRA)]
    for content_, message, exit_code in [
        (encoded(begun, (3, struct.pack("<QQ", 0, len(begun)))), None, 0),
        (encoded(begun, (3, struct.pack("<QQ", 1, len(begun)))), "0 chunks don't match the end record", 65),
        (encoded(begun, (3, struct.pack("<QQ", 0, len(begun) + 1))), "don't match the end record", 65),
        (encoded(begun, (1, b"")), "unexpected record of type 1", 65),
        (encoded(data[:512], (2, b"")), "the first record has type 2", 65),
        (
            encoded(begun, (9, b"")),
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
            found.verify(META)
            continue
        with pytest.raises(FatalNodeError, match=re.escape(message)) as refused:
            found.verify(META)
        assert refused.value.exit_code == exit_code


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
def test_a_header_that_is_whole_and_wrong(at: int, new: bytes, message: str, exit_code: int) -> None:
    files = SimFileSystem(Random(1))
    path = taken(snapshots(files))
    data = files.read(path)
    header = data[:at] + new + data[at + len(new) : 508]
    files.put_durable_file(path, header + google_crc32c.value(header).to_bytes(4, "little") + data[512:])
    with pytest.raises(FatalNodeError, match=message) as refused:
        snapshots(files).verify(META)
    assert refused.value.exit_code == exit_code


def test_anybody_may_look() -> None:
    files = SimFileSystem(Random(1))
    path = taken(snapshots(files))
    with SnapshotStore(files, path.parent, None).open_path(path) as reader:
        assert reader.owner == OWNER
    with pytest.raises(ValueError, match="owner"):
        SnapshotStore(files, DIRECTORY, None).create_writer(META, b"")


def calls_to_take_one(before: list[SnapshotMeta]) -> int:
    """How many calls of ``FileSystem`` that change anything a snapshot takes."""
    files = SimFileSystem(Random(1))
    for meta in before:
        taken(snapshots(files), meta)
    files.calls_until_power_cut = 1000
    taken(snapshots(files), chunks=LARGE)
    return 1000 - files.calls_until_power_cut


@pytest.mark.parametrize("tear", list(TornWriteMode))
@pytest.mark.parametrize("before", spread([[], [position(4)], [META]], 3), ids=["first", "second", "again"])
def test_a_crash_at_every_call_leaves_it_whole_or_not_there(
    before: list[SnapshotMeta], tear: TornWriteMode
) -> None:
    needed = calls_to_take_one(before)
    # create; header and extra, chunk; sync; chunk, end; sync; rename; and the directory's sync
    assert needed == 9
    for seed, calls in product(range(3), range(needed + 1)):
        files = SimFileSystem(Random(seed))
        for meta in before:
            taken(snapshots(files), meta, [b"before"])
        files.calls_until_power_cut = calls
        with pytest.raises(PowerCut) if calls < needed else nullcontext():
            taken(snapshots(files), chunks=LARGE)
        files.lose_power(tear)
        found = snapshots(files)
        assert set(before) <= set(found.list_metadata()) <= {*before, META}
        for meta in found.list_metadata():
            chunks = content(found, meta)[2]
            assert chunks == LARGE if meta not in before else chunks in ([b"before"], LARGE)
        assert calls < needed or content(found)[2] == LARGE
        found.remove_temporary_files()
        assert len(files.list_directory(DIRECTORY)) == len(found.list_metadata())
        taken(found)
        assert content(found) == (META, EXTRA, CHUNKS)


@pytest.mark.parametrize("nth", range(len(CHUNKS)))
def test_a_failing_write_ends_it_and_leaves_nothing(nth: int) -> None:
    files = SimFileSystem(Random(1))
    found = snapshots(files)
    taken(found, position(4))
    writer = found.create_writer(META, EXTRA)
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
    assert files.list_directory(DIRECTORY) == [path.name for path in found.list_paths()]
    assert found.list_metadata() == [position(4)]


def test_one_that_can_t_be_begun_leaves_nothing() -> None:
    files = FaultyFiles()
    files.is_full = True
    with pytest.raises(FatalNodeError, match="writing a snapshot failed: No space left on device"):
        snapshots(files).create_writer(META, EXTRA)
    assert files.list_directory(DIRECTORY) == []


def test_a_failing_sync_ends_it_and_is_not_repeated() -> None:
    files = SimFileSystem(Random(1))
    found = snapshots(files)
    for chunks in ([b"small"], [bytes(SYNC_INTERVAL_BYTES)]):
        files.syncs_to_fail = 1
        with pytest.raises(FatalNodeError, match="writing a snapshot failed: Input/output error"):
            taken(found, chunks=chunks)
        assert (files.syncs_to_fail, found.list_metadata()) == (0, [])


def test_an_aborted_snapshot_leaves_nothing_and_a_finished_one_stays() -> None:
    files = SimFileSystem(Random(1))
    found = snapshots(files)
    writer = found.create_writer(META, EXTRA)
    writer.append(b"one")
    writer.abort()
    assert files.list_directory(DIRECTORY) == []
    writer = found.create_writer(META, EXTRA)
    assert writer.size_bytes == 512 + 12 + len(EXTRA)
    writer.finish()
    writer.abort()
    assert found.list_metadata() == [META]
    with pytest.raises(ValueError, match="is finished"):
        writer.append(b"more")


def test_two_of_one_position_don_t_meet_in_one_file() -> None:
    found = snapshots(SimFileSystem(Random(1)))
    one = found.create_writer(META, b"1")
    two = found.create_writer(META, b"2")
    one.append(b"one")
    two.append(b"two")
    two.finish()
    assert content(found) == (META, b"2", [b"two"])
    one.finish()
    assert content(found) == (META, b"1", [b"one"])


def test_a_chunk_too_large_is_refused_before_it_is_written() -> None:
    files = SimFileSystem(Random(1))
    writer = snapshots(files).create_writer(META, EXTRA)
    with pytest.raises(ValueError, match="a chunk has at most"):
        writer.append(bytes(MAX_CHUNK_BYTES + 1))


def test_one_that_was_set_aside_stays_so() -> None:
    files = SimFileSystem(Random(1))
    found = snapshots(files)
    aside = found.quarantine(taken(found))
    files.lose_power(TornWriteMode.LOST)
    assert (found.list_paths(), files.list_directory(DIRECTORY)) == ([], [aside.name])


def test_the_newest_are_kept_and_what_isn_t_ours_too() -> None:
    files = SimFileSystem(Random(1))
    found = snapshots(files)
    files.put_durable_file(DIRECTORY / "snapshot-notes.snap", b"not ours")
    for index in range(1, 6):
        taken(found, position(index))
    found.quarantine(found.list_paths()[0])
    found.quarantine(found.list_paths()[3])
    assert found.remove_all_but_newest(4) == 0, "there are three"
    assert found.remove_all_but_newest(2) == 2
    files.lose_power(TornWriteMode.LOST)
    assert found.list_metadata() == [position(4), position(3)]
    assert [name[-30:] for name in files.list_directory(DIRECTORY)][2:] == [
        "0000000000000000001.snap.damaged"[-30:], "snapshot-notes.snap"
    ]  # fmt: skip
    assert any(name.startswith("snapshot-00000000000000000005") for name in files.list_directory(DIRECTORY))


def test_a_read_that_fails_is_not_damage() -> None:
    files = SimFileSystem(Random(1))
    taken(snapshots(files))
    with snapshots(files).open(META) as reader:
        files.reads_to_fail = 1
        with pytest.raises(FatalNodeError, match="reading a snapshot failed: Input/output error") as failed:
            next(reader)
    assert failed.value.exit_code == 74
    assert not isinstance(failed.value, CorruptSnapshotError)


def test_another_node_s_snapshot_is_refused() -> None:
    files = SimFileSystem(Random(1))
    taken(snapshots(files))
    with pytest.raises(FatalNodeError, match="belongs to node 'n1', but this is node 'n2'"):
        SnapshotStore(files, DIRECTORY, OwningNode(CLUSTER, NodeId("n2"))).open(META)


def test_a_stream_is_the_file_byte_for_byte() -> None:
    files = SimFileSystem(Random(1))
    encoder = SnapshotEncoder(OWNER, META)
    stream = b"".join(
        [encoder.encode_header(EXTRA), *map(encoder.encode_chunk, CHUNKS), encoder.encode_trailer()]
    )
    assert stream == files.read(taken(snapshots(files)))


def test_a_file_of_any_name_can_be_read() -> None:
    files = SimFileSystem(Random(1))
    path = Path("any-name")
    files.put_durable_file(path, files.read(taken(snapshots(files))))
    with SnapshotReader(files.open(path), path) as reader:
        assert (reader.owner, reader.meta, list(reader)) == (OWNER, META, CHUNKS)
    with pytest.raises(CorruptSnapshotError, match="the file's name is snapshot-0"):
        SnapshotStore(files, path.parent, None).open_path(path)


@pytest.mark.parametrize(("at", "value"), [(44, 65), (45, 0xFF), (44, 0)])
def test_a_header_without_a_name_is_damaged(at: int, value: int) -> None:
    files = SimFileSystem(Random(1))
    path = taken(snapshots(files))
    data = bytearray(files.read(path))
    data[at] = value
    data[508:512] = struct.pack("<I", google_crc32c.value(bytes(data[:508])))
    files.put_durable_file(path, bytes(data))
    with pytest.raises(CorruptSnapshotError, match="byte 44: the node id is invalid"):
        snapshots(files).verify(META)
