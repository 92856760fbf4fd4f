"""Tests for the playground's stories that need control over their timing, and no browser."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import aiohttp
import pytest

from raftkv.launcher import reserve_ports
from raftkv.playground.cluster import NodeResponse, PlaygroundCluster
from raftkv.playground.stories import STORIES, _wait_until_leaderless

pytestmark = pytest.mark.deep


class LateWriteCluster(PlaygroundCluster):
    """Holds back Ada's first write until the leader has stepped down, as a busy machine might."""

    has_delayed = False

    async def request(self, node: str, method: str, path: str, **body: Any) -> NodeResponse:
        if body.get("data") == "Ada" and not self.has_delayed:
            self.has_delayed = True
            await _wait_until_leaderless(self, node)
        return await super().request(node, method, path, **body)


async def test_minority_story_retries_until_leader_has_uncommitted_entry(tmp_path: Path) -> None:
    async with aiohttp.ClientSession() as http:
        cluster = LateWriteCluster(tmp_path / "nodes", reserve_ports(5)[0], (), http)
        steps = STORIES["minority"].function(cluster)
        try:
            texts = [await anext(steps) for _ in range(3)]
            old_leader = texts[-1].split()[0]
            status = await cluster.request_or_raise(old_leader, "GET", "status")
            assert cluster.has_delayed
            assert status["last_index"] > status["commit_index"]
            assert f"her write is entry {status['last_index']} " in texts[-1]
        finally:
            await steps.aclose()
            await cluster.stop()
