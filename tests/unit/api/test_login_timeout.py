"""Tests for timeouts of requests that wait for accounts to catch up, or for password hashing."""

import asyncio

import pytest

from raftkv.errors import NoQuorum
from tests.support.api.accounts import ROOT_TOKEN, create_accounts
from tests.support.api.client import Connection
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop


@pytest.mark.parametrize("root_token", [None, ROOT_TOKEN])
def test_just_started_node_without_quorum_returns_503_within_request_timeout(
    loop: MemoryLoop, root_token: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the client times out before it learns the reason."""
    node = RestNode(loop, root_token=root_token)
    reader = create_accounts(node).headers["reader"]
    accounts = node.service.database.accounts
    node.service.staleness = None
    accounts._is_initial_catch_up_done = False
    accounts.allows_anonymous = False
    allowed_s = []

    async def barrier(deadline: float, *, by_lease: bool = False) -> None:
        allowed_s.append(deadline - asyncio.get_running_loop().time())
        raise NoQuorum("no quorum")

    monkeypatch.setattr(node.service, "read_barrier", barrier)
    with Connection(node) as client:
        reply = client.request("GET", "/v1/kv/k?timeout=2s&consistency=stale", reader)
    node.close()
    assert max(allowed_s) <= 2
    assert (reply.status, "This node has just started" in reply.json["detail"]) == (503, True)


@pytest.mark.slow
def test_password_hashing_timeout_gets_504_naming_hashing_as_cause(loop: MemoryLoop, node: RestNode) -> None:
    loop.executor_call_s = 0.05
    with Connection(node) as client:
        headers = [("Content-Type", "application/json")]
        reply = client.request(
            "PUT", "/v1/users/u?timeout=1ms", headers, b'{"password": "long enough, surely"}'
        )
    assert (reply.status, reply.json["outcome"]) == (504, "not_applied")
    assert "hashing the password" in reply.json["detail"]
