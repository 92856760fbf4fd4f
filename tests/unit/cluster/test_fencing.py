"""Tests that the members of a cluster stop serving once they find that ``raftkv recover`` has replaced it."""

import json
from functools import partial
from pathlib import Path

import pytest

import raftkv
from raftkv.config import Address, Config
from raftkv.consensus.types import NodeId
from raftkv.database.consistency import Consistency
from raftkv.protocol.diagnosis import Verdict
from raftkv.protocol.ring import shard_of_key
from tests.support.cluster.operator import Operator, StartCluster
from tools.harness.cluster import HarnessNode

pytestmark = pytest.mark.slow


def fetch_role(operator: Operator, node: HarnessNode) -> str:
    return str(operator.request("GET", node, "/v1/status").body["role"])


def test_fenced_nodes_serve_only_their_status(start_cluster: StartCluster) -> None:
    operator = start_cluster(3)
    n1, n2, n3 = operator.nodes
    operator.must_run("transfer n1")
    lease = operator.run("lease grant 1h").stdout.strip()
    request = partial(operator.cluster.request, node=n1)
    waiting = [
        operator.loop.start(call)
        for call in (
            request("GET", path="/v1/watch?prefix=a"),
            request("GET", path="/v1/kv/first?min_revision=1000&timeout=1m"),
            request("POST", path="/v3/watch", json={"create_request": {"key": "YQ=="}}),
        )
    ]
    operator.kill(n3)
    operator.loop.skip(1)
    assert not any(call.done() for call in waiting)
    operator.recover(n3, unreachable=[n2])
    operator.settle()
    assert all(call.done() for call in waiting)
    # The harness can't parse etcd's stream of JSON objects, so its request ends with an error.
    with pytest.raises(json.JSONDecodeError):
        waiting[-1].result()
    for node in (n1, n2):
        for method, path, body in [
            ("PUT", "/v1/kv/a", {}),
            ("GET", "/v1/kv/first", None),
            ("GET", "/v1/kv/first?consistency=stale", None),
            ("GET", "/v1/watch?prefix=a", None),
            ("GET", "/v1/cluster", None),
            ("GET", "/v1/cluster/leader", None),
            ("GET", "/v1/cluster/members", None),
            ("POST", f"/v1/leases/{lease}/keepalive", None),
            ("POST", "/v3/kv/put", {"key": "YQ=="}),
            ("POST", "/v3/kv/range", {"key": "YQ==", "serializable": True}),
        ]:
            response = operator.request(method, node, path, json=body)
            assert response.status == 503, path
            assert b"data directory aside" in response.raw, path
            assert f"mistake, stop the node at {n3.peer_address}".encode() in response.raw, path
        for path in ("/readyz", "/readyz/serializable_read"):
            response = operator.request("GET", node, path)
            assert (response.status, response.body["status"]) == (503, "fenced")
        for path in ("/livez", "/metrics", "/v1/overview"):
            assert operator.request("GET", node, path).status == 200
        status = operator.request("GET", node, "/v1/status").body
        assert (status["role"], status["leader"]) == ("fenced", None)
        assert not any(link["connected"] for link in status["links"].values())
        assert len(node.events("This node is fenced")) == 1
        operator.loop.run(node.terminate())


def test_node_that_is_fenced_at_startup_tells_etcd_clients_why(start_cluster: StartCluster) -> None:
    operator = start_cluster(3)
    n1, _, n3 = operator.nodes
    operator.kill(*operator.nodes)
    operator.recover(n3)
    operator.start(n1)
    operator.settle()
    assert b"data directory aside" in operator.request("POST", n1, "/v3/kv/put", json={"key": "YQ=="}).raw


def test_fenced_group_of_a_sharded_store_forwards_nothing(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    operator = start_cluster(3)
    n1, _, n3 = operator.nodes
    (tmp_path / "g2").mkdir()
    (other_group,) = HarnessNode.plan_cluster(tmp_path / "g2", 1)
    operator.nodes.append(other_group)
    operator.start(other_group)
    operator.settle()
    operator.must_run(f"shards add g2 {other_group.url} --yes", n1)
    operator.must_run(f"shards move {shard_of_key(b'first')} g2", n1)
    operator.settle()
    assert operator.request("GET", n1, "/v1/kv/first").raw == b"value"
    operator.kill(n3)
    operator.recover(n3, unreachable=[n1])
    operator.settle()
    assert b"was replaced" in operator.request("GET", n1, "/v1/kv/first").raw


def test_fenced_node_gives_no_quorum_to_a_member_that_is_not_fenced(start_cluster: StartCluster) -> None:
    operator = start_cluster(3)
    n1, n2, n3 = operator.nodes
    operator.kill(n1, n3)
    operator.recover(n3)
    operator.settle()
    before = operator.request("GET", n2, "/v1/status").body
    operator.kill(n3)
    operator.start(n1)
    operator.settle()
    after = operator.request("GET", n2, "/v1/status").body
    assert (after["role"], after["term"], after["last_index"]) == (
        "fenced",
        before["term"],
        before["last_index"],
    )
    assert operator.request("PUT", n1, "/v1/kv/a?timeout=1s", data=b"").body["code"] == "no_quorum"

    # The mark survives a restart.
    operator.start(n3)
    operator.settle()
    assert fetch_role(operator, n1) == "fenced"


def test_fenced_embedded_node_refuses_stale_reads(start_cluster: StartCluster) -> None:
    operator = start_cluster(3)
    n1, n2, n3 = operator.nodes
    loop = operator.loop
    operator.kill(n1, n3)
    addresses = (Address(n1.host, port) for port in (n1.port, n1.peer_port))
    node = raftkv.Node(Config(NodeId("n1"), n1.data_dir, *addresses, join=(n3.url,)))
    loop.run(node.start())
    loop.run(node.barrier())
    operator.recover(n3, unreachable=[n2])
    operator.settle()
    assert loop.call(node.status)["role"] == "fenced"
    with pytest.raises(raftkv.ShuttingDown, match="was replaced"):
        loop.run(node.database.get(b"first", deadline=loop.time() + 1, consistency=Consistency("stale")))
    with pytest.raises(raftkv.ShuttingDown, match="was replaced"):
        loop.run(node.database.put(b"a", b"", deadline=loop.time() + 1))
    loop.run(node.stop())


def test_restored_backup_fences_nobody(start_cluster: StartCluster, tmp_path: Path) -> None:
    operator = start_cluster(3)
    n1, n2, n3 = operator.nodes
    backup = tmp_path / "backup.snap"
    backup.write_bytes(operator.request("GET", n1, "/v1/snapshot").raw)
    operator.kill(n3)
    n3.data_dir = tmp_path / "restored"
    n3.cluster = f"n3={n3.peer_address}"
    operator.must_run(f"restore {backup} --data-dir {n3.data_dir} --id n3 --cluster {n3.cluster}")
    operator.start(n3)
    operator.settle()
    assert "If that was a rehearsal" in operator.read_advice(Verdict.TWO_CLUSTERS, 4)
    operator.write("second", n1, n2)


def test_second_recovery_does_not_fence_the_ancestor(start_cluster: StartCluster) -> None:
    operator = start_cluster(3)
    n1, n2, n3 = operator.nodes
    for _ in range(2):
        operator.kill(n1, n2, n3)
        operator.recover(n3)
    operator.start(n1, n2)
    operator.settle()
    operator.write("second", n1, n2)


@pytest.mark.parametrize("have_joined_old_cluster", [False, True])
def test_empty_nodes_skip_a_survivor_of_the_replaced_cluster(
    start_cluster: StartCluster, have_joined_old_cluster: bool
) -> None:
    operator = start_cluster(5)
    n1, n2, n3, n4, n5 = operator.nodes
    operator.kill(*operator.nodes)
    n4.options = ("--join", n5.url, "--add-self")
    operator.start(n4)
    if have_joined_old_cluster:
        operator.start_empty(n1, n2, n3)
        operator.loop.skip(1)
    operator.recover(n5)
    operator.settle()
    if not have_joined_old_cluster:
        operator.start_empty(n1, n2, n3)
    operator.wait_for_voters(n5, n1, n2, n3)
    assert len(n4.events("This node is fenced")) == 1
    assert not operator.find_nodes_that_log_recovery()


def test_empty_node_without_add_self_leaves_the_replaced_cluster(start_cluster: StartCluster) -> None:
    operator = start_cluster(3)
    n1, n2, n3 = operator.nodes
    operator.kill(n2)
    operator.start_empty(n1, add_self=False)
    operator.settle()
    operator.kill(n3)
    operator.recover(n3)
    operator.settle()
    operator.must_run(f"member add n1 {n1.peer_address}", n3)
    operator.wait_for_voters(n3, n1)
    operator.assert_healthy()
