"""Recipes on the real REST server. Docstrings name the pitfalls of other libraries that a test rules out."""

from __future__ import annotations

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
from raftkv.client.requests import encode_json
from tests.support.api.node import RestNode
from tests.support.waiting import until

NAME = "name"


async def has_waiters(client: AsyncClient, lock: str, count: int) -> None:
    async def check() -> bool:
        found = await client.lock_info(lock)
        return found.holder is not None and found.waiters == count

    await until(check, f"{count} wait for {lock}")


async def has_keys(client: AsyncClient, prefix: str, count: int) -> None:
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
def test_a_wrong_argument_sends_nothing(make: Callable[[Client], object]) -> None:
    with Client("http://127.0.0.1:1") as client, pytest.raises((TypeError, ValueError)):
        make(client)


# -- locks ---------------------------------------------------------------------------------------------------


async def test_a_block_that_loses_its_lock_is_cancelled(client: AsyncClient) -> None:
    """In kazoo 2.11.0, ``is_acquired`` stays true while another client has the lock."""

    async def work() -> None:
        async with client.lock(NAME) as lock:
            await client.revoke(lock.lease)
            await asyncio.Event().wait()

    with pytest.raises(LockLost, match="revoked"):
        await work()
    assert asyncio.current_task().cancelling() == 0


async def test_a_block_keeps_its_own_timeouts_and_cancellations(client: AsyncClient) -> None:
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


async def test_a_semaphore_serves_in_order_and_frees_a_dead_holder(client: AsyncClient) -> None:
    permits = [client.semaphore(NAME, 2) for _ in range(4)]
    await permits[0].acquire()
    await permits[1].acquire()
    waiting = []
    for count, permit in enumerate(permits[2:], 1):
        waiting.append(asyncio.create_task(permit.acquire()))
        await has_waiters(client, NAME, count)
    await client.revoke(permits[0].lease)  # not the one just before the waiter
    await waiting[0]
    assert (await client.lock_info(NAME)).holders == 2
    assert not waiting[1].done()
    await permits[2].release()
    assert await waiting[1] > await waiting[0]


async def test_each_permit_is_one(client: AsyncClient) -> None:
    """In kazoo 2.11.0, acquires on one object share a permit."""
    async with client.semaphore(NAME, 2) as permit:
        with pytest.raises(RuntimeError, match="one object for each task"):
            await permit.acquire()
        assert (await client.lock_info(NAME)).waiters == 0


async def test_a_higher_limit_admits_more_and_an_old_one_does_not_undo_that(client: AsyncClient) -> None:
    async with client.semaphore(NAME, 1), client.semaphore(NAME, 3, wait=0):
        with pytest.raises(LockHeld):
            await client.semaphore(NAME, 1, wait=0).acquire()
        async with client.semaphore(NAME, 3, wait=0):
            assert (await client.lock_info(NAME)).holders == 3
            with pytest.raises(LockHeld):
                await client.semaphore(NAME, 3, wait=0).acquire()


async def test_a_lower_limit_keeps_the_holders_and_the_order(client: AsyncClient) -> None:
    first, second, new, old = (client.semaphore(NAME, limit) for limit in (5, 5, 2, 5))
    await first.acquire()
    await second.acquire()
    waiting = []
    for permit in (new, old):
        waiting.append(asyncio.create_task(permit.acquire()))
        await has_waiters(client, NAME, len(waiting))
    await asyncio.sleep(1)
    assert not any(each.done() for each in waiting)
    assert (await client.txn().when(first.held(), second.held()).commit()).succeeded
    await first.release()
    async with asyncio.timeout(1):
        assert await waiting[0] < await waiting[1]


async def test_a_lease_that_asks_with_another_limit_keeps_its_permit(client: AsyncClient) -> None:
    async with client.semaphore(NAME, 2) as permit:
        for limit in (1, 3):
            again = await client.locks.acquire(NAME, permit.lease, wait=0, limit=limit)
            assert again.fencing_token == permit.fencing_token


async def test_a_reader_waits_behind_a_writer(client: AsyncClient) -> None:
    """And a plain lock is a writer: kazoo 2.11.0 grants its ``Lock`` beside a ``ReadLock``."""
    shared = client.read_write_lock(NAME, wait=0)
    plain = client.lock(NAME)
    async with shared.read(), shared.read():
        writing = asyncio.create_task(plain.acquire())
        await has_waiters(client, NAME, 1)
        with pytest.raises(LockHeld):
            await shared.read().acquire()
    await writing


async def test_a_lease_that_reads_does_not_get_the_lock_by_asking_again(client: AsyncClient) -> None:
    shared = client.read_write_lock(NAME)
    async with shared.read() as first, shared.read():
        for wait in (0, 0.05):
            with pytest.raises(LockHeld):
                await client.locks.acquire(NAME, first.lease, wait=wait)


# -- barriers ------------------------------------------------------------------------------------------------


async def test_a_late_party_waits_for_the_next_round(client: AsyncClient) -> None:
    """In kazoo 2.11.0, a third client walks through a barrier for two."""
    assert await asyncio.gather(*(client.barrier(NAME, 2).wait() for _ in range(2))) == [1, 1]
    with pytest.raises(BarrierBroken, match="timeout"):
        await client.barrier(NAME, 2).wait(0.05)
    assert await asyncio.gather(*(client.barrier(NAME, 2).wait() for _ in range(2))) == [3, 3]


@pytest.mark.parametrize("is_waiting", [True, False])
async def test_a_party_that_fails_between_rounds_breaks_it(client: AsyncClient, is_waiting: bool) -> None:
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


async def test_parties_must_agree(client: AsyncClient) -> None:
    waiting = asyncio.create_task(client.barrier(NAME, 2).wait())
    await has_keys(client, f"barriers/{{{NAME}}}/", 2)
    with pytest.raises(BadRequest, match="2 parties, not 3"):
        await client.barrier(NAME, 3).wait()
    assert await client.barrier(NAME, 2).wait() == await waiting


# -- queues --------------------------------------------------------------------------------------------------


async def test_idle_workers_get_jobs_in_order(client: AsyncClient) -> None:
    """pottery 3.0.1 raises "empty" if a job arrives during a wait without a timeout."""
    queue = client.queue(NAME)
    waiting = []
    for _ in range(3):
        waiting.append(asyncio.create_task(queue.get()))
        await asyncio.sleep(0.1)
    for text in "abc":
        await queue.put(text)
    assert [job.text for job in await asyncio.gather(*waiting)] == list("abc")


async def test_a_worker_that_lost_its_job_gets_an_error_and_then_the_next(client: AsyncClient) -> None:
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


async def test_a_job_is_delayed_retried_and_given_up(client: AsyncClient, clock: SimpleNamespace) -> None:
    queue = client.queue(NAME, max_attempts=2)
    due = clock.time() + 0.3
    job_id = await queue.put("bad", delay=0.3)
    for attempt in (1, 2):
        with suppress(KeyError):
            async with await queue.get() as job:
                assert (job.attempt, clock.time() >= due) == (attempt, True)
                raise KeyError
    assert await queue.get(wait=0.05) is None
    assert [(each.id, each.text) for each in await queue.dead_letters()] == [(job_id, "bad")]


async def test_a_job_that_kills_its_workers_is_given_up(client: AsyncClient) -> None:
    queue = client.queue(NAME, max_attempts=1)
    await queue.put("poison")
    for _ in range(2):  # for all that others know, the first worker may have died before it got the job
        await queue.get()
        await client.revoke((await client.leases())[0].lease)
    assert await queue.get(wait=0) is None
    assert len(await queue.dead_letters()) == 1


async def test_keys_that_are_no_jobs_stop_no_worker(client: AsyncClient) -> None:
    queue = client.queue(NAME)
    for foreign in ("", "0-a", "readme"):
        await client.put(f"queues/{{{NAME}}}/jobs/{foreign}", foreign)
    assert await queue.get(wait=0.05) is None
    await queue.put("a", delay=0.1)
    assert (await queue.get()).text == "a"
    assert [each.text for each in await queue.dead_letters()] == ["", "0-a"]


async def test_a_wrong_clock_of_a_producer_delays_no_job(
    client: AsyncClient, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = client.queue(NAME)
    next_year = clock.time() + 365 * 86_400
    with monkeypatch.context() as patch:
        patch.setattr(clock, "time", lambda: next_year)
        await queue.put("early")
    await queue.put("a")
    assert [(await queue.get(wait=0)).text for _ in range(2)] == ["early", "a"]


@pytest.mark.parametrize("workers", [1, 32])
@pytest.mark.parametrize("are_idle", [False, True])
async def test_a_job_takes_three_writes(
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


async def test_idle_workers_of_the_first_release_that_have_died_cost_no_attempt(client: AsyncClient) -> None:
    queue = client.queue(NAME, max_attempts=2)
    dead = []
    for place in "123":
        dead.append((await client.grant(600)).lease)
        claim = {"lease": dead[-1], "prefix": f"queues/{{{NAME}}}/jobs/", "waiter": place}
        assert (await client.batch(encode_json({"ops": [{"claim": claim}]}))).results == (None,)
    living = asyncio.create_task(queue.get())
    job_id = await queue.put("a")
    for lease in dead[:2]:
        await client.revoke(lease)
        await queue.put("later")
    await client.revoke(dead[2])
    assert ((await living).id, (await living).attempt) == (job_id, 1)


async def test_a_waiter_finds_a_delayed_job_behind_many_in_progress(client: AsyncClient) -> None:
    queue = client.queue(NAME, ttl=600)
    for _ in range(120):
        await queue.put("slow")
        await queue.get()
    await queue.put("last", delay=0.2)
    assert (await queue.get()).text == "last"


async def test_a_worker_whose_lease_is_lost_passes_its_job_on(client: AsyncClient) -> None:
    """As after an outage, when the cluster still has the lease."""
    queue = client.queue(NAME, ttl=600)
    waiting = asyncio.create_task(queue.get())
    await asyncio.sleep(0.1)
    queue._source.lease_pool._latest_lease.kept_lease._mark_lost("no renewal was answered")
    await queue.put("a")
    assert ((await waiting).lost, (await waiting).attempt) == (False, 1)
    await (await waiting).ack()


async def test_a_copy_of_a_waiters_key_stops_no_worker(client: AsyncClient) -> None:
    await client.put(f"queues/{{{NAME}}}/jobs/waiting/0", "")
    await client.queue(NAME).put("a", delay=0.1)
    assert (await client.queue(NAME).get()).text == "a"


async def test_closing_its_client_ends_a_wait(node: RestNode, client: AsyncClient) -> None:
    async with AsyncClient(node.url, learn=False) as closed, closed.watch(NAME) as watch:
        waiting = asyncio.ensure_future(anext(aiter(watch)))
        await client.get(NAME)
        await closed.close()
        with pytest.raises(StopAsyncIteration):
            await asyncio.wait_for(waiting, 20)  # less than the time after which a silent node is left


async def test_an_unused_queue_keeps_no_lease(client: AsyncClient) -> None:
    before = {each.lease for each in await client.leases()}
    assert await client.queue(NAME, ttl=4).get(wait=0) is None

    async def has_ended() -> bool:
        return {each.lease for each in await client.leases()} <= before

    await until(has_ended, "the lease ends")


# -- rate limiters -------------------------------------------------------------------------------------------


async def test_a_limit_is_shared(client: AsyncClient) -> None:
    tried = await asyncio.gather(*(client.rate_limiter(NAME, 3, "1h").try_acquire() for _ in range(10)))
    assert sum(tried) == 3
    with pytest.raises(RateLimited, match="3 per"):
        await client.rate_limiter(NAME, 3, "1h").acquire(wait=0.05)


async def test_a_rate_changes_within_its_window(client: AsyncClient) -> None:
    old = client.rate_limiter(NAME, 2, "1h")
    new = client.rate_limiter(NAME, 4, "1h")
    tried = [await each.try_acquire() for each in (old, new, old, new, old, new, new)]
    assert tried == [True, True, False, True, False, True, False]


async def test_a_shorter_window_does_not_wait_for_the_old_one(client: AsyncClient) -> None:
    old = client.rate_limiter(NAME, 1, "1h")
    new = client.rate_limiter(NAME, 1, "1s")
    await old.acquire()
    assert await new.acquire(wait=0) < await new.acquire(wait=3)
    assert not await old.try_acquire()


async def test_a_limiter_says_when_the_next_permit_is_due(client: AsyncClient) -> None:
    limiter = client.rate_limiter(NAME, 1, per=30)
    assert await limiter.retry_after() == 0
    await limiter.acquire()
    await asyncio.sleep(20)
    assert await client.rate_limiter(NAME, 2, per=30).retry_after() == 0
    with pytest.raises(RateLimited) as raised:
        await limiter.acquire(wait=0)
    assert raised.value.retry_after_ms == pytest.approx(10_000, abs=1000)
    waiting = asyncio.create_task(limiter.acquire())
    await has_keys(client, "rate-limiters/", 2)
    due_s = await limiter.retry_after()
    assert due_s == pytest.approx(40, abs=1)
    await asyncio.sleep(due_s + 1)
    assert waiting.done()
    assert await limiter.try_acquire()


async def test_a_window_can_last_for_a_month(client: AsyncClient) -> None:
    limiter = client.rate_limiter(NAME, 1, per="720h")
    assert [await limiter.try_acquire() for _ in range(2)] == [True, False]


async def test_a_waiter_gets_a_permit_of_the_next_window_and_no_key_stays(client: AsyncClient) -> None:
    limiter = client.rate_limiter(NAME, 1, per=0.2)
    assert await limiter.acquire() < await limiter.acquire()
    await has_keys(client, f"rate-limiters/{{{NAME}}}/", 0)


async def test_newcomers_leave_a_permit_for_each_waiter(client: AsyncClient) -> None:
    limiter = client.rate_limiter(NAME, 3, per="1h")
    prefix = f"rate-limiters/{{{NAME}}}/3600000ms/"
    for _ in range(3):
        await limiter.acquire()
    async with client.lock(f"{prefix}waiting"):  # as between two waiters, neither of which has its turn
        waiting = asyncio.create_task(limiter.acquire())
        await has_waiters(client, f"{prefix}waiting", 1)
        await client.delete(f"{prefix}window")
        assert [await limiter.try_acquire() for _ in range(3)] == [True, True, False]
    await waiting


async def test_a_block_never_runs_without_its_lock(client: AsyncClient) -> None:
    """In etcd3gw 2.8.0 and aetcd 1.0.0, it does if the lock wasn't granted."""
    async with client.lock(NAME):
        with pytest.raises(LockHeld):
            async with client.lock(NAME, wait=0):
                pytest.fail("the block ran")


async def test_fencing_tokens_grow_although_holders_change_their_values(client: AsyncClient) -> None:
    """In Consul 1.7.3, a holder's update resets the LockIndex."""
    tokens = []
    for _ in range(3):
        async with client.campaign(NAME, "first") as leadership:
            await leadership.proclaim("second")
            tokens.append(leadership.fencing_token)
    assert tokens[0] < tokens[1] < tokens[2]


async def test_an_async_client_explains_a_blocking_function(client: AsyncClient) -> None:
    with pytest.raises(TypeError, match="async def"):
        await client.run_as_leader(NAME, lambda _: None)
