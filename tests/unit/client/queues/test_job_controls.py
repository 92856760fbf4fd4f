"""Tests for cancelling a running job, snoozing a job, and retrying a job that awaits its next attempt."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest

from raftkv import AsyncClient, AsyncJob, AsyncQueue, BadRequest, JobLost
from raftkv.client.requests import Request
from raftkv.features.queues.operations.admin import QueueAdmin
from raftkv.features.queues.requests import QueueRequestContext
from raftkv.features.queues.view import StoredJob
from raftkv.state_machine.commands.results import TxnResult
from tests.support.api.node import RestNode

HOUR_S = 3600


@pytest.fixture
async def queue(client: AsyncClient) -> AsyncIterator[AsyncQueue]:
    """A queue that must have no job keys left after the test."""
    yield client.queue("q", ttl=HOUR_S)
    assert [item.key async for item in client.scan("queues/") if "/workers/" not in item.key] == []


# -- cancel ------------------------------------------------------------------------------------------------


async def test_cancel_interrupts_only_that_handler_and_frees_its_slot(
    queue: AsyncQueue, caplog: pytest.LogCaptureFixture
) -> None:
    ended = list[tuple[str, bool]]()

    async def run(job: AsyncJob) -> None:
        try:
            await asyncio.sleep(float(job.text))
        finally:
            ended.append((job.text, job.lost))

    await queue.put_many({"export": "600", "other": "20"})
    working = asyncio.create_task(queue.work(run, concurrency=2, max_jobs=3))
    await asyncio.sleep(1)
    assert await queue.cancel("export")
    await queue.put("0", id="export")
    await asyncio.sleep(5)
    assert ended == [("600", True), ("0", False)]
    await working
    assert ended[2:] == [("20", False)]
    assert caplog.messages == ["<job export of the queue 'q', attempt 1> was cancelled"]


async def test_cancelled_job_from_get_is_lost(queue: AsyncQueue) -> None:
    await queue.put("", id="a")
    job = await queue.get()
    await queue.cancel("a")
    await asyncio.sleep(5)
    assert job.lost
    with pytest.raises(JobLost, match="the job was cancelled"):
        await job.ack()


@pytest.mark.parametrize("ending", ["return", "ack", "release"])
async def test_cancellation_just_before_job_ends_is_logged_as_such(
    queue: AsyncQueue, caplog: pytest.LogCaptureFixture, ending: str
) -> None:
    async def run(job: AsyncJob) -> None:
        await queue.cancel("a")
        if ending != "return":
            await getattr(job, ending)()

    await queue.put("", id="a")
    await queue.work(run, max_jobs=1)
    assert caplog.messages == ["<job a of the queue 'q', attempt 1> was cancelled"]


@pytest.mark.parametrize("job_s", [0, 10])
async def test_revoked_lease_is_not_mistaken_for_cancellation(
    client: AsyncClient, queue: AsyncQueue, caplog: pytest.LogCaptureFixture, job_s: int
) -> None:
    async def run(job: AsyncJob) -> None:
        if job.attempt == 1:
            (lease,) = await client.leases()
            await client.revoke(lease.lease)
            await asyncio.sleep(job_s)

    await queue.put("")
    await queue.work(run, max_jobs=2)
    assert "may be delivered again" in caplog.text
    assert "was cancelled" not in "".join(message.partition(":")[0] for message in caplog.messages)


@pytest.mark.parametrize("late_part", ["request", "response"])
async def test_slow_check_cancels_neither_newer_nor_acknowledged_job(
    client: AsyncClient,
    queue: AsyncQueue,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    late_part: str,
) -> None:
    call = client._executor.call

    async def delay_listing(request: Request, *more: Any) -> Any:
        delay_s = 3 if request.method == "GET" and request.path.endswith("/jobs") else 0
        await asyncio.sleep(delay_s if late_part == "request" else 0)
        response = await call(request, *more)
        await asyncio.sleep(delay_s if late_part == "response" else 0)
        return response

    finished = list[str]()

    async def run(job: AsyncJob) -> None:
        await asyncio.sleep(2.3)
        finished.append(job.id)

    monkeypatch.setattr(client._executor, "call", delay_listing)
    ids = await queue.put_many([""] * 10)
    await queue.work(run, until_empty=True)
    assert (finished, caplog.messages) == (list(ids), [])


@pytest.mark.parametrize("checks_lost", [True, False])
async def test_job_is_acknowledged_after_outage_unless_its_handler_has_seen_it_lost(
    client: AsyncClient, checks_lost: bool
) -> None:
    """Leases don't expire while the cluster is down, so the worker gives up a lease that still exists."""
    queue = client.queue("q", ttl=HOUR_S)
    await queue.put("")
    job = await queue.get()
    with suppress(JobLost):
        async with job:
            job._claimed._lease.kept_lease._mark_lost("it wasn't renewed in time")
            assert not checks_lost or job.lost
    assert (await queue.job(job.id) is not None) == checks_lost


async def test_job_that_is_cancelled_while_it_waits_to_run_alone_does_not_start(queue: AsyncQueue) -> None:
    started = list[str]()

    async def run(job: AsyncJob) -> None:
        started.append(job.id)
        await asyncio.sleep(20)

    await put_job_suspected_of_crashing(queue, "suspect")
    await queue.put("", id="busy", priority=1)
    working = asyncio.create_task(queue.work(run, concurrency=2, max_jobs=2))
    await asyncio.sleep(1)
    assert (await queue.stats()).running == 2
    await queue.cancel("suspect")
    await working
    assert started == ["busy"]


async def put_job_suspected_of_crashing(queue: AsyncQueue, job_id: str) -> None:
    await queue.put("", id=job_id)
    for _ in range(2):
        await (await queue.get())._claimed.end_delivery("release", {"crashed": True}, None, None)


# -- snooze and retry --------------------------------------------------------------------------------------


@pytest.mark.mostly_slow
@pytest.mark.parametrize("priority", [0, 5, -5])
async def test_snoozed_job_keeps_attempts_and_priority(queue: AsyncQueue, priority: int) -> None:
    await queue.put("", id="a", priority=priority)
    await (await queue.get()).retry(0)
    await (await queue.get()).release(delay=60)
    assert await queue.get(wait=59) is None
    job = await queue.get(wait=2)
    assert job is not None
    assert (job.attempt, job.priority) == (2, priority)
    await job.ack()


async def test_snoozed_job_is_no_longer_suspected_of_crashing(queue: AsyncQueue) -> None:
    await put_job_suspected_of_crashing(queue, "a")
    for is_suspected in (True, False):
        job = await queue.get()
        assert job._claimed.runs_alone == is_suspected
        await job.release(delay=1)
    await queue.clear()


async def test_rejected_snooze_fails_attempt_instead_of_repeating_job_at_once(
    client: AsyncClient, queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = client._executor.call

    async def reject_delay(request: Request, *more: Any) -> Any:
        if request.path.endswith("/release") and b"delay" in (request.body or b""):
            raise BadRequest("the delay is invalid")
        return await call(request, *more)

    monkeypatch.setattr(client._executor, "call", reject_delay)
    await queue.put("")
    with pytest.raises(BadRequest):
        await (await queue.get()).release(delay=60)
    assert [(job.state, job.attempts) async for job in queue.jobs()] == [("delayed", 1)]
    await queue.clear()


async def test_retry_does_not_bring_back_job_that_is_cancelled_concurrently(
    queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_job_due = QueueAdmin._make_job_due

    async def cancel_first(self: QueueAdmin, job: StoredJob, request: QueueRequestContext) -> TxnResult:
        await self.cancel(b"a", request.without_idempotency_key)
        return await make_job_due(self, job, request)

    await queue.put("", id="a")
    await (await queue.get()).retry(HOUR_S)
    monkeypatch.setattr(QueueAdmin, "_make_job_due", cancel_first)
    assert not await queue.retry_dead_letter("a")


@pytest.mark.mostly_slow
@pytest.mark.parametrize("priority", [0, 5, -5])
@pytest.mark.parametrize("is_full", [False, True])
async def test_retry_makes_waiting_retry_due_behind_jobs_of_its_priority(
    node: RestNode, queue: AsyncQueue, priority: int, is_full: bool
) -> None:
    await queue.put("payload", id="a", priority=priority)
    await (await queue.get()).retry(HOUR_S, error="SMTP is down")
    await queue.put("", id="b", priority=priority, delay=1)
    await asyncio.sleep(3)
    if is_full:
        node.service.database.quota.limit_bytes = 1
    for _ in range(2):
        assert await queue.retry_dead_letter("a")
    jobs = [(job.id, job.state, job.attempts, job.priority, job.error) async for job in queue.jobs()]
    assert jobs == [("b", "waiting", 0, priority, ""), ("a", "waiting", 1, priority, "SMTP is down")]
    await queue.clear()


async def test_retry_ignores_jobs_that_are_running_or_have_had_no_attempt(queue: AsyncQueue) -> None:
    await queue.put("", id="running")
    running = await queue.get()
    await queue.put("", id="later", delay=HOUR_S)
    assert [await queue.retry_dead_letter(job_id) for job_id in ("running", "later", "gone")] == [False] * 3
    await running.ack()
    await queue.clear()


async def test_retry_of_dead_letter_does_not_affect_new_job_with_its_id(queue: AsyncQueue) -> None:
    await queue.put("old", id="a")
    await (await queue.get()).give_up("no")
    await queue.put("new", id="a")
    await (await queue.get()).retry(HOUR_S)
    (letter,) = await queue.dead_letters()
    assert await queue.retry_dead_letter(letter.id)
    assert {job.id: job.state async for job in queue.jobs()} == {letter.id: "waiting", "a": "delayed"}
    await queue.clear("waiting")
    await queue.cancel("a")


async def test_repeated_retry_request_does_not_shorten_next_backoff(queue: AsyncQueue) -> None:
    await queue.put("", id="a")
    for _ in range(2):
        await (await queue.get()).retry(HOUR_S)
        assert await queue.retry_dead_letter("a", idempotency_key="once")
    assert (await queue.stats()).delayed == 1
    await queue.cancel("a")
