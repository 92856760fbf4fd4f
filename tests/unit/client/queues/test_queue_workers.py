"""Tests that a queue is listed with its live workers, and what that costs."""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from math import inf
from typing import Any

import pytest

from raftkv import AsyncClient, AsyncJob, NoSuchLease, NotFound, PermissionDenied, RaftkvError, Unreachable
from raftkv.client.http.limits import MAX_LONG_POLLS
from raftkv.client.queues.worker_lease import get_worker_name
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


@pytest.mark.mostly_slow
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
        assert calls.count("workers") == len(await account.admin.leases()) == len(names)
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


@pytest.mark.slow
async def test_worker_registers_again_after_outage_that_ends_its_leases(account: Account) -> None:
    async with account.client() as client, running(client.work(dict.fromkeys("qr", sleep_for_job))):
        await asyncio.sleep(1)
        await account.revoke_token()
        await asyncio.sleep(61)
        assert await list_workers(account.admin) == {}
        await account.renew_token()
        await asyncio.sleep(10)
        assert await list_workers(account.admin) == {"q": ME, "r": ME}


async def test_worker_gives_up_retired_lease(client: AsyncClient) -> None:
    queue = client.queue("q")
    async with running(client.work({queue: sleep_for_job, "r": sleep_for_job})):
        await queue.put("0")
        await asyncio.sleep(3)
        retired = queue._source.lease_pool._latest_lease
        assert retired is not None
        retired.retire()
        # This replaces the lease before the worker notices.
        await queue.get(wait=0)
        await asyncio.sleep(7)
        assert retired.kept_lease.lost
        assert await list_workers(client) == {"q": ME, "r": ME}


@pytest.mark.mostly_slow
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


def list_registered_leases(node: RestNode, name: str) -> list[int]:
    prefix = f"queues/{{{name}}}/workers/".encode()
    return [int(key.removeprefix(prefix)) for key, _ in node.store.iter_rows(prefix, prefix + b"~")]


@pytest.mark.slow
@pytest.mark.parametrize("had_jobs", [False, True])
# Beyond the client's 64 long polls, each queue is polled once a second.
@pytest.mark.parametrize(("queue_count", "max_requests_per_s"), [(20, 6), (100, 60)])
async def test_idle_worker_sends_few_requests_and_writes(
    node: RestNode,
    client: AsyncClient,
    monkeypatch: pytest.MonkeyPatch,
    *,
    queue_count: int,
    max_requests_per_s: int,
    had_jobs: bool,
) -> None:
    names = [f"q{number}" for number in range(queue_count)]
    async with running(client.work(dict.fromkeys(names, sleep_for_job))):
        await asyncio.sleep(1)
        for name in names if had_jobs else ():
            await client.queue(name).put("0")
        while any(stats.waiting or stats.running for stats in (await client.queues()).values()):  # noqa: ASYNC110
            await asyncio.sleep(1)
        await asyncio.sleep(25)
        calls = record_calls(monkeypatch, client)
        commands_before = len(node.service.commands)
        await asyncio.sleep(30)
        assert len(calls) / 30 <= max_requests_per_s
        assert (len(node.service.commands) - commands_before) / 30 <= 1.2 * queue_count / 20
        assert set(calls) == {*names, "keepalive"}
        assert await list_workers(client) == dict.fromkeys(names, ME)
    assert not await client.leases()


@pytest.mark.slow
async def test_worker_beyond_long_poll_limit_finds_jobs_within_a_second(client: AsyncClient) -> None:
    names = [f"q{number}" for number in range(MAX_LONG_POLLS + 5)]
    async with running(client.work(dict.fromkeys(names, sleep_for_job), concurrency=8)):
        await asyncio.sleep(1.5)
        for name in names[-5:]:
            await client.queue(name).put("3600")
        await asyncio.sleep(1)
        assert sum(stats.running for stats in (await client.queues()).values()) == 5


@pytest.mark.slow
async def test_worker_is_listed_without_gap_and_with_lease_of_its_job(
    node: RestNode, client: AsyncClient
) -> None:
    async with running(client.work(dict.fromkeys("qr", sleep_for_job))):
        await asyncio.sleep(5)
        await client.queue("q").put("40", id="a")
        lease_ttls_s = {}
        for second in range(1, 70):
            for _ in range(4):
                await asyncio.sleep(0.25)
                stats = await client.queue("q").stats()
                assert (stats.worker_count, stats.workers) == (1, ME)
            leases = list_registered_leases(node, "q")
            lease_ttls_s[second] = [(await client.lease(lease)).ttl_s for lease in leases]
            if second == 1:
                job = await client.queue("q").job("a")
                assert job is not None
                assert (job.worker,) == ME
        assert [lease_ttls_s[second] for second in (3, 39, 59, 63, 69)] == [[10], [10], [10], [60], [60]]


async def test_only_first_job_after_idling_needs_new_lease(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(client.work(dict.fromkeys("qr", sleep_for_job))):
        # Put the first job right after the worker's periodic step, so that the next step is far away.
        await asyncio.sleep(6.3)
        calls = record_calls(monkeypatch, client)
        for pause_s in (1.5, 15, 15, 1):
            await client.queue("q").put("0")
            await asyncio.sleep(pause_s)
        assert (calls.count("ack"), calls.count("leases"), calls.count("workers")) == (4, 1, 0)


@pytest.mark.slow
async def test_job_of_dead_worker_returns_long_before_worker_is_unlisted(account: Account) -> None:
    queue = account.admin.queue("q")
    async with account.client() as client, running(client.work(dict.fromkeys("qr", sleep_for_job))):
        await asyncio.sleep(30)
        await queue.put("3600")
        await asyncio.sleep(3)
        await account.revoke_token()
        await asyncio.sleep(10.5)
        assert (await queue.stats()).waiting == 1
        assert await list_workers(account.admin) == {"q": (), "r": ME}
        await asyncio.sleep(50)
        assert await list_workers(account.admin) == {"q": ()}


async def test_first_job_after_idling_is_cancelled_within_five_seconds(client: AsyncClient) -> None:
    jobs = []

    async def hang(job: AsyncJob) -> None:
        jobs.append(job)
        await asyncio.sleep(3600)

    async with running(client.work(dict.fromkeys("qr", hang))):
        await asyncio.sleep(45)
        await client.queue("q").put("", id="a")
        await asyncio.sleep(0.1)
        await client.queue("q").cancel("a")
        await asyncio.sleep(5)
        assert [job.lost for job in jobs] == [True]


@pytest.mark.mostly_slow
@pytest.mark.parametrize("late_s", [0.5, 15, 45])
async def test_late_claim_for_idle_worker_is_released_or_rejected(client: AsyncClient, late_s: float) -> None:
    attempts = []

    async def record(job: AsyncJob) -> None:
        attempts.append(job.attempt)

    queue = client.queue("q")
    async with running(client.work({queue: record, "r": sleep_for_job})):
        await queue.put("")
        await asyncio.sleep(1)
        lease = queue._source.lease_pool._latest_lease
        assert lease is not None
        await client.queue("r").put(str(late_s + 1))
        await asyncio.sleep(late_s)
        await queue.put("")
        with suppress(NoSuchLease):
            await queue._api.post_json("/take", {"lease": lease.kept_lease.id})
        await asyncio.sleep(5)
        assert attempts == [1, 1]


async def test_stopping_worker_does_not_wait_for_outage_once_per_queue(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_out(_: int, **options: float) -> None:
        await asyncio.sleep(options["timeout"])
        raise Unreachable("")

    loop = asyncio.get_running_loop()
    async with running(client.work(dict.fromkeys("qrstuvw", sleep_for_job))):
        await asyncio.sleep(10)
        monkeypatch.setattr(client, "revoke", time_out)
        stopped_at_s = loop.time()
    assert loop.time() - stopped_at_s < 4


async def test_workers_with_two_leases_each_are_counted_once(client: AsyncClient) -> None:
    queue = client.queue("q")
    for number in range(60):
        lease = await client.grant(60)
        await queue._api.post_json("/workers", {"lease": lease.lease, "worker": f"host:{number % 30}"})
    stats = await queue.stats()
    assert (stats.worker_count, len(stats.workers)) == (30, 20)
