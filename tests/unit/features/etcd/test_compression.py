"""Tests for invalid and oversized compressed gRPC messages."""

import gzip
import tracemalloc

import pytest

from tests.support.api.node import RestNode
from tests.support.etcd.http2 import new_client, start_call

PUT = gzip.compress(b"\x0a\x01k")


def send_compressed(node: RestNode, name: str, message: bytes, encoding: str = "gzip") -> int:
    """Send a message with the compressed flag set, and return the call's status code."""
    client = new_client()
    stream = start_call(client, name, **{"grpc-encoding": encoding})
    client.send_data(stream, b"\1" + len(message).to_bytes(4) + message, end_stream=True)
    with node.loop.connect(node.port) as connection:
        connection.sendall(client.data_to_send())
        while data := connection.recv(1 << 16):
            client.receive_data(data)
            for event in client.events():
                if status := dict(getattr(event, "headers", ())).get(b"grpc-status"):
                    return int(status)
    raise AssertionError("the call has no status")


def test_corrupt_gzip_and_unsupported_encodings_are_rejected(node: RestNode) -> None:
    assert [send_compressed(node, "Put", message) for message in (PUT, PUT[:-1], PUT + b"x", b"plain")] == [
        0,
        13,
        13,
        13,
    ]
    assert [send_compressed(node, "Put", PUT, encoding) for encoding in ("snappy", "identity")] == [12, 12]


@pytest.mark.slow
def test_decompression_is_bounded_by_size_limit_and_memory_budget(node: RestNode) -> None:
    assert (
        send_compressed(node, "Authenticate", gzip.compress(bytes(100_000))) == 8
    )  # it needs no credentials
    large = gzip.compress(bytes(32 << 20))
    tracemalloc.start()
    try:
        assert send_compressed(node, "Put", large) == 8
        assert tracemalloc.get_traced_memory()[1] < 16 << 20
    finally:
        tracemalloc.stop()
    node.budget.adjust_used_bytes(1 << 40)
    assert [send_compressed(node, "Put", message) for message in (PUT, gzip.compress(bytes(1 << 20)))] == [
        0,
        14,
    ]
    node.budget.adjust_used_bytes(-1 << 40)
