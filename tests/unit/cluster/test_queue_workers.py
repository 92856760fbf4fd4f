"""Tests for a queue worker whose node hangs."""

import asyncio
from pathlib import Path

import pytest

from raftkv import AsyncClient, AsyncJob
from tools.harness.cluster import launch_cluster


@pytest.mark.slow
@pytest.mark.parametrize("names", ["q", "qr"])
@pytest.mark.parametrize("is_leader", [False, True])
async def test_hung_node_delays_job_by_at_most_ten_seconds(
    tmp_path: Path, names: str, is_leader: bool
) -> None:
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        hanging = leader if is_leader else cluster.others(leader)[0]
        others = [node.url for node in cluster.others(hanging)]
        async with (
            AsyncClient([hanging.url, *others], learn=False) as worker,
            AsyncClient(others, learn=False) as producer,
        ):
            jobs = asyncio.Queue[AsyncJob]()
            functions = {worker.queue(name, ttl=600): jobs.put for name in names}
            working = asyncio.create_task(worker.work(functions))
            await asyncio.sleep(0.2)
            hanging.pause()
            async with asyncio.timeout(10):
                await producer.queue("q").put("first")
                assert (await jobs.get()).attempt == 1

            # The node may still claim a job for the request that the worker has abandoned.
            await asyncio.sleep(0.2)
            hanging.resume()
            await producer.queue("q").put_many(["second", "third"])
            async with asyncio.timeout(10):
                assert [(await jobs.get()).attempt for _ in range(2)] == [1, 1]
        await working
