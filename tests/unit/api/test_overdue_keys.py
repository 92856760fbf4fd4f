"""Tests that reads find no overdue key while the sweep is behind, and what reads say about a key's TTL."""

import asyncio
import json
from base64 import b64encode
from collections.abc import AsyncIterator
from math import inf
from typing import Any

import aiohttp
import pytest

from raftkv import AsyncClient, BadRequest, Delete, Get, NoQuorum, OutOfBounds, Put, Touch, Txn
from raftkv.errors import Outcome, TimedOut
from raftkv.state_machine.commands import operations
from raftkv.state_machine.commands.base import KeySpan
from raftkv.state_machine.commands.commands import BatchCommand, Tick, encode
from tests.support.api.node import RestNode
from tests.support.server.in_memory import nodes_in_memory  # noqa: F401
from tests.support.virtual_time import MemoryLoop

OVERDUE_KEYS = 2_500
LAST_KEY = f"k/{OVERDUE_KEYS - 1:04}"


@pytest.fixture
async def node(loop: MemoryLoop) -> AsyncIterator[RestNode]:
    async with RestNode(loop) as node:
        yield node


@pytest.fixture
async def client(node: RestNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.url, timeout=1) as client:
        yield client


@pytest.fixture
async def behind(node: RestNode) -> RestNode:
    """A node with many overdue keys under ``k/``, and one live key after them."""
    service = node.service
    service.machine.work_limit = 1_000_000
    puts = [operations.Put(b"k/%04d" % number, b"secret", ttl_ms=100) for number in range(OVERDUE_KEYS)]
    await service.propose(encode(BatchCommand([*puts, operations.Put(b"k/live", b"", ttl_ms=60_000)])))
    service.time_ms += 100
    await service.propose(encode(Tick()))
    service.commands.clear()
    return node


async def call(node: RestNode, method: str, path: str, body: Any = None) -> tuple[int, str]:
    async with (
        aiohttp.ClientSession() as session,
        session.request(method, node.url + path, json=body) as reply,
    ):
        return reply.status, await reply.text()


@pytest.mark.mostly_slow
@pytest.mark.parametrize("consistency", ["linearizable", "lease"])
async def test_get_has_only_its_own_key_deleted(
    behind: RestNode, client: AsyncClient, consistency: Any
) -> None:
    revision = behind.store.revision
    assert await client.get("k/live", consistency=consistency) is not None
    assert await client.get(LAST_KEY, consistency="stale") is not None
    assert await client.get(LAST_KEY, revision=revision) is not None
    assert not behind.service.commands
    assert await client.get(LAST_KEY, consistency=consistency) is None
    assert len(behind.service.commands) == 1
    assert behind.service.machine.may_have_overdue_keys


@pytest.mark.slow
async def test_no_page_of_a_listing_has_an_overdue_key(behind: RestNode, client: AsyncClient) -> None:
    assert not (await client.page(prefix="other/")).items
    assert not behind.service.commands
    first = await client.page(prefix="k/", limit=1, reverse=True)
    assert ([item.key for item in first.items], first.cursor) == (["k/live"], None)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/batch", {"ops": [{"get": {"key": LAST_KEY}}]}),
        ("/v1/batch", {"ops": [{"txn": {"then": [{"get": {"prefix": "k/249"}}]}}]}),
        ("/v1/txn", {"then": [{"get": {"key": LAST_KEY}}]}),
    ],
)
async def test_read_only_request_finds_no_overdue_key(behind: RestNode, path: str, body: Any) -> None:
    status, text = await call(behind, "POST", path, body)
    assert (status, "secret" in text) == (200, False)


async def test_read_in_a_batch_does_not_wait_for_overdue_keys_beyond_its_limit(behind: RestNode) -> None:
    await behind.service.propose(encode(operations.Put(b"k/more", b"")))
    behind.service.commands.clear()
    read = {"get": {"prefix": "k/", "reverse": True, "limit": 1}}
    status, text = await call(behind, "POST", "/v1/batch", {"ops": [read]})
    assert (status, "k/more" in text, behind.service.commands) == (200, True, [])


@pytest.mark.slow
async def test_search_of_a_large_range_ends_at_the_deadline(behind: RestNode) -> None:
    puts = [operations.Put(b"docs/%d" % number, b"", ttl_ms=60_000) for number in range(1_500)]
    await behind.service.propose(encode(BatchCommand(puts)))
    database, spans = behind.service.database, [KeySpan(b"docs/", b"docs0")]
    with pytest.raises(TimedOut):
        await database.expire_overdue_keys(spans, deadline=0)
    await database.expire_overdue_keys(spans, deadline=inf)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("is_serializable", [False, True])
@pytest.mark.parametrize("is_txn", [False, True])
async def test_only_serializable_etcd_read_finds_an_overdue_key(
    behind: RestNode, is_txn: bool, is_serializable: bool
) -> None:
    query = {"key": b64encode(LAST_KEY.encode()).decode(), "serializable": is_serializable}
    path, body = ("txn", {"success": [{"request_range": query}]}) if is_txn else ("range", query)
    status, text = await call(behind, "POST", f"/v3/kv/{path}", body)
    assert (status, b64encode(b"secret").decode() in text) == (200, is_serializable)


async def test_lease_of_an_overdue_key_is_gone(behind: RestNode) -> None:
    for key, status in (LAST_KEY, 404), ("k/live", 200):
        lease = behind.store.get(key.encode()).lease
        assert (await call(behind, "GET", f"/v1/leases/{lease}"))[0] == status


async def test_listing_of_leases_skips_overdue_keys(behind: RestNode) -> None:
    live_lease = behind.store.get(b"k/live").lease
    status, text = await call(behind, "GET", "/v1/leases?limit=1")
    page = json.loads(text)
    assert (status, [each["lease"] for each in page["leases"]], page["after"]) == (200, [live_lease], None)
    with pytest.raises(TimedOut):
        await behind.service.database.list_leases(0, 1, deadline=0)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("kind", ["locks", "elections"])
@pytest.mark.parametrize("suffix", ["?", "?name=job&", "/job?"])
async def test_lock_ends_with_the_key_ttl_that_holds_it(behind: RestNode, kind: str, suffix: str) -> None:
    service = behind.service
    await service.propose(encode(operations.Put(b"session", b"", ttl_ms=500)))
    holder = {"lease": behind.store.get(b"session").lease, "value": "secret"}
    assert (await call(behind, "POST", f"/v1/{kind}/job", holder))[0] == 200
    path = f"/v1/{kind}{suffix}"
    assert "secret" in (await call(behind, "GET", path))[1]
    service.time_ms += 500
    await service.propose(encode(Tick()))
    assert "secret" in (await call(behind, "GET", f"{path}consistency=stale"))[1]
    status, text = await call(behind, "GET", path)
    assert (status, "secret" in text) == (200, False)


async def test_read_that_cannot_delete_a_key_fails_as_a_read(behind: RestNode) -> None:
    behind.service.propose_error = NoQuorum("the write may be applied", outcome=Outcome.UNKNOWN)
    status, text = await call(behind, "GET", f"/v1/kv/{LAST_KEY}")
    assert (status, "not_applied" in text, "still being deleted" in text) == (503, True, True)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize(
    ("later", "remaining_s"),
    [
        (Delete("token"), None),
        (Put("token", "used", ttl=5), None),
        (Put("token", "used"), None),
        (Touch("token", ttl=5), None),
        (Txn(then=(Touch("token"),)), None),
        (Put("token", "used", keep_ttl=True), 500),
        (Touch("other"), 500),
    ],
    ids=repr,
)
async def test_get_reports_the_time_that_the_key_had_or_none(
    node: RestNode, client: AsyncClient, later: Any, remaining_s: float | None, is_batch: bool
) -> None:
    for key in "token", "other":
        await client.put(key, "valid", ttl=600)
    node.service.time_ms += 100_000
    steps = (Get("token"), later, Get("token"))
    before, _, after = (await (client.batch(steps) if is_batch else client.commit(Txn(then=steps)))).results
    current = await client.get("token")
    assert before.remaining_s == remaining_s
    assert (after and after.remaining_s) == (current and current.remaining_s)


async def test_increment_gives_its_ttl_only_to_a_new_or_permanent_counter(
    node: RestNode, client: AsyncClient
) -> None:
    await client.put("permanent", "0")
    await client.put("running", "0", ttl=100)
    await client.put("leased", "0", lease=(await client.grant(200)).lease)
    for key, remaining_s in ("new", 5), ("permanent", 5), ("running", 100), ("leased", 200):
        await client.increment(key, max=3, ttl=5)
        assert (await client.get(key)).remaining_s == remaining_s
    await client.increment("no ttl")
    await client.increment("no ttl")
    assert (await client.get("no ttl")).lease is None


async def test_refusal_says_if_a_full_counter_will_never_start_over(client: AsyncClient) -> None:
    await client.put("permanent", "3")
    await client.put("running", "3", ttl=100)
    for key in "permanent", "running":
        with pytest.raises(OutOfBounds) as caught:
            await client.increment(key, max=3, ttl=5)
        assert ("has no TTL" in str(caught.value)) == (key == "permanent")


@pytest.mark.parametrize("fields", [{"remaining": "5s"}, {"remaining": "6s", "ttl": "5s"}])
async def test_remaining_must_be_a_part_of_the_ttl(node: RestNode, fields: dict[str, str]) -> None:
    status, text = await call(
        node, "POST", "/v1/txn", {"then": [{"put": {"key": "k", "value": "", **fields}}]}
    )
    assert (status, "remaining" in text, node.store.get(b"k")) == (BadRequest.status, True, None)


async def test_long_poll_never_reports_an_overdue_key_as_unchanged(behind: RestNode) -> None:
    path = f"/v1/kv/{LAST_KEY}?since={behind.store.revision}&wait=0s"
    assert (await call(behind, "GET", f"{path}&consistency=stale"))[0] == 304
    assert (await call(behind, "GET", path))[0] == 404


async def test_long_poll_for_the_end_of_a_ttl_does_not_wait_for_the_sweep(behind: RestNode) -> None:
    """This is how a rate limiter waits for its next window."""
    service = behind.service
    await service.propose(encode(operations.Put(b"window", b"", ttl_ms=500)))
    service.commands.clear()
    path = f"/v1/kv/window?since={behind.store.revision}&wait=60s"
    poll = asyncio.create_task(call(behind, "GET", path))
    # Cluster time stands still, so the key outlasts the node's first checks.
    await asyncio.sleep(2)
    assert not poll.done()
    assert not service.commands
    service.time_ms += 500
    await service.propose(encode(Tick()))
    assert (await asyncio.wait_for(poll, 5))[0] == 404
    assert service.machine.may_have_overdue_keys
