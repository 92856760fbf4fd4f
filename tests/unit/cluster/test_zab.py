"""Tests for the warnings of nodes that use Zab."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.server.monitors import housekeeping
from tests.support.virtual_time import advance
from tools.harness.cluster import launch_cluster


@pytest.mark.slow
async def test_only_zab_node_warns_about_zab_and_outdated_peers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with launch_cluster(tmp_path) as cluster:
        zab, raft, _ = cluster.nodes
        await zab.terminate()
        zab.options += ("--consensus=zab",)
        zab.start()
        await cluster.until_caught_up(zab)
        assert len(zab.events("Zab is for study and comparison")) == 1

        with monkeypatch.context() as patch:
            patch.setattr(housekeeping, "PROTOCOL_VERSION", 7)
            await advance(2_000)
            warnings = (await cluster.require_status(zab))["warnings"]
            assert list(warnings) == ["too_old_for_zab/n2", "too_old_for_zab/n3"]
            assert not (await cluster.require_status(raft))["warnings"]

        await advance(2_000)
        assert not (await cluster.require_status(zab))["warnings"]
        assert sorted(event["peer"] for event in zab.events("Peer is too old for Zab")) == ["n2", "n3"]
        assert not [message for message in raft.messages() if "Zab" in message]
