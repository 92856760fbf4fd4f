"""A node whose data differs from the other nodes' exits, and the others report it."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from raftkv.server.monitors.divergence import EXIT_DIVERGED
from tests.support.cluster.harness import Node, running


async def test_a_node_with_diverged_data_exits(tmp_path: Path) -> None:
    async with running(tmp_path, start=False) as cluster:
        *sound, wrong = cluster.nodes
        wrong.program = (sys.executable, "-m", "tests.support.cluster.corrupted", "poisoned")
        for node in cluster.nodes:
            node.start()
        await cluster.leader()

        async def is_known() -> bool:
            return all([(await status_of(node))["alarm"] for node in sound])

        async def status_of(node: Node) -> dict[str, Any]:
            return await cluster.status(node) or {}

        assert (await cluster.put(sound[0], "other", "value")).status in {200, 201}
        assert not await is_known()
        assert (await cluster.put(sound[0], "poisoned", "value")).status in {200, 201}
        assert await wrong.exit_code() == EXIT_DIVERGED
        assert "the data of n3 and n1, n2 differs at revision 2" in wrong.messages()[0]
        await cluster.until(is_known, "the other nodes raise an alarm")
        for node in sound:
            assert (await status_of(node))["alarm"].startswith(f"the data of {node.name} and n3 differs")
            assert (await cluster.get(node, "poisoned")).raw == b"value"
