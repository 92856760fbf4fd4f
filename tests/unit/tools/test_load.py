"""Tests that the harness sends each request once. Otherwise, a node would be blamed for a duplicate write."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from tests.support.server.in_memory import nodes_in_memory  # noqa: F401
from tests.support.tools.fake_node import PORT, serve_fake_node
from tools.harness.cluster import HarnessNode, ProcessCluster
from tools.harness.load import WriteLoad, WriteOutcomes
from tools.harness.waiting import until


@pytest.fixture
def node(tmp_path: Path) -> HarnessNode:
    return HarnessNode.plan_cluster(tmp_path, 1, first_port=PORT)[0]


@asynccontextmanager
async def serve_disconnecting_node() -> AsyncIterator[list[str]]:
    """Run a node that acknowledges the first write, and breaks the connection of all others."""
    paths: list[str] = []

    async def handle(request: web.BaseRequest) -> web.Response:
        await request.read()
        paths.append(request.path)
        if len(paths) > 1:
            request.transport.close()
        return web.Response(status=201)

    async with serve_fake_node(handle):
        yield paths


async def test_load_does_not_repeat_a_write_whose_connection_breaks(node: HarnessNode) -> None:
    writes = WriteOutcomes()
    async with serve_disconnecting_node() as received, WriteLoad([node], "", writes=writes, writers=1):
        await until(lambda: writes.unknown, "a write has failed")
    assert received == ["/v1/kv/00/000001", "/v1/kv/00/000002"]
    assert (list(writes.acknowledged), list(writes.unknown)) == (["00/000001"], ["00/000002"])


async def test_cluster_does_not_repeat_a_write_whose_connection_breaks(
    node: HarnessNode, tmp_path: Path
) -> None:
    async with serve_disconnecting_node() as received, aiohttp.ClientSession() as session:
        cluster = ProcessCluster([node], session, tmp_path)
        assert (await cluster.put(node, "first", "")).status == 201
        with pytest.raises(aiohttp.ClientConnectionError):
            await cluster.put(node, "second", "")
    assert received == ["/v1/kv/first", "/v1/kv/second"]
