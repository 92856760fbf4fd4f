"""Tests that a queue is listed with its live workers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from math import inf
from typing import Any

import pytest

from raftkv import AsyncClient, AsyncJob, NotFound, PermissionDenied, RaftkvError, Unreachable
from raftkv.client.recipes.queues.worker_lease import get_worker_name
from raftkv.client.requests import Request
from tests.support.api.node import RestNode
from tests.support.client.account import Account
from tests.support.client.recording import record_calls

ME = (get_worker_name(),)


async def list_workers(client: AsyncClient) -> dict[str, tuple[str, ...]]:
    return {name: stats.workers for name, stats in (await client.queues()).items()}


async def sleep_for_job(job: AsyncJob) -> None:
    await asyncio.sleep(float(job.text))


@asynccontextmanager
async def running(work: Coroutine[Any, Any, object]) -> AsyncIterator[None]:
    task = asyncio.create_task(work)
    try:
        yield
        assert not task.done()
    finally:
        task.cancel()
        await asyncio.wait([task])


@pytest.mark.parametrize("names", ["q", "qrs"])
async def test_idle_worker_registers_once_per_queue_and_is_listed_until_it_stops(
    account: Account, monkeypatch: pytest.MonkeyPatch, names: str
) -> None:
    await account.allow(("read", "write"), "queues/")
    async with account.client() as client:
        calls = record_calls(monkeypatch, client)
        working = asyncio.create_task(client.work(dict.fromkeys(names, sleep_for_job), concurrency=3))
        await asyncio.sleep(0.5)
        assert await list_workers(account.admin) == dict.fromkeys(names, ME)
        revision = account.node.store.revision
        await asyncio.sleep(30)
        assert await list_workers(account.admin) == dict.fromkeys(names, ME)
        assert account.node.store.revision == revision
        assert (calls.count("leases"), calls.count("workers")) == (len(names), len(names))
        client.stop()
        await working
        assert (await account.admin.queues(), len(await account.admin.leases())) == ({}, 0)


async def test_busy_worker_is_listed_with_queue_that_it_has_not_polled(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.queue("q").put("3600")
    calls = record_calls(monkeypatch, client)
    async with running(client.work(dict.fromkeys("qr", sleep_for_job))):
        await asyncio.sleep(5)
        assert await list_workers(client) == {"q": ME, "r": ME}
        # The claim has registered it with the first queue.
        assert (calls.count("take"), calls.count("workers")) == (1, 1)
    assert not await client.leases()


async def test_worker_stays_listed_while_only_some_slots_have_finished(client: AsyncClient) -> None:
    async with running(client.work(dict.fromkeys("qr", sleep_for_job), concurrency=3, max_jobs=1)):
        await asyncio.sleep(10)
        assert await list_workers(client) == {"q": ME, "r": ME}


async def test_process_that_waits_in_get_is_listed(client: AsyncClient) -> None:
    async with running(client.queue("q").get()):
        await asyncio.sleep(3)
        assert await list_workers(client) == {"q": ME}


async def test_get_without_waiting_does_not_register(node: RestNode, client: AsyncClient) -> None:
    assert await client.queue("q").get(wait=0) is None
    await asyncio.sleep(10)
    assert not any(b"/workers/" in command for command in node.service.commands)


async def test_worker_registers_again_after_outage_that_ends_its_leases(account: Account) -> None:
    async with account.client() as client, running(client.work(dict.fromkeys("qr", sleep_for_job))):
        await asyncio.sleep(1)
        await account.revoke_token()
        await asyncio.sleep(20)
        assert await list_workers(account.admin) == {}
        await account.renew_token()
        await asyncio.sleep(10)
        assert await list_workers(account.admin) == {"q": ME, "r": ME}


async def test_worker_gives_up_retired_lease(client: AsyncClient) -> None:
    queue = client.queue("q")
    async with running(client.work({queue: sleep_for_job, "r": sleep_for_job})):
        await asyncio.sleep(1)
        retired = queue._source.lease_pool._latest_lease
        assert retired is not None
        retired.retire()
        # This replaces the lease before the worker notices.
        await queue.get(wait=0)
        await asyncio.sleep(7)
        assert retired.kept_lease.lost
        assert await list_workers(client) == {"q": ME, "r": ME}


@pytest.mark.parametrize("error", [NotFound(""), PermissionDenied(""), Unreachable(""), None], ids=repr)
async def test_worker_runs_jobs_although_its_registration_fails_or_hangs(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, error: RaftkvError | None
) -> None:
    call = client._executor.call
    attempts = []

    async def fail_registration(request: Request, *more: Any) -> Any:
        if not request.path.endswith("/q/workers"):
            return await call(request, *more)
        attempts.append(request)
        if error is not None:
            raise error
        return await asyncio.sleep(inf)

    monkeypatch.setattr(client._executor, "call", fail_registration)
    async with running(client.work(dict.fromkeys("qr", sleep_for_job))):
        await asyncio.sleep(15)
        assert (await list_workers(client), len(attempts)) == ({"r": ME}, 2)
        await client.queue("q").put("0", id="a")
        await asyncio.sleep(0.1)
        assert await client.queue("q").job("a") is None


async def test_worker_in_full_store_registers_once_there_is_space(
    node: RestNode, client: AsyncClient
) -> None:
    await client.put("large", bytes(2000))
    node.service.database.quota.limit_bytes = 1000
    async with running(client.work(dict.fromkeys("qr", sleep_for_job))):
        await asyncio.sleep(5)
        assert await list_workers(client) == {}
        await client.delete("large")
        await asyncio.sleep(10)
        assert await list_workers(client) == {"q": ME, "r": ME}
