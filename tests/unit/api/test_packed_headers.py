"""Tests for ``Prefer: raftkv-packed``, which combines raftkv's response headers into a single header."""

import pytest

from raftkv.protocol.packed_headers import unpack_headers
from tests.support.api.client import Connection, Reply

PACKED = [("Prefer", "raftkv-packed")]
STANDARD = {"content-length", "content-type", "date", "server"}


def raftkv_headers(reply: Reply) -> dict[str, str]:
    return {
        name: value for name, value in unpack_headers(reply.headers).items() if name.startswith("raftkv-")
    }


@pytest.mark.parametrize(
    "target", ["/v1/kv/a?format=json", "/v1/kv/a?format=json&consistency=stale", "/v1/kv/absent", "/v1/kv"]
)
def test_read_response_packs_metadata_into_single_header_and_disables_caching(
    client: Connection, target: str
) -> None:
    client.request("PUT", "/v1/kv/a?ttl=1m", body=b"1")
    plain = client.request("GET", target)
    packed = client.request("GET", target, PACKED)
    assert (packed.status, packed.body) == (plain.status, plain.body)
    assert set(packed.headers) == STANDARD | {"cache-control", "raftkv-packed"}
    assert packed.headers["cache-control"] == "no-store"
    assert raftkv_headers(packed) == raftkv_headers(plain) | {"raftkv-socket": "true"}
    assert {"raftkv-cluster", "raftkv-members", "raftkv-revision"} <= set(plain.headers)


def test_packed_write_response_has_revision_and_omits_cache_control(client: Connection) -> None:
    reply = client.request("PUT", "/v1/kv/a", PACKED, b"1")
    assert set(reply.headers) == STANDARD | {"raftkv-packed"}
    assert raftkv_headers(reply)["raftkv-revision"] == str(reply.json["revision"])


def test_packed_value_response_keeps_content_security_policy(client: Connection) -> None:
    client.request("PUT", "/v1/kv/a", [("Content-Type", "text/html")], b"<p>")
    assert client.request("GET", "/v1/kv/a", PACKED).headers["content-security-policy"] == "sandbox"


def test_not_modified_response_keeps_etag_and_is_not_packed(client: Connection) -> None:
    etag = client.request("PUT", "/v1/kv/a", body=b"1").headers["etag"]
    reply = client.request("GET", "/v1/kv/a", [*PACKED, ("If-None-Match", etag)])
    assert (reply.status, reply.headers["etag"], "raftkv-packed" in reply.headers) == (304, etag, False)


@pytest.mark.parametrize(
    ("lines", "is_packed"),
    [(["wait=5, Raftkv-Packed"], True), (["wait=5", "raftkv-packed"], True), (["return=minimal"], False)],
)
def test_packed_headers_preference_is_recognized_among_other_prefer_values(
    client: Connection, lines: list[str], is_packed: bool
) -> None:
    reply = client.request("GET", "/v1/kv", [("Prefer", line) for line in lines])
    assert ("raftkv-packed" in reply.headers) == is_packed
