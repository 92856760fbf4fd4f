"""Tests for JSON forms and snapshot records that etcd 3.6 supports but etcd 3.5 doesn't."""

from typing import Any

import pytest

from raftkv.features.etcd.formats import bolt
from raftkv.features.etcd.formats.json_format import JsonCodec
from raftkv.features.etcd.formats.messages import get_message_class_by_name
from raftkv.features.etcd.formats.snapshot_file import KEY_BUCKET, EtcdSnapshotReader, encode_key_bucket
from raftkv.state_machine.store.row import pack_row


def read(name: str, written: str) -> Any:
    descriptor = get_message_class_by_name("etcdserverpb.RangeRequest").DESCRIPTOR
    return getattr(JsonCodec().decode(descriptor, f'{{"{name}": {written}}}'.encode()), name)


@pytest.mark.parametrize("written", ["+/8=", "+/8", "-_8=", "-_8"])
def test_json_bytes_accept_standard_and_url_safe_base64_with_optional_padding(written: str) -> None:
    assert read("key", f'"{written}"') == b"\xfb\xff"


def test_json_integers_in_decimal_or_exponent_form_are_parsed_exactly() -> None:
    for written in ("300.0", "3e2", '"3E+2"', '"300.00"', "3000e-1"):
        assert read("limit", written) == 300
    assert read("revision", "9007199254740993.0") == 9007199254740993
    assert (read("limit", "-0.0"), read("sort_order", "2.0")) == (0, 2)


@pytest.mark.parametrize(
    ("name", "written"),
    [("limit", text) for text in ("1.5", "1e19", "1e400", "1e-400", '"1.0x"')]
    + [("key", text) for text in ('"+_8="', '"Yg="', '"Y"')],
)
def test_invalid_json_integers_and_base64_are_rejected(name: str, written: str) -> None:
    with pytest.raises(ValueError, match=f"^{name}: expected (an integer|base64)"):
        read(name, written)


def test_snapshot_reader_does_not_treat_revision_bump_record_as_key() -> None:
    def revision_key(revision: int) -> bytes:
        return revision.to_bytes(8) + b"_" + bytes(8)

    version = (2, 0, b"k", pack_row(b"v", 2, 2, 1, None, 0, 0))
    pairs = [*encode_key_bucket([version]), (revision_key(500), b"")]
    writer = bolt.BoltWriter(
        {KEY_BUCKET: pairs.copy, b"meta": [(b"scheduledCompactRev", revision_key(500))].copy}
    )
    assert list(writer.lay_out_pages())
    snapshot = EtcdSnapshotReader(b"".join(writer.iter_pages()))
    assert (list(snapshot.iter_key_versions()), snapshot.compact_revision) == ([version], 500)


@pytest.mark.parametrize("rest", [b"", b" trailing text"])
def test_repeated_json_field_is_rejected(rest: bytes) -> None:
    descriptor = get_message_class_by_name("etcdserverpb.TxnRequest").DESCRIPTOR
    with pytest.raises(ValueError, match="the field 'compare' occurs twice"):
        JsonCodec().decode(descriptor, b'{"compare": [{"key": "YQ=="}], "compare": []}' + rest)
