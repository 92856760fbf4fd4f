"""Fuzz tests for WAL recovery, which must succeed or fail with a one-line error.

Most inputs have valid checksums, so that random record types, lengths, numbers and names reach the parser.
"""

import struct
import tracemalloc
from typing import Any

import google_crc32c
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftkv.consensus import Log
from raftkv.errors import FatalNodeError
from raftkv.storage.inspect import dump_wal, verify_data_dir
from raftkv.storage.record import (
    COMMIT_RECORD_BYTES,
    MAX_PAYLOAD_BYTES,
    CommitRecordPayload,
    RecordType,
    encode_boot_record,
    encode_commit_record,
    encode_record,
)
from raftkv.storage.recovery import recover_wal
from raftkv.storage.segment import (
    FILE_HEADER_BYTES,
    SegmentHeader,
    decode_segment_header,
    encode_segment_header,
)
from tests.support.fuzz.mutations import mutated_bytes
from tests.support.scale import examples
from tests.support.storage.faulty_files import FaultyFileSystem
from tests.support.storage.samples import (
    DIRECTORY,
    list_segments,
    make_entry,
    make_write,
    open_wal,
    read_used_bytes,
)

EXITS = {65, 78}
SALT = 7


def first_header(**fields: Any) -> SegmentHeader:
    """Return the header of a node's first segment, with ``fields`` overridden."""
    files = FaultyFileSystem()
    open_wal(files)
    (path,) = list_segments(files)
    header = decode_segment_header(files.read(path), path)
    defaults = {"owner": header.owner, "number": 1, "first_index": 1, "first_batch_number": 1, "salt": SALT}
    return SegmentHeader(**{**defaults, **fields})


HEADER = first_header()


def check(files: FaultyFileSystem) -> bool:
    """Assert that opening, verifying and dumping ``files`` agree, and return whether the WAL opens.

    A WAL that opens must open again with the same log.
    """
    before = {path: files.read(path) for path in files.paths}
    report = verify_data_dir(DIRECTORY, files)
    dumped = dump_error = None
    try:
        dumped = list(dump_wal(DIRECTORY, files))
    except FatalNodeError as error:
        dump_error = error
    try:
        _, recovered = open_wal(files)
    except FatalNodeError as fatal_error:
        open_error = fatal_error
    else:
        assert report["damage"] is None
        assert dumped is not None
        Log(recovered.log.entries, recovered.log.boundary)  # the consensus core must accept it
        assert recovered.log.hard_state.current_term >= 0
        _, again = open_wal(files)
        assert again.log == recovered.log
        assert again.incarnation == recovered.incarnation + 1
        return True
    assert open_error.exit_code in EXITS
    assert "\n" not in str(open_error)
    assert str(DIRECTORY) in str(open_error)
    assert len(str(open_error)) < 1000
    assert {path: files.read(path) for path in files.paths} == before, "a refused start changes nothing"
    assert report["damage"] == str(open_error) or "belongs to" in str(open_error), (
        "verify has no owner to compare with"
    )
    assert dump_error is None or dump_error.exit_code in EXITS
    return False


def segment(content: bytes, header: bytes | None = None) -> FaultyFileSystem:
    files = FaultyFileSystem()
    files.put_durable_file(
        DIRECTORY / HEADER.file_name, (encode_segment_header(HEADER) if header is None else header) + content
    )
    return files


# -- records -----------------------------------------------------------------------------------------------

numbers = st.integers(0, 5) | st.sampled_from([2**31, 2**32 - 1, 2**63 - 1, 2**63, 2**64 - 1])
payloads = (
    st.binary(max_size=40)
    | st.binary(max_size=40).map(lambda tail: bytes(600) + tail)
    | st.builds(
        lambda index, term, kind, time_ms, data: struct.pack("<QQBQ", index, term, kind, time_ms) + data,
        numbers,
        numbers,
        st.integers(0, 2),
        numbers,
        st.binary(max_size=20),
    )
    | st.builds(lambda term, vote: struct.pack("<Q", term) + vote, numbers, st.binary(max_size=5))
)
KINDS = [*RecordType, RecordType.ENTRY, RecordType.ENTRY, 9]


@st.composite
def plausible_entries(draw: st.DrawFn) -> bytes:
    """Draw an entry record that is likely to be a valid successor of the previous entries."""
    fixed = struct.pack("<QQBQ", draw(st.integers(1, 4)), draw(st.integers(0, 3)), draw(st.integers(0, 1)), 0)
    return encode_record(SALT, RecordType.ENTRY, fixed, draw(st.binary(max_size=9)))


records = plausible_entries() | st.builds(
    lambda kind, payload: encode_record(SALT, kind, payload or b"\0"),
    st.sampled_from(KINDS),
    payloads,
)


@st.composite
def batches(draw: st.DrawFn) -> bytes:
    """Draw consecutive batches, starting with a BOOT. Some commit records don't match their batch."""
    content = encode_boot_record(SALT, draw(st.just(1) | numbers)) + encode_commit_record(
        SALT, CommitRecordPayload(1, 1, 0)
    )
    for batch in range(2, 2 + draw(st.integers(0, 4))):
        made = draw(st.lists(records, max_size=4))
        number = draw(st.sampled_from([batch] * 9 + [0, batch + 1, 2**48 - 1]))
        count = draw(st.sampled_from([len(made)] * 9 + [0, 2**24 - 1]))
        content += b"".join(made) + encode_commit_record(
            SALT, CommitRecordPayload(number, count, draw(st.sampled_from([0, 0, 9])))
        )
    return content


@pytest.mark.deep
@given(batches())
@examples(200)
def test_wal_with_arbitrary_checksummed_records_recovers_or_fails_cleanly(content: bytes) -> None:
    check(segment(content))


@pytest.mark.slow
@given(mutated_bytes(batches()))
@examples(100)
def test_wal_with_mutated_record_bytes_recovers_or_fails_cleanly(content: bytes) -> None:
    check(segment(content))


@given(st.binary(max_size=2000))
@examples(50)
def test_random_bytes_are_rejected_as_wal_segment_and_cause_no_crash_as_records(content: bytes) -> None:
    files = FaultyFileSystem()
    files.put_durable_file(DIRECTORY / HEADER.file_name, content)
    assert not check(files)
    check(segment(content))


# -- headers -----------------------------------------------------------------------------------------------


def checksummed_header(head: bytes) -> bytes:
    """Pad ``head`` to a segment header with a valid checksum."""
    head = head.ljust(FILE_HEADER_BYTES - 4, b"\0")[: FILE_HEADER_BYTES - 4]
    return head + struct.pack("<I", google_crc32c.value(head))


@given(mutated_bytes(st.just(encode_segment_header(HEADER)[:120]), most=2))
@example(encode_segment_header(HEADER)[:48] + b"\0" + bytes(64))
@example(encode_segment_header(HEADER)[:48] + b"\2" + b"\xff\xfe")
@example(encode_segment_header(HEADER)[:48] + b"\x40" + b"x" * 64)
@example(encode_segment_header(HEADER)[:48] + b"\xff" + b"x" * 64)
@examples(150)
def test_wal_with_mutated_checksummed_header_recovers_or_fails_cleanly(head: bytes) -> None:
    check(
        segment(
            encode_boot_record(SALT, 1) + encode_commit_record(SALT, CommitRecordPayload(1, 1, 0)),
            checksummed_header(head),
        )
    )


NAMES = st.from_regex(r"wal-[0-9]{10}-[0-9]{20}\.log(\.tmp)?", fullmatch=True) | st.builds(
    "wal-{:010}-{:020}.log".format, st.integers(0, 4), st.integers(0, 4)
)


@given(
    st.dictionaries(NAMES, mutated_bytes(st.just(encode_segment_header(HEADER))) | st.just(b""), max_size=3)
)
@examples(60)
def test_stray_segment_files_prevent_startup_unless_temporary(contents: dict[str, bytes]) -> None:
    files = segment(encode_boot_record(SALT, 1) + encode_commit_record(SALT, CommitRecordPayload(1, 1, 0)))
    for name, content in contents.items():
        if name != HEADER.file_name:
            files.put_durable_file(DIRECTORY / name, content)
    opened = check(files)
    assert opened == all(name.endswith(".tmp") or name == HEADER.file_name for name in contents)


# -- regressions found by fuzzing --------------------------------------------------------------------------


def small_log() -> tuple[FaultyFileSystem, bytes, int]:
    """A log of one entry of term 3, its bytes, and its salt."""
    files = FaultyFileSystem()
    wal, _ = open_wal(files)
    wal.append_and_sync([make_write(make_entry(1, term=3), term=3)])
    (path,) = list_segments(files)
    data = read_used_bytes(files, path)
    return files.copy_durable_files(), data, decode_segment_header(data, path).salt


@pytest.mark.parametrize(
    ("record", "words"),
    [
        (
            lambda salt: encode_record(salt, RecordType.ENTRY, struct.pack("<QQBQ", 2, 2, 1, 0)),
            "entry 2 has term 2, but the previous entry has 3",
        ),
        (lambda salt: encode_boot_record(salt, 2**31), "incarnation 2147483648 exceeds the limit"),
    ],
    ids=["a term that goes down", "an incarnation without a successor"],
)
def test_decreasing_term_or_oversized_incarnation_is_fatal_corruption(record: Any, words: str) -> None:
    files, data, salt = small_log()
    (path,) = list_segments(files)
    files.put_durable_file(
        path, data + record(salt) + encode_commit_record(salt, CommitRecordPayload(3, 1, 0))
    )
    with pytest.raises(FatalNodeError, match=words) as raised:
        open_wal(files)
    assert raised.value.exit_code == 65
    assert not check(files)


@pytest.mark.parametrize(
    ("length", "name"), [(0, b""), (2, b"\xff\xfe"), (65, b"x" * 64), (200, b"x" * 64)], ids=str
)
def test_invalid_node_id_in_segment_header_is_fatal_corruption(length: int, name: bytes) -> None:
    files = segment(b"", checksummed_header(encode_segment_header(HEADER)[:48] + bytes([length]) + name))
    with pytest.raises(FatalNodeError, match="corrupt at byte 48: the node id is invalid") as raised:
        open_wal(files)
    assert raised.value.exit_code == 65


def test_record_length_past_end_of_file_is_torn_tail_without_large_allocation() -> None:
    """The record header's checksum is valid, so only the file size bounds the allocation."""
    valid_prefix = encode_boot_record(SALT, 1) + encode_commit_record(SALT, CommitRecordPayload(1, 1, 0))
    for length in (MAX_PAYLOAD_BYTES, 2**32 - 1, 2**31):
        head = struct.pack("<IIIBBH", length, 0, 0, RecordType.ENTRY, 1, 0)
        huge = head + struct.pack("<I", google_crc32c.extend(SALT, head)) + b"x" * 1000
        files = segment(valid_prefix + huge)
        tracemalloc.start()
        try:
            recovered = recover_wal(files, DIRECTORY, HEADER.owner)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert recovered.torn_tail_bytes == len(huge)
        assert len(huge) > COMMIT_RECORD_BYTES
        assert peak < 1 << 20
