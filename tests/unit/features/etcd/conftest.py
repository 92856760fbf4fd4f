"""Fixtures for an in-memory node and a JSON gateway client. Tests with grpcio or etcd are system tests."""

from collections.abc import Iterator

import pytest

from tests.support.api.node import RestNode
from tests.support.etcd.node import etcd_node
from tests.support.etcd.servers import GatewayClient
from tests.support.virtual_time import MemoryLoop


@pytest.fixture
def node(loop: MemoryLoop, request: pytest.FixtureRequest) -> Iterator[RestNode]:
    """Start a node. An indirect parameter overrides its limits."""
    with etcd_node(loop, **getattr(request, "param", {})) as node:
        yield node


@pytest.fixture
def gateway(loop: MemoryLoop, node: RestNode) -> GatewayClient:
    server = GatewayClient(node.port, loop=loop)
    server.call("kv/range", key=b"k")
    return server
