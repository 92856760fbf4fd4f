"""Tests for a cluster with slow disks, which must not delay heartbeats."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.cluster.harness import running
from tests.support.cluster.load import Load, Writes
from tests.support.server.in_memory import MemoryDisk


async def test_slow_fsync_causes_no_election_or_failed_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each fsync takes longer than the election timeout."""
    async with running(tmp_path) as cluster:
        leader = await cluster.leader()
        before = await cluster.running_status(leader)
        monkeypatch.setattr(MemoryDisk, "fsync_s", 0.7)
        writes = Writes()
        async with Load(cluster.nodes, "load/", writes=writes) as load:
            await load.until_acknowledged(20)
        after = await cluster.running_status(leader)
        assert not writes.failures
        assert (after["role"], after["term"]) == ("leader", before["term"])
