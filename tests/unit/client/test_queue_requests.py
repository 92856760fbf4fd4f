"""What a job costs, and that a loop which asks ahead for its next job harms no job (decision 62)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from raftkv import AsyncClient, AsyncJob, AsyncQueue, Claim, Outcome, Txn, Unreachable
from raftkv.client.errors import ResultsNotKept
from raftkv.errors import QuotaExceeded, TooCostly
from tests.support.api.node import RestNode
from tests.support.client.account import Account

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


def record_calls(monkeypatch: pytest.MonkeyPatch, *clients: AsyncClient) -> list[str]:
    """The names of the calls that the queues of these clients begin from now on."""
    names: list[str] = []

    def recording(name: str, call: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *arguments, **options: (names.append(name), call(*arguments, **options))[1]

    for client in clients:
        for name in ("commit", "get", "poll", "page", "scan", "watch", "lease", "grant", "revoke"):
            monkeypatch.setattr(client, name, recording(name, getattr(client, name)))
    return names


def intercept(
    monkeypatch: pytest.MonkeyPatch, client: AsyncClient, instead: Callable[[Send], Awaitable[Any]]
) -> list[Txn]:
    """Replace the first write that both acknowledges and claims. Returns a list that will hold it."""
    commit, seen = client.commit, list[Txn]()

    async def intercepted(txn: Txn, **options: Any) -> Any:
        if seen or len(txn.then) == 1 or not isinstance(txn.then[-1], Claim):
            return await commit(txn, **options)
        seen.append(txn)
        return await instead(lambda: commit(txn, **options))

    monkeypatch.setattr(client, "commit", intercepted)
    return seen


def noting(done: list[tuple[str, int]]) -> Function:
    async def note(job: AsyncJob) -> None:
        done.append((job.text, job.attempt))

    return note


async def drain(queue: AsyncQueue) -> list[tuple[str, int]]:
    done = []
    while job := await queue.get(wait=0):
        done.append((job.text, job.attempt))
        await job.ack()
    return done


def once_each(texts: str) -> list[tuple[str, int]]:
    return [(text, 1) for text in texts]


# -- requests ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("worker", "writes"), [(AsyncQueue.work, 2), (for_loop, 2), (get_loop, 3)])
async def test_a_job_for_one_of_eight_idle_workers_takes_one_poll_and_no_read(
    account: Account, monkeypatch: pytest.MonkeyPatch, worker: Worker, writes: int
) -> None:
    async with account.client() as client:
        queue, done = client.queue("q", ttl=600), []
        working = [asyncio.create_task(worker(queue, noting(done))) for _ in range(8)]
        calls = record_calls(monkeypatch, client)
        for number in range(-8, JOBS):
            await asyncio.sleep(0.01)
            if number == 0:
                calls.clear()
            await queue.put(str(number))
        await asyncio.sleep(0.01)
        assert sorted(calls) == ["commit"] * writes * JOBS + ["poll"] * JOBS
        assert done == [(str(number), 1) for number in range(-8, JOBS)]
        for each in working:
            each.cancel()
        await asyncio.wait(working)
        assert not (await client.page(prefix="queues/")).items


@loops
async def test_a_job_of_a_backlog_takes_one_request_of_its_worker(
    client: AsyncClient, other: AsyncClient, monkeypatch: pytest.MonkeyPatch, worker: Worker
) -> None:
    await client.queue("q").put_many(["first", "second", *["job"] * JOBS, "stop", "left"])
    calls, before = record_calls(monkeypatch, other), {}

    async def function(job: AsyncJob) -> None:
        before[job.text] = len(calls)
        if job.text == "stop":
            other.stop()

    await worker(other.queue("q"), function)
    assert calls[before["second"] :] == ["commit"] * (JOBS + 2) + ["revoke"]
    assert await drain(client.queue("q")) == [("left", 1)]


@pytest.mark.parametrize("idle_s", [0.01, 1])
@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize(
    ("value", "reads"), [(b"1:\xff\n", []), (bytes(3000), ["lease", "page"])], ids=[1, 2]
)
async def test_an_idle_worker_gets_its_job_at_once(
    client: AsyncClient,
    other: AsyncClient,
    monkeypatch: pytest.MonkeyPatch,
    *,
    idle_s: float,
    key: str | None,
    value: bytes,
    reads: list[str],
) -> None:
    getting = asyncio.create_task(other.queue("q").get())
    await asyncio.sleep(idle_s)
    calls = record_calls(monkeypatch, other)
    await client.queue("q").put(value, id="größe:7", idempotency_key=key)
    job = await asyncio.wait_for(getting, 0.05)
    assert (job.id, job.value, job.attempt) == ("größe:7", value, 1)
    if idle_s < 1 or not (key or reads):
        assert calls == reads
    await job.ack()
    assert not (await client.page(prefix="queues/")).items


async def test_an_old_receipt_is_no_job(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that is behind may still have the receipt of the lease's last job."""
    queue, poll, results = client.queue("q"), client.poll, []

    async def repeat_first_result(*arguments: Any, **options: Any) -> Any:
        results.append(await poll(*arguments, **options))
        return results[0]

    monkeypatch.setattr(client, "poll", repeat_first_result)
    getting = asyncio.create_task(queue.get())
    await asyncio.sleep(0.01)
    await queue.put("a")
    await (await getting).ack()
    assert await queue.get(wait=1) is None


async def test_a_new_waiter_soon_finds_a_job_that_is_not_handed_over(client: AsyncClient) -> None:
    await client.queue("q").put("a", delay=0.01)
    assert (await asyncio.wait_for(client.queue("q").get(), 0.3)).text == "a"


# -- loops that don't come for their next job ----------------------------------------------------------------


@pytest.mark.parametrize("ending", ["break", "pause", "close"])
@pytest.mark.parametrize("rest", ["", "de"])
async def test_a_loop_that_does_not_come_back_keeps_no_job(
    client: AsyncClient, other: AsyncClient, ending: str, rest: str
) -> None:
    queue = client.queue("q")
    await queue.put_many(list("abc" + rest))
    jobs: Any = aiter(other.queue("q"))
    for _ in "abc":
        await (await anext(jobs)).ack()
    assert (await queue.stats()).running == len(rest[:1])
    if ending == "close":
        await other.__aexit__(None, None, None)
    else:
        await (jobs.aclose() if ending == "break" else asyncio.sleep(0.25))
    assert not await client.leases()
    await queue.put("f")
    assert await drain(queue) == once_each(rest + "f")
    await jobs.aclose()


async def test_a_loop_that_pauses_does_not_ask_ahead(client: AsyncClient) -> None:
    queue = client.queue("q")
    await queue.put_many(list("abcd"))
    async for job in queue:
        await job.ack()
        assert (await queue.stats()).running == 0
        await asyncio.sleep(1)
        if job.text == "d":
            client.stop()


async def test_a_function_that_goes_on_after_its_ack_holds_no_other_job(client: AsyncClient) -> None:
    queue, running = client.queue("q"), []

    async def function(job: AsyncJob) -> None:
        await job.ack()
        running.append((await queue.stats()).running)
        if job.text == "c":
            client.stop()

    await queue.put_many(list("abcd"))
    await queue.work(function)
    assert running == [0, 0, 0]


# -- faults during the write ---------------------------------------------------------------------------------


@loops
@pytest.mark.parametrize("fault", ["too large", "full", "costly", "lost request", "lost response"])
async def test_a_write_that_fails_uses_no_attempt_of_the_next_job(
    client: AsyncClient, other: AsyncClient, monkeypatch: pytest.MonkeyPatch, worker: Worker, fault: str
) -> None:
    async def fail(send: Send) -> None:
        if fault in ("too large", "lost response"):
            await send()
        errors = {"too large": ResultsNotKept(""), "full": QuotaExceeded(""), "costly": TooCostly("")}
        raise errors.get(fault, Unreachable("", outcome=Outcome.UNKNOWN))

    await client.queue("q").put_many(list("abcd"))
    seen, done = intercept(monkeypatch, other, fail), []
    working = asyncio.gather(worker(other.queue("q"), noting(done)), return_exceptions=True)
    await asyncio.sleep(1)
    other.stop()
    await working
    done += await drain(client.queue("q"))
    assert (len(seen), sorted(set(done))) == (1, once_each("abcd"))
    assert len(done) == 4 + (fault == "lost request")


@loops
@pytest.mark.parametrize("ending", ["stop", "cancel"])
async def test_a_stop_during_the_write_uses_no_attempt_of_the_next_job(
    client: AsyncClient, other: AsyncClient, monkeypatch: pytest.MonkeyPatch, worker: Worker, ending: str
) -> None:
    async def stop(send: Send) -> Any:
        result = await send()
        other.stop() if ending == "stop" else working.cancel()
        await asyncio.sleep(0.01)
        return result

    await client.queue("q").put_many(list("abcd"))
    seen, done = intercept(monkeypatch, other, stop), []
    working = asyncio.create_task(worker(other.queue("q"), noting(done)))
    await asyncio.wait([working])
    assert (len(seen), len(await client.leases())) == (1, 0)
    assert done + await drain(client.queue("q")) == once_each("abcd")


async def test_a_job_that_was_claimed_ahead_is_released_before_another_runs_alone(
    client: AsyncClient, other: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The workers' lock is upgraded while the write is in progress."""
    queue, running, workers = other.queue("q", max_attempts=1), {}, []

    async def function(job: AsyncJob) -> None:
        running[job.text] = (await queue.stats()).running

    async def bring_suspect(send: Send) -> Any:
        result = await send()
        await client.revoke(suspect._lease.id)
        workers.append(asyncio.create_task(queue.work(function)))
        await asyncio.sleep(0.01)
        return result

    await client.queue("q").put_many(["suspect", "a", "b"])
    suspect = await client.queue("q").get()
    intercept(monkeypatch, other, bring_suspect)
    workers.append(asyncio.create_task(queue.work(function)))
    await asyncio.sleep(1)
    other.stop()
    await asyncio.gather(*workers)
    assert (running["suspect"], list(running)) == (1, ["a", "suspect", "b"])
