"""Tests for ``OPTIONS``: readiness for load balancers at ``/``, and the allowed methods elsewhere."""

import pytest

from raftkv.errors import NoQuorum
from tests.support.api.client import Connection
from tests.support.api.node import RestNode


@pytest.mark.parametrize("target", ["/", "*"])
def test_options_on_root_or_asterisk_reports_readiness(
    node: RestNode, client: Connection, target: str
) -> None:
    """HAProxy's ``option httpchk`` sends this request, with HTTP/1.0 and no Host header."""
    plain = f"OPTIONS {target} HTTP/1.0\r\n\r\n".encode()
    for error, status in ((None, 200), (NoQuorum("no leader"), 503)):
        node.service.barrier_error = error
        assert client.request("OPTIONS", target).status == client.request("GET", "/readyz").status == status
        with Connection(node) as balancer:
            balancer.send(plain)
            assert balancer.read_response().status == status
    node.service.barrier_error = None
    node.service.stopping = True
    assert client.request("OPTIONS", target).status == 503


@pytest.mark.parametrize(
    ("target", "allow"),
    [
        ("/v1/kv/a", {"GET", "HEAD", "PUT", "DELETE", "OPTIONS"}),
        ("/v1/txn", {"POST", "OPTIONS"}),
        ("/v1/leases/7", {"GET", "HEAD", "DELETE", "OPTIONS"}),
        ("/v1/cluster/members/n2/promote", {"POST", "OPTIONS"}),
        ("/readyz", {"GET", "HEAD", "OPTIONS"}),
    ],
)
def test_options_lists_allowed_methods_of_path(client: Connection, target: str, allow: set[str]) -> None:
    reply = client.request("OPTIONS", target)
    assert (reply.status, reply.body, set(reply.headers["allow"].split(", "))) == (200, b"", allow)


def test_options_on_unknown_path_returns_404(client: Connection) -> None:
    assert client.request("OPTIONS", "/nowhere").status == 404
