"""Tests for locks, semaphores, barriers, queues and rate limiters against the real REST server.

Docstrings name the pitfalls of other libraries that a test rules out.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace

import pytest

from raftkv import (
    AsyncClient,
    BadRequest,
    BarrierBroken,
    Client,
    Increment,
    JobLost,
    LockHeld,
    LockLost,
    Put,
    RateLimited,
)
from tests.support.api.node import RestNode
from tools.harness.waiting import until

NAME = "name"


async def wait_for_waiters(client: AsyncClient, lock: str, count: int) -> None:
    async def check() -> bool:
        info = await client.lock_info(lock)
        return info.holder is not None and info.waiters == count

    await until(check, f"{count} wait for {lock}")


async def wait_for_key_count(client: AsyncClient, prefix: str, count: int) -> None:
    async def check() -> bool:
        return len((await client.page(prefix=prefix)).items) == count

    await until(check, f"{prefix} has {count} keys")


@pytest.mark.parametrize(
    "make",
    [
        lambda client: client.semaphore("s", 0),
        lambda client: client.semaphore("s", 101),
        lambda client: client.semaphore("s", "3"),
        lambda client: client.barrier("{b}", 2),
        lambda client: client.queue(""),
        lambda client: client.queue("q", max_attempts=0),
        lambda client: client.queue("q").put("job", delay=-1),
        lambda client: client.rate_limiter("r", 1, per=0),
        lambda client: client.run_as_leader("l", lambda: None),
        lambda client: client.run_as_leader("l", asyncio.sleep),
        lambda client: client.schedule("s", "61 * * * *", print),
        lambda client: client.schedule("s", "* * * * *", print, timezone="Mars/Olympus"),
        lambda client: client.schedule("s", "* * * * *", print, missed="some"),
    ],
)
def test_invalid_recipe_argument_raises_on_client_side(make: Callable[[Client], object]) -> None:
    with Client("http://127.0.0.1:1") as client, pytest.raises((TypeError, ValueError)):
        make(client)


# -- locks ---------------------------------------------------------------------------------------------------


async def test_losing_lock_cancels_block_and_raises_lock_lost(client: AsyncClient) -> None:
    """In kazoo 2.11.0, ``is_acquired`` stays true while another client has the lock."""

    async def work() -> None:
        async with client.lock(NAME) as lock:
            await client.revoke(lock.lease)
            await asyncio.Event().wait()

    with pytest.raises(LockLost, match="revoked"):
        await work()
    assert asyncio.current_task().cancelling() == 0


async def test_lock_block_propagates_inner_and_outer_timeouts_and_releases_lock(client: AsyncClient) -> None:
    with pytest.raises(TimeoutError):
        async with client.lock(NAME), asyncio.timeout(0):
            await asyncio.Event().wait()

    async def cancelled_from_outside() -> None:
        async with asyncio.timeout(None) as outer, client.lock(NAME):
            outer.reschedule(0)
            await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        await cancelled_from_outside()
    assert (await client.lock_info(NAME)).holder is None


async def test_semaphore_grants_revoked_and_released_permits_in_fifo_order(client: AsyncClient) -> None:
    permits = [client.semaphore(NAME, 2) for _ in range(4)]
    await permits[0].acquire()
    await permits[1].acquire()
    waiting = []
    for count, permit in enumerate(permits[2:], 1):
        waiting.append(asyncio.create_task(permit.acquire()))
        await wait_for_waiters(client, NAME, count)
    await client.revoke(permits[0].lease)  # not the one just before the waiter
    await waiting[0]
    assert (await client.lock_info(NAME)).holders == 2
    assert not waiting[1].done()
    await permits[2].release()
    assert await waiting[1] > await waiting[0]


async def test_second_acquire_on_same_semaphore_object_raises(client: AsyncClient) -> None:
    """In kazoo 2.11.0, acquires on one object share a permit."""
    async with client.semaphore(NAME, 2) as permit:
        with pytest.raises(RuntimeError, match="one object for each task"):
            await permit.acquire()
        assert (await client.lock_info(NAME)).waiters == 0


async def test_semaphore_applies_limit_of_each_request_when_limits_differ(
    client: AsyncClient,
) -> None:
    async with client.semaphore(NAME, 1), client.semaphore(NAME, 3, wait=0):
        with pytest.raises(LockHeld):
            await client.semaphore(NAME, 1, wait=0).acquire()
        async with client.semaphore(NAME, 3, wait=0):
            assert (await client.lock_info(NAME)).holders == 3
            with pytest.raises(LockHeld):
                await client.semaphore(NAME, 3, wait=0).acquire()


async def test_lower_semaphore_limit_preserves_holders_and_waiter_order(client: AsyncClient) -> None:
    first, second, new, old = (client.semaphore(NAME, limit) for limit in (5, 5, 2, 5))
    await first.acquire()
    await second.acquire()
    waiting = []
    for permit in (new, old):
        waiting.append(asyncio.create_task(permit.acquire()))
        await wait_for_waiters(client, NAME, len(waiting))
    await asyncio.sleep(1)
    assert not any(task.done() for task in waiting)
    assert (await client.txn().when(first.held(), second.held()).commit()).succeeded
    await first.release()
    async with asyncio.timeout(1):
        assert await waiting[0] < await waiting[1]


async def test_reacquiring_permit_with_different_limit_keeps_fencing_token(client: AsyncClient) -> None:
    async with client.semaphore(NAME, 2) as permit:
        for limit in (1, 3):
            again = await client.locks.acquire(NAME, permit.lease, wait=0, limit=limit)
            assert again.fencing_token == permit.fencing_token


async def test_new_reader_cannot_overtake_waiting_writer(client: AsyncClient) -> None:
    """A plain lock counts as a writer. kazoo 2.11.0 grants its ``Lock`` alongside a ``ReadLock``."""
    shared = client.read_write_lock(NAME, wait=0)
    plain = client.lock(NAME)
    async with shared.read(), shared.read():
        writing = asyncio.create_task(plain.acquire())
        await wait_for_waiters(client, NAME, 1)
        with pytest.raises(LockHeld):
            await shared.read().acquire()
    await writing


async def test_reader_lease_cannot_acquire_exclusive_lock_while_shared(client: AsyncClient) -> None:
    shared = client.read_write_lock(NAME)
    async with shared.read() as first, shared.read():
        for wait in (0, 0.05):
            with pytest.raises(LockHeld):
                await client.locks.acquire(NAME, first.lease, wait=wait)


# -- barriers ------------------------------------------------------------------------------------------------


async def test_late_barrier_party_times_out_instead_of_joining_completed_round(client: AsyncClient) -> None:
    """In kazoo 2.11.0, a third client walks through a barrier for two."""
    assert await asyncio.gather(*(client.barrier(NAME, 2).wait() for _ in range(2))) == [1, 1]
    with pytest.raises(BarrierBroken, match="timeout"):
        await client.barrier(NAME, 2).wait(0.05)
    assert await asyncio.gather(*(client.barrier(NAME, 2).wait() for _ in range(2))) == [3, 3]


@pytest.mark.parametrize("is_waiting", [True, False])
async def test_party_failing_between_rounds_breaks_barrier(client: AsyncClient, is_waiting: bool) -> None:
    async with client.barrier(NAME, 2) as survivor:
        with suppress(KeyError):
            async with client.barrier(NAME, 2) as failing:
                await asyncio.gather(survivor.wait(), failing.wait())
                waiting = survivor.wait()
                if is_waiting:
                    before = await client.get(f"barriers/{{{NAME}}}/state")
                    waiting = asyncio.create_task(waiting)
                    assert await client.poll(before.key, since=before.mod_revision), "it has arrived"
                raise KeyError
        with pytest.raises(BarrierBroken):
            await waiting


async def test_barrier_rejects_mismatched_party_count(client: AsyncClient) -> None:
    waiting = asyncio.create_task(client.barrier(NAME, 2).wait())
    await wait_for_key_count(client, f"barriers/{{{NAME}}}/", 2)
    with pytest.raises(BadRequest, match="2 parties, not 3"):
        await client.barrier(NAME, 3).wait()
    assert await client.barrier(NAME, 2).wait() == await waiting


# -- queues --------------------------------------------------------------------------------------------------


async def test_idle_workers_receive_jobs_in_fifo_order(client: AsyncClient) -> None:
    """pottery 3.0.1 raises "empty" if a job arrives during a wait without a timeout."""
    queue = client.queue(NAME)
    waiting = []
    for _ in range(3):
        waiting.append(asyncio.create_task(queue.get()))
        await asyncio.sleep(0.1)
    for text in "abc":
        await queue.put(text)
    assert [job.text for job in await asyncio.gather(*waiting)] == list("abc")


async def test_ack_of_lost_job_raises_job_lost_and_applies_no_writes(client: AsyncClient) -> None:
    """kazoo 2.11.0 returns the finished job again."""
    queue = client.queue(NAME)
    await queue.put("a")
    await queue.put("b")
    lost = await queue.get()
    (claim,) = [item async for item in client.scan(f"queues/{{{NAME}}}/jobs/") if item.lease]
    await client.revoke(claim.lease)
    again = await queue.get()
    assert (again.id, again.attempt) == (lost.id, 2)
    with pytest.raises(JobLost):
        await lost.ack(Put(NAME, "twice"))
    await again.ack()
    assert ((await queue.get()).text, await client.get(NAME)) == ("b", None)


async def test_failing_delayed_job_is_retried_then_dead_lettered(
    client: AsyncClient, clock: SimpleNamespace
) -> None:
    queue = client.queue(NAME, max_attempts=2)
    due = clock.time() + 0.3
    job_id = await queue.put("bad", delay=0.3)
    for attempt in (1, 2):
        with suppress(KeyError):
            async with await queue.get() as job:
                assert (job.attempt, clock.time() >= due) == (attempt, True)
                raise KeyError
    assert await queue.get(wait=0.05) is None
    assert [(dead.id, dead.text) for dead in await queue.dead_letters()] == [(job_id, "bad")]


async def test_job_is_dead_lettered_after_repeated_worker_crashes(client: AsyncClient) -> None:
    queue = client.queue(NAME, max_attempts=1)
    await queue.put("poison")
    for _ in range(3):  # only the third worker runs it alone
        await queue.get()
        await client.revoke((await client.leases())[0].lease)
    assert await queue.get(wait=0) is None
    assert len(await queue.dead_letters()) == 1


async def test_malformed_job_keys_do_not_block_queue(client: AsyncClient) -> None:
    queue = client.queue(NAME)
    for foreign in ("", "0-a", "readme"):
        await client.put(f"queues/{{{NAME}}}/jobs/{foreign}", foreign)
    assert await queue.get(wait=0.05) is None
    await queue.put("a", delay=0.1)
    assert (await queue.get()).text == "a"
    assert [dead.text for dead in await queue.dead_letters()] == ["", "0-a"]


async def test_producer_clock_skew_does_not_delay_jobs(
    client: AsyncClient, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = client.queue(NAME)
    next_year = clock.time() + 365 * 86_400
    with monkeypatch.context() as patch:
        patch.setattr(clock, "time", lambda: next_year)
        await queue.put("early")
    await queue.put("a")
    assert [(await queue.get(wait=0)).text for _ in range(2)] == ["early", "a"]


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 32])
@pytest.mark.parametrize("are_idle", [False, True])
async def test_job_costs_three_writes_with_one_or_many_workers(
    node: RestNode, client: AsyncClient, workers: int, are_idle: bool
) -> None:
    queue = client.queue(NAME, ttl=600)
    jobs = 64

    async def work() -> None:
        for _ in range(jobs // workers):
            await (await queue.get()).ack(Increment(NAME))

    working = []
    assert await queue.get(wait=0) is None
    before = len(node.service.commands)
    if are_idle:
        working = [asyncio.create_task(work()) for _ in range(workers)]
        await asyncio.sleep(0.1)
    for _ in range(jobs):
        await queue.put("")
    await asyncio.gather(*(working or [work() for _ in range(workers)]))
    assert (await client.get(NAME)).text == str(jobs)
    assert len(node.service.commands) - before == 3 * jobs
    assert len(await client.leases()) == 1


async def test_waiter_keys_that_0_1_0_left_in_queue_consume_no_job_attempts(client: AsyncClient) -> None:
    queue = client.queue(NAME, max_attempts=2)
    dead = []
    for place in "123":
        dead.append((await client.grant(600)).lease)
        await client.put(f"queues/{{{NAME}}}/jobs/waiting/{place}", "", lease=dead[-1])
    living = asyncio.create_task(queue.get())
    job_id = await queue.put("a")
    for lease in dead[:2]:
        await client.revoke(lease)
        await queue.put("later")
    await client.revoke(dead[2])
    assert ((await living).id, (await living).attempt) == (job_id, 1)


@pytest.mark.slow
async def test_get_finds_delayed_job_behind_many_running_jobs(client: AsyncClient) -> None:
    queue = client.queue(NAME, ttl=600)
    for _ in range(120):
        await queue.put("slow")
        await queue.get()
    await queue.put("last", delay=0.2)
    assert (await queue.get()).text == "last"


async def test_waiting_worker_with_lost_lease_still_gets_job_on_first_attempt(client: AsyncClient) -> None:
    """As after an outage, when the cluster still has the lease."""
    queue = client.queue(NAME, ttl=600)
    waiting = asyncio.create_task(queue.get())
    await asyncio.sleep(0.1)
    queue._source.lease_pool._latest_lease.kept_lease._mark_lost("no renewal was answered")
    await queue.put("a")
    assert ((await waiting).lost, (await waiting).attempt) == (False, 1)
    await (await waiting).ack()


async def test_stray_waiter_key_does_not_block_queue(client: AsyncClient) -> None:
    await client.put(f"queues/{{{NAME}}}/jobs/waiting/0", "")
    await client.queue(NAME).put("a", delay=0.1)
    assert (await client.queue(NAME).get()).text == "a"


async def test_client_close_ends_pending_watch_iteration(node: RestNode, client: AsyncClient) -> None:
    async with AsyncClient(node.url, learn=False) as closed, closed.watch(NAME) as watch:
        waiting = asyncio.ensure_future(anext(aiter(watch)))
        await client.get(NAME)
        await closed.close()
        with pytest.raises(StopAsyncIteration):
            await asyncio.wait_for(waiting, 20)  # less than the failover timeout for a silent node


async def test_idle_queue_eventually_holds_no_lease(client: AsyncClient) -> None:
    before = {each.lease for each in await client.leases()}
    assert await client.queue(NAME, ttl=4).get(wait=0) is None

    async def has_ended() -> bool:
        return {each.lease for each in await client.leases()} <= before

    await until(has_ended, "the lease ends")


# -- rate limiters -------------------------------------------------------------------------------------------


async def test_rate_limit_is_shared_by_limiters_with_same_name(client: AsyncClient) -> None:
    tried = await asyncio.gather(*(client.rate_limiter(NAME, 3, "1h").try_acquire() for _ in range(10)))
    assert sum(tried) == 3
    with pytest.raises(RateLimited, match="3 per"):
        await client.rate_limiter(NAME, 3, "1h").acquire(wait=0.05)


async def test_limiters_with_different_rates_share_window_count(client: AsyncClient) -> None:
    old = client.rate_limiter(NAME, 2, "1h")
    new = client.rate_limiter(NAME, 4, "1h")
    tried = [await limiter.try_acquire() for limiter in (old, new, old, new, old, new, new)]
    assert tried == [True, True, False, True, False, True, False]


async def test_limiter_with_shorter_window_is_not_blocked_by_longer_window(client: AsyncClient) -> None:
    old = client.rate_limiter(NAME, 1, "1h")
    new = client.rate_limiter(NAME, 1, "1s")
    await old.acquire()
    assert await new.acquire(wait=0) < await new.acquire(wait=3)
    assert not await old.try_acquire()


async def test_retry_after_reports_time_until_next_permit_including_waiters(client: AsyncClient) -> None:
    limiter = client.rate_limiter(NAME, 1, per=30)
    assert await limiter.retry_after() == 0
    await limiter.acquire()
    await asyncio.sleep(20)
    assert await client.rate_limiter(NAME, 2, per=30).retry_after() == 0
    with pytest.raises(RateLimited) as raised:
        await limiter.acquire(wait=0)
    assert raised.value.retry_after_ms == pytest.approx(10_000, abs=1000)
    waiting = asyncio.create_task(limiter.acquire())
    await wait_for_key_count(client, "rate-limiters/", 2)
    due_s = await limiter.retry_after()
    assert due_s == pytest.approx(40, abs=1)
    await asyncio.sleep(due_s + 1)
    assert waiting.done()
    assert await limiter.try_acquire()


async def test_rate_limiter_supports_30_day_window(client: AsyncClient) -> None:
    limiter = client.rate_limiter(NAME, 1, per="720h")
    assert [await limiter.try_acquire() for _ in range(2)] == [True, False]


async def test_rate_limiter_waiter_gets_next_window_and_leaves_no_keys(client: AsyncClient) -> None:
    limiter = client.rate_limiter(NAME, 1, per=0.2)
    assert await limiter.acquire() < await limiter.acquire()
    await wait_for_key_count(client, f"rate-limiters/{{{NAME}}}/", 0)


async def test_try_acquire_leaves_permit_for_queued_waiter(client: AsyncClient) -> None:
    limiter = client.rate_limiter(NAME, 3, per="1h")
    prefix = f"rate-limiters/{{{NAME}}}/3600000ms/"
    for _ in range(3):
        await limiter.acquire()
    async with client.lock(f"{prefix}waiting"):  # simulates the gap between two waiters
        waiting = asyncio.create_task(limiter.acquire())
        await wait_for_waiters(client, f"{prefix}waiting", 1)
        await client.delete(f"{prefix}window")
        assert [await limiter.try_acquire() for _ in range(3)] == [True, True, False]
    await waiting


async def test_lock_block_does_not_run_if_acquisition_fails(client: AsyncClient) -> None:
    """In etcd3gw 2.8.0 and aetcd 1.0.0, the block runs even if the lock wasn't granted."""
    async with client.lock(NAME):
        with pytest.raises(LockHeld):
            async with client.lock(NAME, wait=0):
                pytest.fail("the block ran")


async def test_fencing_tokens_increase_even_if_leaders_update_their_values(client: AsyncClient) -> None:
    """In Consul 1.7.3, a holder's update resets the LockIndex."""
    tokens = []
    for _ in range(3):
        async with client.campaign(NAME, "first") as leadership:
            await leadership.proclaim("second")
            tokens.append(leadership.fencing_token)
    assert tokens[0] < tokens[1] < tokens[2]


async def test_async_run_as_leader_rejects_synchronous_function(client: AsyncClient) -> None:
    with pytest.raises(TypeError, match="async def"):
        await client.run_as_leader(NAME, lambda _: None)
