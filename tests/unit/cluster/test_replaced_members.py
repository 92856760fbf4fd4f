"""Tests for clients' endpoint discovery when all original members are replaced."""

import asyncio
from pathlib import Path

import pytest

from raftkv import AsyncClient
from tests.support.cluster.members import add_member, start_new_node, until_voters
from tools.harness.cluster import launch_cluster


@pytest.mark.slow
async def test_busy_and_idle_clients_keep_discovered_endpoint_through_outage(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (old,) = cluster.nodes
        async with AsyncClient(old.url) as busy, AsyncClient(old.url) as idle, idle.view("k") as view:

            async def keep_reading() -> None:
                while True:
                    await busy.get("k", consistency="stale")
                    await asyncio.sleep(0.2)

            reading = asyncio.create_task(keep_reading())
            await asyncio.sleep(1)
            new = start_new_node(cluster, "n2", old)
            assert (await add_member(cluster, new, old)).status == 200
            await until_voters(cluster, old, "n1", "n2")
            await asyncio.sleep(1)
            reading.cancel()

            # The clients can't reach either node, and must not discard the new endpoint.
            old.kill()
            new.kill()
            await asyncio.sleep(1)
            assert new.url in busy.endpoints
            assert new.url in idle.endpoints

            old.start()
            new.start()
            await cluster.leader()
            await busy.remove_member("n1")
            assert await old.wait_for_exit() == 0
            await view.wait_for((await busy.put("k", "v")).revision, timeout=10)
