"""Large values take the fast path if they arrive in one piece."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from random import Random
from threading import Event

import pytest
from aiohttp.test_utils import make_mocked_request

from tests.api.client import Connection, request_bytes
from tests.api.fast_path_spy import spy
from tests.api.node import LIMITS, LoopThread, RestNode


@pytest.fixture
def node(loop_thread: LoopThread) -> Iterator[RestNode]:
    with closing(RestNode(loop_thread, replace(LIMITS, max_value_bytes=1 << 20))) as node:
        yield node


def test_a_value_that_arrives_while_the_node_is_busy(
    node: RestNode, loop_thread: LoopThread, monkeypatch: pytest.MonkeyPatch
) -> None:
    taken, _ = spy(monkeypatch)
    value, is_busy, is_sent = Random(1).randbytes(40_000), Event(), Event()

    def stay_busy() -> None:
        is_busy.set()
        is_sent.wait(10)

    with Connection(node) as client:
        assert client.request("PUT", "/v1/kv/large", body=b"").status == 201
        loop_thread.loop.call_soon_threadsafe(stay_busy)
        assert is_busy.wait(10)
        client.send(request_bytes("PUT", "/v1/kv/large", (), value))
        is_sent.set()
        assert client.reply().status == 200
        assert taken == [True, True]
        assert client.request("GET", "/v1/kv/large").body == value


def test_large_calls_of_etcds_api_take_the_general_path_where_they_count_towards_the_budget(
    node: RestNode,
) -> None:
    def is_simple(size_bytes: int) -> bool:
        headers = {"Host": "localhost", "Content-Length": str(size_bytes)}
        http = make_mocked_request("POST", "/v3/kv/range", headers)
        return fast_path._head_of(http._message) is not None

    fast_path = node._server._dispatcher.fast_path  # type: ignore[union-attr]
    assert is_simple(32 << 10)
    assert not is_simple((32 << 10) + 1)
