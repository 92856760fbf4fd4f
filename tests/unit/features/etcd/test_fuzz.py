"""Fuzz tests for input that the etcd API parses before authentication.

This covers HTTP/2, gRPC, protobuf, JSON and WebSocket frames. Valid requests without credentials are mutated
randomly. Nothing may be written, and the node must keep serving. ``conftest.node`` checks that no error is
logged and that all memory is freed.
"""

import json
from contextlib import suppress
from typing import Any

import hpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.features.etcd.api.authority import AuthorityHeaderRewriter
from raftkv.features.etcd.formats.json_format import JsonCodec, JsonStreamSplitter
from raftkv.features.etcd.formats.messages import ProtobufCodec, get_message_class
from tests.support.api.client import encode_http_request
from tests.support.api.node import RestNode
from tests.support.etcd.methods import METHODS
from tests.support.etcd.servers import GatewayClient, encode_body
from tests.support.fuzz.mutations import mutated_bytes
from tests.support.scale import examples

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA = 0
HEADERS = 1
SETTINGS = 4
CONTINUATION = 9
REQUESTS: dict[str, tuple[str, dict[str, Any]]] = {  # by method: its path in the gateway, and a request
    "Authenticate": ("auth/authenticate", {"name": "root", "password": "wrong"}),
    "Watch": ("watch", {"create_request": {"key": b"k", "filters": [1], "start_revision": 2}}),
    "Put": ("kv/put", {"key": b"k", "value": b"v"}),
}
WEBSOCKET = {
    "Upgrade": "websocket",
    "Connection": "Upgrade",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "A" * 22 + "==",
}


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def encode_protobuf_request(name: str) -> bytes:
    return bytes(get_message_class(METHODS[name].request_type)(**REQUESTS[name][1]).SerializeToString())


def encode_http2_request(name: str, authority: str) -> bytes:
    """Encode the HTTP/2 frames after the preface, with the headers split across two frames."""
    fields = {":method": "POST", ":scheme": "http", ":authority": authority, ":path": METHODS[name].grpc_path}
    block = hpack.Encoder().encode(fields | {"content-type": "application/grpc", "token": "login.x"})
    message = b"\0" + len(encode_protobuf_request(name)).to_bytes(4) + encode_protobuf_request(name)
    head = frame(HEADERS, 0, 1, block[:9]) + frame(CONTINUATION, 4, 1, block[9:])
    return frame(SETTINGS, 0, 0) + head + frame(DATA, 1, 1, message)


names = st.sampled_from(list(REQUESTS))
http2 = mutated_bytes(st.builds(encode_http2_request, names, st.sampled_from(["x", "http://x:2379"])))
documents = mutated_bytes(names.map(lambda name: encode_body(REQUESTS[name][1])))
socket_frames = mutated_bytes(
    documents.map(lambda text: bytes([0x81, 0xFE]) + len(text).to_bytes(2) + bytes(4) + text)
)
connections = st.one_of(
    http2.map(lambda data: PREFACE + data),
    st.builds(
        lambda name, body: encode_http_request("POST", f"/v3/{REQUESTS[name][0]}", (), body), names, documents
    ),
    socket_frames.map(lambda data: encode_http_request("GET", "/v3/watch", WEBSOCKET.items()) + data),
)


@pytest.mark.slow
@given(names, st.data())
@examples(150)
def test_protobuf_and_json_codecs_decode_mutated_request_or_raise_value_error(
    name: str, data: st.DataObject
) -> None:
    for codec, strategy in (
        (ProtobufCodec(), mutated_bytes(st.just(encode_protobuf_request(name)))),
        (JsonCodec(), documents),
    ):
        with suppress(ValueError):
            assert (
                codec.decode(METHODS[name].request_type, data.draw(strategy)).DESCRIPTOR
                is METHODS[name].request_type
            )


@pytest.mark.slow
@given(st.lists(documents, max_size=3).map(b"".join), st.integers(1, 40))
@examples(100)
def test_json_stream_splitting_is_independent_of_chunk_size(data: bytes, size: int) -> None:
    whole = JsonStreamSplitter()
    chunked = JsonStreamSplitter()
    messages = [message for at in range(0, len(data), size) for message in chunked.feed(data[at : at + size])]
    assert messages == list(whole.feed(data))
    assert b"".join(messages) + chunked.buffer == data


@given(http2, st.integers(1, 40))
@examples(150)
def test_authority_header_rewriting_is_independent_of_chunk_size(data: bytes, size: int) -> None:
    def rewrite(size: int) -> bytes | None:
        rewriter = AuthorityHeaderRewriter()
        sent = PREFACE + data
        chunks = (sent[at : at + size] for at in range(0, len(sent), size))
        try:
            return b"".join([rewriter.feed(chunk) if rewriter.is_needed else chunk for chunk in chunks])
        except ValueError:
            return None

    assert rewrite(size) == rewrite(1 << 20)


@pytest.fixture
def secured(gateway: GatewayClient, monkeypatch: pytest.MonkeyPatch) -> GatewayClient:
    monkeypatch.setattr(
        "raftkv.database.auth.passwords._scrypt", lambda password, *_: password.encode("utf-8", "replace")
    )
    gateway.call("auth/user/add", name="root", password="the right one")
    gateway.call("auth/user/grant", user="root", role="root")
    assert "header" in gateway.call("auth/enable")
    return gateway


@pytest.mark.deep
@given(connections)
@examples(150)
def test_fuzzed_unauthenticated_input_leaves_node_healthy_and_store_unchanged(
    node: RestNode, secured: GatewayClient, data: bytes
) -> None:
    revision = node.store.revision
    with node.loop.connect(node.port) as connection:
        connection.sendall(data)
        assert json.loads(secured.send("/health", method="GET")[1])["health"] == "true"
    assert node.store.revision == revision
