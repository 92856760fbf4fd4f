"""Fixtures for etcd API tests: an in-process node that responds immediately, and JSON and gRPC clients."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.api.node import RestNode
from tests.support.etcd.grpc_client import GrpcClient
from tests.support.etcd.node import etcd_node
from tests.support.etcd.servers import GatewayClient
from tests.support.long_timeouts import long_node_timeouts  # noqa: F401
from tests.support.loop_thread import LoopThread
from tools.harness.waiting import DEADLINE_S


@pytest.fixture(autouse=True)
def _long_cli_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTKV_TIMEOUT", f"{DEADLINE_S:g}s")


@pytest.fixture
def node(request: pytest.FixtureRequest) -> Iterator[RestNode]:
    """An in-process node. Parametrize it indirectly to override its limits."""
    timeouts = ("request_timeout_ms", "max_request_timeout_ms", "max_stall_ms")
    limits = dict.fromkeys(timeouts, 1000 * DEADLINE_S) | getattr(request, "param", {})
    with closing(LoopThread()) as thread, etcd_node(thread, **limits) as node:
        yield node


@pytest.fixture
def gateway(node: RestNode) -> GatewayClient:
    server = GatewayClient(node.port)
    server.call("kv/range", key=b"k")
    return server


@pytest.fixture
def rpc(gateway: GatewayClient) -> Iterator[GrpcClient]:
    client = GrpcClient(gateway.port)
    with client.channel:
        yield client
