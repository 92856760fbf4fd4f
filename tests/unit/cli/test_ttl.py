"""Keeping, renewing and reading a key's TTL, through REST, the client and the command line."""

import json
from collections.abc import Iterator
from contextlib import closing
from math import inf
from typing import Any

import pytest

from raftkv import (
    BadRequest,
    Client,
    Get,
    GetRange,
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
from tests.support.api.groups import GroupPair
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


# -- the remaining time --------------------------------------------------------------------------------------


def test_reads_of_the_present_have_the_remaining_time(client: Client) -> None:
    item = client.get("login")
    assert (item.remaining_s, item.ttl_s) == (6, 10)
    for results in (
        client.batch([Get("login"), GetRange("log")]).results,
        client.commit(Txn(then=(Get("login"), GetRange("log")))).results,
    ):
        assert [results[0].remaining_s, results[1].items[0].remaining_s] == [6, 6]
    touched = client.touch("login")
    assert (touched.remaining_s, touched, hash(touched)) == (10, item, hash(item))
    client.put("granted", "", lease=client.grant(7).lease)
    client.put("permanent", "")
    expiries = [(item.remaining_s, item.ttl_s) for item in client.scan()]
    assert expiries == [(7, None), (10, 10), (None, None)]
    assert "remaining_ms" not in client.page().document["items"][-1]


def test_views_watches_and_reads_of_the_past_have_no_remaining_time(client: Client) -> None:
    revision = client.put("other", "", ttl=10).revision
    first_page = client.page(limit=1, revision=revision)
    items = [client.get("login", revision=revision), *first_page.items]
    items += client.page(cursor=first_page.cursor).items
    with client.view("log") as view, client.watch(prefix="log", from_revision=1) as watch:
        items += [view["login"], next(watch).item]
    assert [(item.remaining_s, item.ttl_s) for item in items] == [(None, None)] * 5


def test_later_pages_have_the_keys_current_remaining_time(client: Client) -> None:
    for key in ("m-deleted", "n-rewritten", "o-permanent", "p-unchanged"):
        client.put(key, "", ttl=10)
    cursor = client.page(limit=1).cursor
    client.delete("m-deleted")
    client.put("n-rewritten", "", ttl=30)
    client.put("o-permanent", "")
    assert [item.remaining_s for item in client.page(cursor=cursor).items] == [0, 30, None, 10]


def test_no_cache_keeps_an_outdated_remaining_time(node: RestNode, client: Client) -> None:
    client.put("permanent", "")
    with Connection(node) as http:

        def revalidate(target: str) -> Any:
            etag = http.request("GET", target).headers["etag"]
            node.service.time_ms += 1_000
            return http.request("GET", target, [("If-None-Match", etag)])

        raw = revalidate("/v1/kv/login")
        assert (raw.status, raw.headers["raftkv-remaining-ms"]) == (304, "5000")
        envelope = revalidate("/v1/kv/login?format=json")
        assert (envelope.json["remaining_ms"], envelope.headers["cache-control"]) == (4_000, "no-store")
        assert revalidate("/v1/kv/permanent?format=json").status == 304
        assert revalidate("/v1/kv/login?format=json&revision=1").status == 304
        assert http.request("GET", "/v1/kv/login?format=json", [("If-Match", '"9"')]).status == 412
        assert http.request("PUT", "/v1/kv/login", [("If-Match", envelope.headers["etag"])]).status == 200


def test_ttl_moves_with_its_shard_and_is_reported_by_any_group(command_loop: MemoryLoop) -> None:
    with closing(GroupPair(command_loop)) as groups, Client(groups.home.url, learn=False) as client:
        client.put("a", "", ttl=5)
        client.put("k", "", ttl=5)
        client.touch("k", ttl=20)
        groups.move("g2")
        groups.other.service.time_ms += 2_000
        client.put("k", "new", keep_ttl=True)
        assert groups.other.store.get(b"k").value == b"new"
        assert client.get("k").remaining_s == 18
        assert [(item.remaining_s, item.ttl_s) for item in client.scan()] == [(5, 5), (18, 20)]
        results = client.batch([Get("k"), Touch("a", 6), Txn(then=(Touch("k"),)), Touch("k")]).results
        assert [item.remaining_s for item in (results[1], *results[2].results, results[3])] == [6, 20, 20]
