"""Tests for the WAL record format: byte layout, round trips and corruption detection."""

from collections.abc import Callable

import google_crc32c
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.consensus.types import Entry, EntryKind, HardState, Index, NodeId, Term
from raftkv.storage import record as r
from tests.support.storage.samples import make_entry

U32 = st.integers(0, 2**32 - 1)
U64 = st.integers(0, 2**64 - 1)
# Long runs of zeros are where the format is at its weakest.
DATA = st.one_of(
    st.binary(max_size=200), st.builds(lambda n, b: bytes(n) + b, st.integers(0, 2000), st.binary(max_size=9))
)
ENTRIES = st.builds(
    lambda index, term, kind, time_ms, data: Entry(Index(index), Term(term), kind, time_ms, data),
    U64, U64, st.sampled_from(EntryKind), U64, DATA,
)  # fmt: skip
HARD_STATES = st.builds(
    lambda term, vote: HardState(Term(term), vote),
    U64,
    st.none() | st.just(NodeId("n1")) | st.just(NodeId("ü")),
)
COMMITS = st.builds(
    r.CommitRecordPayload, st.integers(0, 2**48 - 1), st.integers(0, 2**24 - 1), st.integers(0, 2**24 - 1)
)


def test_entry_record_encoding_matches_documented_byte_layout() -> None:
    """See the table in docs/internals/formats.md. A change here needs a new format version."""
    log_entry = Entry(Index(7), Term(3), EntryKind.BATCH, 1000, b"hello")
    encoded = b"".join(r.encode_entry_parts(0xA1B2C3D4, log_entry))
    payload = (
        b"\x07\0\0\0\0\0\0\0"
        b"\x03\0\0\0\0\0\0\0"
        b"\x01"
        b"\xe8\x03\0\0\0\0\0\0"
        b"hello"
    )  # index, term, kind, time_ms, data
    body = payload + bytes(14)
    header = (
        (30).to_bytes(4, "little") + google_crc32c.value(body).to_bytes(4, "little") + b"\0\0\0\0\3\0\0\0"
    )
    header_crc = google_crc32c.extend(0xA1B2C3D4, header).to_bytes(4, "little")
    assert encoded == header + header_crc + body
    assert len(encoded) == 64


def test_commit_record_fills_exactly_one_alignment_unit() -> None:
    encoded = r.encode_commit_record(1, r.CommitRecordPayload(2**48 - 1, 2**24 - 1, 2**24 - 1))
    assert len(encoded) == r.COMMIT_RECORD_BYTES == r.ALIGNMENT_BYTES
    assert r.SECTOR_BYTES % r.ALIGNMENT_BYTES == 0
    assert encoded[20:] == b"\xff" * 12


@given(U32, ENTRIES, HARD_STATES, COMMITS)
def test_encoded_records_are_aligned_and_decode_to_original_values(
    salt: int, one: Entry, hard_state: HardState, commit: r.CommitRecordPayload
) -> None:
    incarnation = one.time_ms
    parts = [
        b"".join(r.encode_entry_parts(salt, one)),
        r.encode_hard_state_record(salt, hard_state),
        r.encode_boot_record(salt, incarnation),
        r.encode_commit_record(salt, commit),
    ]
    data = b"".join(parts)
    read = []
    offset = 0
    while offset < len(data):
        read.append(r.read_record(data, offset, salt))
        offset = read[-1].end
    assert [p.offset % 32 for p in read] == [0, 0, 0, 0]
    assert [p.end - p.offset for p in read] == [len(p) for p in parts]
    assert r.decode_entry(read[0]) == one
    assert r.decode_hard_state_record(read[1]) == hard_state
    assert r.decode_boot_record(read[2]) == incarnation
    assert r.decode_commit_record(read[3]) == commit


@given(U32, ENTRIES, st.data())
def test_any_corrupt_byte_is_reported_as_header_or_payload_corruption(
    salt: int, one: Entry, data: st.DataObject
) -> None:
    encoded = bytearray(b"".join(r.encode_entry_parts(salt, one)))
    offset = data.draw(st.integers(0, len(encoded) - 1))
    encoded[offset] ^= data.draw(st.integers(1, 255))
    with pytest.raises(r.BadRecordError) as bad:
        r.read_record(bytes(encoded), 0, salt)
    expected = (
        r.RecordDefect.HEADER_CORRUPT if offset < r.RECORD_HEADER_BYTES else r.RecordDefect.PAYLOAD_CORRUPT
    )
    assert bad.value.defect is expected


@given(U32, ENTRIES, st.data())
def test_truncated_record_error_identifies_truncated_part(salt: int, one: Entry, data: st.DataObject) -> None:
    encoded = b"".join(r.encode_entry_parts(salt, one))
    offset = data.draw(st.integers(0, len(encoded) - 1))
    with pytest.raises(r.BadRecordError) as bad:
        r.read_record(encoded[:offset], 0, salt)
    if offset == 0:
        assert bad.value.defect is r.RecordDefect.NO_COMMIT
    elif offset < r.RECORD_HEADER_BYTES:
        assert bad.value.defect is r.RecordDefect.HEADER_TRUNCATED
    else:
        assert (bad.value.defect, bad.value.end) == (r.RecordDefect.PAYLOAD_TRUNCATED, len(encoded))


def test_zeroed_sector_is_not_a_valid_record() -> None:
    for salt in (0, 1, 2**32 - 1):
        with pytest.raises(r.BadRecordError):
            r.read_record(bytes(512), 0, salt)


def test_commit_record_scan_finds_records_surrounded_by_garbage() -> None:
    commits = [r.encode_commit_record(9, r.CommitRecordPayload(n, n, 0)) for n in (5, 6)]
    data = b"\xff" * 64 + commits[0] + bytes(96) + commits[1] + b"\xff" * 7
    found = [(record.offset, commit.batch_number) for record, commit in r.find_commit_records(data, 32, 9)]
    assert found == [(64, 5), (192, 6)]
    assert list(r.find_commit_records(data, 224, 9)) == []


def test_commit_record_scan_skips_misaligned_corrupt_and_wrong_salt_records() -> None:
    commit = r.encode_commit_record(9, r.CommitRecordPayload(5, 1, 0))
    assert list(r.find_commit_records(commit, 0, 8)) == []  # another segment's salt
    assert list(r.find_commit_records(b"\xff" * 16 + commit, 0, 9)) == []
    for at in range(len(commit)):
        assert (
            list(r.find_commit_records(commit[:at] + bytes((commit[at] ^ 4,)) + commit[at + 1 :], 0, 9)) == []
        )


def sectors_within(start: int, end: int) -> list[range]:
    inside = range(start, end)
    return [range(at, at + 512) for at in range(0, end, 512) if at in inside and at + 511 in inside]


@given(st.lists(st.tuples(st.integers(0, 700), st.binary(max_size=3))), st.integers(0, 40))
def test_sparse_and_zero_sector_counts_match_naive_count(
    runs: list[tuple[int, bytes]], start_unit: int
) -> None:
    start = start_unit * 32
    batch = b"".join(bytes(zeros) + tail for zeros, tail in runs)
    file = b"\xff" * start + batch + b"\xff" * 600
    sectors = sectors_within(start, start + len(batch))
    sparse = [s for s in sectors if sum(file[i] != 0 for i in s) <= 1]
    zero = [s for s in sectors if all(file[i] == 0 for i in s)]
    assert r.count_sparse_sectors(batch, start) == len(sparse)
    assert r.count_zero_sectors(file, start, start + len(batch)) == len(zero)


def raw(record_type: int, payload: bytes) -> r.WalRecord:
    return r.WalRecord(record_type, len(payload), payload, 0, 32)


@pytest.mark.parametrize(
    ("decode", "payload"),
    [
        (r.decode_entry, bytes(24)),
        (r.decode_entry, bytes(16) + b"\x63" + bytes(8)),  # a kind that doesn't exist yet
        (r.decode_hard_state_record, bytes(7)),
        (r.decode_hard_state_record, bytes(8) + b"\xff"),
        (r.decode_boot_record, bytes(9)),
        (r.decode_commit_record, bytes(13)),
    ],
)
def test_unrecognized_payload_raises_unknown_format_error(
    decode: Callable[[r.WalRecord], object], payload: bytes
) -> None:
    with pytest.raises(r.UnknownFormatError):
        decode(raw(1, payload))


def test_encoding_rejects_empty_and_oversized_payloads() -> None:
    with pytest.raises(ValueError, match="must be 1-"):
        r.encode_record(0, r.RecordType.BOOT, b"")
    with pytest.raises(ValueError, match="must be 1-"):
        r.encode_entry_parts(0, make_entry(1, bytes(r.MAX_PAYLOAD_BYTES)))
