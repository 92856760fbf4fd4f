"""Tests for ``get_many``, ``scan`` with a limit, and ``delete_prefix`` across shards."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from raftkv import AsyncClient, Outcome, Permission, Put, RaftkvError
from raftkv.errors import PermissionDenied, TooLarge
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.groups import GroupPair
from tests.support.api.node import RestNode
from tests.support.client.account import Account
from tests.support.client.node import REALISTIC_LIMITS
from tests.support.client.stub import StubNode, StubResponse, make_problem
from tests.support.virtual_time import MemoryLoop

SHARDED_KEYS = ["s/1", "s/2", "s/3", "s/{k}1", "s/{k}2"]


@pytest.fixture
def groups(loop: MemoryLoop) -> Iterator[GroupPair]:
    with closing(GroupPair(loop, ROOT_TOKEN)) as groups:
        groups.move("g2")
        for key in ["s", *SHARDED_KEYS, "t{k}"]:
            assert groups.request(groups.home, "PUT", f"/v1/kv/{key}", b"v").status == 201
        yield groups


async def test_get_many_keeps_order_and_omits_missing_keys(client: AsyncClient) -> None:
    await client.batch([Put("a", "1"), Put(b"\xff", {"x": 1})])
    items = await client.get_many(iter([b"\xff", "missing", "a", b"a"]))
    assert list(items.items()) == [("\udcff", await client.get(b"\xff")), ("a", await client.get("a"))]
    assert await client.get_many([]) == {}
    with pytest.raises(TypeError, match="list of keys"):
        await client.get_many("ab")
    with pytest.raises(TooLarge):
        await client.get_many(["a", "k" * 5000])


@pytest.mark.slow
async def test_get_many_reads_more_than_fits_into_one_request_or_response(client: AsyncClient) -> None:
    large = {f"large/{number}": bytes([65 + number]) * (1 << 20) for number in range(10)}
    for key, value in large.items():
        await client.put(key, value)
    await client.put("last", "v")
    long_keys = [f"{number:01000}" for number in range(2_000)]
    items = await client.get_many([*large, *map(str, range(10_001)), *long_keys, "last"])
    assert {key: item.value for key, item in items.items()} == {**large, "last": b"v"}


async def test_get_many_adapts_to_node_with_small_request_limit(loop: MemoryLoop) -> None:
    limits = replace(REALISTIC_LIMITS, max_request_bytes=2_000)
    async with RestNode(loop, limits) as node, AsyncClient(node.url, learn=False) as client:
        await client.put("199", "v")
        assert list(await client.get_many(map(str, range(200)))) == ["199"]


async def test_get_many_needs_only_read_permission_but_for_every_key(account: Account) -> None:
    await account.admin.put("a/1", "v")
    await account.allow(["read"], prefix="a/")
    async with account.client() as client:
        assert list(await client.get_many(["a/1", "a/2"])) == ["a/1"]
        with pytest.raises(PermissionDenied):
            await client.get_many(["a/1", "b"])


async def test_get_many_is_retried_without_idempotency_keys() -> None:
    responses = [
        make_problem(504, "timeout", outcome="unknown"),
        StubResponse({"revision": 1, "results": [{"get": {"item": None}}]}),
    ]
    async with StubNode(responses) as node, AsyncClient(node.url, idempotent=False) as client:
        assert await client.get_many(["a"]) == {}


@pytest.mark.parametrize("limit", [0, 1, 2, 3, 4, 9, None])
async def test_scan_stops_at_limit(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, limit: int | None
) -> None:
    monkeypatch.setattr("raftkv.client.reads.KEYS_PER_PAGE", 2)
    monkeypatch.setattr("raftkv.client.reads._KEYS_PER_LATER_PAGE", 2)
    await client.batch(Put(key, "v") for key in "abcdef")
    assert [item.key async for item in client.scan(after="a", limit=limit)] == list("bcdef")[:limit]
    with pytest.raises(ValueError, match="negative"):
        await anext(client.scan(limit=-1))


@pytest.mark.slow
def test_keys_of_all_groups_are_read_and_deleted(
    groups: GroupPair, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.client.requests.DELETE_PAGE_SIZE", 2)

    async def check() -> None:
        async with AsyncClient(groups.other.url, token=ROOT_TOKEN, learn=False) as client:
            assert list(await client.get_many([*SHARDED_KEYS, "s/{k}3"])) == SHARDED_KEYS
            pages: list[int] = []
            assert (await client.delete_prefix("s/", on_page=pages.append)).deleted == 5
            assert pages == [2, 2, 1]
            assert [item.key async for item in client.scan()] == ["s", "t{k}"]
            assert (await client.delete_prefix("s/")).deleted == 0
            assert (await client.delete_prefix("", all_keys=True)).deleted == 2

    loop.run(check())


@pytest.mark.slow
@pytest.mark.parametrize(
    "permissions",
    [
        [Permission(("write",), prefix="s/")],
        [Permission(("read",), prefix="s/"), Permission(("write",), prefix="s/1")],
    ],
)
def test_nothing_is_deleted_across_shards_without_both_permissions_for_whole_prefix(
    groups: GroupPair, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch, permissions: list[Permission]
) -> None:
    monkeypatch.setattr("raftkv.client.requests.DELETE_PAGE_SIZE", 1)

    async def check() -> None:
        async with AsyncClient(groups.home.url, token=ROOT_TOKEN, learn=False) as admin:
            await admin.roles.set("shop", permissions)
            await admin.users.set("shop", roles=["shop"])
            token = (await admin.tokens.create("shop")).token
            async with AsyncClient(groups.home.url, token=token, learn=False) as client:
                with pytest.raises(PermissionDenied) as caught:
                    await client.delete_prefix("s/")
            assert caught.value.outcome is Outcome.NOT_APPLIED
            assert [item.key async for item in admin.scan("s/")] == SHARDED_KEYS

    loop.run(check())


def _listing(*keys: str) -> StubResponse:
    items = [{"key": key, "create_revision": 1, "mod_revision": 1, "version": 1} for key in keys]
    return StubResponse({"items": items, "cursor": None, "revision": 6, "count": len(keys)})


def _batch(*results: object) -> StubResponse:
    return StubResponse({"revision": 7, "results": list(results) or None})


UNTIL_FIRST_BATCH = [_listing("k1", "k2"), make_problem(400, "cross_shard"), _listing("k1", "k2")]
DELETED, WAS_GONE = {"delete": {"deleted": 1}}, {"delete": {"deleted": 0}}
DENIED = make_problem(403, "permission_denied")


@pytest.mark.parametrize(
    "responses",
    [
        [_batch(), _batch(WAS_GONE, WAS_GONE)],
        [_batch(DELETED, {"error": {"code": "too_costly"}}), _batch(DELETED)],
    ],
)
async def test_deletes_without_result_are_sent_again(responses: list[StubResponse]) -> None:
    async with StubNode([*UNTIL_FIRST_BATCH, *responses]) as node, AsyncClient(node.url) as client:
        assert (await client.delete_prefix("k")).deleted == 2


@pytest.mark.parametrize(
    ("responses", "outcome"),
    [
        ([DENIED], Outcome.NOT_APPLIED),
        ([_batch(), DENIED], Outcome.UNKNOWN),
        ([_batch(DELETED, {"error": {"code": "bad_request"}})], Outcome.UNKNOWN),
        ([make_problem(504, "not_replicated", outcome="applied")], Outcome.UNKNOWN),
    ],
)
async def test_outcome_describes_whole_deletion_across_shards(
    responses: list[StubResponse], outcome: Outcome
) -> None:
    async with StubNode([*UNTIL_FIRST_BATCH, *responses]) as node, AsyncClient(node.url) as client:
        with pytest.raises(RaftkvError) as caught:
            await client.delete_prefix("k")
    assert caught.value.outcome is outcome
