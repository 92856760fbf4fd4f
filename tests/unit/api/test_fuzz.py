"""Fuzz tests for the REST API: no request gets a 5xx, and errors for valid HTTP are problem documents."""

from collections.abc import Iterator

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from tests.support.api.client import Connection, encode_http_request
from tests.support.api.node import RestNode
from tests.support.api.random_requests import (
    BODIES,
    HEADERS,
    METHODS,
    PATHS,
    QUERIES,
    check_response_invariants,
)
from tests.support.scale import examples
from tests.support.virtual_time import MemoryLoop


@pytest.fixture
def fuzzed(loop: MemoryLoop) -> Iterator[RestNode]:
    node = RestNode(loop)
    node.store.put(b"k", b"v", "text/plain")
    yield node
    node.close()


@pytest.mark.deep
@given(method=METHODS, path=PATHS, query=QUERIES, headers=HEADERS, body=BODIES)
@examples(300)
def test_random_rest_request_gets_no_5xx_and_kept_alive_connection_stays_usable(
    fuzzed: RestNode,
    *,
    method: str,
    path: str,
    query: str,
    headers: list[tuple[str, str]],
    body: bytes | None,
) -> None:
    target = f"{path}?{query}" if query else path
    with Connection(fuzzed) as client:
        reply = client.request(method, target, headers, body)
        if reply.status == 100:
            reply = client.read_response(method)
        check_response_invariants(reply)
        if reply.headers.get("connection") != "close" and not reply.is_from_aiohttp:
            assert client.request("GET", "/livez").status == 200, "out of step"


@pytest.mark.slow
@given(
    st.binary(max_size=100)
    | st.binary(max_size=60).map(lambda junk: encode_http_request("PUT", "/v1/kv/k") + junk)
)
@examples(200)
def test_random_bytes_get_no_5xx_from_rest_api_and_node_stays_live(fuzzed: RestNode, data: bytes) -> None:
    """The node must also close the connection once the client has finished sending."""
    # The gRPC preface: see tests/unit/features/etcd/test_fuzz.py
    assume(not data.startswith(b"PRI * HTTP/2.0"))
    with Connection(fuzzed) as client:
        client.send(data + b"\r\n\r\n")
        fuzzed.loop.skip(0.01)
        client.half_close()
        statuses = []
        while not client.is_closed():
            statuses.append(client.read_response().status)
    assert all(status < 500 for status in statuses)
    with Connection(fuzzed) as client:
        assert client.request("GET", "/livez").status == 200


@given(cut=st.integers(0, 200), at=st.integers(0, 200), byte=st.integers(0, 255))
@examples(200)
def test_corrupted_or_truncated_request_gets_no_5xx(fuzzed: RestNode, cut: int, at: int, byte: int) -> None:
    data = bytearray(
        encode_http_request(
            "PUT", "/v1/kv/k?timeout=1s", [("If-Match", '"1"'), ("Content-Type", "a/b")], b"value"
        )
    )
    data[at % len(data)] = byte
    with Connection(fuzzed) as client:
        client.send(bytes(data[: cut % len(data) + 1] if cut % 3 == 0 else data))
        fuzzed.loop.skip(0.01)
        client.half_close()
        while not client.is_closed():
            assert client.read_response().status < 500
