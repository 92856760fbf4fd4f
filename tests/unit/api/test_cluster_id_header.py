"""Tests for the ``Raftkv-Cluster`` header in responses, and for rejecting requests for another cluster."""

import pytest

from tests.support.api.client import Connection
from tests.support.api.node import OWNER, RestNode
from tests.support.api.watch_stream import RawWatchStream

LOCAL_CLUSTER_HEADER = ("Raftkv-Cluster", OWNER.cluster_id)
PREVIOUS_CLUSTER_HEADER = ("Raftkv-Cluster", "fedcba9876543210")


@pytest.mark.parametrize(
    "target",
    ["/v1/kv/a", "/v1/kv/a?format=json", "/v1/kv", "/v1/nothing", "/livez", "/metrics", "/openapi.json"],
)
def test_success_and_error_responses_include_cluster_id_header(client: Connection, target: str) -> None:
    for method in ("GET", "HEAD", "POST"):
        assert client.request(method, target).headers["raftkv-cluster"] == OWNER.cluster_id


def test_watch_and_snapshot_streams_include_cluster_id_header(node: RestNode) -> None:
    stream = RawWatchStream(node, "?prefix=")
    assert stream.headers["raftkv-cluster"] == OWNER.cluster_id
    stream.close()
    with Connection(node) as download:
        download.send(b"GET /v1/snapshot HTTP/1.0\r\n\r\n")
        assert b"Raftkv-Cluster: " + OWNER.cluster_id.encode() in b"".join(download.read_lines())


def test_request_with_matching_cluster_id_is_served(node: RestNode, client: Connection) -> None:
    for _ in range(3):
        assert client.request("PUT", "/v1/kv/a", [LOCAL_CLUSTER_HEADER], b"1").status in (200, 201)
        assert client.request("GET", "/v1/kv/a", [LOCAL_CLUSTER_HEADER]).body == b"1"
    assert len(node.service.commands) == 3


@pytest.mark.parametrize(
    ("method", "target"),
    [("PUT", "/v1/kv/a"), ("GET", "/v1/kv/a"), ("PUT", "/v1/kv/a?ttl=1m"), ("GET", "/v1/watch?prefix=")],
)
def test_request_for_another_cluster_is_rejected_with_421(
    node: RestNode, client: Connection, method: str, target: str
) -> None:
    for _ in range(3):
        client.request("PUT" if method == "PUT" else "GET", "/v1/kv/b", [LOCAL_CLUSTER_HEADER], b"1")
        command_count = len(node.service.commands)
        reply = client.request(method, target, [PREVIOUS_CLUSTER_HEADER], b"1" if method == "PUT" else None)
        assert (reply.status, reply.json["code"], reply.json["outcome"]) == (
            421,
            "wrong_cluster",
            "not_applied",
        )
        assert reply.json["cluster_id"] == OWNER.cluster_id
        assert reply.json["previous_cluster_ids"] == ["fedcba9876543210"]
        assert len(node.service.commands) == command_count


def test_unknown_cluster_id_gets_no_quorum_until_node_has_caught_up(
    node: RestNode, client: Connection
) -> None:
    """At startup, the group table may not be applied yet. Cluster IDs from before a restore are known."""
    unknown = ("Raftkv-Cluster", "1111111111111111")
    node.service.staleness = None
    assert client.request("PUT", "/v1/kv/a", [unknown], b"1").json["code"] == "no_quorum"
    assert client.request("PUT", "/v1/kv/a", [PREVIOUS_CLUSTER_HEADER], b"1").json["code"] == "wrong_cluster"
    node.service.staleness = 0.0
    assert client.request("PUT", "/v1/kv/a", [unknown], b"1").json["code"] == "wrong_cluster"
    assert not node.service.commands
