"""Tests for nodes that are killed and restarted, or started with a low open file limit."""

import asyncio
import random
import signal
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from raftkv import AsyncClient
from tools.harness.cluster import ProcessCluster, launch_cluster
from tools.harness.load import WriteLoad, WriteOutcomes
from tools.harness.waiting import DEADLINE_S


async def crash_all(cluster: ProcessCluster, rng: random.Random) -> None:
    for node in rng.sample(cluster.nodes, len(cluster.nodes)):
        node.signal(signal.SIGKILL)
    for node in cluster.nodes:
        assert await node.wait_for_exit() == -signal.SIGKILL
        node.start()
    await cluster.leader()


async def test_killing_all_nodes_under_load_loses_no_acknowledged_write(tmp_path: Path) -> None:
    """kill -9 doesn't lose the page cache. test_disks.py tests that fsync is called and waited for."""
    rng = random.Random(4)
    async with launch_cluster(tmp_path, options=("--segment-bytes", "16384")) as cluster:
        writes = WriteOutcomes()
        for number in range(4):
            async with WriteLoad(cluster.nodes, f"load/{number}/", writes=writes, writers=12) as load:
                await load.until_acknowledged(rng.randint(50, 300))
                await crash_all(cluster, rng)
            await writes.check(cluster, cluster.nodes[number % 3], "load/")
        for node in cluster.nodes:
            await writes.check(cluster, node, "load/")
        assert len(list(cluster.nodes[0].data_dir.glob("*.log"))) > 3, "the test needs several segments"


@pytest.mark.deep
async def test_node_catches_up_under_load_after_missing_many_writes_and_counts_toward_quorum(
    tmp_path: Path,
) -> None:
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        lagging, other = cluster.others(leader)
        lagging.kill()
        writes = WriteOutcomes()
        async with WriteLoad([leader, other], "large/", writes=writes, writers=6, value_bytes=32_000) as load:
            await load.until_acknowledged(250)
        async with WriteLoad([leader, other], "small/", writes=writes, writers=12) as load:
            await load.until_acknowledged(2_000)
            lagging.start()
            await cluster.until_caught_up(lagging)
            await load.until_acknowledged(100)
        assert not writes.failures
        other.kill()
        await writes.check(cluster, lagging, "")
        assert (await cluster.put(lagging, "after", "all")).status == 201


async def test_node_with_low_open_file_limit_accepts_writes_despite_leaked_connections(
    tmp_path: Path,
) -> None:
    """The node raises its soft limit, and reserves enough file descriptors for new log segments."""
    async with launch_cluster(tmp_path, size=1, options=("--segment-bytes", "4096"), start=False) as cluster:
        (node,) = cluster.nodes
        node.start(("sh", "-c", 'ulimit -Sn 64 && ulimit -Hn 600 && exec "$@"', "sh"))
        await cluster.leader()
        async with AsyncExitStack() as stack:

            async def connect() -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
                reader, writer = await asyncio.open_connection(node.host, node.port)
                stack.callback(writer.close)
                return reader, writer

            for reader, writer in [await connect() for _ in range(100)]:
                writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
                assert b" 200 " in await reader.readline()
            for _ in range(600):
                await connect()
            async with AsyncClient(node.url, timeout=DEADLINE_S) as client:
                for _ in range(10):
                    await client.put("key", bytes(4096))
        assert node.alive
