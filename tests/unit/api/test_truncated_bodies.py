"""Tests that a truncated request body is freed immediately, because nodes rarely collect garbage."""

import gc
import tracemalloc
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from tests.support.api.client import Connection
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop
from tools.harness.api_limits import LIMITS

SENT_BYTES = 900_000


@pytest.fixture
def node(loop: MemoryLoop) -> Iterator[RestNode]:
    with closing(RestNode(loop, replace(LIMITS, max_value_bytes=1 << 20, max_request_bytes=1 << 20))) as node:
        yield node


@pytest.fixture
def traced_memory() -> Iterator[None]:
    gc.disable()
    tracemalloc.start()
    yield
    tracemalloc.stop()
    gc.enable()


@pytest.mark.parametrize("line", ["PUT /v1/kv/a", "POST /v3/kv/put"])
def test_partial_body_is_freed_on_disconnect_without_garbage_collection(
    node: RestNode, line: str, request: pytest.FixtureRequest
) -> None:
    with Connection(node) as client:
        client.request("POST", "/v3/kv/range", body=b"{}")  # loads etcd's API
    head = f"{line} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {SENT_BYTES + 1}\r\n\r\n"
    data = head.encode() + bytes(SENT_BYTES)
    request.getfixturevalue("traced_memory")
    for _ in range(5):
        with Connection(node) as sender:
            sender.send(data)
            node.wait(lambda: node.budget.used_bytes > SENT_BYTES // 2)
        node.wait(lambda: node.budget.used_bytes == 0)
    node.wait_for_no_connections()
    assert tracemalloc.get_traced_memory()[0] < 2 * SENT_BYTES
