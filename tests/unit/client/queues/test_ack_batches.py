"""Tests for acknowledgements that share a request."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

from raftkv import AsyncClient, AsyncJob, AsyncQueue, Increment, NotANumber, Outcome, Put, Unreachable
from raftkv.client.operations import Operation
from raftkv.client.requests import Request
from raftkv.errors import BadRequest, JobLost, NoQuorum, PermissionDenied, QuotaExceeded, RaftkvError
from tests.support.api.node import RestNode

SLOTS = 8
Send = Callable[[], Awaitable[Any]]


class LockstepWorker:
    """A worker whose jobs all finish at the same time. Each acknowledgement increments its job's counter."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self.queue = client.queue("q")
        self.send_batch: Callable[[Send], Awaitable[Any]] = lambda send: send()
        self.batch_sizes = list[int]()
        self.extra_writes = dict[str, list[Operation]]()
        self.errors = dict[str, RaftkvError]()
        # The tasks that acknowledge, by job id, in the order in which they started.
        self.acks = dict[str, asyncio.Task[None]]()
        self._call = client._executor.call

    async def call(self, request: Request, *more: Any) -> Any:
        send = partial(self._call, request, *more)
        if not request.path.endswith("/ack"):
            return await send()
        self.batch_sizes.append(1 + len(json.loads(request.body or b"").get("also", ())))
        return await (self.send_batch(send) if self.batch_sizes[-1] > 1 else send())

    async def run(self, slots: int = SLOTS, rounds: int = 1, *, is_explicit: bool = False) -> dict[str, str]:
        """Run all jobs, and return the counters. A job that is delivered again writes nothing."""
        barrier = asyncio.Barrier(slots)

        async def acknowledge(job: AsyncJob) -> None:
            ack = job.ack if is_explicit else job._claimed.ack_and_prefetch
            try:
                await ack(Increment(f"done/{job.id}"), *self.extra_writes.get(job.id, ()))
            except RaftkvError as error:
                self.errors[job.id] = error

        async def run_job(job: AsyncJob) -> None:
            if job.id not in self.acks:
                await asyncio.sleep(6)
                await barrier.wait()
                self.acks[job.id] = asyncio.create_task(acknowledge(job))
                await asyncio.wait([self.acks[job.id]])

        await self.queue.put_many(dict.fromkeys(map(str, range(slots * rounds)), ""))
        async with asyncio.timeout(60):
            await self.client.work({self.queue: run_job}, concurrency=slots, until_empty=True)
        return {item.key.removeprefix("done/"): item.text async for item in self.client.scan("done/")}


@pytest.fixture
async def worker(node: RestNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LockstepWorker]:
    async with AsyncClient(node.url, learn=False) as client:
        worker = LockstepWorker(client)
        monkeypatch.setattr(client._executor, "call", worker.call)
        yield worker


def once_each(count: int = SLOTS, but: str = "") -> dict[str, str]:
    return {job_id: "1" for job_id in map(str, range(count)) if job_id != but}


@pytest.mark.slow
@pytest.mark.parametrize(("slots", "sizes"), [(4, [1] * 4), (8, [8]), (48, [32, 16])])
async def test_batch_sizes_depend_on_running_jobs(
    worker: LockstepWorker, slots: int, sizes: list[int]
) -> None:
    assert await worker.run(slots) == once_each(slots)
    assert worker.batch_sizes == sizes


async def test_explicit_ack_is_not_batched(worker: LockstepWorker) -> None:
    await worker.run(is_explicit=True)
    assert worker.batch_sizes == [1] * SLOTS


async def test_large_writes_are_sent_alone(worker: LockstepWorker) -> None:
    worker.extra_writes["3"] = [Put("large", "x" * 5000)]
    assert await worker.run() == once_each()
    assert sorted(worker.batch_sizes) == [1, SLOTS - 1]


async def test_rejected_write_fails_only_its_own_job(worker: LockstepWorker) -> None:
    worker.extra_writes["3"] = [Put("text", "x"), Increment("text")]
    assert await worker.run() == once_each(but="3")
    assert [type(error) for error in worker.errors.values()] == [NotANumber]


async def test_lost_claim_fails_only_its_own_job(worker: LockstepWorker) -> None:
    async def cancel_job(send: Send) -> Any:
        await worker.queue.cancel("3")
        return await send()

    worker.send_batch = cancel_job
    assert await worker.run() == once_each(but="3")
    assert [type(error) for error in worker.errors.values()] == [JobLost]


async def test_full_store_fails_only_job_whose_writes_do_not_fit(
    worker: LockstepWorker, node: RestNode
) -> None:
    node.store.put(b"ballast", bytes(1000), None)

    async def fill_store(send: Send) -> Any:
        node.service.database.quota.limit_bytes = 100
        return await send()

    worker.send_batch = fill_store
    worker.extra_writes["3"] = [Put("large", "x" * 3500)]
    assert await worker.run() == once_each(but="3")
    assert [error.code for error in worker.errors.values()] == ["quota_exceeded"]


@pytest.mark.parametrize("is_applied", [False, True])
async def test_other_slots_learn_outcome_if_first_slot_is_cancelled(
    worker: LockstepWorker, is_applied: bool
) -> None:
    async def cancel_first_slot(send: Send) -> Any:
        response = await send() if is_applied else None
        next(iter(worker.acks.values())).cancel()
        await asyncio.sleep(0.1)
        return response or await send()

    worker.send_batch = cancel_first_slot
    assert await worker.run() == once_each()
    assert not worker.errors


async def test_batch_is_cancelled_with_its_last_slot_and_each_job_is_acknowledged_alone(
    worker: LockstepWorker,
) -> None:
    response = asyncio.Future[None]()

    async def cancel_all_slots(send: Send) -> None:
        for task in worker.acks.values():
            task.cancel()
        await response

    worker.send_batch = cancel_all_slots
    assert await worker.run() == once_each()
    assert response.cancelled()


@pytest.mark.slow
@pytest.mark.parametrize("slots", [1, 32])
async def test_cancelled_worker_requeues_only_unfinished_jobs(node: RestNode, slots: int) -> None:
    """The cancellation comes in each of the event loop iterations after a function has returned."""
    for iterations in range(12):
        async with AsyncClient(node.url, learn=False) as client:
            queue = client.queue(f"q{iterations}")
            ids = set(await queue.put_many([""] * 3 * slots))
            finished = await cancel_worker_after_jobs(queue, slots, iterations)
            left = {job.id: (job.state, job.attempts) async for job in queue.jobs()}
        assert left == dict.fromkeys(ids - finished, ("waiting", 0))


async def cancel_worker_after_jobs(queue: AsyncQueue, slots: int, iterations: int) -> set[str]:
    """Cancel a worker some iterations after ``slots`` jobs have finished, and return all finished ids."""
    finished = set[str]()
    has_finished_round = asyncio.Event()

    async def run(job: AsyncJob) -> None:
        await asyncio.sleep(1)
        finished.add(job.id)
        if len(finished) == slots and iterations:
            has_finished_round.set()
        elif len(finished) == slots:
            working.cancel()

    working = asyncio.create_task(queue.work(run, concurrency=slots))
    if iterations:
        await has_finished_round.wait()
        for _ in range(iterations - 1):
            await asyncio.sleep(0)
        working.cancel()
    await asyncio.wait([working])
    return finished


async def test_job_that_suppresses_its_cancellation_is_requeued(node: RestNode) -> None:
    async def run(job: AsyncJob) -> None:
        working.cancel()
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(60)

    async with AsyncClient(node.url, learn=False) as client:
        queue = client.queue("q")
        await queue.put("")
        working = asyncio.create_task(queue.work(run))
        await asyncio.wait([working])
        assert (await queue.stats()).waiting == 1


@pytest.mark.parametrize("error", [BadRequest("rejected", outcome=Outcome.UNKNOWN), asyncio.CancelledError()])
async def test_applied_batch_with_unknown_outcome_is_neither_repeated_nor_reported_as_lost(
    worker: LockstepWorker, error: BaseException
) -> None:
    async def lose_response(send: Send) -> None:
        await send()
        raise error

    worker.send_batch = lose_response
    assert await worker.run() == once_each()
    outcomes = [(type(error), error.outcome) for error in worker.errors.values()]
    assert outcomes == [(Unreachable, Outcome.UNKNOWN)] * SLOTS


@pytest.mark.mostly_slow
@pytest.mark.parametrize("error_type", [QuotaExceeded, PermissionDenied, JobLost])
async def test_slots_send_own_requests_if_batch_is_rejected_while_another_attempt_is_pending(
    worker: LockstepWorker, error_type: type[RaftkvError]
) -> None:
    async def reject_hedged_request(send: Send) -> None:
        raise error_type("the second node rejects it", outcome=Outcome.UNKNOWN)

    worker.send_batch = reject_hedged_request
    assert await worker.run() == once_each()
    assert not worker.errors


async def test_outage_is_reported_to_each_slot(worker: LockstepWorker) -> None:
    async def time_out(send: Send) -> None:
        raise NoQuorum("no leader")

    worker.send_batch = time_out
    assert await worker.run() == {}
    assert [type(error) for error in worker.errors.values()] == [NoQuorum] * SLOTS


@pytest.mark.slow
@pytest.mark.parametrize("is_repeated", [False, True])
async def test_backlog_takes_few_requests_and_each_job_runs_once(
    node: RestNode, monkeypatch: pytest.MonkeyPatch, is_repeated: bool
) -> None:
    """A repeated request gets its jobs again, although its result is too large to store."""
    async with AsyncClient(node.url, learn=False) as client:
        call = client._executor.call
        sizes = list[int]()

        async def count_acks(request: Request, *more: Any) -> Any:
            if request.path.endswith("/ack"):
                sizes.append(1 + len(json.loads(request.body or b"").get("also", ())))
                request = request._replace(idempotency_key=f"ack-{len(sizes)}")
                if is_repeated:
                    await call(request, *more)
            return await call(request, *more)

        monkeypatch.setattr(client._executor, "call", count_acks)
        queue = client.queue("q")
        ids = await queue.put_many(["x" * 200] * 200)
        runs = list[tuple[str, int]]()

        async def run(job: AsyncJob) -> None:
            runs.append((job.id, job.attempt))

        await client.work({queue: run}, concurrency=32, until_empty=True)
        assert sorted(runs) == [(job_id, 1) for job_id in sorted(ids)]
        assert sum(sizes) == 200
        assert len(sizes) < 40


@pytest.mark.slow
async def test_no_job_waits_behind_a_busy_slot(node: RestNode) -> None:
    async with AsyncClient(node.url, learn=False) as client:
        queue = client.queue("q")
        await queue.put_many(["slow" if number % 25 == 3 else "fast" for number in range(100)])

        async def run(job: AsyncJob) -> None:
            await asyncio.sleep(20 if job.text == "slow" else 0)

        working = asyncio.create_task(client.work({queue: run}, concurrency=8, until_empty=True))
        await asyncio.sleep(5)
        stats = await queue.stats()
        assert (stats.waiting, stats.running) == (0, 4)
        await working


async def test_batches_follow_priorities_and_max_jobs(node: RestNode) -> None:
    async with AsyncClient(node.url, learn=False) as client:
        queue = client.queue("q")
        await queue.put_many(["later"] * 10, priority=9, delay=3600)
        await queue.put_many(["0"] * 50)
        await queue.put_many(["5"] * 50, priority=5)
        values = list[str]()

        async def run(job: AsyncJob) -> None:
            values.append(job.text)

        await client.work({queue: run}, concurrency=16, max_jobs=60)
        assert sorted(values) == ["0"] * 10 + ["5"] * 50
        stats = await queue.stats()
        assert (stats.waiting, stats.delayed, stats.running) == (40, 10, 0)


async def test_jobs_with_same_fencing_token_may_use_same_idempotency_key(worker: LockstepWorker) -> None:
    barrier = asyncio.Barrier(SLOTS)
    tokens = list[int]()

    async def run(job: AsyncJob) -> None:
        await barrier.wait()
        if job.text == "second":
            await job.ack(idempotency_key="done")
            tokens.append(job.fencing_token)

    await worker.queue.put_many(["first"] * SLOTS + ["second"] * SLOTS)
    async with asyncio.timeout(60):
        await worker.client.work({worker.queue: run}, concurrency=SLOTS, until_empty=True)
    assert tokens == [tokens[0]] * SLOTS
