"""Tests that programs with transactions keep their invariants while leaders are killed and workers crash."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import starmap
from pathlib import Path
from random import Random
from typing import Any

import pytest
from pydantic import BaseModel

from raftkv import AlreadyApplied, AsyncClient, NoQuorum, Outcome, Permission, TimedOut, Unreachable
from raftkv.client.http.executor import RequestExecutor
from raftkv.protocol.ring import shard_of_key
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.client import booking
from tests.support.client.booking import CAPACITY, BookingService
from tools.harness.access import TOKEN_VARIABLE
from tools.harness.cluster import ProcessCluster, launch_cluster
from tools.harness.waiting import until


@pytest.fixture
def crashed(monkeypatch: pytest.MonkeyPatch) -> list[RequestExecutor]:
    """The clients in this list send nothing more, so they can't release their jobs or leases."""
    executors: list[RequestExecutor] = []
    call = RequestExecutor.call

    async def call_unless_crashed(executor: RequestExecutor, *arguments: Any, **options: Any) -> Any:
        if executor in executors:
            raise Unreachable("the process has crashed")
        return await call(executor, *arguments, **options)

    monkeypatch.setattr(RequestExecutor, "call", call_unless_crashed)
    return executors


async def kill_leader_during_commit(cluster: ProcessCluster, admin: AsyncClient) -> None:
    """Kill the leader once it has applied a write, whose response may not have reached the client."""
    leader = await cluster.leader()
    async with admin.watch(prefix="{shop}/") as changes:
        assert await changes.poll(60)
        leader.kill()
    await asyncio.sleep(1)
    leader.start()
    await cluster.until_serving(leader)


async def create_token(admin: AsyncClient, prefixes: list[str]) -> str:
    await admin.roles.set("shop", [Permission(("read", "write"), prefix=each) for each in prefixes])
    await admin.users.set("shop", roles=["shop"])
    return (await admin.tokens.create("shop")).token


@asynccontextmanager
async def running_store(store: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Yield the cluster that has the keys of ``{shop}``, an administrator, all URLs and a token."""
    options, root_token, token = [], None, None
    if store == "secured":
        (token_file := tmp_path / "root.token").touch(0o600)
        token_file.write_text(root_token := ROOT_TOKEN)
        monkeypatch.setenv(TOKEN_VARIABLE, ROOT_TOKEN)
        options = ["--root-token-file", str(token_file)]

    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(launch_cluster(tmp_path, options=options))
        urls = [node.url for node in cluster.nodes]
        admin = await stack.enter_async_context(AsyncClient(urls, token=root_token, timeout=60))
        if store == "secured":
            token = await create_token(admin, ["{shop}/", "queues/{shop}/", "queues/{expiries}/"])
        if store == "sharded":
            (directory := tmp_path / "other").mkdir()
            cluster = await stack.enter_async_context(launch_cluster(directory))
            await admin.shards.add_group("g2", [node.url for node in cluster.nodes])
            await admin.shards.move(shard_of_key(b"shop"), "g2")
        yield cluster, admin, urls, token


@pytest.mark.slow
@pytest.mark.parametrize("store", ["plain", "secured", "sharded"])
async def test_booking_service_keeps_its_invariants(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, crashed: list[RequestExecutor], store: str
) -> None:
    rng = Random(store)
    expiry_queue = "shop" if store == "sharded" else "expiries"

    async with (
        running_store(store, tmp_path, monkeypatch) as (cluster, admin, urls, token),
        AsyncExitStack() as stack,
    ):
        await admin.put("{shop}/free", str(CAPACITY))

        async def work() -> None:
            async with AsyncClient(urls, token=token) as client:
                workers.append(client._executor)
                await BookingService(client, expiry_queue, rng).work()

        async def inject_faults() -> None:
            for _ in range(3):
                doomed = asyncio.create_task(work())
                await kill_leader_during_commit(cluster, admin)
                await asyncio.sleep(rng.random())
                crashed.append(workers[-1])
                doomed.cancel()
                await asyncio.wait([doomed])

        async def audit() -> None:
            while not faults.done():
                await admin.transact(booking.check_invariants)
                await asyncio.sleep(0.5)

        workers: list[RequestExecutor] = []
        answers: dict[str, bool] = {}
        survivor = asyncio.create_task(work())
        faults = asyncio.create_task(inject_faults())
        shop = BookingService(
            await stack.enter_async_context(AsyncClient(urls, token=token)), expiry_queue, rng
        )
        customers = [shop.keep_booking(user % 4, lambda: not faults.done(), answers) for user in range(8)]
        await asyncio.gather(*customers, audit(), faults)
        await until(lambda: booking.is_drained(admin), "the jobs are done")
        survivor.cancel()
        await asyncio.wait([survivor])
        await booking.check_each_step_happened_once(admin, answers)
        assert sum(answers.values()) > CAPACITY


@dataclass
class OldLine:
    id: str
    cents: int


@dataclass
class OldAccount:
    balance: int
    lines: list[OldLine]


class NewLine(BaseModel):
    id: str
    cents: int
    currency: str = "EUR"


class NewAccount(BaseModel):
    balance: int
    lines: list[NewLine]
    points: int = 0


def pay_with_old_release(order, item):
    account = item.json(OldAccount)
    lines = [replace(line, cents=line.cents + 1) for line in account.lines]
    return OldAccount(account.balance - 1, [OldLine(order, 0), *lines])


def pay_with_new_release(order, item):
    account = item.json(NewAccount)
    lines = [line.model_copy(update={"cents": line.cents + 1}) for line in account.lines]
    lines.insert(0, NewLine(id=order, cents=0, currency="USD"))
    return NewAccount(balance=account.balance - 1, lines=lines, points=account.points + 1)


@pytest.mark.slow
@pytest.mark.parametrize("store", ["plain", "secured", "sharded"])
async def test_two_releases_keep_every_field_and_apply_each_call_once(tmp_path, monkeypatch, store):
    rng = Random(store)
    commit = AsyncClient.commit
    orders, repeated_orders = [], []

    async def commit_and_lose_responses(client, txn, **options):
        result = await commit(client, txn, **options)
        if rng.random() < 0.2:
            raise TimedOut("the response was lost", outcome=Outcome.UNKNOWN)
        return result

    async def pay_once(client, pay, order):
        while True:
            try:
                return await client.update(
                    "{shop}/account", partial(pay, order), once=f"{{shop}}/done/{order}"
                )
            except AlreadyApplied:
                return repeated_orders.append(order)
            except TimedOut, NoQuorum:
                pass

    async def keep_paying(release, pay):
        async with AsyncClient(urls, token=token) as client:
            while not faults.done():
                orders.append(order := f"{release}-{len(orders)}")
                await pay_once(client, pay, order)
                await asyncio.sleep(rng.random() / 2)

    async def kill_leaders():
        for _ in range(3):
            await kill_leader_during_commit(cluster, admin)

    async with running_store(store, tmp_path, monkeypatch) as (cluster, admin, urls, token):
        await admin.put("{shop}/account", OldAccount(0, []))
        monkeypatch.setattr(AsyncClient, "commit", commit_and_lose_responses)
        faults = asyncio.create_task(kill_leaders())
        releases = [("old", pay_with_old_release), ("new", pay_with_new_release)] * 2
        await asyncio.gather(*starmap(keep_paying, releases), faults)
        account = (await admin.get("{shop}/account")).json(NewAccount)

    new_orders = {order for order in orders if order.startswith("new")}
    assert repeated_orders
    assert 0 < len(new_orders) < len(orders)
    assert (account.balance, account.points) == (-len(orders), len(new_orders))
    assert sorted(line.id for line in account.lines) == sorted(orders)
    assert [line.cents for line in account.lines] == list(range(len(orders)))
    assert {line.id for line in account.lines if line.currency == "USD"} == new_orders
