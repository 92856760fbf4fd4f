"""Tests for ``--add-self``: a node without data adds itself, and replaces the member with its id."""

import asyncio
import shutil
import socket
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import raftkv
from raftkv import AsyncClient, TimedOut
from raftkv.config import Address, Config
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.types import NodeId
from raftkv.launcher import reserve_ports
from raftkv.server.driver import Driver
from tests.support.client.stub import StubNode, make_proxy_response
from tests.support.cluster.members import (
    add_member,
    fetch_member_roles,
    remove_member,
    start_new_node,
    until_voters,
)
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster
from tools.harness.relays import running_with_relays

DATA_LOST = "This node has lost its data"
FAILED = "Adding this node to the cluster failed"
CHANGED = "The cluster at --join has changed"

# A node that may replace a member has done so after this time.
REPLACEMENT_WAIT_S = 15


def start_successor(cluster: ProcessCluster, name: str, by: HarnessNode) -> HarnessNode:
    """Start a node with the id of a member, but with other addresses and an empty directory."""
    port, peer_port = reserve_ports(2)
    directory = cluster.directory / f"{name}-{port}"
    node = HarnessNode(name, port, peer_port, directory, options=("--add-self",), join=by.url)
    cluster.nodes.append(node)
    node.start()
    return node


async def recreate_cluster(cluster: ProcessCluster, node: HarnessNode) -> None:
    """Let ``node`` create another cluster, alone."""
    node.kill()
    shutil.rmtree(node.data_dir)
    node.cluster = f"{node.name}={node.peer_address}"

    # The first run uses another peer port, because a hello from the former cluster would stop it.
    with patch.object(node, "peer_port", reserve_ports(1)[0]):
        node.start()
        await cluster.leader(among=[node])
        await node.terminate()
    node.start()


def start_empty(node: HarnessNode, by: HarnessNode) -> None:
    node.kill()
    shutil.rmtree(node.data_dir)
    node.join = by.url
    node.options = ("--add-self",)
    node.start()


@pytest.mark.deep
async def test_new_nodes_add_themselves_but_removed_node_does_not_rejoin(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        _, n3 = (start_new_node(cluster, name, n1, "--add-self") for name in ("n2", "n3"))
        await until_voters(cluster, n1, "n1", "n2", "n3")
        assert (await remove_member(cluster, "n3", n1)).status == 200
        assert await n3.wait_for_exit() == 0
        n3.start()
        await asyncio.sleep(3)
        assert list(await fetch_member_roles(cluster, n1)) == ["n1", "n2"]


@pytest.mark.slow
async def test_node_with_lost_disk_replaces_itself_once_quorum_returns(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=3) as cluster:
        n1, n2, n3 = cluster.nodes
        assert (await cluster.put(n1, "key", "value")).status == 201
        n3.kill()
        start_empty(n1, n2)
        await cluster.until_logged(n1, FAILED)
        assert await fetch_member_roles(cluster, n2) == {"n1": "voter", "n2": "voter", "n3": "voter"}
        n3.start()
        await cluster.until_logged(n1, "Added this node to the cluster")
        await until_voters(cluster, n2, "n1", "n2", "n3")
        n3.kill()
        await cluster.leader(among=[n1, n2])
        assert (await cluster.get(n1, "key")).raw == b"value"


async def test_node_with_lost_disk_only_checks_advertised_url_of_another_program(tmp_path: Path) -> None:
    async with (
        launch_cluster(tmp_path) as cluster,
        StubNode([make_proxy_response(404)], is_node=False) as program,
    ):
        n1, n2, n3 = cluster.nodes
        n3.kill()
        n3.options = (f"--advertise={program.url}",)
        n3.start()
        await cluster.until_serving(n3)
        start_empty(n1, n2)
        await cluster.until_logged(n1, "Added this node to the cluster")
        assert program.address_checks
        assert not program.requests


@pytest.mark.slow
async def test_node_with_lost_disk_gets_no_snapshot_of_the_former_member(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, options=("--snapshot-margin-bytes=0",)) as cluster:
        leader = await cluster.leader()
        member = cluster.others(leader)[0]
        member.kill()
        for value in ("old", "new"):
            await asyncio.sleep(10)
            await cluster.put(leader, "key", value)
            await cluster.request("POST", leader, "/v1/snapshot")
        await cluster.until_logged(leader, "Sending the snapshot failed")
        start_empty(member, leader)
        await cluster.until_logged(member, "Added this node to the cluster")
        await until_voters(cluster, leader, "n1", "n2", "n3")
        assert len(member.events("Snapshot installed")) == 1
        assert (await cluster.get(member, "key", "?consistency=stale")).raw == b"new"


@pytest.mark.slow
@pytest.mark.parametrize("is_removal_response_lost", [False, True])
async def test_learner_with_lost_disk_returns_as_learner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_removal_response_lost: bool
) -> None:
    remove = AsyncClient.remove_member

    async def remove_and_time_out(client: AsyncClient, node: str, **options: Any) -> None:
        await remove(client, node, **options)
        raise TimedOut("the response was lost")

    if is_removal_response_lost:
        monkeypatch.setattr(AsyncClient, "remove_member", remove_and_time_out)
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        learner = start_new_node(cluster, "n2", n1)
        assert (await add_member(cluster, learner, n1, promote=False)).status == 200
        await cluster.until_serving(learner)
        await asyncio.sleep(3)
        start_empty(learner, n1)
        (added,) = await cluster.until_logged(learner, "Added this node to the cluster")
        await asyncio.sleep(5)
        assert await fetch_member_roles(cluster, n1) == {"n1": "voter", "n2": "learner"}
        assert added["role"] == "learner"
        assert (await cluster.put(learner, "key", "value")).status == 201


@pytest.mark.slow
async def test_replacement_at_new_address_waits_for_quorum_and_replaced_node_exits(
    tmp_path: Path,
) -> None:
    async with launch_cluster(tmp_path, size=3) as cluster:
        n1, n2, n3 = cluster.nodes
        assert (await cluster.put(n1, "key", "value")).status == 201
        n2.kill()
        n3.kill()
        successor = start_successor(cluster, "n3", n1)
        await asyncio.sleep(REPLACEMENT_WAIT_S)
        assert not successor.events(DATA_LOST)
        assert "no leader" in successor.events(FAILED)[-1]["reason"]
        n2.start()
        await until_voters(cluster, successor, "n1", "n2", "n3")
        assert (await cluster.get(successor, "key")).raw == b"value"
        n3.join = n1.url
        n3.options = ("--add-self",)
        n3.start()
        assert await n3.wait_for_exit() == 65
        assert (await cluster.require_status(successor))["peer_address"] == successor.peer_address


@pytest.mark.slow
async def test_survivor_advises_recovery_only_if_majority_lost_its_data(tmp_path: Path) -> None:
    advice = "Too many members have lost their data"
    async with launch_cluster(tmp_path, size=3) as cluster:
        n1, n2, n3 = cluster.nodes
        assert (await cluster.put(n1, "key", "value")).status == 201
        n3.kill()
        start_empty(n2, n1)
        await asyncio.sleep(REPLACEMENT_WAIT_S)
        assert not n1.events(advice)
        start_empty(n3, n1)
        await asyncio.sleep(REPLACEMENT_WAIT_S)
        (line,) = n1.events(advice)
        assert line["run"].startswith(f"raftkv recover --data-dir {n1.data_dir} ")
        for node in cluster.nodes:
            assert (await cluster.get(node, "key")).status == 503
        assert b"no quorum. n1 can't reach n2, n3" in (await cluster.put(n1, "key", "other")).raw


@pytest.mark.slow
async def test_node_with_new_disk_reuses_no_read_id(tmp_path: Path) -> None:
    """Otherwise, a late reply to its predecessor would release a linearizable read too early."""
    original = ConsensusNode.request_read_index
    with patch.object(ConsensusNode, "request_read_index", autospec=True, side_effect=original) as spy:
        async with launch_cluster(tmp_path, size=3) as cluster:
            n1, _, n3 = cluster.nodes
            assert (await cluster.get(n3, "key")).status == 404
            start_empty(n3, n1)
            await until_voters(cluster, n3, "n1", "n2", "n3")
            assert (await cluster.get(n3, "key")).status == 404
    requests = {call.args for call in spy.call_args_list if call.args[0].node_id == "n3"}
    assert len({node for node, _ in requests}) == 2
    assert len({read_id for _, read_id in requests}) == len(requests)


@pytest.mark.slow
async def test_self_replacement_changes_membership_without_force_option(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=3) as cluster:
        n1, _, n3 = cluster.nodes
        n3.kill()
        with patch.object(Driver, "change_members", autospec=True, side_effect=Driver.change_members) as spy:
            # A node looks the method up when it starts.
            n1.kill()
            n1.start()
            await cluster.leader()
            successor = start_successor(cluster, "n3", n1)
            await until_voters(cluster, successor, "n1", "n2", "n3")
        calls = {(type(call.args[1]).__name__, call.kwargs["force"]) for call in spy.call_args_list}
        assert calls == {("RegisterIncarnation", False), ("RemoveMember", False), ("AddLearner", False)}


@pytest.mark.slow
async def test_node_replaces_never_started_member_added_at_another_address(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        assert (
            await add_member(cluster, HarnessNode("n2", *reserve_ports(2), tmp_path / "never"), n1)
        ).status == 200
        await until_voters(cluster, start_successor(cluster, "n2", n1), "n1", "n2")


@pytest.mark.slow
async def test_node_adds_itself_at_the_former_address_of_a_dead_member(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=3) as cluster:
        n1, _, n3 = cluster.nodes
        n3.kill()
        await cluster.leader(among=cluster.nodes[:2])
        n4 = HarnessNode("n4", n3.port, n3.peer_port, tmp_path / "n4", options=("--add-self",), join=n1.url)
        refusal = await add_member(cluster, n4, n1)
        assert refusal.status == 409
        assert "is the peer address of n3" in refusal.body["detail"]
        cluster.nodes[2] = n4
        n4.start()
        await until_voters(cluster, n1, "n1", "n2", "n3", "n4")


@pytest.mark.slow
async def test_responsive_or_briefly_down_member_is_not_replaced(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=3) as cluster:
        n1, _, n3 = cluster.nodes
        twin = start_successor(cluster, "n3", n1)
        (rejection,) = await cluster.until_logged(twin, FAILED)
        assert f"n3 at {n3.peer_address} responds" in rejection["reason"]
        for _ in range(3):
            n3.kill()
            await asyncio.sleep(4.5)
            n3.start()
            await asyncio.sleep(3)
        assert not twin.events(DATA_LOST)
        await until_voters(cluster, n3, "n1", "n2", "n3")


@pytest.mark.slow
async def test_member_partitioned_only_from_join_target_is_not_replaced(tmp_path: Path) -> None:
    async with running_with_relays(tmp_path) as (cluster, network):
        join_target, member = cluster.others(await cluster.leader())
        network.disconnect(join_target, member)
        twin = start_successor(cluster, member.name, join_target)
        await asyncio.sleep(REPLACEMENT_WAIT_S)
        listed = (await cluster.request("GET", join_target, "/v1/cluster/members")).body["members"]
        assert [entry["id"] for entry in listed if not entry["healthy"]] == [member.name]
        assert not twin.events(DATA_LOST)


@pytest.mark.slow
async def test_slow_dns_does_not_cause_removal_of_live_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start_slow_lookup(host: str, port: int, **_: int) -> asyncio.Future[list[Any]]:
        loop = asyncio.get_running_loop()
        lookup = loop.create_future()
        loop.call_later(
            12, lookup.set_result, [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port))]
        )
        return lookup

    monkeypatch.setattr("raftkv.base.resolver.start_lookup", start_slow_lookup)
    monkeypatch.setattr(
        Config, "client_url", property(lambda config: f"http://localhost:{config.listen.port}")
    )
    async with running_with_relays(tmp_path) as (cluster, network):
        join_target, member = cluster.others(await cluster.leader())
        network.disconnect(join_target, member)
        twin = start_successor(cluster, member.name, join_target)
        await asyncio.sleep(2 * REPLACEMENT_WAIT_S)
        assert not twin.events(DATA_LOST)
        assert "responds" in twin.events(FAILED)[-1]["reason"]


@pytest.mark.slow
async def test_node_removed_before_receiving_data_does_not_rejoin(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        n2 = start_new_node(cluster, "n2", n1, "--add-self", "--advertise-peer", "127.0.0.1:1")
        await cluster.until_logged(n2, "Added this node")
        assert (await remove_member(cluster, "n2", n1)).status == 200
        await asyncio.sleep(REPLACEMENT_WAIT_S)
        assert list(await fetch_member_roles(cluster, n1)) == ["n1"]


@pytest.mark.slow
async def test_only_node_without_data_joins_recreated_cluster(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        member = start_new_node(cluster, "n2", n1, "--add-self")
        await until_voters(cluster, member, "n1", "n2")
        former_id = (await cluster.require_status(member))["cluster_id"]

        # Without a quorum, the next node can't be added.
        member.kill()
        await asyncio.sleep(2)
        empty = start_new_node(cluster, "n3", n1, "--add-self")
        await cluster.until_logged(empty, FAILED)
        await recreate_cluster(cluster, n1)
        member.start()
        await until_voters(cluster, empty, "n1", "n3")
        await asyncio.sleep(REPLACEMENT_WAIT_S)
        assert [event["former_cluster_id"] for event in empty.events(CHANGED)] == [former_id]
        assert not member.events(CHANGED)
        assert (await cluster.require_status(member))["cluster_id"] == former_id
        assert list(await fetch_member_roles(cluster, n1)) == ["n1", "n3"]
        assert not (await cluster.require_status(empty))["warnings"]
        await empty.terminate()


@pytest.mark.slow
async def test_embedded_node_without_data_joins_recreated_cluster(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        listen, peer_listen = (Address("127.0.0.1", port) for port in reserve_ports(2))
        config = Config(NodeId("n2"), tmp_path / "n2", listen, peer_listen, join=(n1.url,), add_self=True)
        async with raftkv.Node(config) as node:
            former_id = node.status()["cluster_id"]
            await recreate_cluster(cluster, n1)
            await until_voters(cluster, n1, "n1", "n2")
            assert node.status()["cluster_id"] != former_id
            await node.barrier()


@pytest.mark.slow
async def test_member_repairing_lost_log_does_not_join_recreated_cluster(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=3) as cluster:
        n1, n2, n3 = cluster.nodes
        former_id = (await cluster.require_status(n3))["cluster_id"]
        n2.kill()
        await n3.terminate()
        await recreate_cluster(cluster, n1)
        for segment in n3.data_dir.glob("*.log"):
            segment.unlink()
        n3.join = n1.url
        n3.options = ("--add-self",)

        # The second start finds a log that is intact, but empty.
        for _ in range(2):
            n3.start()
            await asyncio.sleep(3)
            status = await cluster.require_status(n3)
            assert (status["cluster_id"], status["last_index"], status["repairing"]) == (former_id, 0, True)
            assert not n3.events(CHANGED)
            await n3.terminate()
