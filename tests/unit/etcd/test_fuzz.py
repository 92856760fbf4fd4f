"""What etcd's API parses before it knows the user: HTTP/2, gRPC, protobuf, JSON and WebSocket frames.

Valid requests without credentials are changed at random. Nothing is written, no error is logged, all memory
is freed (``conftest.node`` checks both), and the node keeps serving.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

import hpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.etcd.api.authority import AuthorityHeaderRewriter
from raftkv.etcd.formats.json_format import JsonCodec, JsonStreamSplitter
from raftkv.etcd.formats.messages import ProtobufCodec, get_message_class
from tests.support.api.client import request_bytes
from tests.support.api.node import RestNode
from tests.support.etcd.grpc_client import METHODS
from tests.support.etcd.servers import Server, encoded
from tests.support.fuzz.mutations import mutated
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


def protobuf_of(name: str) -> bytes:
    return bytes(get_message_class(METHODS[name].request_type)(**REQUESTS[name][1]).SerializeToString())


def http2_of(name: str, authority: str) -> bytes:
    """Everything after the preface. The headers come in two frames."""
    fields = {":method": "POST", ":scheme": "http", ":authority": authority, ":path": METHODS[name].grpc_path}
    block = hpack.Encoder().encode(fields | {"content-type": "application/grpc", "token": "login.x"})
    message = b"\0" + len(protobuf_of(name)).to_bytes(4) + protobuf_of(name)
    head = frame(HEADERS, 0, 1, block[:9]) + frame(CONTINUATION, 4, 1, block[9:])
    return frame(SETTINGS, 0, 0) + head + frame(DATA, 1, 1, message)


names = st.sampled_from(list(REQUESTS))
http2 = mutated(st.builds(http2_of, names, st.sampled_from(["x", "http://x:2379"])))
documents = mutated(names.map(lambda name: encoded(REQUESTS[name][1])))
socket_frames = mutated(
    documents.map(lambda text: bytes([0x81, 0xFE]) + len(text).to_bytes(2) + bytes(4) + text)
)
connections = st.one_of(
    http2.map(lambda data: PREFACE + data),
    st.builds(
        lambda name, body: request_bytes("POST", f"/v3/{REQUESTS[name][0]}", (), body), names, documents
    ),
    socket_frames.map(lambda data: request_bytes("GET", "/v3/watch", WEBSOCKET.items()) + data),
)


@given(names, st.data())
@examples(150)
def test_messages_are_read_or_rejected(name: str, data: st.DataObject) -> None:
    for form, given_ in ((ProtobufCodec(), mutated(st.just(protobuf_of(name)))), (JsonCodec(), documents)):
        with suppress(ValueError):
            assert (
                form.decode(METHODS[name].request_type, data.draw(given_)).DESCRIPTOR
                is METHODS[name].request_type
            )


@given(st.lists(documents, max_size=3).map(b"".join), st.integers(1, 40))
@examples(100)
def test_a_stream_is_split_the_same_however_it_arrives(data: bytes, size: int) -> None:
    whole = JsonStreamSplitter()
    in_pieces = JsonStreamSplitter()
    found = [each for at in range(0, len(data), size) for each in in_pieces.feed(data[at : at + size])]
    assert found == list(whole.feed(data))
    assert b"".join(found) + in_pieces.buffer == data


@given(http2, st.integers(1, 40))
@examples(150)
def test_headers_are_repaired_the_same_however_they_arrive(data: bytes, size: int) -> None:
    def passed_on(size: int) -> bytes | None:
        repair = AuthorityHeaderRewriter()
        sent = PREFACE + data
        pieces = (sent[at : at + size] for at in range(0, len(sent), size))
        try:
            return b"".join([repair.feed(each) if repair.is_needed else each for each in pieces])
        except ValueError:
            return None

    assert passed_on(size) == passed_on(1 << 20)


@pytest.fixture
def secured(gateway: Server, monkeypatch: pytest.MonkeyPatch) -> Server:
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
def test_strangers_do_no_harm(node: RestNode, secured: Server, data: bytes) -> None:
    revision = node.store.revision
    with node.loop.connect(node.port) as connection:
        connection.sendall(data)
        assert json.loads(secured.send("/health", method="GET")[1])["health"] == "true"
    assert node.store.revision == revision
