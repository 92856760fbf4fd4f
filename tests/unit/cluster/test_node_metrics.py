"""Tests for the values of metrics just after a start or an election."""

import asyncio
from pathlib import Path

import pytest

from tools.harness.cluster import launch_cluster
from tools.harness.prometheus import scrape

pytestmark = pytest.mark.slow


async def test_killed_leader_lags_only_by_later_entries(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        killed = await cluster.leader()
        for number in range(20):
            await cluster.put(killed, f"k{number}", "v")
        await asyncio.sleep(1)
        last_index = (await cluster.require_status(killed))["last_index"]
        killed.kill()
        survivors = cluster.others(killed)
        series = f'raftkv_peer_lag_entries{{peer="{killed.name}"}}'
        samples = await scrape(await cluster.leader(survivors), {})
        assert 0 < samples[series] == samples["raftkv_last_index"] - last_index

        # Restarted nodes know nothing about its log.
        for node in survivors:
            node.kill()
            node.start()
        samples = await scrape(await cluster.leader(survivors), {})
        assert samples["up"]
        assert series not in samples


async def test_restarted_node_reports_no_store_size_until_it_has_caught_up(tmp_path: Path) -> None:
    sizes = {
        "raftkv_keys",
        "raftkv_store_bytes",
        "raftkv_history_reach_seconds",
        "etcd_mvcc_db_total_size_in_bytes",
    }
    async with launch_cluster(tmp_path) as cluster:
        first, second, _ = cluster.nodes
        await cluster.put(first, "k", "v")
        for node in cluster.nodes:
            node.kill()
        first.start()
        await asyncio.sleep(1)
        samples = await scrape(first, {})
        assert samples["up"]
        assert sizes.isdisjoint(samples)

        second.start()
        await asyncio.sleep(3)
        samples = await scrape(first, {})
        assert sizes <= samples.keys()
        assert samples["raftkv_keys"] == 1
