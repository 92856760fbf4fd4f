"""Each response names its cluster, and requests for another cluster are rejected."""

from __future__ import annotations

import pytest

from tests.support.api.client import Connection
from tests.support.api.node import OWNER, RestNode
from tests.support.api.stream import Stream

MINE = ("Raftkv-Cluster", OWNER.cluster_id)
OTHER = ("Raftkv-Cluster", "fedcba9876543210")


@pytest.mark.parametrize(
    "target",
    ["/v1/kv/a", "/v1/kv/a?format=json", "/v1/kv", "/v1/nothing", "/livez", "/metrics", "/openapi.json"],
)
def test_every_answer_names_the_cluster(client: Connection, target: str) -> None:
    for method in ("GET", "HEAD", "POST"):
        assert client.request(method, target).headers["raftkv-cluster"] == OWNER.cluster_id


def test_streams_name_the_cluster_too(node: RestNode) -> None:
    stream = Stream(node, "?prefix=")
    assert stream.headers["raftkv-cluster"] == OWNER.cluster_id
    stream.close()
    with Connection(node) as download:
        download.send(b"GET /v1/snapshot HTTP/1.0\r\n\r\n")
        assert b"Raftkv-Cluster: " + OWNER.cluster_id.encode() in b"".join(download.lines())


def test_a_request_for_this_cluster_is_a_request_like_others(node: RestNode, client: Connection) -> None:
    for _ in range(3):  # parsed, and known again
        assert client.request("PUT", "/v1/kv/a", [MINE], b"1").status in (200, 201)
        assert client.request("GET", "/v1/kv/a", [MINE]).body == b"1"
    assert len(node.service.commands) == 3


@pytest.mark.parametrize(
    ("method", "target"),
    [("PUT", "/v1/kv/a"), ("GET", "/v1/kv/a"), ("PUT", "/v1/kv/a?ttl=1m"), ("GET", "/v1/watch?prefix=")],
)
def test_a_request_for_another_cluster_is_refused(
    node: RestNode, client: Connection, method: str, target: str
) -> None:
    for _ in range(3):
        client.request("PUT" if method == "PUT" else "GET", "/v1/kv/b", [MINE], b"1")
        known = len(node.service.commands)
        reply = client.request(method, target, [OTHER], b"1" if method == "PUT" else None)
        assert (reply.status, reply.json["code"], reply.json["outcome"]) == (
            421,
            "wrong_cluster",
            "not_applied",
        )
        assert reply.json["cluster_id"] == OWNER.cluster_id
        assert reply.json["previous_cluster_ids"] == ["fedcba9876543210"]
        assert len(node.service.commands) == known


def test_a_node_that_has_just_started_calls_no_cluster_wrong(node: RestNode, client: Connection) -> None:
    """Its table of groups may still be in the log. A cluster that it was restored from is known, though."""
    unknown = ("Raftkv-Cluster", "1111111111111111")
    node.service.staleness = None
    assert client.request("PUT", "/v1/kv/a", [unknown], b"1").json["code"] == "no_quorum"
    assert client.request("PUT", "/v1/kv/a", [OTHER], b"1").json["code"] == "wrong_cluster"
    node.service.staleness = 0.0
    assert client.request("PUT", "/v1/kv/a", [unknown], b"1").json["code"] == "wrong_cluster"
    assert not node.service.commands
