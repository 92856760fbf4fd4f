"""Tests for the number of requests per job, and for failed or interrupted requests."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

from raftkv import AsyncClient, AsyncJob, AsyncQueue, Increment, NotANumber, Outcome, Unreachable
from raftkv.client.queues.job_limits import MAX_BURST_JOBS
from raftkv.client.requests import Request
from raftkv.state_machine.commands.operations import CLAIM_SUFFIX
from tests.support.api.node import RestNode
from tests.support.client.account import Account
from tests.support.client.recording import record_calls

Function = Callable[[AsyncJob], Awaitable[object]]
Worker = Callable[[AsyncQueue, Function], Awaitable[None]]
Send = Callable[[], Awaitable[Any]]
JOBS = 12


async def for_loop(queue: AsyncQueue, function: Function) -> None:
    async for job in queue:
        async with job:
            await function(job)


async def get_loop(queue: AsyncQueue, function: Function) -> None:
    while True:
        async with await queue.get() as job:
            await function(job)


loops = pytest.mark.parametrize("worker", [AsyncQueue.work, for_loop])


@pytest.fixture
async def other(node: RestNode) -> AsyncIterator[AsyncClient]:
    """The client of a worker's process."""
    async with AsyncClient(node.url, learn=False) as client:
        yield client


def intercept(
    monkeypatch: pytest.MonkeyPatch,
    client: AsyncClient,
    route: str,
    instead: Callable[[Send], Awaitable[Any]],
) -> list[Request]:
    """Replace the first call to a route. Return a list that receives the intercepted request."""
    call = client._executor.call
    seen = list[Request]()

    async def intercepted(request: Request, *more: Any) -> Any:
        if seen or not request.path.endswith(f"/{route}"):
            return await call(request, *more)
        seen.append(request)
        return await instead(lambda: call(request, *more))

    monkeypatch.setattr(client._executor, "call", intercepted)
    return seen


async def lose_request(send: Send) -> None:
    raise Unreachable("", outcome=Outcome.UNKNOWN)


async def lose_response(send: Send) -> None:
    await send()
    await lose_request(send)


def recording_handler(done: list[tuple[str, int]]) -> Function:
    async def record(job: AsyncJob) -> None:
        done.append((job.text, job.attempt))

    return record


async def drain(queue: AsyncQueue) -> list[tuple[str, int]]:
    done = []
    while job := await queue.get(wait=0):
        done.append((job.text, job.attempt))
        await job.ack()
    return done


def first_attempts(texts: str) -> list[tuple[str, int]]:
    return [(text, 1) for text in texts]


# -- requests ------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("worker", [AsyncQueue.work, for_loop, get_loop])
async def test_job_costs_three_requests_with_eight_idle_workers(
    account: Account, monkeypatch: pytest.MonkeyPatch, worker: Worker
) -> None:
    await account.allow(("read", "write"), "queues/{q}/")
    async with account.client() as client:
        queue = client.queue("q", ttl=600)
        done = []
        working = [asyncio.create_task(worker(queue, recording_handler(done))) for _ in range(8)]
        calls = record_calls(monkeypatch, client)
        for number in range(-8, JOBS):
            await asyncio.sleep(0.05)
            if number == 0:
                calls.clear()
            await queue.put(str(number))
        await asyncio.sleep(0.05)
        assert sorted(calls) == sorted(["jobs", "take", "ack"] * JOBS)
        assert done == [(str(number), 1) for number in range(-8, JOBS)]
        for task in working:
            task.cancel()
        await asyncio.wait(working)
        assert all("/workers/" in item.key for item in (await client.page(prefix="queues/{q}/")).items)


async def test_worker_sends_one_request_per_backlog_job(
    client: AsyncClient, other: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.queue("q").put_many(["first", "second", *["job"] * JOBS, "stop", "left"])
    calls = record_calls(monkeypatch, other)
    before = {}

    async def function(job: AsyncJob) -> None:
        before[job.text] = len(calls)
        if job.text == "stop":
            other.stop()

    await other.queue("q").work(function)
    assert calls[before["first"] : before["stop"]] == ["ack"] * (JOBS + 2)
    assert await drain(client.queue("q")) == [("left", 1)]


@pytest.mark.slow
@pytest.mark.parametrize("names", ["q", "qr"])
async def test_idle_worker_proposes_no_job_writes(node: RestNode, client: AsyncClient, names: str) -> None:
    queues = {client.queue(name, ttl=600): recording_handler([]) for name in names}
    working = asyncio.create_task(client.work(queues, concurrency=3))
    await asyncio.sleep(10)
    before = len(node.service.commands)
    await asyncio.sleep(70)
    assert len(node.service.commands) == before
    assert not any(CLAIM_SUFFIX in command or b"jobs/" in command for command in node.service.commands)
    client.stop()
    await working


@pytest.mark.mostly_slow
@pytest.mark.parametrize("names", ["q", "qrs"])
async def test_idle_worker_with_high_concurrency_sends_no_extra_job_fetch_requests(
    client: AsyncClient, other: AsyncClient, monkeypatch: pytest.MonkeyPatch, names: str
) -> None:
    calls = record_calls(monkeypatch, other)
    done = []
    working = asyncio.create_task(other.work(dict.fromkeys(names, recording_handler(done)), concurrency=32))
    await asyncio.sleep(0.2)
    await client.queue("q").put("a")
    await asyncio.sleep(0.2)
    assert (done, calls.count("take"), calls.count("r")) == (
        first_attempts("a"),
        len(names) + 2,
        "r" in names,
    )
    other.stop()
    await working


async def test_worker_alternates_between_backlogged_queues_with_one_fetch_request_per_switch(
    client: AsyncClient, other: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "qr":
        await client.queue(name).put_many([name] * (MAX_BURST_JOBS + 2))
    calls = record_calls(monkeypatch, other)
    done = []
    await other.work(dict.fromkeys("qr", recording_handler(done)), max_jobs=2 * MAX_BURST_JOBS + 2)
    assert (done, calls.count("take")) == (
        first_attempts("q" * MAX_BURST_JOBS + "r" * MAX_BURST_JOBS + "qq"),
        3,
    )


async def test_worker_fetches_backlogged_jobs_in_parallel_up_to_its_concurrency(
    client: AsyncClient, other: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = other._executor.call
    takes = []
    in_flight_counts = []

    async def slowly(request: Request, *more: Any) -> Any:
        if request.path.endswith("/take"):
            takes.append(request)
            in_flight_counts.append(len(takes))
            await asyncio.sleep(0.01)
            takes.pop()
        return await call(request, *more)

    monkeypatch.setattr(other._executor, "call", slowly)
    await client.queue("q").put_many(["job"] * 40)
    await other.work({"q": AsyncJob.ack}, concurrency=8, until_empty=True)
    assert max(in_flight_counts) == 8


async def test_jobs_of_crashed_worker_are_redelivered_with_bounded_requests(
    client: AsyncClient, other: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.queue("q").put_many(["job"] * JOBS)
    held = [await client.queue("q").get() for _ in range(JOBS)]
    await client.revoke(held[0]._claimed._lease.kept_lease.id)
    calls = record_calls(monkeypatch, other)
    done = []
    await other.work(
        {other.queue("q", max_attempts=1): recording_handler(done)}, concurrency=JOBS, max_jobs=JOBS
    )
    assert done == [("job", 2)] * JOBS
    assert len(calls) <= 8 * JOBS


@pytest.mark.slow
async def test_unresponsive_queue_gets_one_job_fetch_request_and_does_not_block_other_queue(
    client: AsyncClient, other: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = other._executor.call
    takes = []
    done = []

    async def hang(request: Request, *more: Any) -> Any:
        if "/down" not in request.path:
            return await call(request, *more)
        takes.append(request.path.endswith("/take"))
        await asyncio.sleep(10)
        raise Unreachable("")

    monkeypatch.setattr(other._executor, "call", hang)
    working = asyncio.create_task(
        other.work(dict.fromkeys(["down", "q"], recording_handler(done)), concurrency=2)
    )
    for number in range(JOBS):
        await client.queue("q").put("job")
        await asyncio.sleep(3)
        assert len(done) == number + 1
    assert sum(takes) == 1
    other.stop()
    await working


async def test_ack_and_prefetch_can_be_retried_after_its_writes_are_rejected(client: AsyncClient) -> None:
    queue = client.queue("q")
    done = []

    async def function(job: AsyncJob) -> None:
        with pytest.raises(NotANumber):
            await job._claimed.ack_and_prefetch(Increment("text"))
        await job._claimed.ack_and_prefetch(Increment("count"))
        done.append((job.text, job.attempt))

    await client.put("text", "text")
    await queue.put_many(list("abc"))
    await queue.work(function, max_jobs=2)
    assert (done, (await client.get("count")).text) == (first_attempts("ab"), "2")
    assert await drain(queue) == first_attempts("c")


async def test_claimed_jobs_share_one_lease_and_add_no_tasks(client: AsyncClient) -> None:
    queue = client.queue("q")
    tasks = []
    await queue.put_many(["job"] * JOBS)
    for _ in range(JOBS):
        await queue.get()
        tasks.append(len(asyncio.all_tasks()))
    assert (len(await client.leases()), tasks[-1]) == (1, tasks[1])


@pytest.mark.mostly_slow
@pytest.mark.parametrize("idle_s", [0.01, 1, 6])
@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("value", [b"1:\xff\n", bytes(100_000)], ids=["small", "large"])
async def test_idle_worker_receives_new_job_immediately(
    client: AsyncClient, other: AsyncClient, idle_s: float, key: str | None, value: bytes
) -> None:
    getting = asyncio.create_task(other.queue("q").get())
    await asyncio.sleep(idle_s)
    await client.queue("q").put(value, id="größe:7", idempotency_key=key)
    job = await asyncio.wait_for(getting, 0.05)
    assert (job.id, job.value, job.attempt) == ("größe:7", value, 1)
    await job.ack()
    assert all("/workers/" in item.key for item in (await client.page(prefix="queues/")).items)


async def test_waiting_get_receives_briefly_delayed_job_promptly(client: AsyncClient) -> None:
    await client.queue("q").put("a", delay=0.01)
    assert (await asyncio.wait_for(client.queue("q").get(), 0.3)).text == "a"


# -- loops that stop iterating -------------------------------------------------------------------------------


@pytest.mark.mostly_slow
@pytest.mark.parametrize("ending", ["break", "pause", "close"])
@pytest.mark.parametrize("rest", ["", "de"])
async def test_abandoned_queue_iterator_holds_no_job_and_releases_lease(
    client: AsyncClient, other: AsyncClient, ending: str, rest: str
) -> None:
    queue = client.queue("q")
    await queue.put_many(list("abc" + rest))
    jobs: Any = aiter(other.queue("q"))
    for _ in "abc":
        await (await anext(jobs)).ack()
    assert (await queue.stats()).running == 0
    if ending == "close":
        await other.__aexit__(None, None, None)
    elif ending == "break":
        await jobs.aclose()
    await asyncio.sleep(11)
    assert not await client.leases()
    await queue.put("f")
    assert await drain(queue) == first_attempts(rest + "f")
    await jobs.aclose()


async def test_explicit_ack_in_handler_does_not_prefetch_next_job(client: AsyncClient) -> None:
    queue = client.queue("q")
    running = []

    async def function(job: AsyncJob) -> None:
        await job.ack()
        running.append((await queue.stats()).running)
        if job.text == "c":
            client.stop()

    await queue.put_many(list("abcd"))
    await queue.work(function)
    assert running == [0, 0, 0]


# -- faults during a request ---------------------------------------------------------------------------------


@pytest.mark.mostly_slow
@loops
@pytest.mark.parametrize("route", ["take", "ack"])
@pytest.mark.parametrize("fault", [lose_request, lose_response])
async def test_worker_recovers_from_lost_job_fetch_or_ack_and_repeats_only_unacknowledged_job(
    client: AsyncClient,
    other: AsyncClient,
    monkeypatch: pytest.MonkeyPatch,
    *,
    worker: Worker,
    route: str,
    fault: Callable[[Send], Awaitable[None]],
) -> None:
    await client.queue("q").put_many(list("abcd"))
    seen = intercept(monkeypatch, other, route, fault)
    done = []

    async def keep_working() -> None:
        # A loop raises the error of an acknowledgement.
        while not other.stopping:
            with suppress(Unreachable):
                await worker(other.queue("q", ttl=600), recording_handler(done))

    working = asyncio.create_task(keep_working())
    await asyncio.sleep(10)
    repeated = [("a", 2)] if (route, fault) == ("ack", lose_request) else []
    assert (len(seen), sorted(done)) == (1, sorted(first_attempts("abcd") + repeated))
    other.stop()
    await working


@pytest.mark.mostly_slow
@loops
@pytest.mark.parametrize("route", ["take", "ack"])
@pytest.mark.parametrize("ending", ["stop", "cancel"])
async def test_shutdown_during_request_consumes_no_attempt_of_next_job(
    client: AsyncClient,
    other: AsyncClient,
    monkeypatch: pytest.MonkeyPatch,
    *,
    worker: Worker,
    route: str,
    ending: str,
) -> None:
    async def stop(send: Send) -> Any:
        result = await send()
        other.stop() if ending == "stop" else working.cancel()
        await asyncio.sleep(0.01)
        return result

    await client.queue("q").put_many(list("abcd"))
    seen = intercept(monkeypatch, other, route, stop)
    done = []
    working = asyncio.create_task(worker(other.queue("q"), recording_handler(done)))
    await asyncio.wait([working])

    # The event loop closes the generator of a cancelled loop afterwards.
    await asyncio.sleep(0.01)
    assert (len(seen), len(await client.leases())) == (1, 0)
    assert done + await drain(client.queue("q")) == first_attempts("abcd")


async def test_prefetched_job_is_released_before_suspected_poison_job_runs_alone(
    client: AsyncClient, other: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The workers' lock is upgraded while the write is in progress."""
    queue = other.queue("q", max_attempts=1)
    running = {}
    workers = []

    async def function(job: AsyncJob) -> None:
        running[job.text] = (await queue.stats()).running

    async def slowly(send: Send) -> Any:
        await asyncio.sleep(0.1)
        return await send()

    async def bring_suspect(send: Send) -> Any:
        result = await send()
        await client.revoke(suspect._claimed._lease.kept_lease.id)
        workers.append(asyncio.create_task(queue.work(function)))
        await asyncio.sleep(0.01)
        return result

    await client.queue("q").put_many(["suspect", "a", "b"])
    await (await client.queue("q").get())._claimed.end_delivery("release", {"crashed": True}, None, None)
    suspect = await client.queue("q").get()
    intercept(monkeypatch, other, "ack", bring_suspect)
    intercept(monkeypatch, other, "release", slowly)
    workers.append(asyncio.create_task(queue.work(function)))
    await asyncio.sleep(1)
    other.stop()
    await asyncio.gather(*workers)
    assert (running["suspect"], list(running)) == (1, ["a", "suspect", "b"])
