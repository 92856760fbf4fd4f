"""Tests for periodic full garbage collection in ``raftkv serve``."""

import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftkv.server import process
from tests.support.virtual_time import advance
from tools.harness.cluster import launch_cluster

MINUTE_MS = 60_000


@pytest.mark.slow
async def test_gc_runs_every_minute_while_weighted_objects_are_below_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process is 100 objects above the limit, until enough of them are keys and rows, which cost less."""
    collector = Mock(callbacks=[])
    monkeypatch.setattr(process, "gc", collector)
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: 1_000_100)
    async with launch_cluster(tmp_path, size=1) as cluster:
        (node,) = cluster.nodes
        collector.collect.reset_mock()
        await advance(MINUTE_MS)
        assert collector.collect.call_count == 0
        for number in range(70):
            assert (await cluster.put(node, f"key/{number}", "value")).status == 201
        await advance(2 * MINUTE_MS)
        assert collector.collect.call_count == 2

        # A task that outlived its node would keep the node's store in memory.
        await node.terminate()
        await advance(MINUTE_MS)
        assert collector.collect.call_count == 2
