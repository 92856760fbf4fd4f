"""Tests that ``transact`` keeps its guarantees while it saves quorums, checks and conditions."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from raftkv import (
    AsyncClient,
    AsyncTransaction,
    Compare,
    ConditionFailed,
    Delete,
    Permission,
    Put,
    Txn,
    absent,
)
from raftkv.client.http.executor import RequestExecutor
from raftkv.client.requests import Request
from raftkv.errors import BadRequest, NoQuorum, PermissionDenied, RaftkvError, TooLarge
from raftkv.protocol.revisions_hash import hash_revisions
from raftkv.state_machine.commands import commands, operations
from raftkv.state_machine.commands.feature_levels import TRANSACTION_READS_LEVEL
from raftkv.state_machine.engine.restore import convert_for_new_cluster
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.lagging import LaggingService
from tests.support.api.node import FakeService, RestNode
from tests.support.client.node import REALISTIC_LIMITS
from tests.support.state_machine.harness import copy_via_snapshot, export_chunks
from tests.support.state_machine.snapshots import restore_from_chunks
from tests.support.virtual_time import MemoryLoop

CART = [f"cart/{number:02}" for number in range(30)]


@pytest.fixture
async def node(loop: MemoryLoop) -> AsyncIterator[RestNode]:
    """A node whose cluster time stands still, so that nothing sweeps it."""
    async with RestNode(loop, REALISTIC_LIMITS) as node:
        yield node


@pytest.fixture
async def sent(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> list[Request]:
    """The requests after the store was filled."""
    await client.batch(Put(key, "old") for key in ("price", *CART))
    requests: list[Request] = []
    call = RequestExecutor.call

    async def record(executor: RequestExecutor, request: Request, *more: Any) -> Any:
        requests.append(request)
        return await call(executor, request, *more)

    monkeypatch.setattr(RequestExecutor, "call", record)
    return requests


def count_conditions(request: Request) -> int:
    return (request.body or b"").count(b'"target"')


def copy_as_follower(leader: FakeService) -> LaggingService:
    return LaggingService(copy_via_snapshot(leader.machine), seq=leader.seq)


async def check_out(transaction: AsyncTransaction) -> None:
    await transaction.scan("cart/")
    await transaction.get("price")
    await transaction.get("missing")
    transaction.increment("orders")


async def test_only_first_read_needs_a_quorum_and_commit_has_one_condition_for_a_scan(
    node: RestNode, client: AsyncClient, sent: list[Request]
) -> None:
    await client.transact(check_out)
    assert len(node.service.by_lease) == 1
    assert list(map(count_conditions, sent)) == [0, 0, 0, 3]


@pytest.mark.mostly_slow
@pytest.mark.parametrize("first_key", ["price", "missing"])
@pytest.mark.parametrize(("pause_s", "quorum_count"), [(0, 1), (0.6, 2), (2, 4)])
@pytest.mark.usefixtures("sent")
async def test_slow_function_needs_a_quorum_again(
    node: RestNode, client: AsyncClient, first_key: str, pause_s: float, quorum_count: int
) -> None:
    async def work(transaction: AsyncTransaction) -> None:
        for key in (first_key, *CART[:3]):
            await transaction.get(key)
            await asyncio.sleep(pause_s)

    await client.transact(work)
    assert len(node.service.by_lease) == quorum_count


async def test_cluster_with_an_older_member_gets_no_shortcut(
    node: RestNode, client: AsyncClient, sent: list[Request]
) -> None:
    node.service.machine.feature_level = TRANSACTION_READS_LEVEL - 1
    await client.transact(check_out)
    assert list(map(count_conditions, sent)) == [0, 30, 31, 33]
    assert not any(request.query for request in sent)


@pytest.mark.parametrize("refused", [b"min_position", b"revisions_hash"])
@pytest.mark.usefixtures("sent")
async def test_shortcut_is_given_up_if_an_older_release_takes_over(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, refused: bytes
) -> None:
    call = RequestExecutor.call

    async def refuse(executor: RequestExecutor, request: Request, *more: Any) -> Any:
        if refused in json.dumps(request.query).encode() + (request.body or b""):
            raise BadRequest("unknown")
        return await call(executor, request, *more)

    monkeypatch.setattr(RequestExecutor, "call", refuse)
    await client.transact(check_out)
    assert (await client.get("orders")).text == "1"


@pytest.mark.parametrize(
    ("change", "expected_runs", "expected"),
    [
        ((Put("cart/00", "new"), Put("price", "new")), 2, ("new", "new")),
        ((Put("cart/00", "new"), Delete("price")), 2, ("new", None)),
        ((Put("price", "new"),), 1, ("old", "new")),
        ((Delete("price"),), 1, ("old", None)),
        # The get needs no check, so the transaction takes effect at its scan.
        ((Put("cart/00", "new"),), 1, ("old", "old")),
    ],
)
@pytest.mark.usefixtures("sent")
async def test_get_after_a_large_scan_sees_one_revision(
    client: AsyncClient, change: Any, expected_runs: int, expected: tuple[str, str | None]
) -> None:
    runs = []

    async def work(transaction: AsyncTransaction) -> tuple[str, str | None]:
        runs.append(await transaction.scan("cart/"))
        if len(runs) == 1:
            await client.commit(Txn(then=change))
        price = await transaction.get("price")
        return runs[-1][0].text, price and price.text

    assert (await client.transact(work), len(runs)) == (expected, expected_runs)


@pytest.mark.usefixtures("sent")
async def test_get_after_a_large_scan_notices_an_erasure(node: RestNode, client: AsyncClient) -> None:
    await client.put("cart/x", "")

    async def work(transaction: AsyncTransaction) -> tuple[int, Any]:
        if items := await transaction.scan("cart/", limit=len(CART)):
            await node.service.propose(commands.encode(commands.ErasePrefix("cart/", may_finish=True)))
        return len(items), await transaction.get("cart/x")

    assert await client.transact(work) == (0, None)


@pytest.mark.usefixtures("sent")
async def test_position_is_that_of_the_read_although_a_write_precedes_the_response(
    node: RestNode, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    puts = [operations.Put(key, b"new") for key in (b"cart/00", b"price")]
    writes = [commands.encode(operations.Txn([], puts, []))]

    async def write_once(_: object) -> None:
        if writes:
            await node.service.propose(writes.pop())

    async def work(transaction: AsyncTransaction) -> tuple[str, str]:
        return (await transaction.scan("cart/"))[0].text, (await transaction.get("price")).text

    monkeypatch.setattr("raftkv.database.reads.TimeSlicer.maybe_yield", write_once)
    assert await client.transact(work) == ("new", "new")


@pytest.mark.parametrize("first_read", ["get", "scan"])
@pytest.mark.parametrize("missed", ["write", "outage"])
@pytest.mark.usefixtures("sent")
async def test_lagging_follower_catches_up_with_the_first_read(
    node: RestNode, client: AsyncClient, first_read: str, missed: str
) -> None:
    leader = node.service
    await leader.propose(commands.encode(commands.SetWallOffset(1)))
    await client.put("session", "", ttl=60)
    follower = copy_as_follower(leader)
    # Counting an outage ends the TTL, but makes no revision.
    outage = commands.CountOutage(100_000, 100_000, 100_000)
    follower.missed.append(commands.encode(outage if missed == "outage" else operations.Delete(b"session")))
    await leader.propose(follower.missed[0])

    async def work(transaction: AsyncTransaction) -> Any:
        await (transaction.get("price") if first_read == "get" else transaction.scan("cart/"))
        if node.service is leader:
            await node.arestart(follower)
        return await transaction.get("session")

    assert await client.transact(work) is None


@pytest.mark.usefixtures("sent")
async def test_read_without_a_quorum_removes_an_overdue_key(node: RestNode, client: AsyncClient) -> None:
    await node.service.propose(commands.encode(commands.SetWallOffset(1)))
    await client.put("session", "", ttl=60)
    await node.service.propose(commands.encode(commands.CountOutage(100_000, 100_000, 100_000)))

    async def work(transaction: AsyncTransaction) -> Any:
        await transaction.get("price")
        assert node.store.get(b"session") is not None
        return await transaction.get("session")

    assert await client.transact(work) is None
    assert len(node.service.by_lease) == 1


@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.usefixtures("sent")
async def test_requirement_is_checked_with_a_quorum(
    node: RestNode, client: AsyncClient, writes: bool
) -> None:
    await node.arestart(follower := copy_as_follower(node.service))

    async def work(transaction: AsyncTransaction) -> None:
        await transaction.scan("cart/")
        follower.missed.append(commands.encode(operations.Put(b"closed", b"")))
        transaction.require(absent("closed"))
        if writes:
            transaction.increment("orders")

    with pytest.raises(ConditionFailed):
        await client.transact(work)


@pytest.mark.parametrize(("field", "value"), [("staleness", None), ("fence_reason", "replaced")])
@pytest.mark.usefixtures("sent")
async def test_removed_or_fenced_node_serves_no_read_without_a_quorum(
    node: RestNode, client: AsyncClient, field: str, value: Any
) -> None:
    async def work(transaction: AsyncTransaction) -> None:
        await transaction.get("price")
        node.service.barrier_error = NoQuorum("no member")
        setattr(node.service, field, value)
        await transaction.get("other")

    with pytest.raises(RaftkvError, match=r"no member|replaced"):
        await client.transact(work, timeout=0.5)


@pytest.mark.parametrize("ending", ["read", "commit"])
@pytest.mark.usefixtures("sent")
async def test_function_never_mixes_data_from_before_and_after_a_restore(
    node: RestNode, client: AsyncClient, ending: str
) -> None:
    backup = export_chunks(node.service.machine)
    await client.commit(Txn(then=(Put("cart/00", "lost"), Put("price", "lost"))))

    async def work(transaction: AsyncTransaction) -> tuple[str, str]:
        first = (await transaction.scan("cart/"))[0].text
        if first == "lost":
            await node.arestart(
                FakeService(restore_from_chunks(convert_for_new_cluster(backup, 1_000)), seq=1_000)
            )
        if ending == "read":
            return first, (await transaction.get("price")).text
        transaction.increment("orders")
        return first, first

    assert await client.transact(work) == ("old", "old")


@pytest.mark.parametrize("prefix", ["", "\0", "\xff", "é"])
async def test_guard_holds_for_unusual_keys(client: AsyncClient, prefix: str) -> None:
    await client.batch(Put(prefix + key, "") for key in ("\0", "\0a", "a\n", "a", "\udcff"))

    async def work(transaction: AsyncTransaction) -> None:
        assert not runs
        runs.append(await transaction.scan(prefix, reverse=True))
        transaction.enqueue("q", "")

    runs: list[Any] = []
    await client.transact(work)


@pytest.mark.parametrize("level", [TRANSACTION_READS_LEVEL - 1, TRANSACTION_READS_LEVEL])
async def test_size_limit_is_the_same_with_and_without_shortcuts(
    node: RestNode, client: AsyncClient, level: int
) -> None:
    node.service.machine.feature_level = level
    await client.batch(Put(f"r/{number}", "") for number in range(250))

    async def delete_all(transaction: AsyncTransaction) -> None:
        for item in await transaction.scan("r/"):
            transaction.delete(item.key)

    async def read_more(transaction: AsyncTransaction) -> None:
        await transaction.scan("r/")
        await transaction.get_many(f"other/{number}" for number in range(250))

    for work in (delete_all, read_more):
        with pytest.raises(TooLarge):
            await client.transact(work)


@pytest.mark.parametrize("level", [TRANSACTION_READS_LEVEL - 1, TRANSACTION_READS_LEVEL])
async def test_bulk_load_into_a_scanned_range_is_a_conflict_although_its_hash_costs_too_much(
    node: RestNode, client: AsyncClient, level: int
) -> None:
    node.service.machine.feature_level = level
    counts = []

    async def work(transaction: AsyncTransaction) -> None:
        counts.append(len(await transaction.scan("inbox/", limit=2)))
        if counts == [0]:
            await client.batch(Put(f"inbox/{number}", "") for number in range(200))
            node.service.machine.work_limit = 600
        transaction.increment("runs")

    await client.transact(work)
    assert counts == [0, 2]
    assert (await client.get("runs")).text == "1"


async def test_guard_needs_permission_to_read_its_whole_range(loop: MemoryLoop) -> None:
    async with RestNode(loop, root_token=ROOT_TOKEN) as node, AsyncClient(node.url, token=ROOT_TOKEN) as root:
        await root.roles.set("app", [Permission(("read",), prefix="a/"), Permission(("write",), prefix="b/")])
        await root.users.set("app", roles=["app"])
        async with AsyncClient(node.url, token=(await root.tokens.create("app")).token) as client:
            assert await client.commit(
                Txn((Compare("a/", "revisions_hash", "==", hash_revisions([]), "a0"),))
            )
            for start, end in (("a/", "b"), ("b/", "b0")):
                with pytest.raises(PermissionDenied):
                    await client.commit(Txn((Compare(start, "revisions_hash", "==", b"0" * 64, end),)))


@pytest.mark.parametrize(
    ("relation", "operand", "end"),
    [
        ("==", b"0" * 64, None),
        ("<", b"0" * 64, "b"),
        ("==", 7, "b"),
        ("==", b"0" * 63, "b"),
        ("==", True, "b"),
    ],
)
async def test_malformed_guard_is_refused(client: AsyncClient, relation: str, operand: Any, end: Any) -> None:
    with pytest.raises(BadRequest, match="revisions_hash"):
        await client.commit(Txn((Compare("a", "revisions_hash", relation, operand, end),)))
