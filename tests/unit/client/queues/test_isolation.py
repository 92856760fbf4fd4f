"""Tests for *suspects*: jobs that run alone, because their last two workers have crashed."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftkv import AsyncClient, AsyncJob, AsyncQueue
from raftkv.client.queues import isolation
from raftkv.client.requests import Request
from tests.support.api.node import RestNode

# This stands in for the ten minutes.
EXCLUSIVE_S = 10


@pytest.fixture(autouse=True)
def short_exclusive_mode(monkeypatch: pytest.MonkeyPatch) -> None:
    assert isolation.MAX_EXCLUSIVE_S == 600
    monkeypatch.setattr(isolation, "MAX_EXCLUSIVE_S", EXCLUSIVE_S)


class Jobs:
    """A handler whose jobs run until the test finishes them."""

    def __init__(self) -> None:
        self.running: dict[str, asyncio.Event] = {}

    async def run(self, job: AsyncJob) -> None:
        self.running[job.id] = asyncio.Event()
        await self.running[job.id].wait()

    async def finish(self, job_id: str) -> None:
        self.running.pop(job_id).set()
        await asyncio.sleep(1)

    async def get_running_after(self, delay_s: float) -> set[str]:
        await asyncio.sleep(delay_s)
        return set(self.running)


@asynccontextmanager
async def working(client: AsyncClient, *queues: AsyncQueue) -> AsyncIterator[Jobs]:
    jobs = Jobs()
    task = asyncio.create_task(client.work(dict.fromkeys(queues, jobs.run), concurrency=4))
    try:
        yield jobs
    finally:
        assert not task.done()
        task.cancel()
        await asyncio.wait([task])


async def crash(job: AsyncJob, delay_s: float = 0) -> None:
    await job._claimed.end_delivery("release", {"crashed": True, "delay": delay_s}, None, None)


async def put_suspect(queue: AsyncQueue, job_id: str, delay_s: float = 0) -> None:
    await queue.put("", id=job_id)
    await crash(await queue.get())
    await crash(await queue.get(), delay_s)


def count_claims(client: AsyncClient, monkeypatch: pytest.MonkeyPatch, queue_name: str) -> list[Request]:
    """Return a list that collects the requests that may claim a job of this queue."""
    call = client._executor.call
    claims = list[Request]()

    async def record(request: Request, *more: Any) -> Any:
        is_claim = request.path.endswith("/take") or b'"next"' in (request.body or b"")
        if is_claim and request.path.startswith(f"/v1/queues/{queue_name}/"):
            claims.append(request)
        return await call(request, *more)

    monkeypatch.setattr(client._executor, "call", record)
    return claims


@pytest.mark.mostly_slow
@pytest.mark.parametrize("max_attempts", [1, 2, 3, 5])
@pytest.mark.parametrize("failure_count", [0, 4])
async def test_job_runs_alone_after_two_crashes_and_is_dead_after_three_without_attempts(
    client: AsyncClient, max_attempts: int, failure_count: int
) -> None:
    await client.queue("q").put("")
    for _ in range(failure_count):
        await (await client.queue("q").get()).retry(0)
    queue = client.queue("q", max_attempts=max_attempts)
    runs_alone = []
    while job := await queue.get(wait=0):
        runs_alone.append(job._claimed.runs_alone)
        await crash(job)
    crash_count = max(3, max_attempts - failure_count)
    assert runs_alone == [False, False] + [True] * (crash_count - 2)
    assert [letter.attempts for letter in await queue.dead_letters()] == [failure_count + crash_count]


async def test_crashes_with_a_failure_between_them_make_no_suspect(client: AsyncClient) -> None:
    queue = client.queue("q")
    await queue.put("")
    await crash(await queue.get())
    await (await queue.get()).retry(0)
    await crash(await queue.get())
    async with await queue.get() as job:
        assert not job._claimed.runs_alone


@pytest.mark.mostly_slow
@pytest.mark.parametrize("max_attempts", [1, 2, 5])
async def test_one_crash_delays_no_job(client: AsyncClient, max_attempts: int) -> None:
    acme, bolt = client.queue("acme", max_attempts=max_attempts), client.queue("bolt")
    await acme.put_many(dict.fromkeys("abc", ""))
    for job in [await acme.get() for _ in range(3)]:
        await crash(job)
    await bolt.put("", id="d")
    async with working(client, acme, bolt) as jobs:
        assert await jobs.get_running_after(1) == set("abcd")


@pytest.mark.mostly_slow
@pytest.mark.parametrize("max_attempts", [1, 5])
@pytest.mark.parametrize("is_earlier_job_hung", [False, True])
async def test_waiting_and_running_alone_share_one_time_limit(
    client: AsyncClient, max_attempts: int, is_earlier_job_hung: bool
) -> None:
    acme, bolt = client.queue("acme", max_attempts=max_attempts), client.queue("bolt")
    await put_suspect(acme, "suspect", delay_s=1)
    await bolt.put("", id="earlier")
    await bolt.put("", id="later", delay=2)
    async with working(client, acme, bolt) as jobs:
        assert await jobs.get_running_after(5) == {"earlier"}
        if is_earlier_job_hung:
            assert await jobs.get_running_after(EXCLUSIVE_S - 5) == {"earlier"}
            assert await jobs.get_running_after(2) == {"earlier", "suspect", "later"}
        else:
            await jobs.finish("earlier")
            assert await jobs.get_running_after(EXCLUSIVE_S - 6) == {"suspect"}
            assert await jobs.get_running_after(2) == {"suspect", "later"}
        # The suspect's queue is served, too.
        await acme.put("", id="last")
        assert "last" in await jobs.get_running_after(1)


async def test_second_suspect_is_released_and_its_queue_avoided_until_the_first_ends(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    acme, bolt, mail = client.queue("acme"), client.queue("bolt"), client.queue("mail")
    await put_suspect(acme, "first")
    await put_suspect(bolt, "second", delay_s=EXCLUSIVE_S + 2)
    await bolt.put("", id="before", delay=1)
    await mail.put("", id="healthy", delay=EXCLUSIVE_S + 4)
    async with working(client, acme, bolt, mail) as jobs:
        assert await jobs.get_running_after(EXCLUSIVE_S + 5) == {"first", "before", "healthy"}
        claims = count_claims(client, monkeypatch, "bolt")
        await jobs.finish("before")
        await jobs.finish("healthy")
        second = await bolt.job("second")
        assert (set(jobs.running), second.state, second.attempts, claims) == ({"first"}, "waiting", 2, [])
        await jobs.finish("first")
        await mail.put("", id="excluded")
        assert await jobs.get_running_after(1) == {"second"}


async def test_only_queue_is_not_prefetched_from_while_it_is_avoided(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = client.queue("q")
    await put_suspect(queue, "second", delay_s=EXCLUSIVE_S + 2)
    await put_suspect(queue, "first")
    await queue.put("", id="healthy", delay=1)
    async with working(client, queue) as jobs:
        assert await jobs.get_running_after(EXCLUSIVE_S + 4) == {"first", "healthy"}
        claims = count_claims(client, monkeypatch, "q")
        await jobs.finish("healthy")
        assert claims == []
        await jobs.finish("first")
        assert set(jobs.running) == {"second"}


async def test_isolation_ends_with_a_long_suspect_although_its_queue_has_more_jobs(
    client: AsyncClient,
) -> None:
    acme, bolt = client.queue("acme"), client.queue("bolt")
    await put_suspect(acme, "first")
    await put_suspect(bolt, "second", delay_s=EXCLUSIVE_S + 4)
    await acme.put("", id="next")
    jobs = Jobs()
    workers = asyncio.gather(acme.work(jobs.run, max_jobs=2), bolt.work(jobs.run, max_jobs=1))
    await asyncio.sleep(EXCLUSIVE_S + 1)
    await jobs.finish("first")
    # The second suspect is kept for its turn. It would be released if the first still held the lock.
    assert (await jobs.get_running_after(4), (await bolt.job("second")).state) == ({"next"}, "running")
    await jobs.finish("next")
    await jobs.finish("second")
    await workers


@pytest.mark.parametrize(("max_attempts", "state"), [(3, "waiting"), (4, "running")])
async def test_suspect_waits_in_its_queue_if_a_crash_would_use_its_last_attempt(
    client: AsyncClient, max_attempts: int, state: str
) -> None:
    queue = client.queue("q", max_attempts=max_attempts)
    await put_suspect(queue, "suspect", delay_s=1)
    await queue.put("", id="busy")
    async with working(client, queue) as jobs:
        assert (await jobs.get_running_after(5), (await queue.job("suspect")).state) == ({"busy"}, state)
        await jobs.finish("busy")
        assert (set(jobs.running), (await queue.job("suspect")).attempts) == ({"suspect"}, 3)


@pytest.mark.parametrize("remove", [AsyncQueue.get, AsyncQueue.clear])
async def test_jobs_start_again_when_a_released_suspect_no_longer_waits(
    node: RestNode, client: AsyncClient, remove: Callable[[AsyncQueue], Awaitable[object]]
) -> None:
    queue = client.queue("q", max_attempts=1)
    await put_suspect(queue, "suspect", delay_s=1)
    await queue.put("", id="busy")
    async with AsyncClient(node.url, learn=False) as other, working(client, queue) as jobs:
        await asyncio.sleep(2)
        await remove(other.queue("q"))
        await queue.put("", id="next")
        assert await jobs.get_running_after(3) == {"busy", "next"}


async def test_job_that_overtakes_a_released_suspect_does_not_run_alone(client: AsyncClient) -> None:
    queue = client.queue("q", max_attempts=1)
    await put_suspect(queue, "suspect", delay_s=1)
    await queue.put("", id="busy")
    async with working(client, queue) as jobs:
        await asyncio.sleep(2)
        await queue.put_many(dict.fromkeys("ab", ""), priority=1)
        await jobs.finish("busy")
        assert set(jobs.running) == {"a", "b"}
        await jobs.finish("a")
        await jobs.finish("b")
        assert set(jobs.running) == {"suspect"}


async def test_suspect_does_not_start_while_an_interrupted_claim_holds_a_job(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    acme, bolt = client.queue("acme"), client.queue("bolt")
    await put_suspect(acme, "suspect")
    await bolt.put("", id="healthy")
    call = client._executor.call

    async def call_late(request: Request, *more: Any) -> Any:
        await asyncio.sleep(0.2)
        return await call(request, *more)

    async def delay_claims(request: Request, *more: Any) -> Any:
        if request.path.endswith("/bolt/take"):
            return await asyncio.shield(call_late(request, *more))
        if request.path.endswith("/acme/take"):
            await asyncio.sleep(0.1)
        return await call(request, *more)

    monkeypatch.setattr(client._executor, "call", delay_claims)
    async with working(client, acme, bolt) as jobs:
        assert (await jobs.get_running_after(1), (await bolt.job("healthy")).state) == (
            {"suspect"},
            "waiting",
        )
