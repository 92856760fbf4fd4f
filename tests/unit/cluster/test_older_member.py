"""Tests for adding a node of an older release. It only reports an older level here, and doesn't exit."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from raftkv.server.driver import Driver
from raftkv.server.service import NodeService
from raftkv.state_machine.commands.commands import RaiseFeatureLevel, encode
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from tests.support.cluster.members import add_member, fetch_member_roles, start_new_node, until_voters
from tests.support.state_machine.next_release import NEXT_LEVEL, next_release
from tools.harness.cluster import launch_cluster

pytestmark = pytest.mark.slow

SETTLE_S = 2


@pytest.fixture
def old_nodes(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The ids of the nodes that report the level before this build's."""
    ids: set[str] = set()
    build_report = NodeService.status_for_peers

    def report(service: NodeService) -> Any:
        status = build_report(service)
        return {**status, "supported_level": status["supported_level"] - (service.node_id in ids)}

    monkeypatch.setattr(NodeService, "status_for_peers", report)
    return ids


@pytest.mark.parametrize("options", [{}, {"replaces": "n1", "force": True}])
async def test_older_node_stays_learner_until_it_is_upgraded(
    tmp_path: Path, old_nodes: set[str], options: dict[str, Any]
) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        old_nodes.add("n2")
        new = start_new_node(cluster, "n2", leader)
        await add_member(cluster, new, leader, **options)
        await asyncio.sleep(SETTLE_S)
        _, row = (await cluster.request("GET", leader, "/v1/cluster/members")).body["members"]
        assert (row["role"], row["lag"]) == ("learner", 0)
        assert f"the cluster has level {FEATURE_LEVEL}. Upgrade n2" in row["blocked"]
        for query in ("", "?force=true"):
            reply = await cluster.request("POST", leader, f"/v1/cluster/members/n2/promote{query}")
            assert (reply.status, reply.body["detail"]) == (409, row["blocked"])

        old_nodes.clear()
        await until_voters(cluster, new, *({"n1", "n2"} - {options.get("replaces")}))


async def test_older_nodes_are_added_and_promoted_while_the_cluster_has_their_level(
    tmp_path: Path, old_nodes: set[str]
) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        await add_member(cluster, start_new_node(cluster, "n2", leader), leader, promote=False)
        old_nodes.update(("n2", "n3"))
        await asyncio.sleep(SETTLE_S)
        with next_release():
            await add_member(cluster, start_new_node(cluster, "n3", leader), leader)
            await asyncio.sleep(SETTLE_S)
            assert (await cluster.request("POST", leader, "/v1/cluster/members/n2/promote")).status == 200
            await until_voters(cluster, leader, "n1", "n2", "n3")
            assert (await cluster.require_status(leader))["level"] == FEATURE_LEVEL


async def test_older_node_is_not_promoted_ahead_of_a_delayed_rise_of_the_level(
    tmp_path: Path, old_nodes: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = Driver.propose

    async def propose_rise_late(driver: Driver, command: bytes, *arguments: Any, **options: Any) -> Any:
        if command == encode(RaiseFeatureLevel(NEXT_LEVEL)):
            await asyncio.sleep(SETTLE_S)
        return await propose(driver, command, *arguments, **options)

    async with launch_cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        old_nodes.add("n2")
        new = start_new_node(cluster, "n2", leader)
        monkeypatch.setattr(Driver, "propose", propose_rise_late)
        with next_release():
            await asyncio.sleep(SETTLE_S / 10)
            assert (await add_member(cluster, new, leader)).status == 200
            await asyncio.sleep(2 * SETTLE_S)
            assert (await cluster.require_status(leader))["level"] == NEXT_LEVEL
            assert await fetch_member_roles(cluster, leader) == {"n1": "voter", "n2": "learner"}
