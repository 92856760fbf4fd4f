"""Tests that a node has stopped when ``pause`` returns."""

import sys
from pathlib import Path

import pytest

from tools.harness.cluster import HarnessNode, launch_cluster
from tools.harness.forked import read_thread_states


@pytest.mark.skipif(sys.platform != "linux", reason="Not applicable: only Linux has /proc")
@pytest.mark.parametrize("is_forked", [False, True])
async def test_no_thread_runs_after_pause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_forked: bool
) -> None:
    monkeypatch.setattr(HarnessNode, "is_forked", is_forked)
    async with launch_cluster(tmp_path, 1) as cluster:
        [node] = cluster.nodes
        for _ in range(50):
            node.pause()
            assert read_thread_states(node.pid) == {"T"}
            node.resume()

        # Neither a paused node nor a dead one makes it wait.
        node.pause()
        node.pause()
        node.kill()
        node.pause()
