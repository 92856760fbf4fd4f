"""Tests for divergence detection between real nodes."""

import sys
from pathlib import Path
from typing import Any

from raftkv.base.exit_codes import EXIT_DIVERGED
from tools.harness.cluster import HarnessNode, launch_cluster


async def test_diverged_node_exits_and_other_nodes_raise_alarm(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, start=False) as cluster:
        *healthy, diverged = cluster.nodes
        diverged.program = (sys.executable, "-m", "tests.support.cluster.corrupted", "poisoned")
        for node in cluster.nodes:
            node.start()
        await cluster.leader()

        async def all_have_alarm() -> bool:
            return all([(await status_of(node))["alarm"] for node in healthy])

        async def status_of(node: HarnessNode) -> dict[str, Any]:
            return await cluster.status(node) or {}

        assert (await cluster.put(healthy[0], "other", "value")).status in {200, 201}
        assert not await all_have_alarm()
        assert (await cluster.put(healthy[0], "poisoned", "value")).status in {200, 201}
        assert await diverged.wait_for_exit() == EXIT_DIVERGED
        assert "the data of n3 and n1, n2 differs at revision 2" in diverged.messages()[0]
        await cluster.until(all_have_alarm, "the other nodes raise an alarm")
        for node in healthy:
            assert (await status_of(node))["alarm"].startswith(f"the data of {node.name} and n3 differs")
            assert (await cluster.get(node, "poisoned")).raw == b"value"
