"""Tests for adding, removing and replacing members: writes are preserved, and removed nodes exit."""

import asyncio
from pathlib import Path

import pytest

from raftkv import __version__
from raftkv.launcher import reserve_ports
from tests.support.cluster.members import (
    add_member,
    fetch_member_roles,
    remove_member,
    start_new_node,
    until_voters,
)
from tools.harness.cluster import launch_cluster
from tools.harness.load import WriteLoad, WriteOutcomes
from tools.harness.relays import running_with_relays


@pytest.mark.deep
async def test_growing_and_shrinking_cluster_under_load_loses_no_writes(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        writes = WriteOutcomes()
        async with WriteLoad([n1], "a", writers=4, writes=writes) as load:
            await load.until_acknowledged(20)
            for name in ("n2", "n3", "n4", "n5"):
                node = start_new_node(cluster, name, n1)
                reply = await add_member(cluster, node, n1)
                assert reply.status == 200, reply
                assert reply.body["index"] > 0
                await until_voters(cluster, n1, *(member.name for member in cluster.nodes))
                await load.until_acknowledged(20)
            for node in reversed(cluster.nodes[1:]):
                reply = await remove_member(cluster, node.name, n1)
                assert reply.status == 200, reply
                assert await node.wait_for_exit() == 0
                assert node.events("This node was removed")
                await load.until_acknowledged(20)
            await until_voters(cluster, n1, "n1")
        assert not writes.failures, list(writes.failures.items())[:3]
        await writes.check(cluster, n1, "a")


@pytest.mark.slow
async def test_stopped_node_is_replaced_in_one_request_and_causes_no_election_on_restart(
    tmp_path: Path,
) -> None:
    async with launch_cluster(tmp_path, size=3) as cluster:
        leader = await cluster.leader()
        stopped, other = cluster.others(leader)
        for number in range(50):
            assert (await cluster.put(leader, f"k{number}", "v")).status == 201
        stopped.kill()
        new = start_new_node(cluster, "n4", other)
        reply = await add_member(cluster, new, other, replaces=stopped.name)
        assert reply.status == 200, reply
        await until_voters(cluster, leader, leader.name, other.name, "n4")
        await cluster.until_caught_up(new)
        other.kill()  # now a majority needs the new node
        await cluster.leader(among=[leader, new])
        assert (await cluster.get(new, "k49")).raw == b"v"
        # The replaced node comes back: it must not disturb the others.
        term = (await cluster.request("GET", leader, "/v1/status")).body["term"]
        stopped.start()
        await cluster.until_serving(stopped)
        await asyncio.sleep(2)  # several election timeouts
        assert (await cluster.put(new, "after", "v")).status == 201
        assert (await cluster.request("GET", leader, "/v1/status")).body["term"] == term


@pytest.mark.deep
async def test_member_list_is_updated_when_all_nodes_restart_at_new_addresses(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=3) as cluster:
        assert (await cluster.put(cluster.nodes[0], "key", "value")).status == 201
        for node in cluster.nodes:
            node.kill()
        for node, port in zip(cluster.nodes, reserve_ports(3), strict=True):
            node.peer_port = port
        addresses = {node.name: node.peer_address for node in cluster.nodes}
        for node in cluster.nodes:
            node.cluster = ",".join(f"{name}={address}" for name, address in addresses.items())
            node.start()
        await cluster.leader()

        async def listed() -> bool:
            replies = [await cluster.request("GET", node, "/v1/cluster/members") for node in cluster.nodes]
            by_node = [{m["id"]: m["address"] for m in reply.body["members"]} for reply in replies]
            return all(reported == addresses for reported in by_node)

        await cluster.until(listed, "all nodes list the new addresses")
        for node in cluster.nodes:
            assert (await cluster.get(node, "key")).raw == b"value"
        # From now on, nodes find each other with that list, even if the options are outdated.
        for node in cluster.nodes:
            node.kill()
            node.cluster = "n1=127.0.0.1:1,n2=127.0.0.1:2,n3=127.0.0.1:3"
            node.options = ("--advertise-peer", node.peer_address)
            node.start()
        await cluster.leader()


@pytest.mark.slow
async def test_joining_node_is_not_ready_and_can_still_be_added_after_restart(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        n2 = start_new_node(cluster, "n2", n1)
        await cluster.until_serving(n2)
        waits = await cluster.until_logged(n2, "Waiting to be added to the cluster")
        assert [event["run"] for event in waits] == [f"raftkv member add n2 {n2.peer_address}"]
        status = (await cluster.request("GET", n2, "/v1/status")).body
        assert (status["members"], status["role"]) == ([], "follower")
        assert (await cluster.request("GET", n2, "/v1/cluster")).status == 503
        assert (await cluster.request("GET", n2, "/readyz")).status == 503
        # After a restart, it doesn't need --join, and can still be added.
        n2.kill()
        n2.join = "http://127.0.0.1:1"
        n2.start()
        await cluster.until_serving(n2)
        assert (await add_member(cluster, n2, n1, promote=False)).status == 200
        await cluster.leader()
        assert await fetch_member_roles(cluster, n2) == {"n1": "voter", "n2": "learner"}
        assert (await cluster.put(n2, "key", "value")).status == 201
        reply = await cluster.request("POST", n1, "/v1/cluster/members/n2/promote?timeout=20s")
        assert reply.status == 200, reply
        # As a member, it knows the others from its log.
        n2.kill()
        n2.start()
        await cluster.leader()


@pytest.mark.slow
async def test_follower_reports_version_of_each_member(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=3) as cluster:
        follower, _ = cluster.others(await cluster.leader())

        async def are_known() -> bool:
            members = (await cluster.request("GET", follower, "/v1/cluster/members")).body["members"]
            peers = (await cluster.request("GET", follower, "/v1/overview")).body["peers"]
            return [member["version"] for member in members + peers] == [__version__] * 5

        await cluster.until(are_known, "all versions are reported")


@pytest.mark.slow
async def test_concurrent_permission_grants_on_different_nodes_are_all_stored(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=3) as cluster:
        leader = await cluster.leader()
        await cluster.request("PUT", leader, "/v1/roles/shop", json={"permissions": []})
        wanted = [{"actions": ["read"], "key": node.name} for node in cluster.nodes]
        await asyncio.gather(
            *(
                cluster.request("POST", node, "/v1/roles/shop/grant", json=permission)
                for node, permission in zip(cluster.nodes, wanted, strict=True)
            )
        )
        stored = (await cluster.request("GET", leader, "/v1/roles/shop")).body["permissions"]
        assert sorted(stored, key=lambda each: each["key"]) == wanted


@pytest.mark.slow
async def test_member_removal_that_would_lose_quorum_is_rejected(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=3) as cluster:
        leader = await cluster.leader()
        stopped, other = cluster.others(leader)
        stopped.kill()

        async def noticed() -> bool:
            members = (await cluster.request("GET", leader, "/v1/cluster/members")).body["members"]
            return {member["id"]: member["healthy"] for member in members} == {
                node.name: node is not stopped for node in cluster.nodes
            }

        await cluster.until(noticed, "the leader reports the node as unhealthy")
        reply = await remove_member(cluster, other.name, leader)
        assert (reply.status, reply.body["outcome"]) == (409, "not_applied"), reply
        assert stopped.name in reply.body["detail"]
        assert await fetch_member_roles(cluster, leader) == {"n1": "voter", "n2": "voter", "n3": "voter"}
        assert (await remove_member(cluster, stopped.name, leader)).status == 200
        await until_voters(cluster, leader, leader.name, other.name)
        assert (await cluster.put(other, "key", "value")).status == 201
        assert (
            await remove_member(cluster, stopped.name, leader)
        ).status == 200  # removing it again succeeds
        await asyncio.gather(*(cluster.until_caught_up(node) for node in (leader, other)))


@pytest.mark.slow
async def test_removed_node_exits_again_after_restart(tmp_path: Path) -> None:
    """The restarted node doesn't know that its removal is committed, and the leader no longer tells it."""
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        removed = cluster.others(leader)[0]
        reply = await cluster.request("DELETE", leader, f"/v1/cluster/members/{removed.name}?timeout=20s")
        assert reply.status == 200
        assert await removed.wait_for_exit() == 0
        removed.start()
        assert await removed.wait_for_exit() == 0


@pytest.mark.slow
async def test_node_told_of_its_removal_by_peer_rejects_stale_reads_until_added_again(tmp_path: Path) -> None:
    """The node was partitioned, so its log lacks the removal. It is re-added just before it would exit."""
    async with running_with_relays(tmp_path) as (cluster, network):
        leader = await cluster.leader()
        removed = cluster.others(leader)[0]

        async def stale_value() -> bytes | None:
            reply = await cluster.get(removed, "k", "?consistency=stale")
            return None if reply.status == 503 else reply.raw

        async def stops_serving() -> bool:
            return await stale_value() is None

        async def serves_again() -> bool:
            return await stale_value() is not None

        assert (await cluster.put(leader, "k", "old", "?replicated=all")).status == 201
        network.isolate(removed)
        assert (await remove_member(cluster, removed.name, leader)).status == 200
        assert (await cluster.put(leader, "k", "new", "?replicated=all")).status == 200

        # After this time, the leader no longer sends its log to the node.
        await asyncio.sleep(30)
        assert await stale_value() == b"old"
        network.heal()
        await cluster.until(stops_serving, f"{removed.name} serves no stale reads")
        assert not removed.events("This node was removed")

        assert (await add_member(cluster, removed, leader)).status == 200
        await cluster.until(serves_again, f"{removed.name} serves stale reads again")
        assert await stale_value() == b"new"
