"""Tests for the warnings of nodes that use Zab."""

from pathlib import Path

import pytest

from tools.harness.cluster import launch_cluster


@pytest.mark.slow
async def test_only_zab_node_warns_about_zab(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        zab, raft, _ = cluster.nodes
        await zab.terminate()
        zab.options += ("--consensus=zab",)
        zab.start()
        await cluster.until_caught_up(zab)
        assert len(zab.events("Zab is for study and comparison")) == 1
        assert not (await cluster.require_status(zab))["warnings"]
        assert not [message for message in raft.messages() if "Zab" in message]
