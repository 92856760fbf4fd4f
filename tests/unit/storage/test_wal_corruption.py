"""Tests that WAL recovery discards a torn last batch, but rejects corruption anywhere.

The tests are exhaustive over small logs: every byte, truncation point and set of lost sectors. The values
include those that make the two cases hard to distinguish: long runs of zeros, zeros with one other byte, and
copies of the log itself.

These tests cover the segments alone. ``test_manifest.py`` covers the checks that need the manifest.
"""

import dataclasses
import itertools
import re
import struct
from collections.abc import Iterator
from pathlib import Path
from random import Random

import google_crc32c
import pytest

from raftkv.consensus.types import Entry, StorageWrite
from raftkv.errors import FatalNodeError
from raftkv.storage.record import (
    CommitRecordPayload,
    RecordType,
    encode_boot_record,
    encode_boundary_record,
    encode_commit_record,
    encode_entry_parts,
    encode_position_record,
    encode_record,
    find_commit_records,
)
from raftkv.storage.recovery import MAX_INCARNATION, WalRecoveryState, recover_wal
from raftkv.storage.scan import SegmentScanner
from raftkv.storage.segment import FILE_HEADER_BYTES, OwningNode, decode_segment_header, encode_segment_header
from tests.support.storage.faulty_files import FaultyFileSystem, split_into_sectors
from tests.support.storage.samples import (
    CLUSTER,
    DIRECTORY,
    NODE,
    get_entry_indexes,
    list_segments,
    make_entry,
    make_snapshot_meta,
    make_write,
    open_wal,
    read_used_bytes,
)

DENSE = Random(1).randbytes(1400).replace(b"\0", b"\1")
ONE_BYTE_A_SECTOR = (bytes(511) + b"\1") * 3
VALUES = {
    "small": b"value",
    "dense": DENSE,
    "zeros": bytes(1400),
    "one-byte-a-sector": ONE_BYTE_A_SECTOR,
    "mixed": DENSE[:400] + bytes(1024) + b"\x80\x80" + bytes(600),
}


def small_log(last: StorageWrite, segment_bytes: int = 64 << 10, before: int = 2) -> FaultyFileSystem:
    """Some committed batches and then ``last``."""
    files = FaultyFileSystem(seed=3)
    wal, _ = open_wal(files, segment_bytes=segment_bytes)
    wal.append_and_sync([make_write(term=1, vote="n1")])
    for index in range(1, before + 1):
        wal.append_and_sync([make_write(make_entry(index, DENSE[:40] + bytes(60)))])
    wal.append_and_sync([last])
    return files.copy_durable_files()


def last_segment(files: FaultyFileSystem) -> tuple[Path, bytes]:
    path = list_segments(files)[-1]
    return path, read_used_bytes(files, path)


def last_batch(files: FaultyFileSystem) -> tuple[Path, bytes, int]:
    """The last segment, its bytes, and where its last batch starts."""
    path, data = last_segment(files)
    scan = SegmentScanner(path, data, decode_segment_header(data, path), is_last=True)
    start = FILE_HEADER_BYTES
    for batch in scan.read_batches():
        start = (batch.records or [batch.commit_record])[0].offset
    assert scan.valid_bytes == len(data)
    return path, data, start


def corrupted_byte_values(byte: int) -> Iterator[int]:
    """Yield the byte with one bit flipped, and zero, which could be mistaken for a lost sector."""
    yield from sorted({byte ^ 1, 0} - {byte})


def recover(files: FaultyFileSystem) -> WalRecoveryState:
    return recover_wal(files, DIRECTORY, OwningNode(CLUSTER, NODE))


def recovery_error(files: FaultyFileSystem) -> FatalNodeError:
    with pytest.raises(FatalNodeError) as raised:
        recover(files)
    return raised.value


@pytest.mark.deep
@pytest.mark.parametrize("value", VALUES.values(), ids=VALUES)
def test_last_batch_truncated_at_any_byte_is_discarded_as_torn(value: bytes) -> None:
    files = small_log(make_write(make_entry(3, value), make_entry(4, b"x" * 30)))
    path, data, start = last_batch(files)
    for cut in range(start, len(data)):
        files.put_durable_file(path, data[:cut])
        recovered = recover(files)
        assert get_entry_indexes(recovered) == [1, 2], cut
        assert recovered.torn_tail_bytes == cut - start


@pytest.mark.deep
@pytest.mark.parametrize("value", VALUES.values(), ids=VALUES)
def test_corrupt_byte_in_any_segment_is_rejected_with_record_offset(value: bytes) -> None:
    files = small_log(
        make_write(make_entry(3, value), make_entry(4, b"x" * 30)), segment_bytes=1000, before=3
    )
    paths = list_segments(files)
    assert len(paths) == 2
    for path in paths if value == VALUES["small"] else paths[1:]:  # the first is the same for all
        data = read_used_bytes(files, path)
        for offset in range(len(data)):
            for byte in corrupted_byte_values(data[offset]):
                files.put_durable_file(path, data[:offset] + bytes((byte,)) + data[offset + 1 :])
                error = recovery_error(files)
                assert error.exit_code in (65, 78), (offset, byte)
                match = re.search(rf"^{path}: corrupt at byte (\d+): .*Replace this member", str(error))
                assert match, error
                assert "\n" not in str(error)
                # The error gives the offset of the record or header that contains the corrupt byte.
                assert 0 <= offset - int(match[1]) < max(FILE_HEADER_BYTES, len(value) + 96)
        files.put_durable_file(path, data)
    assert get_entry_indexes(recover(files)) == [1, 2, 3, 4]


def test_truncated_or_corrupt_first_batch_is_rejected_not_treated_as_torn() -> None:
    """The first batch is durable before the segment gets its final name."""
    files = FaultyFileSystem()
    open_wal(files)
    path, data, start = last_batch(files)
    assert start == FILE_HEADER_BYTES
    for cut in range(len(data)):
        files.put_durable_file(path, data[:cut])
        assert recovery_error(files).exit_code == 65
    for offset in range(len(data)):
        for byte in corrupted_byte_values(data[offset]):
            files.put_durable_file(path, data[:offset] + bytes((byte,)) + data[offset + 1 :])
            assert recovery_error(files).exit_code == 65


def test_non_final_segment_with_missing_bytes_or_trailing_garbage_is_rejected() -> None:
    files = small_log(make_write(make_entry(3, DENSE)), segment_bytes=600)
    first = list_segments(files)[0]
    data = read_used_bytes(files, first)
    for cut in (
        *range(FILE_HEADER_BYTES - 2, FILE_HEADER_BYTES + 3),
        len(data) - 33,
        len(data) - 32,
        len(data) - 1,
    ):
        files.put_durable_file(first, data[:cut])
        assert recovery_error(files).exit_code == 65
    files.put_durable_file(first, data + b"more")
    assert "corrupt at byte" in str(recovery_error(files))


def zero_sectors(data: bytes, lost: tuple[tuple[int, int], ...]) -> bytes:
    torn = bytearray(data)
    for start, end in lost:
        torn[start:end] = bytes(end - start)
    return bytes(torn)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("name", VALUES)
@pytest.mark.parametrize("before", [0, 1, 2, 3])
def test_losing_any_sectors_of_last_batch_discards_only_that_batch(name: str, before: int) -> None:
    """Every lost sector is detectable, because no sector is written as all zeros."""
    files = small_log(
        make_write(make_entry(before + 1, VALUES[name]), make_entry(before + 2, b"x" * 30)), before=before
    )
    path, data, start = last_batch(files)
    sectors = split_into_sectors(start, len(data))
    for count in range(1, len(sectors) + 1):
        for lost in itertools.combinations(sectors, count):
            files.put_durable_file(path, zero_sectors(data, lost))
            recovered = recover(files)
            earlier = list(range(1, before + 1))
            assert get_entry_indexes(recovered) == earlier, lost


def test_zeroed_sector_before_later_commit_is_rejected_as_corrupt() -> None:
    """This can't be a torn write: the sector was durable before the later batch was written."""
    files = small_log(make_write(make_entry(5, DENSE)), before=4)
    path, data, start = last_batch(files)
    for sector in split_into_sectors(FILE_HEADER_BYTES, start):
        files.put_durable_file(path, zero_sectors(data, (sector,)))
        error = recovery_error(files)
        assert error.exit_code == 65
        assert str(error).startswith(f"{path}: corrupt at byte ")
        assert "was committed later" in str(error) or sector[0] < FILE_HEADER_BYTES + 64, "the first batch"


# A long run of every byte value, so that no mask helps. The run of zeros spans whole sectors.
DEFEATS_THE_MASK = b"".join(bytes((byte,)) * (130 if byte else 1600) for byte in range(256))


@pytest.mark.slow
def test_corruption_in_almost_all_zero_sector_is_not_mistaken_for_torn_write() -> None:
    """If a value defeats the mask, a lost sector may be mistaken for corruption, but never the reverse."""
    value = DEFEATS_THE_MASK[:512] + b"\1" + DEFEATS_THE_MASK[512:]
    files = small_log(make_write(make_entry(3, value)))
    path, data, start = last_batch(files)
    sparse = [s for s in split_into_sectors(start, len(data)) if sum(map(bool, data[slice(*s)])) <= 1]
    assert len(sparse) == 2
    assert [
        c.sparse_sectors for _, c in find_commit_records(data, start, decode_segment_header(data, path).salt)
    ] == [2]
    for at in range(*sparse[0]) if any(data[slice(*sparse[0])]) else range(*sparse[1]):
        for byte in corrupted_byte_values(data[at]):
            files.put_durable_file(path, data[:at] + bytes((byte,)) + data[at + 1 :])
            assert recovery_error(files).exit_code == 65
    files.put_durable_file(path, zero_sectors(data, tuple(split_into_sectors(start, len(data))[10:20])))
    assert get_entry_indexes(recover(files)) == [1, 2]


def test_commit_records_embedded_in_value_do_not_make_torn_batch_look_corrupt() -> None:
    """Clients control the values.

    A copy of this segment (a backup kept in the store) contains valid COMMIT records, but of earlier batches.
    Any other value may contain a later batch number, but not this segment's salt.
    """
    files = small_log(make_write(make_entry(3, DENSE)))
    path, data, start = last_batch(files)
    assert decode_segment_header(data, path).salt != 0
    forged = b"".join(encode_commit_record(0, CommitRecordPayload(batch, 1, 0)) for batch in range(12))
    value = bytes(-(start + 20 + 25) % 32) + forged + data[FILE_HEADER_BYTES:start]
    files = small_log(make_write(make_entry(3, value)))
    path, data, start = last_batch(files)
    batches = [
        commit.batch_number
        for _, commit in find_commit_records(data, start, decode_segment_header(data, path).salt)
    ]
    assert batches == [1, 2, 3, 4, 5], "the copied ones, well aligned, and the batch's own"
    for cut in range(start + 32, len(data), 7):
        files.put_durable_file(path, data[:cut])
        assert get_entry_indexes(recover(files)) == [1, 2]
    for at in range(start, len(data), 3):
        files.put_durable_file(path, data[:at] + bytes((data[at] ^ 1,)) + data[at + 1 :])
        assert recovery_error(files).exit_code == 65


def test_trailing_garbage_is_rejected_but_trailing_zeros_are_accepted() -> None:
    """A crash only ever leaves a prefix of the written data, possibly with zeroed sectors."""
    files = small_log(make_write(make_entry(3)))
    path, data, _ = last_batch(files)
    files.put_durable_file(path, data + b"\xee" * 64)
    assert recovery_error(files).exit_code == 65
    files.put_durable_file(path, data + bytes(5000))
    recovered = recover(files)
    assert (get_entry_indexes(recovered), recovered.torn_tail_bytes) == ([1, 2, 3], 0)


@pytest.mark.parametrize("zeros", [1, 19, 20, 31, 512, 5000])
def test_zero_padding_after_complete_batch_is_accepted_in_any_segment(zeros: int) -> None:
    files = FaultyFileSystem()
    wal, _ = open_wal(files, segment_bytes=600)
    for index in range(1, 7):
        wal.append_and_sync([make_write(make_entry(index))])
    paths = list_segments(files)
    assert len(paths) > 2
    for path in paths:
        files.put_durable_file(path, read_used_bytes(files, path) + bytes(zeros))
    recovered = recover(files)
    assert (get_entry_indexes(recovered), recovered.torn_tail_bytes) == ([1, 2, 3, 4, 5, 6], 0)


def test_zeroed_batches_at_end_of_non_final_segment_are_rejected() -> None:
    files = FaultyFileSystem()
    wal, _ = open_wal(files, segment_bytes=600)
    for index in range(1, 7):
        wal.append_and_sync([make_write(make_entry(index))])
    path = list_segments(files)[0]
    data = read_used_bytes(files, path)
    starts = [
        record.end
        for record, _ in find_commit_records(data, FILE_HEADER_BYTES, decode_segment_header(data, path).salt)
    ]
    assert len(starts) > 1
    for start in starts[:-1]:
        files.put_durable_file(path, data[:start] + bytes(len(data) - start))
        assert recovery_error(files).exit_code == 65


def append_batch(data: bytes, record: bytes, batch: int, salt: int, records: int = 1) -> bytes:
    return data + record + encode_commit_record(salt, CommitRecordPayload(batch, records, 0))


def entry_record(salt: int, log_entry: Entry) -> bytes:
    return b"".join(encode_entry_parts(salt, log_entry))


def test_inconsistent_records_with_valid_checksums_are_rejected() -> None:
    files = small_log(make_write(make_entry(3)))
    path, data = last_segment(files)
    salt = decode_segment_header(data, path).salt
    for content, message in [
        (
            append_batch(data, encode_position_record(salt, make_snapshot_meta(3, 2)), 6, salt),
            "is at 3@2 here, but the previous segment ends at 3@1",
        ),
        (
            append_batch(data, encode_boundary_record(salt, make_snapshot_meta(0)), 6, salt),
            "a boundary at 0@1 follows",
        ),
        (append_batch(data, entry_record(salt, make_entry(9)), 5 + 1, salt), "entry 9 comes after entry 3"),
        (append_batch(data, entry_record(salt, make_entry(0)), 5 + 1, salt), "entry 0 comes after entry 3"),
        (append_batch(data, entry_record(salt, make_entry(2, term=0)), 5 + 1, salt), "entry 2 has term 0"),
        (append_batch(data, encode_boot_record(salt, MAX_INCARNATION), 5 + 1, salt), "exceeds the limit"),
        (append_batch(data, encode_boot_record(salt, 0), 5 + 1, salt), "incarnation 0 follows 1"),
        (append_batch(data, encode_boot_record(salt, 2), 5 + 2, salt), "batch 6 expected, found 7"),
        (append_batch(data, encode_boot_record(salt, 2), 5 + 1, salt, records=2), "commit record says 2"),
    ]:
        files.put_durable_file(path, content)
        error = recovery_error(files)
        assert message in str(error)
        assert error.exit_code == 65


def test_gap_in_batch_numbers_or_indexes_between_segments_is_rejected() -> None:
    files = small_log(make_write(make_entry(3)))
    path, data = last_segment(files)
    header = dataclasses.replace(
        decode_segment_header(data, path), number=2, first_index=4, first_batch_number=9
    )
    second = path.with_name(header.file_name)
    files.put_durable_file(
        second,
        append_batch(encode_segment_header(header), encode_boot_record(header.salt, 1), 9, header.salt),
    )
    assert f"{second}: corrupt at byte 0: begins with batch 9, but the previous segment ends at 5" in str(
        recovery_error(files)
    )
    header = dataclasses.replace(header, first_batch_number=6, first_index=5)
    files.unlink(second)
    second = path.with_name(header.file_name)
    files.put_durable_file(
        second,
        append_batch(encode_segment_header(header), encode_boot_record(header.salt, 1), 6, header.salt),
    )
    assert "begins at index 5, but the previous segment ends at 3" in str(recovery_error(files))


def test_unknown_record_type_or_entry_kind_is_rejected_as_newer_version() -> None:
    files = small_log(make_write(make_entry(3)))
    path, data = last_segment(files)
    salt = decode_segment_header(data, path).salt
    unknown_type = encode_record(salt, 77, b"from the future")
    unknown_kind = encode_record(salt, RecordType.ENTRY, b"\4" + bytes(15) + b"\x63" + bytes(8))

    def with_reserved(first: int, second: int) -> bytes:
        header = struct.pack("<IIIBBH", 12, google_crc32c.value(b"x" * 12), first, RecordType.BOOT, 0, second)
        return header + struct.pack("<I", google_crc32c.extend(salt, header)) + b"x" * 12

    for content, description in [
        (append_batch(data, with_reserved(0, 1), 6, salt), "a record of type 257"),
        (append_batch(data, with_reserved(1, 0), 6, salt), "a record of type 16777217"),
        (append_batch(data, unknown_type, 6, salt), "a record of type 77"),
        (append_batch(data, unknown_kind, 6, salt), "an entry of kind 99"),
    ]:
        files.put_durable_file(path, content)
        error = recovery_error(files)
        assert f"byte {len(data)}: {description} was written by a newer version" in str(error)
        assert error.exit_code == 78


@pytest.mark.parametrize(
    ("at", "new", "message", "exit_code"),
    [
        (8, b"\2", "format version 2 was written by an older build", 78),
        (8, b"\4", "format version 4 was written by a newer version", 78),
        (0, b"sqlite", "doesn't begin with raftkvWL", 65),
        (20, b"\2", "the name of the file is", 65),
    ],
)
def test_segment_header_with_wrong_version_magic_or_file_name_is_rejected(
    at: int, new: bytes, message: str, exit_code: int
) -> None:
    files = small_log(make_write(make_entry(3)))
    path, data = last_segment(files)
    header = data[:at] + new + data[at + len(new) : FILE_HEADER_BYTES - 4]
    checksum = google_crc32c.value(header).to_bytes(4, "little")
    files.put_durable_file(path, header + checksum + data[FILE_HEADER_BYTES:])
    error = recovery_error(files)
    assert message in str(error)
    assert error.exit_code == exit_code
