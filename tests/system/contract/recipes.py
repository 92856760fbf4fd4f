"""Contract checks for the guides to locks, queues and the like, with both Python clients and partly REST.

Their keys are in the shard that moves.
"""

import asyncio
from typing import Any

import pytest

from raftkv import BarrierBroken, Increment, Put
from tests.system.contract import front_ends
from tests.system.contract.configurations import Api, Configuration
from tests.system.contract.deployment import TAG, make_permission
from tests.system.contract.front_ends import LONG_TTL_S, User
from tests.system.contract.origins import Store
from tests.system.contract.pages import Page, expect_rejection
from tools.harness.waiting import DEADLINE_S

LOCKS_PAGE = Page("docs/guide/locks.md")
PARTITIONS_PAGE = Page("docs/guide/partitions.md")
RATE_LIMITS_PAGE = Page("docs/guide/rate-limits.md")
SCHEDULES_PAGE = Page("docs/guide/schedules.md")
QUEUES_PAGE = Page("docs/guide/queues.md")
PAGES = [LOCKS_PAGE, PARTITIONS_PAGE, RATE_LIMITS_PAGE, SCHEDULES_PAGE, QUEUES_PAGE]
NAME = TAG[1:-1]
QUEUE = f"/v1/queues/{NAME}"


def has_python(configuration: Configuration) -> bool:
    return configuration.api in (Api.CLIENT, Api.ASYNC_CLIENT)


def has_rest(configuration: Configuration) -> bool:
    return configuration.api == Api.REST


async def connect(store: Store, kind: str = "") -> tuple[Any, Any]:
    """Return a client, and a function that awaits its calls.

    In a secured store, ``kind`` restricts the client to that recipe's keys and the ``TAG`` prefix.
    """
    user = None
    if kind and store.configuration.is_secured:
        prefixes = (f"{kind}/{TAG}/", TAG)
        user = await store.add_user(
            kind, *({"actions": ["read", "write", "watch"], "prefix": prefix} for prefix in prefixes)
        )
    front_end = store.connect(user)
    assert isinstance(front_end, front_ends.AsyncClient)
    return front_end._client, front_end._call


@LOCKS_PAGE.guarantee("Semaphores", when=has_python)
async def semaphore_admits_holders_up_to_limit(store: Store) -> None:
    client, call = await connect(store)
    first, second, third = (client.semaphore(store.key(), 2, ttl=LONG_TTL_S) for _ in range(3))
    assert await call(first.acquire) < await call(second.acquire)
    with expect_rejection("lock_held"):
        await call(client.semaphore(store.key(), 2, wait=0).acquire)
    with_higher_limit = client.semaphore(store.key(), 3, ttl=LONG_TTL_S, wait=0)
    await call(with_higher_limit.acquire)
    await call(with_higher_limit.release)
    waiting = asyncio.create_task(call(third.acquire))
    await store.wait_for_shard_move()
    await call(second.release)
    assert await waiting > first.fencing_token
    await call(first.release)
    await call(third.release)


@LOCKS_PAGE.guarantee("Read-write locks", when=has_python)
async def readers_exclude_writers(store: Store) -> None:
    client, call = await connect(store)
    shared = client.read_write_lock(store.key(), ttl=LONG_TTL_S, wait=0)
    for reader in (readers := [shared.read(), shared.read()]):
        await call(reader.acquire)
    for other in (shared.write(), client.lock(store.key(), wait=0)):
        with expect_rejection("lock_held"):
            await call(other.acquire)
    for reader in readers:
        await call(reader.release)


@PARTITIONS_PAGE.guarantee("Barriers", when=has_python)
async def barrier_releases_parties_together_and_breaks_on_timeout(store: Store) -> None:
    client, call = await connect(store, "barriers")
    rounds = await asyncio.gather(*(call(client.barrier(NAME, 2, ttl=LONG_TTL_S).wait) for _ in range(2)))
    assert rounds[0] == rounds[1]

    with expect_rejection(BarrierBroken.code):
        await call(client.barrier(NAME, 2, ttl=LONG_TTL_S).wait, 0.1)


@QUEUES_PAGE.guarantee("When a job fails", when=has_python)
async def job_is_redelivered_until_acknowledged(store: Store) -> None:
    client, call = await connect(store, "queues")
    queue = client.queue(NAME, ttl=LONG_TTL_S)
    waiting = asyncio.create_task(call(queue.get, DEADLINE_S))
    await store.wait_for_shard_move()
    job_id = await call(queue.put, "work")
    first = await waiting
    await call(first.retry)
    await store.wait_for_shard_move()
    second = await call(queue.get, DEADLINE_S)
    assert (second.id, second.text, second.attempt) == (job_id, "work", 2)
    assert second.fencing_token > first.fencing_token
    (counted,) = await call(second.ack, Increment(store.key()))
    assert counted.value == 1
    assert await call(queue.get, 0) is None


async def queue_user(store: Store, name: str, actions: str) -> User:
    """Return a user with ``actions`` on the queue ``NAME``, and access to the checks' keys."""
    if not store.configuration.is_secured:
        return store.app
    return await store.add_user(
        name, make_permission(actions, f"queues/{TAG}/"), make_permission("read,write", TAG)
    )


@QUEUES_PAGE.guarantee("Priorities and delays", when=has_python)
async def paused_queue_delivers_by_priority_after_resume(store: Store) -> None:
    client, call = await connect(store, "queues")
    queue = client.queue(NAME, ttl=LONG_TTL_S)
    await call(queue.pause)
    for priority in (-1, 0, 1):
        await call(queue.put, "work", priority=priority, writes=[Put(store.key(), str(priority))])
    await store.wait_for_shard_move()
    assert await call(queue.get, 0) is None
    stats = await call(queue.stats)
    assert (stats.waiting, stats.paused) == (3, True)
    assert (await call(client.get, store.key())).text == "1"

    await call(queue.resume)
    for priority in (1, 0, -1):
        job = await call(queue.get, DEADLINE_S)
        assert job.priority == priority
        await call(job.ack)


@QUEUES_PAGE.guarantee("With curl", when=has_rest)
async def jobs_can_be_processed_over_plain_http(store: Store) -> None:
    request = store.rest(await queue_user(store, "http-worker", "read,write")).request

    async def post(path: str, **fields: object) -> Any:
        return await request("POST", f"{QUEUE}/{path}", json=fields)

    waiting = asyncio.create_task(request("POST", f"{QUEUE}/take", {"wait": "1h"}, json={"ttl": LONG_TTL_S}))
    await store.wait_for_shard_move()
    await post("jobs", jobs=[{"id": "a", "value": "first"}, {"id": "b", "value": "second"}])
    first = (await waiting)["job"]
    assert (first["id"], first["value"], first["attempt"]) == ("a", "first", 1)
    await store.wait_for_shard_move()

    count = [{"increment": {"key": store.key()}}]
    worker = {"lease": first["lease"]}
    acknowledged = await post("ack", receipt=first["receipt"], then=count, next=worker)

    # A lagging node may not know of the next job yet.
    second = acknowledged["job"] or (await post("take", **worker))["job"]
    with expect_rejection("job_lost"):
        await post("ack", receipt=first["receipt"], then=count)
    assert (await store.connect().scan(store.key()))[store.key()].value == "1"

    await post("release", receipt=second["receipt"])
    again = (await post("take", **worker))["job"]
    assert (again["id"], again["attempt"]) == ("b", 1)
    assert (await post("fail", receipt=again["receipt"], error="bad", max_attempts=1))["dead"]
    assert (await request("GET", f"{QUEUE}/jobs/b"))["error"] == "bad"
    assert (await post("jobs/b/retry"))["retried"]
    assert (await request("DELETE", f"{QUEUE}/jobs/b"))["deleted"] == 1
    await request("DELETE", f"/v1/leases/{first['lease']}")


@QUEUES_PAGE.guarantee("With curl", when=has_rest)
async def queue_can_be_paused_listed_and_cleared_over_http(store: Store) -> None:
    request = store.rest(await queue_user(store, "http-operator", "read,write")).request
    jobs = [{"id": job_id, "value": "", "priority": number} for number, job_id in enumerate("aba")]
    await request("PUT", f"{QUEUE}/paused")
    added = (await request("POST", f"{QUEUE}/jobs", json={"jobs": jobs}))["jobs"]
    assert [job["added"] for job in added] == [True, True, False]
    await store.wait_for_shard_move()
    assert (await request("POST", f"{QUEUE}/take", json={"ttl": LONG_TTL_S}))["job"] is None
    assert [job["id"] for job in (await request("GET", f"{QUEUE}/jobs"))["jobs"]] == ["b", "a"]
    assert (await request("DELETE", f"{QUEUE}/jobs"))["deleted"] == 2
    await request("DELETE", f"{QUEUE}/paused")
    stats = await request("GET", QUEUE)
    assert (stats["waiting"], stats["paused"]) == (0, False)


@QUEUES_PAGE.guarantee("Permissions", when=lambda c: has_rest(c) and c.is_secured)
async def write_only_producer_can_enqueue_but_not_read_jobs(store: Store) -> None:
    request = store.rest(await queue_user(store, "http-producer", "write")).request
    await request("POST", f"{QUEUE}/jobs", json={"id": "a", "value": "secret"})
    for path in ("", "/jobs", "/jobs/a"):
        with expect_rejection("permission_denied", saying="read"):
            await request("GET", QUEUE + path)
    with expect_rejection("permission_denied", saying="read"):
        await request("POST", f"{QUEUE}/take", json={"ttl": LONG_TTL_S})

    # Writes attached to a put are checked against the caller's permissions.
    with expect_rejection("permission_denied"):
        await request("POST", f"{QUEUE}/jobs", json={"value": "", "then": [{"delete": {"key": f"x/{TAG}"}}]})
    assert (await request("DELETE", f"{QUEUE}/jobs"))["deleted"] == 1


@RATE_LIMITS_PAGE.guarantee("Rate limits", when=has_python)
async def rate_limiter_rejects_acquire_over_limit(store: Store) -> None:
    client, call = await connect(store, "rate-limiters")
    limiter = client.rate_limiter(NAME, 2, per=LONG_TTL_S)
    assert await call(limiter.acquire) < await call(limiter.acquire)
    await store.wait_for_shard_move()
    with expect_rejection("rate_limited"):
        await call(limiter.acquire, 0.1)
    assert await call(limiter.retry_after) > 0
    assert await call(client.rate_limiter(NAME, 3, per=LONG_TTL_S).try_acquire)


@SCHEDULES_PAGE.guarantee("Schedules", when=has_python)
async def schedule_fires_repeatedly_and_obeys_pause_and_trigger(store: Store) -> None:
    client, call = await connect(store, "schedules")
    runs: list[Any] = []

    class Enough(BaseException):
        pass

    def report(run: Any) -> None:
        runs.append(run)
        if len(runs) >= 2:
            raise Enough

    async def report_async(run: Any) -> None:
        report(run)

    async def run_schedule() -> None:
        function = report if store.configuration.api == Api.CLIENT else report_async
        with pytest.raises(Enough):
            await call(client.schedule, NAME, "* * * * * *", function)

    await run_schedule()
    assert runs[0].due < runs[1].due
    assert (await call(client.schedule_runs, NAME))[0].due == runs[1].due

    await call(client.pause_schedule, NAME)
    assert not (await call(client.trigger_schedule, NAME)).joined
    assert (await call(client.trigger_schedule, NAME)).joined
    assert (await call(client.schedules))[NAME].paused_since
    await run_schedule()
    await call(client.resume_schedule, NAME)
    await run_schedule()
    assert [run.manual for run in runs] == [False, False, True, False]
    assert runs[3].due > runs[2].due
