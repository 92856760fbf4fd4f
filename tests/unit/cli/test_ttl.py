"""Keeping, renewing and reading a key's TTL, through REST, the client and the command line."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from math import inf
from typing import Any

import pytest

from raftkv import (
    BadRequest,
    Client,
    KeyNotFound,
    NoTtl,
    Permission,
    PermissionDenied,
    Put,
    QuotaExceeded,
    Touch,
    Txn,
)
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.client import Connection
from tests.support.api.node import RestNode
from tests.support.cli.run_commands import run
from tests.support.virtual_time import MemoryLoop


@pytest.fixture
def client(node: RestNode) -> Iterator[Client]:
    with Client(node.url, learn=False) as client:
        client.put("login", "ada", ttl=10)
        node.service.time_ms = 4_000
        yield client


def test_touch_through_rest_client_and_cli(node: RestNode, client: Client) -> None:
    body = json.dumps({"then": [{"touch": {"key": "login", "ttl": "20s"}}, {"touch": {"key": "missing"}}]})
    with Connection(node) as http:
        response = http.request("POST", "/v1/txn", body=body.encode()).json
    found, missing = (result["touch"]["item"] for result in response["results"])
    assert (response["revision"], found["value"], missing) == (1, "ada", None)
    assert run(node, "txn", "-", stdin=body).output.endswith("1 touched\n  login\tada\ntouch: 0 touched\n")
    assert client.lease(found["lease"]).ttl_s == 20
    assert client.touch("login", ttl="1m") == client.get("login")
    assert client.lease(found["lease"]).ttl_s == 60
    assert client.touch("missing", ttl=5) is None
    assert run(node, "touch", "login", "--ttl", "1h").output.startswith("touched login")
    assert client.lease(found["lease"]).ttl_s == 3_600
    assert run(node, "touch", "missing").exit_code == 1


def test_touch_refuses_a_key_without_its_own_ttl(client: Client) -> None:
    client.put("permanent", "")
    with pytest.raises(NoTtl, match="'permanent' has no TTL"):
        client.touch("permanent")
    refused, touched = client.batch([Touch("permanent"), Touch("permanent", ttl=5)]).results
    assert isinstance(refused, NoTtl)
    assert touched.lease is not None


def test_keep_ttl_through_rest_client_and_cli(node: RestNode, client: Client) -> None:
    lease = client.get("login").lease
    assert client.put("login", "1", keep_ttl=True).lease == lease
    assert client.batch([Put("login", "2", keep_ttl=True)]).results[0].lease == lease
    assert run(node, "put", "login", "3", "--keep-ttl").exit_code == 0
    assert (client.get("login").text, client.lease(lease).remaining_s) == ("3", 6)
    node.service.time_ms = 10_000
    with pytest.raises(KeyNotFound, match="no key 'login'"):
        client.put("login", "4", keep_ttl=True)
    assert run(node, "put", "login", "5", "--keep-ttl").exit_code == 1
    assert client.get("login") is None


@pytest.mark.parametrize("options", [{"ttl": 5}, {"lease": 1}])
def test_keep_ttl_excludes_a_new_ttl_or_lease(client: Client, options: dict[str, Any]) -> None:
    with pytest.raises(BadRequest, match="keep_ttl"):
        client.put("login", "", keep_ttl=True, **options)
    with pytest.raises(BadRequest, match="keep_ttl"):
        client.commit(Txn(then=(Put("login", "", keep_ttl=True, **options),)))


def test_retried_touch_returns_a_value_that_was_too_large_to_store(node: RestNode, client: Client) -> None:
    client.put("login", "x" * 2_000, keep_ttl=True)
    first = client.touch("login", idempotency_key="once")
    node.service.time_ms += 1_000
    assert client.touch("login", idempotency_key="once") == first
    assert client.lease(first.lease).remaining_s == 9


def test_full_store_renews_keys_but_stores_no_values(node: RestNode, client: Client) -> None:
    client.put("permanent", "")
    quota = node.service.database.quota
    quota.limit_bytes = 1
    quota.limiting_member = "n1"
    assert client.touch("login", ttl=30).text == "ada"
    assert client.touch("missing", ttl=30) is None
    with pytest.raises(QuotaExceeded):
        client.put("login", "longer", keep_ttl=True)
    with pytest.raises(QuotaExceeded):
        client.touch("permanent", ttl=30)
    quota.limit_bytes = inf
    assert client.touch("permanent", ttl=30).lease is not None


@pytest.mark.parametrize("actions", [["read"], ["write"], ["read", "write"]])
def test_touch_needs_permission_to_read_and_to_write(command_loop: MemoryLoop, actions: list[str]) -> None:
    with (
        closing(RestNode(command_loop, root_token=ROOT_TOKEN)) as node,
        Client(node.url, token=ROOT_TOKEN, learn=False) as root,
    ):
        root.put("login", "ada", ttl=10)
        root.roles.set("app", [Permission(tuple(actions), prefix="login")])
        root.users.set("app", roles=["app"])
        with Client(node.url, token=root.tokens.create("app").token, learn=False) as client:
            if "write" in actions:
                assert client.put("login", "ben", keep_ttl=True).lease is not None
            if len(actions) == 2:
                assert client.touch("login").text == "ben"
            else:
                with pytest.raises(PermissionDenied):
                    client.touch("login")
