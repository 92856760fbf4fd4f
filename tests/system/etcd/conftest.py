"""A node in this process, whose service answers at once, with clients for JSON and gRPC."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from tests.support.api.node import LIMITS, RestNode
from tests.support.api.statuses import FOLLOWER_STATUS
from tests.support.etcd.grpc_client import Grpc
from tests.support.etcd.servers import Server
from tests.support.logs import capture_logs
from tests.support.loop_thread import LoopThread


@pytest.fixture
def node(request: pytest.FixtureRequest) -> Iterator[RestNode]:
    """Its parameter: other limits. Afterwards, all memory and watches must be free again."""
    thread = LoopThread()
    node = RestNode(thread, replace(LIMITS, max_request_bytes=3 << 19, **getattr(request, "param", {})))
    node.service.status_report = FOLLOWER_STATUS | {"learners": []}
    node.service.members = lambda: {"members": [{"id": "n1", "address": "n1:1", "role": "leader"}]}
    with capture_logs() as lines:
        yield node
        node.wait(lambda: not (node.budget.used_bytes or len(node.service.hub)))
        node.close()
    thread.close()
    assert not [line for line in lines if line["log_level"] == "error"]


@pytest.fixture
def gateway(node: RestNode) -> Server:
    server = Server(node.port)
    server.call("kv/range", key=b"k")
    return server


@pytest.fixture
def rpc(gateway: Server) -> Iterator[Grpc]:
    client = Grpc(gateway.port)
    with client.channel:
        yield client
