"""Tests for credentials that haven't been replicated to a group yet.

A group rejects credentials only if it has the home cluster's latest accounts.
"""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from math import inf

import pytest

from raftkv.errors import NoQuorum
from tests.support.api.accounts import PASSWORD, PASSWORD_HASH, ROOT_TOKEN, basic, bearer, create_accounts
from tests.support.api.groups import GroupPair
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop

Headers = list[tuple[str, str]]

UNKNOWN_TOKEN = bearer(f"raftkv~reader~{'0' * 12}~{'A' * 43}")
STATUS = "/v1/status"
READ = "/v1/kv/k"


@pytest.fixture
def groups(loop: MemoryLoop) -> Iterator[GroupPair]:
    """Only ``settle`` copies the accounts from the home cluster to the other group."""
    with closing(GroupPair(loop, ROOT_TOKEN)) as groups:
        create_accounts(groups.home)
        groups.move("g2")
        yield groups


def new_token(home: RestNode) -> Headers:
    accounts = home.service.database.accounts
    _, token = home.run(accounts.create_token("reader", ttl_s=None, description="", deadline=inf))
    return bearer(token)


def new_user(home: RestNode) -> Headers:
    accounts = home.service.database.accounts
    home.run(accounts.put_user("new", roles=["reader"], password_hash=PASSWORD_HASH, deadline=inf))
    return basic("new", PASSWORD)


def record_version_queries(groups: GroupPair, monkeypatch: pytest.MonkeyPatch, delay_s: float) -> list[float]:
    """Delay the home cluster's responses to account version queries, and return the query times."""
    handler = groups.home.service.database.shard_admin.rpc_handler
    times_s = []
    original = handler.call

    async def call(method: str, *arguments: object, deadline: float) -> object:
        result = await original(method, *arguments, deadline=deadline)
        if method == "accounts_version":
            times_s.append(asyncio.get_running_loop().time())
            await asyncio.sleep(delay_s)
        return result

    monkeypatch.setattr(handler, "call", call)
    return times_s


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["token", "user"])
def test_new_credentials_get_503_until_accounts_are_replicated(groups: GroupPair, kind: str) -> None:
    groups.headers = new_token(groups.home) if kind == "token" else new_user(groups.home)
    for node, path in ((groups.other, READ), (groups.other, STATUS), (groups.home, READ)):
        reply = groups.request(node, "GET", path)
        assert (reply.status, reply.json["code"], reply.json["outcome"]) == (503, "no_quorum", "not_applied")

    waiting = groups.send(groups.other, "GET", READ)
    groups.other.run(asyncio.sleep(1))
    groups.settle()
    assert waiting.read_response().json["code"] == "key_not_found"


@pytest.mark.slow
def test_unknown_credentials_get_401_if_home_cluster_has_quorum_and_503_otherwise(groups: GroupPair) -> None:
    def statuses(*credentials: Headers) -> list[int]:
        results = []
        for groups.headers in credentials:
            results += [groups.request(node, "GET", STATUS).status for node in (groups.home, groups.other)]
        return results

    known = new_token(groups.home)
    groups.settle()
    unknown = (UNKNOWN_TOKEN, basic("reader", "wrong"), basic("nobody", PASSWORD))
    assert set(statuses(*unknown)) == {401}

    groups.home.service.barrier_error = NoQuorum("no leader")
    assert set(statuses(*unknown)) == {503}

    # A node that gets 401 for one root token tries its others.
    assert set(statuses([], bearer("the-root-token-of-another-group"))) == {401}
    groups.headers = known
    assert groups.request(groups.other, "GET", READ).json["code"] == "key_not_found"


def test_token_created_during_pending_accounts_version_query_gets_503_instead_of_401(
    groups: GroupPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    query_times_s = record_version_queries(groups, monkeypatch, delay_s=3)
    groups.headers = UNKNOWN_TOKEN
    guess = groups.send(groups.other, "GET", READ)
    groups.home.wait(lambda: len(query_times_s) == 1)
    groups.headers = new_token(groups.home)
    valid = groups.send(groups.other, "GET", READ)
    assert (guess.read_response().status, valid.read_response().status) == (401, 503)


@pytest.mark.slow
def test_accounts_version_queries_caused_by_unknown_tokens_are_coalesced_and_rate_limited(
    groups: GroupPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    query_times_s = record_version_queries(groups, monkeypatch, delay_s=0)
    groups.headers = UNKNOWN_TOKEN
    concurrent = [groups.send(groups.other, "GET", READ) for _ in range(10)]
    assert {connection.read_response().status for connection in concurrent} == {401}
    assert len(query_times_s) <= 2

    query_times_s.clear()
    assert {groups.request(groups.other, "GET", READ).status for _ in range(21)} == {401}
    assert query_times_s[-1] - query_times_s[0] > 0.99


def test_wait_for_account_replication_ends_with_503_before_request_timeout(groups: GroupPair) -> None:
    new_token(groups.home)
    groups.headers = UNKNOWN_TOKEN
    waiting = groups.send(groups.other, "GET", f"{READ}?timeout=20s")
    groups.other.run(asyncio.sleep(11))
    groups.settle()
    assert waiting.read_response().status == 503


def test_wrong_password_counts_once_toward_login_rate_limit(groups: GroupPair) -> None:
    groups.headers = basic("reader", "wrong")
    assert [groups.request(groups.other, "GET", READ).status for _ in range(11)] == [401] * 10 + [429]


def test_removed_group_returns_not_in_store_for_new_token(groups: GroupPair) -> None:
    assert groups.request(groups.home, "DELETE", "/v1/groups/g2").status == 200
    groups.settle()
    groups.headers = new_token(groups.home)
    assert groups.request(groups.other, "GET", STATUS).json["code"] == "not_in_store"
