"""A smoke test for the Python clients: ``python python_program.py URL``.

It also runs with the last release's client, so it uses only the standard library and that release's API. Each
run uses unique keys. It leaves behind a lease, a job and a dead letter, so that later snapshots include them.
"""

import asyncio
import secrets
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

from raftkv import AsyncClient, AsyncJob, Client, ConditionFailed, Increment, Put, Run, absent

# Only a guard against hangs: no timeout or TTL may expire on a busy machine.
DEADLINE_S = 60.0

CALLERS = 20


def assert_equal(actual: object, expected: object) -> None:
    if actual != expected:
        raise AssertionError(f"expected {expected!r}, but got {actual!r}")


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    while not await condition():  # noqa: ASYNC110 - the condition is in another process
        await asyncio.sleep(0.02)


async def concurrent_calls(client: AsyncClient, name: str) -> None:
    keys = [f"{name}/{number:02}" for number in range(CALLERS)]
    values = [key.encode() + b"\xff" * (number % 2) for number, key in enumerate(keys)]
    puts = await asyncio.gather(
        *(client.put(key, value, content_type="a/b") for key, value in zip(keys, values, strict=True))
    )
    assert_equal({(put.created, put.version) for put in puts}, {(True, 1)})

    items = await asyncio.gather(*map(client.get, keys))
    for key, value, put, item in zip(keys, values, puts, items, strict=True):
        assert item is not None, key
        assert_equal((item.key, item.value, item.content_type, item.version), (key, value, "a/b", 1))
        assert_equal((item.create_revision, item.mod_revision), (put.revision, put.revision))
    assert_equal([item async for item in client.scan(f"{name}/")], items)

    counts = await asyncio.gather(*(client.increment(f"{name}-count") for _ in keys))
    assert_equal(sorted(count.value for count in counts), list(range(1, CALLERS + 1)))

    creations = [client.put(f"{name}-once", key, if_absent=True) for key in keys]
    outcomes = await asyncio.gather(*creations, return_exceptions=True)
    assert_equal(sum(isinstance(outcome, ConditionFailed) for outcome in outcomes), CALLERS - 1)

    winner = f"{name}-winner"
    txns = await asyncio.gather(
        *(client.txn().when(absent(winner)).then(Put(winner, key)).commit() for key in keys)
    )
    winners = [key.encode() for key, txn in zip(keys, txns, strict=True) if txn.succeeded]
    stored = await client.get(winner)
    assert_equal(winners, [stored and stored.value])

    deletions = await asyncio.gather(*map(client.delete, keys))
    assert_equal({deletion.deleted for deletion in deletions}, {1})
    assert_equal(await asyncio.gather(*map(client.get, keys)), [None] * CALLERS)


async def concurrent_threads(client: AsyncClient, name: str) -> None:
    """Test the blocking client, which has a separate transport, from several threads."""
    blocking = Client(client.endpoints, timeout=DEADLINE_S, learn=False)

    def call(key: str) -> None:
        put = blocking.put(key, key)
        item = blocking.get(key)
        assert item is not None, key
        assert_equal((item.text, item.mod_revision), (key, put.revision))

    with blocking, ThreadPoolExecutor(CALLERS) as pool:
        calls = [pool.submit(call, f"{name}/{number}") for number in range(CALLERS)]
        await asyncio.gather(*map(asyncio.wrap_future, calls))


async def lease(client: AsyncClient, name: str) -> None:
    granted = await client.grant("1h")
    await client.put(name, "leased", lease=granted.lease)
    assert_equal((await client.keep_alive(granted.lease)).ttl_s, 3600)
    assert_equal((await client.lease(granted.lease)).keys, (name,))
    item = await client.get(name)
    assert_equal(item and item.lease, granted.lease)


async def lock(client: AsyncClient, name: str) -> None:
    async def has_waiter() -> bool:
        return (await client.lock_info(name)).waiters == 1

    first = client.lock(name, ttl=DEADLINE_S, value="first")
    second = client.lock(name, ttl=DEADLINE_S)
    async with first:
        token = first.fencing_token
        held = first.held()
        waiting = asyncio.create_task(second.acquire())
        await until(has_waiter)
        holder = (await client.lock_info(name)).holder
        assert holder is not None
        assert_equal((holder.lease, holder.fencing_token, holder.value), (first.lease, token, b"first"))
        assert_equal((await client.txn().when(held).then(Put(name, "held")).commit()).succeeded, True)
        assert_equal(waiting.done(), False)
    assert_equal(await waiting > token, True)
    assert_equal((await client.txn().when(held).then(Put(name, "late")).commit()).succeeded, False)
    await second.release()
    assert_equal((await client.lock_info(name)).holder, None)


async def view(client: AsyncClient, name: str) -> None:
    await client.put(f"{name}/changed", "old")
    await client.put(f"{name}/deleted", "old")
    async with client.view(f"{name}/") as live_view:
        assert_equal([item.text for item in live_view.values()], ["old", "old"])
        await client.put(f"{name}/changed", "new")
        await client.delete(f"{name}/deleted")
        added = await client.put(f"{name}/added", b"\xff", content_type="a/b")
        await live_view.wait_for(added.revision)
        assert_equal({item.value for item in live_view.values()}, {b"new", b"\xff"})
        assert_equal(set(live_view.values()), {item async for item in client.scan(f"{name}/")})


async def schedule(client: AsyncClient, name: str) -> None:
    runs: list[Run] = []
    async with AsyncClient(client.endpoints, timeout=DEADLINE_S, learn=False) as scheduler:

        async def record(run: Run) -> None:
            runs.append(run)
            if len(runs) == 2:
                scheduler.stop()

        await scheduler.schedule(name, "* * * * * *", record, ttl=DEADLINE_S)
    assert_equal(runs[0].due < runs[1].due, True)
    recorded = sorted((run.due, run.status) for run in await client.schedule_runs(name))
    assert_equal(recorded, [(run.due, "succeeded") for run in runs])


async def queue(client: AsyncClient, name: str) -> None:
    jobs = client.queue(name)
    deliveries: list[tuple[str, str, int]] = []

    async def work(job: AsyncJob) -> None:
        deliveries.append((job.id, job.text, job.attempt))
        if job.id == "bad":
            await job.retry(error="it is bad")
        else:
            await job.ack(Increment(name))

    async def is_done() -> bool:
        stats = await jobs.stats()
        return (stats.waiting, stats.delayed, stats.running, stats.dead) == (0, 0, 0, 1)

    worker = AsyncClient(client.endpoints, timeout=DEADLINE_S, learn=False)
    async with worker, asyncio.TaskGroup() as tasks:
        tasks.create_task(worker.queue(name, ttl=DEADLINE_S, max_attempts=2, backoff=0.1).work(work))
        await jobs.put("1", id="first")
        await jobs.put_many({"second": "2", "bad": "3"})
        await until(is_done)
        worker.stop()
    assert_equal(
        sorted(deliveries), [("bad", "3", 1), ("bad", "3", 2), ("first", "1", 1), ("second", "2", 1)]
    )
    count = await client.get(name)
    assert_equal(count and count.text, "2")
    letters = [
        (letter.id, letter.text, letter.error, letter.attempts) for letter in await jobs.dead_letters()
    ]
    assert_equal(letters, [("bad", "3", "it is bad", 2)])
    await jobs.put("4")
    assert_equal((await jobs.stats()).waiting, 1)


async def main(url: str) -> None:
    run_id = secrets.token_hex(4)
    async with AsyncClient(url, timeout=DEADLINE_S, learn=False) as client:
        for check in (concurrent_calls, concurrent_threads, lease, lock, view, schedule, queue):
            async with asyncio.timeout(DEADLINE_S):
                await check(client, f"{check.__name__}-{run_id}")

        # Builds differ in how they encode a name that a proxy might normalize.
        for check in (concurrent_threads, lock):
            async with asyncio.timeout(DEADLINE_S):
                await check(client, f"/{check.__name__}/../{run_id} ?")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
