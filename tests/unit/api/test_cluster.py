"""Tests for ``/v1/cluster``, ``/v1/status``, and the liveness and readiness probes."""

import pytest

from raftkv.consensus.types import NodeId
from raftkv.errors import NoQuorum, ShuttingDown
from raftkv.replica.interfaces import PeerView
from raftkv.replica.pending import make_replica_lag_error
from tests.support.api.accounts import ROOT_TOKEN, create_accounts
from tests.support.api.client import Connection
from tests.support.api.node import RestNode
from tests.support.api.statuses import FOLLOWER_STATUS
from tests.support.virtual_time import MemoryLoop


def peer(node: str, *, connected: bool, commit_index: int | None) -> PeerView:
    status = None if commit_index is None else {"commit_index": commit_index, "last_applied": 20}
    age_ms = None if commit_index is None else 12.6
    return PeerView(NodeId(node), f"{node}:9001", connected, None, status, age_ms)


def test_status_endpoint_returns_service_status_as_json(node: RestNode, client: Connection) -> None:
    node.service.status_report = FOLLOWER_STATUS | {"wall_ms": 1000}
    reply = client.request("GET", "/v1/status")
    limits = {"max_key_bytes": 64, "max_value_bytes": 4096}
    assert (reply.status, reply.json) == (200, {**node.service.status(), "limits": limits})
    assert reply.headers["content-type"] == "application/json"


def test_leader_endpoint_names_leader(node: RestNode, client: Connection) -> None:
    node.service.status_report = FOLLOWER_STATUS
    reply = client.request("GET", "/v1/cluster/leader")
    assert (reply.status, reply.json) == (200, {"leader": "n1", "leader_url": "http://n1:8001", "term": 3})


def test_leader_endpoint_returns_503_without_leader(node: RestNode, client: Connection) -> None:
    node.service.status_report = FOLLOWER_STATUS | {"leader": None, "leader_url": None}
    reply = client.request("GET", "/v1/cluster/leader")
    assert (reply.status, reply.json["code"]) == (503, "no_quorum")


def test_cluster_endpoint_reports_member_lag_and_quorum_state(node: RestNode, client: Connection) -> None:
    node.service.status_report = FOLLOWER_STATUS
    node.service.peer_views = [
        peer("n1", connected=True, commit_index=20),
        peer("n3", connected=False, commit_index=None),
    ]
    reply = client.request("GET", "/v1/cluster").json
    members = {member["node"]: member for member in reply["members"]}
    assert list(members) == ["n1", "n2", "n3"]
    assert {name: member["lag"] for name, member in members.items()} == {"n1": 0, "n2": 12, "n3": None}
    assert members["n1"]["reported_ms_ago"] == 13
    assert members["n3"]["role"] is None
    assert (reply["quorum"], reply["connected"], reply["failures_tolerated"], reply["has_quorum"]) == (
        2,
        2,
        0,
        True,
    )
    node.service.peer_views[0] = peer("n1", connected=False, commit_index=20)
    alone = client.request("GET", "/v1/cluster").json
    assert (alone["connected"], alone["failures_tolerated"], alone["has_quorum"]) == (1, 0, False)


@pytest.mark.parametrize(("leader", "tolerated"), [("n1", 1), (None, 0)])
def test_connected_voters_tolerate_a_failure_only_with_a_leader(
    node: RestNode, client: Connection, leader: str | None, tolerated: int
) -> None:
    node.service.status_report = FOLLOWER_STATUS | {"leader": leader}
    node.service.peer_views = [peer(name, connected=True, commit_index=20) for name in ("n1", "n3")]
    assert client.request("GET", "/v1/cluster").json["failures_tolerated"] == tolerated


def test_no_quorum_error_lists_unreachable_members_only_to_authenticated_users(loop: MemoryLoop) -> None:
    node = RestNode(loop, root_token=ROOT_TOKEN)
    root = [("Authorization", f"Bearer {ROOT_TOKEN}")]
    unverified = create_accounts(node).headers["reader"]
    service = node.service
    service.peer_views = [peer(name, connected=name == "n2", commit_index=1) for name in ("n2", "n3", "n4")]
    service.leader = None
    service.staleness = None
    service.confirmed_age = None
    service.barrier_error = NoQuorum("no quorum")
    with Connection(node) as client:
        details = [
            client.request(method, "/v1/kv/k", headers).json["detail"]
            for method, headers in (("GET", root), ("DELETE", unverified))
        ]
    node.close()
    assert details[0] == "no quorum. n1 can't reach n3, n4"
    assert details[1].startswith("no quorum")
    assert "n3" not in details[1]


def test_liveness_probe_succeeds_without_quorum(node: RestNode, client: Connection) -> None:
    node.service.barrier_error = NoQuorum("nobody there")
    reply = client.request("GET", "/livez")
    assert (reply.status, reply.json) == (200, {"status": "ok", "node": "n1"})


@pytest.mark.parametrize("query", ["", "?verbose", "?verbose=true"])
def test_readiness_probe_succeeds_only_with_quorum(node: RestNode, client: Connection, query: str) -> None:
    node.service.peer_views = [peer("n2", connected=True, commit_index=1)]
    ready = client.request("GET", f"/readyz{query}")
    assert (ready.status, ready.json["status"]) == (200, "ready")
    assert node.service.timeouts_ms == [1000]
    node.service.barrier_error = NoQuorum("nobody there")
    unready = client.request("GET", f"/readyz{query}")
    assert (unready.status, unready.json["status"]) == (503, "no quorum")
    if query:
        assert unready.json["checks"] == {"quorum": False, "leader": "n2", "links": {"n2": True}}


def test_node_is_live_but_not_ready_while_commits_are_stalled(node: RestNode, client: Connection) -> None:
    node.service.is_log_stuck = True
    reply = client.request("GET", "/readyz?verbose")
    assert (reply.status, reply.json["status"], reply.json["checks"]["quorum"]) == (503, "log stuck", True)
    assert [client.request("GET", path).status for path in ("/health", "/livez")] == [503, 200]


def test_lagging_node_reports_behind_instead_of_no_quorum(node: RestNode, client: Connection) -> None:
    node.service.barrier_error = make_replica_lag_error(None)
    reply = client.request("GET", "/readyz?verbose")
    assert (reply.status, reply.json["status"], reply.json["checks"]["quorum"]) == (503, "behind", True)
    assert client.request("GET", "/health").json["reason"] == "RAFT MEMBER BEHIND"
    node.service.confirmed_age = None
    stale = client.request("GET", "/v1/kv/a?consistency=stale&max_staleness=1s")
    assert (stale.json["code"], "it is behind the others" in stale.json["detail"]) == ("too_stale", True)


def test_readiness_probe_reports_disk_full_instead_of_no_quorum(node: RestNode, client: Connection) -> None:
    node.service.disk_full_reason = "The disk of n1 is full"
    node.service.barrier_error = NoQuorum("too late")
    reply = client.request("GET", "/readyz")
    assert (reply.status, reply.json["status"]) == (503, "disk full")
    assert client.request("GET", "/readyz/serializable_read").status == 200


def test_stopping_node_is_not_ready_but_still_serves_writes(node: RestNode, client: Connection) -> None:
    node.service.stopping = True
    reply = client.request("GET", "/readyz?verbose")
    assert (reply.status, reply.json["status"]) == (503, "stopping")
    assert reply.json["checks"]["quorum"] is True
    assert client.request("PUT", "/v1/kv/k", body=b"v").status == 201


def test_readiness_probe_returns_503_when_read_barrier_raises_shutting_down(
    node: RestNode, client: Connection
) -> None:
    node.service.barrier_error = ShuttingDown("going")
    reply = client.request("GET", "/readyz")
    assert (reply.status, reply.json["code"]) == (503, "shutting_down")


@pytest.mark.parametrize("failing", ["", "linearizable_read", "data_corruption", "non_learner"])
def test_etcd_readiness_checks_can_be_queried_and_excluded_individually(
    node: RestNode, client: Connection, failing: str
) -> None:
    service = node.service
    service.status_report = {"learners": ["n1"] * (failing == "non_learner")}
    service.barrier_error = NoQuorum("there is none") if failing == "linearizable_read" else None
    service.machine.etcd.alarms = [(7, 2 if failing == "data_corruption" else 1)]
    is_ready = failing in ("", "non_learner")  # a learner serves all requests
    expected = {"/readyz": is_ready, "/livez/serializable_read?verbose": True, "/livez?exclude=x": True}
    for check in ("linearizable_read", "serializable_read", "data_corruption", "non_learner"):
        expected[f"/readyz/{check}?verbose"] = check != failing
        expected[f"/readyz?exclude={check}&exclude=unknown"] = is_ready or check == failing
    for target, passes in expected.items():
        assert client.request("GET", target).status == (200 if passes else 503), target
    assert client.request("GET", "/readyz/unknown").status == 404
