"""Tests that HAProxy's method filter holds for WebSockets, and that balanced writes still get to use them."""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from raftkv import AsyncClient, Client, Put, RaftkvError
from raftkv.launcher import reserve_ports
from tests.support.examples.programs import PATH, Program, requires_program
from tools.harness.cluster import ProcessCluster, launch_cluster
from tools.harness.metrics import sum_metric
from tools.harness.waiting import DEADLINE_S, until

pytestmark = [
    pytest.mark.deep,
    requires_program("haproxy"),
    pytest.mark.parametrize("kind", [Client, AsyncClient]),
]

# Calls the client's method with this name.
Call = Callable[..., Awaitable[Any]]

CONFIG = """
global
    maxconn 100
listen store
    bind 127.0.0.1:{port}
    balance roundrobin
    timeout connect 1m
    timeout client 1m
    timeout server 1m
"""


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[ProcessCluster]:
    async with launch_cluster(tmp_path) as cluster:
        yield cluster


@asynccontextmanager
async def client_behind_haproxy(kind: type, cluster: ProcessCluster, *rules: str) -> AsyncIterator[Call]:
    (port,) = reserve_ports(1)
    servers = [f"server n{i} {node.url.removeprefix('http://')}" for i, node in enumerate(cluster.nodes)]
    config = cluster.directory / "haproxy.cfg"
    config.write_text(CONFIG.format(port=port) + "".join(f"    {line}\n" for line in (*rules, *servers)))

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    haproxy = Program(f"haproxy -db -f {config}", cluster.directory / "haproxy.log", {"PATH": PATH})
    with ExitStack() as stack:
        stack.callback(haproxy.kill)
        await until(is_listening, "HAProxy listens")
        client = kind(f"http://127.0.0.1:{port}", learn=False, timeout=DEADLINE_S)
        if isinstance(client, AsyncClient):
            async with client:
                yield lambda name, *args, **options: getattr(client, name)(*args, **options)
        else:
            with client:
                yield lambda name, *args, **options: asyncio.to_thread(
                    getattr(client, name), *args, **options
                )


async def repeat_until_on_socket(cluster: ProcessCluster, call: Callable[[], Awaitable[object]]) -> None:
    async def count_socket_calls() -> float:
        pages = [await cluster.request("GET", node, "/metrics") for node in cluster.nodes]
        return sum(sum_metric(page.raw.decode(), "raftkv_websocket_calls_total") for page in pages)

    async def uses_socket() -> bool:
        before = await count_socket_calls()
        await call()
        return await count_socket_calls() > before

    await until(uses_socket, "a call on a WebSocket")


async def test_proxy_that_allows_only_get_stops_writes(kind: type, cluster: ProcessCluster) -> None:
    await cluster.put(cluster.nodes[0], "price", "10")
    rules = "mode http", "http-request deny unless METH_GET"
    async with client_behind_haproxy(kind, cluster, *rules) as call:
        batch = "batch", [Put("price", "0")]
        for write in (("put", "price", "0"), ("increment", "price"), ("delete", "price"), batch):
            await repeat_until_on_socket(cluster, lambda: call("get", "price"))
            with pytest.raises(RaftkvError):
                await call(*write, timeout=1)
            assert (await call("get", "price")).text == "10"


@pytest.mark.parametrize("mode", ["http", "tcp"])
async def test_writes_apply_once_and_move_to_socket_behind_round_robin(
    kind: type, cluster: ProcessCluster, mode: str
) -> None:
    counts = []

    async def increment() -> None:
        counts.append((await call("increment", "n")).value)

    async with client_behind_haproxy(kind, cluster, f"mode {mode}") as call:
        await repeat_until_on_socket(cluster, increment)
        await repeat_until_on_socket(cluster, lambda: call("put", "k", "v"))
        await repeat_until_on_socket(cluster, lambda: call("delete", "k"))
        await increment()
    assert counts == list(range(1, len(counts) + 1))
