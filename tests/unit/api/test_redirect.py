"""Tests for redirecting requests to the leader with ``?redirect=true``."""

import pytest

from tests.support.api.client import Connection
from tests.support.api.node import N1, RestNode


@pytest.mark.parametrize(
    ("asked", "rest"),
    [
        ("/v1/kv/a%2Fb?redirect=true", "/v1/kv/a%2Fb"),
        ("/v1/kv/a?consistency=lease&redirect=1&timeout=1s", "/v1/kv/a?consistency=lease&timeout=1s"),
        ("/v1/kv?prefix=%FF+x&redirect", "/v1/kv?prefix=%FF+x"),
        ("/v1/locks/l?redirect=true", "/v1/locks/l"),
    ],
)
def test_follower_redirects_to_leader_and_strips_redirect_parameter_from_location(
    client: Connection, asked: str, rest: str
) -> None:
    reply = client.request("GET", asked)
    assert (reply.status, reply.headers["location"]) == (307, f"http://n2:8001{rest}")
    assert (reply.headers["raftkv-node"], reply.headers["raftkv-leader"]) == ("n1", "n2")


def test_redirected_write_is_not_applied_and_connection_stays_open(
    node: RestNode, client: Connection
) -> None:
    assert client.request("PUT", "/v1/kv/a?redirect=true", body=b"v").status == 307
    assert client.request("GET", "/v1/kv/a").status == 404
    assert node.service.commands == []


def test_request_is_served_on_leader_or_when_redirect_is_false(node: RestNode, client: Connection) -> None:
    assert client.request("PUT", "/v1/kv/a?redirect=false&if_absent=true", body=b"v").status == 201
    node.service.leader = N1
    assert client.request("PUT", "/v1/kv/a?redirect=true", body=b"w").status == 200
    assert client.request("GET", "/v1/kv/a?redirect=true&format=json").json["value"] == "w"


def test_redirect_without_leader_returns_503_with_retry_after(node: RestNode, client: Connection) -> None:
    node.service.leader = None
    reply = client.request("PUT", "/v1/kv/a?redirect=true", body=b"v")
    assert (reply.status, reply.json["code"], reply.json["outcome"]) == (503, "no_quorum", "not_applied")
    assert reply.headers["retry-after"] == "1"


def test_invalid_duplicate_or_unsupported_redirect_parameter_is_rejected(client: Connection) -> None:
    for target in ("/v1/kv/a?redirect=yes", "/v1/kv/a?redirect=1&redirect=1", "/readyz?redirect=true"):
        assert client.request("GET", target).status == 400
