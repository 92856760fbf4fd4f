"""Tests for request admission: the REST and etcd APIs share credential checks and per-user limits."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from math import inf

import pytest

from raftkv.api.authenticator import HttpCredentials
from raftkv.errors import NoQuorum, Unauthenticated
from raftkv.replica.pending import make_replica_lag_error
from tests.support.api.accounts import ROOT_TOKEN, AccountHeaders, bearer, create_accounts
from tests.support.api.barriers import HeldBarriers
from tests.support.api.client import Connection, encode_http_request
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop

RequestParts = tuple[str, str, bytes]

PUT: RequestParts = ("PUT", "/v1/kv/k", b"v")
ETCD_PUT: RequestParts = ("POST", "/v3/kv/put", b'{"key": "aw=="}')

in_each_api = pytest.mark.parametrize("sent", [PUT, ETCD_PUT], ids=["REST", "etcd"])


@pytest.fixture
def node(loop: MemoryLoop) -> Iterator[RestNode]:
    with closing(RestNode(loop, root_token=ROOT_TOKEN)) as node:
        yield node


@pytest.fixture
def accounts(node: RestNode) -> AccountHeaders:
    return create_accounts(node)


def set_user_limits(node: RestNode, user: str, **limits: int) -> None:
    accounts = node.service.database.accounts
    node.run(accounts.put_user(user, roles=None, password_hash=None, limits=limits, deadline=inf))


@in_each_api
def test_rest_and_etcd_requests_share_per_user_rate_limit(
    node: RestNode, accounts: AccountHeaders, sent: RequestParts
) -> None:
    set_user_limits(node, "everywhere", requests_per_s=2)
    method, path, body = sent
    user = accounts.headers["everywhere"]
    with Connection(node) as client:
        assert client.request("GET", "/v1/kv/k", user).status == 404
        assert client.request(method, path, user, body).status < 300
        assert client.request("GET", "/v1/kv/k", user).json["code"] == "user_limit"


@pytest.mark.parametrize("sent", [PUT, ETCD_PUT, ("GET", "/metrics", b"")])
def test_lagging_node_returns_503_for_unknown_token(node: RestNode, sent: RequestParts) -> None:
    method, path, body = sent
    node.service.staleness = 60_000.0
    node.service.barrier_error = make_replica_lag_error(None)
    with Connection(node) as client:
        reply = client.request(method, path, bearer("unknown here"), body)

    # etcd's clients recognize a node without a quorum by etcd's own text.
    reason = b"etcdserver: request timed out" if sent is ETCD_PUT else b"can't check credentials yet"
    assert (reply.status, reason in reply.body) == (503, True)


@in_each_api
def test_newly_partitioned_node_returns_503_instead_of_401_for_unknown_token(
    node: RestNode, sent: RequestParts
) -> None:
    """The other nodes acknowledge a new token without waiting for a disconnected node."""
    method, path, body = sent
    token = bearer(f"raftkv~new~{'0' * 12}~{'a' * 43}")
    with Connection(node) as client:
        assert client.request(method, path, token, body).status == 401
    node.service.barrier_error = NoQuorum("no leader")
    with Connection(node) as client:
        assert client.request(method, path, token, body).status == 503


def test_slow_authentication_does_not_exhaust_read_barrier_deadline(
    node: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    time_left_s = []

    async def authenticate_slowly(*_: object) -> None:
        await asyncio.sleep(1.0)
        raise Unauthenticated("the password is wrong")

    async def barrier(deadline: float) -> None:
        time_left_s.append(deadline - asyncio.get_running_loop().time())

    monkeypatch.setattr(HttpCredentials, "authenticate", authenticate_slowly)
    monkeypatch.setattr(node.service, "read_barrier", barrier)
    with Connection(node) as client:
        assert client.request("GET", "/v1/status", [("Authorization", "Basic YTpi")]).status == 401
    assert min(time_left_s) > 0


@in_each_api
def test_disconnect_during_admission_does_not_leak_user_connection_slot(
    node: RestNode, accounts: AccountHeaders, monkeypatch: pytest.MonkeyPatch, sent: RequestParts
) -> None:
    set_user_limits(node, "everywhere", connections=1)
    method, path, body = sent
    user = accounts.headers["everywhere"]

    # A write is counted after the node has caught up with the accounts.
    node.service.confirmed_age = 60_000.0
    with monkeypatch.context() as patches:
        barriers = HeldBarriers(node, patches)
        with Connection(node) as client:
            client.send(encode_http_request(method, path, user, body))
            barriers.wait_for(1)
            (lost,) = node.connections
            node.loop.call(lost.transport.abort)
            node.wait(lambda: lost.transport is None)
    barriers.release(0)
    node.wait(lambda: node.is_idle)
    with Connection(node) as client:
        assert client.request("PUT", "/v1/kv/k", user, b"v").status < 300
