"""Tests for a cluster with slow disks, which must not delay heartbeats."""

from pathlib import Path

import pytest

from tests.support.server.in_memory import FakeWalWriter
from tools.harness.cluster import launch_cluster
from tools.harness.load import WriteLoad, WriteOutcomes


@pytest.mark.slow
async def test_slow_fsync_causes_no_election_or_failed_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each fsync takes longer than the election timeout."""
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        before = await cluster.require_status(leader)
        monkeypatch.setattr(FakeWalWriter, "fsync_s", 0.7)
        writes = WriteOutcomes()
        async with WriteLoad(cluster.nodes, "load/", writes=writes) as load:
            await load.until_acknowledged(20)
        after = await cluster.require_status(leader)
        assert not writes.failures
        assert (after["role"], after["term"]) == ("leader", before["term"])
