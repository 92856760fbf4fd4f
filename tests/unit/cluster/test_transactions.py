"""Tests that a booking service keeps its invariants while leaders are killed and workers crash."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random
from typing import Any

import pytest

from raftkv import AsyncClient, Permission, Unreachable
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


@pytest.mark.slow
@pytest.mark.parametrize("store", ["plain", "secured", "sharded"])
async def test_booking_service_keeps_its_invariants(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, crashed: list[RequestExecutor], store: str
) -> None:
    rng = Random(store)
    options, root_token, token = [], None, None
    if store == "secured":
        (token_file := tmp_path / "root.token").touch(0o600)
        token_file.write_text(root_token := ROOT_TOKEN)
        monkeypatch.setenv(TOKEN_VARIABLE, ROOT_TOKEN)
        options = ["--root-token-file", str(token_file)]
    expiry_queue = "shop" if store == "sharded" else "expiries"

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
