"""Tests for ``once=`` of ``transact`` and ``update``."""

import asyncio
from collections import Counter
from contextlib import closing, nullcontext, suppress
from functools import partial
from typing import Any

import pytest

from raftkv import (
    UNCHANGED,
    AlreadyApplied,
    AsyncClient,
    AsyncTransaction,
    Client,
    DuplicateJob,
    Item,
    Outcome,
    Permission,
    RaftkvError,
    Unreachable,
    exists,
)
from raftkv.client.errors import is_outage
from raftkv.client.http.executor import RequestExecutor
from raftkv.errors import BadRequest, ConditionFailed, CrossShard, OutOfBounds, PermissionDenied, TimedOut
from tests.support.api.groups import GroupPair
from tests.support.api.node import RestNode
from tests.support.cli.in_memory import patch_blocking_client
from tests.support.client.account import Account
from tests.support.client.node import REALISTIC_LIMITS
from tests.support.virtual_time import MemoryLoop


def pay(item: Item | None) -> str:
    return str(int(item.text if item else 100) - 30)


async def transact(client: AsyncClient, step: Any, once: Any = "done/1") -> None:
    async def work(transaction: AsyncTransaction) -> None:
        step(transaction)

    await client.transact(work, once=once)


async def values(client: AsyncClient) -> dict[str, str]:
    return {item.key: item.text async for item in client.scan()}


def intercept_next_commit(monkeypatch: pytest.MonkeyPatch, *, arrives: bool) -> list[Any]:
    """Fail the next write with an unknown outcome. Return a list that gets the function which sends it."""
    call = RequestExecutor.call
    intercepted: list[Any] = []

    async def intercept(executor: RequestExecutor, request: Any, *rest: Any) -> Any:
        if intercepted or not request.is_write:
            return await call(executor, request, *rest)
        intercepted.append(partial(call, executor, request, *rest))
        if arrives:
            await intercepted[0]()
        raise Unreachable("no response", outcome=Outcome.UNKNOWN)

    monkeypatch.setattr(RequestExecutor, "call", intercept)
    return intercepted


async def test_repeat_raises_without_a_run_until_the_key_is_gone(client: AsyncClient) -> None:
    assert await client.update("balance", pay, once="done/1") == "70"
    done, balance = await client.get("done/1"), await client.get("balance")
    assert (done.ttl_s, done.mod_revision, balance.lease) == (3600, balance.mod_revision, None)
    with pytest.raises(AlreadyApplied, match="once='done/1' has committed") as raised:
        await client.update("balance", pytest.fail, once=b"done/1")
    assert (raised.value.outcome, raised.value.extra) == (Outcome.APPLIED, {"revision": done.mod_revision})
    assert not is_outage(raised.value)
    assert await client.update("balance", pay, once="done/2") == "40"
    await client.touch("done/1", ttl=1)
    await asyncio.sleep(2)
    assert await client.update("balance", pay, once="done/1") == "10"


def test_blocking_client_applies_once(loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    patch_blocking_client(loop, monkeypatch)
    with closing(RestNode(loop, REALISTIC_LIMITS)) as node, Client(node.url, learn=False) as client:
        for call in (
            lambda: client.update("balance", pay, once="done/1"),
            lambda: client.transact(lambda transaction: transaction.increment("balance", -30), once="done/2"),
        ):
            call()
            with pytest.raises(AlreadyApplied):
                call()
        assert client.get("balance").text == "40"


@pytest.mark.mostly_slow
@pytest.mark.parametrize("change", ["put", "second commit", "delete", "increment", "enqueue", "ack"])
async def test_every_kind_of_change_creates_the_key_in_its_revision(
    client: AsyncClient, node: RestNode, change: str
) -> None:
    await client.put("login", "", ttl=60)
    await client.queue("q").put("")
    job = await client.queue("q").get()
    step = {
        "put": lambda transaction: transaction.put("k", ""),
        "second commit": lambda transaction: transaction.put("login", "", keep_ttl=True),
        "delete": lambda transaction: transaction.delete("missing"),
        "increment": lambda transaction: transaction.increment("k"),
        "enqueue": lambda transaction: transaction.enqueue("q", ""),
        "ack": lambda transaction: transaction.ack(job),
    }[change]
    revision = node.store.revision
    await transact(client, step)
    with pytest.raises(AlreadyApplied) as raised:
        await transact(client, step)
    assert raised.value.extra["revision"] == node.store.revision == revision + 1


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("step", "error"),
    [
        (lambda tx: None, None),
        (lambda tx: tx.require(exists("login")), None),
        (lambda tx: (tx.put("k", ""), 1 / 0), ZeroDivisionError),
        (lambda tx: (tx.put("k", ""), tx.require(exists("missing"))), ConditionFailed),
        (lambda tx: tx.increment("k", -1, min=0), OutOfBounds),
        (lambda tx: tx.enqueue("q", "", id="used"), DuplicateJob),
        (lambda tx: tx.put("login", ""), ValueError),
    ],
)
async def test_call_that_changes_nothing_leaves_the_key_for_a_later_one(
    client: AsyncClient, node: RestNode, step: Any, error: type[Exception] | None
) -> None:
    await client.put("login", "", ttl=60)
    await client.queue("q").put("", id="used")
    revision = node.store.revision
    with pytest.raises(error) if error else nullcontext():
        await transact(client, step)
    assert await client.update("balance", lambda _: UNCHANGED, once="done/1") is UNCHANGED
    assert node.store.revision == revision
    assert await client.update("balance", pay, once="done/1") == "70"


async def test_conflict_runs_the_function_again_and_creates_no_key(client: AsyncClient) -> None:
    rivals = iter(range(1000))

    async def pay_after_a_rival(item: Item | None, is_endless: bool = False) -> str:
        if is_endless or item.text != "500":
            await client.put("balance", str(next(rivals)) if is_endless else "500")
        return pay(item)

    with pytest.raises(TimedOut):
        await client.update("balance", partial(pay_after_a_rival, is_endless=True), once="done/1", timeout=1)
    assert await client.update("balance", pay_after_a_rival, once="done/1") == "470"


@pytest.mark.parametrize("change", ["update", "increment", "put", "enqueue"])
async def test_one_of_many_concurrent_calls_commits(client: AsyncClient, node: RestNode, change: str) -> None:
    all_are_running = asyncio.Barrier(5)

    async def work(transaction: AsyncTransaction) -> None:
        await all_are_running.wait()
        if change == "update":
            transaction.put("k", pay(await transaction.get("k")))
        elif change == "increment":
            transaction.increment("k", max=1)
        else:
            getattr(transaction, change)("k", "")

    revision = node.store.revision
    calls = (client.transact(work, once="done/1") for _ in range(5))
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert Counter(map(type, results)) == {type(None): 1, AlreadyApplied: 4}
    assert node.store.revision == revision + 1


@pytest.mark.mostly_slow
@pytest.mark.parametrize("adds_job", [False, True])
@pytest.mark.parametrize("arrival", ["before the repeat", "during the repeat", "after the repeat", "never"])
async def test_repeat_after_an_unknown_outcome_applies_once(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, arrival: str, adds_job: bool
) -> None:
    first_commit = intercept_next_commit(monkeypatch, arrives=arrival == "before the repeat")

    async def work(transaction: AsyncTransaction) -> None:
        if first_commit and arrival == "during the repeat":
            await first_commit[0]()
        transaction.increment("count")
        if adds_job:
            transaction.enqueue("q", "")

    with pytest.raises(Unreachable):
        await client.transact(work, once="done/1")
    with nullcontext() if arrival in ("after the repeat", "never") else pytest.raises(AlreadyApplied):
        await client.transact(work, once="done/1")
    if arrival == "after the repeat":
        with suppress(ConditionFailed):
            await first_commit[0]()
    jobs = [job async for job in client.queue("q").jobs()]
    assert ((await client.get("count")).text, len(jobs)) == ("1", int(adds_job))


@pytest.mark.parametrize(
    "step",
    [
        lambda tx: tx.put("done/1", ""),
        lambda tx: tx.put(b"done/1", "", ttl=5),
        lambda tx: tx.delete("done/1"),
        lambda tx: tx.increment("done/1"),
    ],
)
async def test_function_may_not_write_the_key(client: AsyncClient, step: Any) -> None:
    with pytest.raises(ValueError, match="nothing was written: 'done/1' is the key of once="):
        await transact(client, step)
    assert await values(client) == {}
    await transact(client, step, once="done/2")
    assert await client.get("done/2")


async def test_update_of_the_key_is_refused_even_if_it_exists(client: AsyncClient) -> None:
    for _ in range(2):
        with pytest.raises(ValueError, match="'balance' is the key of once="):
            await client.update("balance", pytest.fail, once=b"balance")
        await client.put("balance", "100")


async def test_function_that_reads_the_key_finds_none(client: AsyncClient) -> None:
    async def work(transaction: AsyncTransaction) -> list[Any]:
        transaction.put("k", "")
        return [await transaction.get("done/1"), *(item.key for item in await transaction.scan(""))]

    assert await client.transact(work, once="done/1") == [None, "k"]
    assert await values(client) == {"done/1": "", "k": ""}


@pytest.mark.parametrize(("once", "error"), [("", BadRequest), (True, TypeError), (17, TypeError)])
async def test_invalid_key_is_not_ignored(client: AsyncClient, once: Any, error: type[Exception]) -> None:
    with pytest.raises(error):
        await transact(client, lambda transaction: transaction.increment("count"), once)
    assert await values(client) == {}


async def test_key_needs_the_permissions_of_any_key_and_no_others(account: Account) -> None:
    async def allow(*actions: Any) -> None:
        permissions = [Permission(("write",), prefix="events/"), Permission(actions, prefix="done/")]
        await account.admin.roles.set("shop", permissions)

    async with account.client() as client:
        record = partial(transact, client, lambda tx: tx.put("events/1", "sold", keep_ttl=False))
        for action in ("read", "write"):
            await allow(action)
            with pytest.raises(PermissionDenied):
                await record()
        assert await values(account.admin) == {}
        await allow("read", "write")
        await record()
        with pytest.raises(AlreadyApplied):
            await record()
    assert await values(account.admin) == {"done/1": "", "events/1": "sold"}


@pytest.mark.slow
def test_key_shares_the_shard_of_the_transaction_and_moves_with_it(loop: MemoryLoop) -> None:
    async def pay_once(once: str) -> RaftkvError | None:
        async with AsyncClient(groups.home.url, learn=False) as client:
            try:
                await client.update("{k}/balance", pay, once=once)
            except RaftkvError as error:
                return error
            finally:
                balances.append((await client.get("{k}/balance")).text)
        return None

    balances: list[str] = []
    with closing(GroupPair(loop)) as groups:
        assert loop.run(pay_once("{k}/done/1")) is None
        groups.move("g2")
        assert isinstance(loop.run(pay_once("{k}/done/1")), AlreadyApplied)
        error = loop.run(pay_once("done/2"))
        assert (type(error), error.outcome) == (CrossShard, Outcome.NOT_APPLIED)
        assert "including the key of once=" in str(error)
        assert loop.run(pay_once("{k}/done/2")) is None
    assert balances == ["70", "70", "70", "40"]
