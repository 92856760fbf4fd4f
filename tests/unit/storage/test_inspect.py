"""Tests for read-only WAL inspection with ``dump_wal`` and ``verify_data_dir``."""

import itertools
from pathlib import Path

import pytest

from raftkv.consensus.types import StorageWrite
from raftkv.errors import FatalNodeError
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.inspect import dump_wal, verify_data_dir
from raftkv.storage.record import RecordType
from tests.support.storage.samples import (
    CLUSTER,
    NODE,
    list_segments,
    make_entry,
    make_write,
    open_wal,
    read_used_bytes,
)


def write_log(directory: Path, *more: StorageWrite) -> None:
    wal, _ = open_wal(OsFileSystem(), directory, segment_bytes=1200)
    wal.append_and_sync([make_write(term=2, vote="n3")])
    wal.append_and_sync([make_write(make_entry(1, b"one"), make_entry(2, bytes(600)))])
    wal.append_and_sync([make_write(make_entry(1, b"uno", term=2))])
    wal.append_and_sync([make_write(make_entry(2, b"two", term=2))])
    wal.append_and_sync(more)
    wal.close()


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    write_log(tmp_path)
    return tmp_path


def contents(directory: Path) -> dict[str, tuple[bytes, int]]:
    return {p.name: (p.read_bytes(), p.stat().st_mtime_ns) for p in directory.iterdir()}


def test_dump_lists_every_record_without_modifying_files(directory: Path) -> None:
    before = contents(directory)
    lines = list(dump_wal(directory))
    assert contents(directory) == before
    first, second = (path.name for path in list_segments(OsFileSystem(), directory))
    assert [(line.file, line.batch, line.type.name) for line in lines] == [
        (first, 1, "BOOT"), (first, 1, "COMMIT"),
        (first, 2, "HARD_STATE"), (first, 2, "COMMIT"),
        (first, 3, "ENTRY"), (first, 3, "ENTRY"), (first, 3, "COMMIT"),
        (second, 4, "BOOT"), (second, 4, "HARD_STATE"), (second, 4, "POSITION"), (second, 4, "COMMIT"),
        (second, 5, "ENTRY"), (second, 5, "COMMIT"),
        (second, 6, "ENTRY"), (second, 6, "COMMIT"),
    ]  # fmt: skip
    assert [line.offset for line in lines[:3]] == [512, 544, 576]
    assert lines[0].detail == {"incarnation": 1}
    assert lines[2].detail == {"term": 2, "voted_for": "n3"}
    assert lines[4].detail == {"index": 1, "term": 1, "kind": "BATCH", "time_ms": 10, "data": b"one"}
    assert lines[5].size_bytes == 672
    assert lines[6].detail == {"records": 2, "sparse_sectors": 0}
    assert lines[9].detail == {"index": 2, "term": 1, "time_ms": 20}
    for previous, following in itertools.pairwise(lines):
        assert previous.file != following.file or previous.offset + previous.size_bytes == following.offset


def test_verify_summarizes_intact_log_without_modifying_files(directory: Path) -> None:
    before = contents(directory)
    files = OsFileSystem()
    report = verify_data_dir(directory)
    assert contents(directory) == before
    assert (report["cluster_id"], report["node"]) == (CLUSTER, NODE)
    assert (report["incarnation"], report["segments"], report["batches"], report["records"]) == (1, 2, 6, 9)
    assert report["total_bytes"] == sum(
        len(read_used_bytes(files, path)) for path in list_segments(files, directory)
    )
    assert report["log"] == {
        "term": 2, "voted_for": "n3", "begins_after_index": 0, "begins_after_term": 0,
        "entries": 2, "first_index": 1, "last_index": 2, "last_term": 2,
    }  # fmt: skip
    assert (report["torn_tail_bytes"], report["torn_tail"], report["damage"]) == (0, None, None)


def test_verify_reports_torn_tail_but_no_corruption(tmp_path: Path) -> None:
    write_log(directory := tmp_path, make_write(make_entry(3, b"x" * 600, term=2)))
    last = list_segments(OsFileSystem(), directory)[-1]
    # Only the first sector of the last batch was written.
    last.write_bytes(last.read_bytes()[:1024] + bytes(1024))
    report = verify_data_dir(directory)
    assert (report["damage"], report["batches"]) == (None, 6)
    assert report["torn_tail_bytes"] == 160
    assert report["torn_tail"] is not None
    assert report["torn_tail"].startswith(f"{last}: byte ")
    assert len(list(dump_wal(directory))) == 15


def test_verify_reports_corruption_with_same_message_as_startup(directory: Path) -> None:
    first = list_segments(OsFileSystem(), directory)[0]
    data = bytearray(first.read_bytes())
    data[600] ^= 1
    first.write_bytes(data)
    with pytest.raises(FatalNodeError) as raised:
        open_wal(OsFileSystem(), directory)
    report = verify_data_dir(directory)
    assert report["damage"] == str(raised.value)
    assert (report["segments"], report["batches"], report["total_bytes"]) == (1, 1, 576)
    lines = dump_wal(directory)
    assert [next(lines).type, next(lines).type] == [RecordType.BOOT, RecordType.COMMIT]
    with pytest.raises(FatalNodeError, match="corrupt at byte 576"):
        next(lines)


def test_dump_and_verify_accept_empty_directory_but_not_missing_directory(tmp_path: Path) -> None:
    report = verify_data_dir(tmp_path)
    assert (report["node"], report["segments"], report["damage"]) == (None, 0, None)
    assert list(dump_wal(tmp_path)) == []
    missing = verify_data_dir(tmp_path / "missing")
    assert missing["damage"] is not None
    assert "No such file or directory" in missing["damage"]
    with pytest.raises(FatalNodeError):
        list(dump_wal(tmp_path / "missing"))
