"""Tests for job queues: job ids, retries, graceful shutdown, dead letters and statistics."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from itertools import pairwise

import pytest

from raftkv import AsyncClient, AsyncJob, AsyncQueue, JobLost, Outcome, QueueStats, TooLarge, Unreachable
from raftkv.client.recipes.lifecycle import DEFAULT_GRACE_S
from raftkv.errors import IdempotencyKeyReused
from raftkv.features.queues.authorized import QUEUES
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop
from tools.harness.waiting import until

Function = Callable[[AsyncJob], Awaitable[object]]
Worker = Callable[[AsyncQueue, Function], Awaitable[None]]


async def plain_loop(queue: AsyncQueue, function: Function) -> None:
    async for job in queue:
        with suppress(OSError, JobLost):
            async with job:
                await function(job)


workers = pytest.mark.parametrize("worker", [AsyncQueue.work, plain_loop])


@pytest.fixture
async def other(node: RestNode) -> AsyncIterator[AsyncClient]:
    """The client of a worker's process."""
    async with AsyncClient(node.url, learn=False) as client:
        yield client


def now() -> float:
    return asyncio.get_running_loop().time()


async def keys(client: AsyncClient) -> list[str]:
    return [item.key async for item in client.scan("queues/") if "/workers/" not in item.key]


async def drain(queue: AsyncQueue) -> list[str]:
    texts = []
    while job := await queue.get(wait=0):
        texts.append(job.text)
        await job.ack()
    return texts


async def crash(client: AsyncClient) -> None:
    """Simulate worker crashes by revoking the leases of all claimed jobs."""
    for lease in {item.lease async for item in client.scan("queues/") if item.key.endswith("/claim")}:
        await client.revoke(lease)


# -- producers -----------------------------------------------------------------------------------------------


@pytest.mark.mostly_slow
@pytest.mark.parametrize("job_id", ["welcome-7", "a/claim", "1-2.3", "größe {x}"])
async def test_put_with_duplicate_id_is_ignored_until_job_is_acked(client: AsyncClient, job_id: str) -> None:
    queue = client.queue("q")
    assert await queue.put("first", id=job_id) == await queue.put("waiting", id=job_id) == job_id
    job = await queue.get()
    await queue.put("running", id=job_id)
    await job.retry(0)
    await queue.put("retried", id=job_id)
    assert (job.id, await drain(queue)) == (job_id, ["first"])
    await queue.put("second", id=job_id)
    assert (await drain(queue), await keys(client)) == (["second"], [])


async def test_cancel_removes_job_in_any_state(client: AsyncClient) -> None:
    queue = client.queue("q", max_attempts=2)
    ids = await queue.put_many(["running", "retried", "dead", "waiting"])
    running = await queue.get()
    await (await queue.get()).retry()
    await (await client.queue("q", max_attempts=1).get()).retry()
    assert [await queue.cancel(job_id) for job_id in (*ids, *ids)] == [True] * 4 + [False] * 4
    with pytest.raises(JobLost):
        await running.retry()
    assert await keys(client) == []


async def test_put_many_writes_in_batches_and_preserves_order(client: AsyncClient) -> None:
    queue = client.queue("q")
    values = {f"id{9999 - at}": str(at) for at in range(120)}
    before = (await client.page()).revision
    assert await queue.put_many(values) == tuple(values)
    page = await client.page(prefix="queues/{q}/jobs/", limit=1000)
    assert ([item.text for item in page.items], page.revision) == (list(values.values()), before + 3)
    with pytest.raises(TypeError):
        await queue.put_many("abc")


async def test_partially_failed_put_many_reports_number_of_added_jobs(client: AsyncClient) -> None:
    with pytest.raises(TooLarge, match="first 1 of the 2") as raised:
        await client.queue("q").put_many([b"small", bytes((1 << 20) + 1)])
    assert raised.value.outcome is Outcome.UNKNOWN


async def test_idempotency_key_reused_with_different_arguments_is_rejected(client: AsyncClient) -> None:
    queue = client.queue("q")
    await queue.put("a", idempotency_key="k")
    for value, options in (("b", {}), ("a", {"id": "other"}), ("a", {"delay": 1})):
        with pytest.raises(IdempotencyKeyReused):
            await queue.put(value, idempotency_key="k", **options)
    for call in (queue.cancel, queue.retry_dead_letter):
        await call("one", idempotency_key="k")
        with pytest.raises(IdempotencyKeyReused):
            await call("another", idempotency_key="k")
    assert await drain(queue) == ["a"]


async def test_queue_writes_are_applied_once_per_idempotency_key(
    client: AsyncClient, other: AsyncClient
) -> None:
    queue = client.queue("q", max_attempts=1)
    job_id = await queue.put("a", idempotency_key="k")
    job = await queue.get()
    for _ in range(2):
        await job.retry(idempotency_key="k")
    assert await other.queue("q").put("a", idempotency_key="k") == job_id

    # A repetition returns the first result, and changes nothing.
    assert await queue.retry_dead_letter(job_id, idempotency_key="k")
    await (await queue.get()).retry()
    assert await queue.retry_dead_letter(job_id, idempotency_key="k")
    assert (await queue.job(job_id)).state == "dead"
    assert await queue.cancel(job_id, idempotency_key="k")
    await queue.put("b", id=job_id)
    assert await queue.cancel(job_id, idempotency_key="k")
    await client.queue("another").put("c", idempotency_key="k")
    assert (await drain(queue), await drain(client.queue("another"))) == (["b"], ["c"])


@pytest.mark.parametrize(
    "call",
    [
        lambda queue: queue.put("a", timeout=0.5),
        lambda queue: queue.cancel("a", timeout=0.5),
        lambda queue: queue.get(wait=0, timeout=0.5),
        lambda queue: queue.stats(timeout=0.5),
        lambda queue: queue.job("a", timeout=0.5),
        lambda queue: anext(queue.jobs(timeout=0.5)),
        lambda queue: queue.clear(timeout=0.5),
        lambda queue: queue.pause(timeout=0.5),
        lambda queue: queue.resume(timeout=0.5),
        lambda queue: queue.dead_letters(timeout=0.5),
        lambda queue: queue.retry_dead_letter("a", timeout=0.5),
    ],
)
async def test_queue_calls_honor_per_call_timeout(
    loop: object, call: Callable[[AsyncQueue], Awaitable[object]]
) -> None:
    async with AsyncClient("http://127.0.0.1:1", learn=False, timeout=60) as client:
        began = now()
        with pytest.raises(Unreachable):
            await call(client.queue("q"))
        assert now() - began < 1


async def test_creating_queue_object_per_job_leaks_no_leases_or_asyncio_tasks(client: AsyncClient) -> None:
    tasks = []
    for _ in range(10):
        await client.queue("q").put("a")
        await (await client.queue("q").get()).ack()
        tasks.append(len(asyncio.all_tasks()))
    assert (len(await client.leases()), tasks[-1]) == (1, tasks[1])


# -- failures ------------------------------------------------------------------------------------------------


@workers
async def test_failing_job_backs_off_exponentially_then_becomes_dead_letter(
    client: AsyncClient, worker: Worker
) -> None:
    queue = client.queue("q", max_attempts=4, backoff=1)
    times = []

    async def fail(job: AsyncJob) -> None:
        times.append(now())
        raise OSError("no mail server")

    await queue.put("a", id="7")
    working = asyncio.create_task(worker(queue, fail))
    await asyncio.sleep(8)
    for longest_s, (earlier, later) in zip((1, 2, 4), pairwise(times), strict=True):
        assert 0.75 * longest_s <= later - earlier <= longest_s + 0.1
    (dead,) = await queue.dead_letters()
    assert (dead.id, dead.text, dead.error, dead.attempts) == ("7", "a", "OSError('no mail server')", 4)
    assert await client._clock.fetch_time() - dead.time.timestamp() == pytest.approx(
        now() - times[-1], abs=1.1
    )
    client.stop()
    await working

    assert await queue.retry_dead_letter("7")
    assert ((await queue.get()).attempt, await queue.dead_letters()) == (1, ())


async def test_dead_letter_retry_does_not_replace_new_job_with_same_id(client: AsyncClient) -> None:
    queue = client.queue("q", max_attempts=1)
    await queue.put("old", id="7")
    await (await queue.get()).retry()
    await queue.put("new", id="7")
    assert not await queue.retry_dead_letter("7")
    assert (await drain(queue), len(await queue.dead_letters())) == (["new"], 1)


async def test_cancelled_error_raised_by_handler_counts_as_job_failure(client: AsyncClient) -> None:
    queue = client.queue("q", max_attempts=1)

    async def function(job: AsyncJob) -> None:
        if job.text == "bad":
            raise asyncio.CancelledError
        client.stop()

    await queue.put_many(["bad", "good"])
    await queue.work(function)
    assert [dead.error for dead in await queue.dead_letters()] == ["CancelledError()"]


async def test_job_exceeding_time_limit_is_redelivered(client: AsyncClient, other: AsyncClient) -> None:
    hanging = []

    async def hang(job: AsyncJob) -> None:
        hanging.append(job)
        other.stop() if job.attempt > 1 else await asyncio.sleep(5)

    await client.queue("q").put("a")
    await other.queue("q", time_limit=2, backoff=1).work(hang)
    assert [job.attempt for job in hanging] == [1, 2]
    with pytest.raises(JobLost, match="time limit of 2 s"):
        await hanging[0].ack()


@pytest.mark.slow
@workers
@pytest.mark.parametrize("max_attempts", [1, 4])
async def test_only_poison_job_becomes_dead_letter_after_worker_crashes(
    client: AsyncClient, worker: Worker, max_attempts: int
) -> None:
    queue = client.queue("q", max_attempts=max_attempts)
    done = set()

    async def function(job: AsyncJob) -> None:
        await asyncio.sleep(0.1 if job.text == "poison" else 1)
        if job.text == "poison":
            await crash(client)
        await job.ack()
        done.add(job.text)

    await queue.put_many(["a", "poison", "b"])
    working = asyncio.gather(*(worker(queue, function) for _ in range(3)))
    await asyncio.sleep(15)
    client.stop()
    await working
    (dead,) = await queue.dead_letters()
    assert (done, dead.text, "died" in dead.error) == ({"a", "b"}, "poison", True)


@pytest.mark.parametrize("code", [0, 1])
async def test_job_raising_system_exit_is_retried_alone_then_dead_lettered(
    client: AsyncClient, code: int
) -> None:
    queue = client.queue("q", max_attempts=2)
    runs = []

    async def function(job: AsyncJob) -> None:
        runs.append((job.text, job.attempt, job._claimed.runs_alone))
        if job.text == "exits":
            raise SystemExit(code)

    await queue.put_many(["exits", "next"])
    for _ in range(3):
        with pytest.raises(SystemExit):
            await queue.work(function, until_empty=True)
    await queue.work(function, until_empty=True)
    assert runs == [("exits", 1, False), ("exits", 2, False), ("exits", 3, True), ("next", 1, False)]
    assert [(dead.text, dead.attempts) for dead in await queue.dead_letters()] == [("exits", 3)]


async def test_disconnected_worker_cancels_handler_within_lease_ttl(
    loop: MemoryLoop, node: RestNode, client: AsyncClient
) -> None:
    queue = client.queue("q", ttl=3)
    ended = {}

    async def function(job: AsyncJob) -> None:
        try:
            if job.attempt == 1:
                loop.sockets.partition_counts[str(node.port)] += 1
                await asyncio.sleep(60)
        finally:
            ended[job.attempt] = now() - began

    await queue.put("a")
    began = now()
    working = asyncio.create_task(queue.work(function, max_jobs=2))
    await asyncio.sleep(5)
    assert ended[1] <= 3.01
    loop.sockets.heal_partition(str(node.port))
    await working
    assert (list(ended), await keys(client)) == ([1, 2], [])


async def test_handler_keeps_running_after_ack_when_lease_ends(client: AsyncClient) -> None:
    queue = client.queue("q")
    is_lease_lost = []

    async def function(job: AsyncJob) -> None:
        await job.ack()
        await client.revoke(job._claimed._lease.kept_lease.id)
        await asyncio.sleep(10)
        is_lease_lost.append(job._claimed._lease.kept_lease.lost)

    await queue.put("a")
    await queue.work(function, max_jobs=1)
    assert is_lease_lost == [True]


async def test_get_reclaims_job_after_worker_lease_is_revoked(client: AsyncClient) -> None:
    queue = client.queue("q", ttl=600)
    await queue.put("a")
    await queue.get()
    await crash(client)
    assert (await queue.get(wait=0)).attempt == 2


async def test_time_limit_applies_separately_to_each_job_from_queue_iterator(client: AsyncClient) -> None:
    queue = client.queue("q", time_limit=3, max_attempts=1)
    lost = []
    await queue.put_many(["2", "2", "0", "4", "2.9", "3.1"])
    async for job in queue:
        await asyncio.sleep(float(job.text))
        lost.append(job.lost)
        with suppress(JobLost):
            await job.ack()
        if job.text == "3.1":
            client.stop()
    assert lost == [False, False, False, True, False, True]


# -- graceful shutdown ---------------------------------------------------------------------------------------


@workers
async def test_close_finishes_running_job_and_leaves_next_job_queued(
    client: AsyncClient, other: AsyncClient, worker: Worker
) -> None:
    await client.queue("q").put_many(["a", "b"])
    working = asyncio.create_task(worker(other.queue("q"), lambda job: asyncio.sleep(3)))
    await asyncio.sleep(1)
    await other.close()
    await working
    assert not await client.leases()
    assert await drain(client.queue("q")) == ["b"]


@pytest.mark.mostly_slow
@workers
@pytest.mark.parametrize("ending", ["cancel", "grace", "error"])
async def test_job_interrupted_by_shutdown_consumes_no_attempt(
    client: AsyncClient, other: AsyncClient, worker: Worker, ending: str
) -> None:
    async def function(job: AsyncJob) -> None:
        await asyncio.sleep(2 if ending == "error" else DEFAULT_GRACE_S + 2)
        raise OSError("the connection to the database was closed")

    await client.queue("q").put_many(["a", "b"])
    working = asyncio.create_task(worker(other.queue("q", max_attempts=1), function))
    await asyncio.sleep(1)
    working.cancel() if ending == "cancel" else other.stop()
    await asyncio.wait([working], timeout=DEFAULT_GRACE_S + 0.5)
    job = await client.queue("q").get(wait=0)
    assert (job.text, job.attempt) == ("a", 1)
    await asyncio.wait([working])


async def test_cancelling_queue_iteration_releases_job_used_without_async_with(client: AsyncClient) -> None:
    async def loop() -> None:
        async for _ in client.queue("q"):
            await asyncio.sleep(60)

    await client.queue("q").put("a")
    working = asyncio.create_task(loop())
    await asyncio.sleep(1)
    working.cancel()
    del working
    assert (await client.queue("q").get(wait=5)).attempt == 1


async def test_closing_idle_worker_leaves_no_job_keys_or_leases(
    client: AsyncClient, other: AsyncClient
) -> None:
    working = asyncio.create_task(other.queue("q").work(lambda job: asyncio.sleep(0)))
    await until(client.leases, "the worker waits")
    await other.close()
    await working
    assert (await keys(client), len(await client.leases())) == ([], 0)


@pytest.mark.parametrize("delay_s", [0, 5])
async def test_leases_abandoned_by_idle_workers_after_cluster_restore_consume_no_job_attempts(
    node: RestNode, client: AsyncClient, other: AsyncClient, delay_s: float
) -> None:
    """After a restore or a long outage, the cluster still has those leases, and hands jobs to them."""
    queue = other.queue("q", max_attempts=2, ttl=60)
    getters = [asyncio.create_task(queue.get()) for _ in range(4)]
    await asyncio.sleep(1)
    node.service.previous_cluster_ids = (node.service.cluster_id,)
    node.service.cluster_id = "restored"
    await other.status()
    assert other.cluster_id == "restored"
    await asyncio.sleep(25)
    await client.queue("q").put("x", delay=delay_s)
    done, waiting = await asyncio.wait(getters, timeout=20, return_when=asyncio.FIRST_COMPLETED)
    for getter in waiting:
        getter.cancel()
    await asyncio.wait(waiting)
    assert [(task.result().attempt, task.result().lost) for task in done] == [(1, False)]
    await done.pop().result().ack()


# -- statistics ----------------------------------------------------------------------------------------------


async def test_queue_stats_count_jobs_that_await_another_attempt_as_failing(client: AsyncClient) -> None:
    queue = client.queue("q")
    await queue.put_many(["fails", "waits"])
    await (await queue.get()).retry(error="no bank", delay="1h")
    assert (await queue.stats()).failing == (await client.queues())["q"].failing == 1


async def test_queue_stats_and_node_metrics_count_jobs_by_state(node: RestNode, client: AsyncClient) -> None:
    queue = client.queue("q", max_attempts=1, ttl=600)
    assert await queue.stats() == QueueStats(0, 0, 0, 0, 0)
    await queue.put_many(list("abcdefg"))
    await queue.put_many(["later"] * 3, delay="1h")
    await client.queue("q/r").put("x")
    await client.put("queues/{no queue", "")
    await (await queue.get()).retry()
    first, *_ = [await queue.get() for _ in range(3)]
    await first.release()
    await asyncio.sleep(20)
    stats = await queue.stats()
    assert stats == QueueStats(4, 3, 2, 1, pytest.approx(20, abs=0.5))

    loads = (await QUEUES.open(node.service.database).list_for_metrics()).by_name
    assert set(loads) == {b"q", b"q/r"}
    assert loads[b"q"] == (4, 3, 2, 1, pytest.approx(20, abs=0.5), False, 0, 1, list(stats.workers), None)


async def test_delay_of_none_means_no_delay(client: AsyncClient) -> None:
    queue = client.queue("q")
    await queue.put("a", delay=None)
    await queue.put_many(["b"], delay=None)
    await (await queue.get()).release(delay=None)
    assert await drain(queue) == ["a", "b"]
