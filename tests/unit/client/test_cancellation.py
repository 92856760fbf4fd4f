"""Tests that a cancelled task releases its locks, leases and jobs, even if it is cancelled repeatedly."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import partial

import anyio
import pytest

from raftkv import AsyncClient
from tests.support.api.node import RestNode

# Nothing expires during a test.
TTL_S = 3600
Program = Callable[[AsyncClient], Awaitable[object]]
Cancel = Callable[[Callable[[], Awaitable[object]]], Awaitable[None]]


async def forever(*_: object) -> None:
    await asyncio.Event().wait()


async def hold(block: AbstractAsyncContextManager[object]) -> None:
    async with block:
        await forever()


async def lease(client: AsyncClient) -> None:
    async with client.kept_lease(TTL_S) as kept:
        await client.put("key", "value", lease=kept.id)
        await forever()


async def lock_and_waiter(client: AsyncClient) -> None:
    async with client.lock("name", ttl=TTL_S):
        await hold(client.lock("name", ttl=TTL_S))


async def barrier_member(client: AsyncClient) -> None:
    async with client.barrier("name", 1, ttl=TTL_S) as barrier:
        await barrier.wait()
        await forever()


async def partitions(client: AsyncClient) -> None:
    async with client.partitions("name", 2, ttl=TTL_S) as assignment:
        async for _ in assignment.changes():
            pass


async def job(client: AsyncClient) -> None:
    queue = client.queue("name", ttl=TTL_S)
    await queue.put("value")
    await hold(await queue.get())


async def worker(client: AsyncClient) -> None:
    queue = client.queue("name", ttl=TTL_S)
    await queue.put("value")
    await queue.work(forever)


async def queue_loop(client: AsyncClient) -> None:
    queue = client.queue("name", ttl=TTL_S)
    await queue.put("value")
    async for claimed_job in queue:
        await forever()
        await claimed_job.ack()


async def schedule(client: AsyncClient) -> None:
    await client.schedule("name", "* * * * * *", forever, ttl=TTL_S)


async def rate_limiter(client: AsyncClient) -> None:
    limiter = client.rate_limiter("name", 1, per=4)
    await limiter.acquire()
    await limiter.acquire()


PROGRAMS: dict[str, Program] = {
    "lock": lambda client: hold(client.lock("name", ttl=TTL_S)),
    "permit": lambda client: hold(client.semaphore("name", 2, ttl=TTL_S)),
    "reader": lambda client: hold(client.read_write_lock("name", ttl=TTL_S).read()),
    "leadership": lambda client: hold(client.campaign("name", ttl=TTL_S)),
    "registration": lambda client: hold(client.register("name", "host:80", ttl=TTL_S)),
    "run_as_leader": lambda client: client.run_as_leader("name", forever, ttl=TTL_S),
    "barrier_waiter": lambda client: client.barrier("name", 2, ttl=TTL_S).wait(),
} | {
    program.__name__: program
    for program in (
        *(lease, lock_and_waiter, barrier_member, partitions),
        *(job, worker, queue_loop, schedule, rate_limiter),
    )
}


async def cancel_via_scope(work: Callable[[], Awaitable[object]]) -> None:
    with anyio.move_on_after(2) as scope:
        await work()
    assert scope.cancelled_caught


async def cancel_via_task_group(work: Callable[[], Awaitable[object]]) -> None:
    async with anyio.create_task_group() as group:
        group.start_soon(work)
        await asyncio.sleep(2)
        group.cancel_scope.cancel()


async def cancel_at_each_await(work: Callable[[], Awaitable[object]]) -> None:
    task = asyncio.ensure_future(work())
    await asyncio.sleep(2)
    while task.cancel():  # noqa: ASYNC110 - each pass cancels the task again
        await asyncio.sleep(0)
    assert task.cancelled()


for_programs = pytest.mark.parametrize("program", PROGRAMS.values(), ids=list(PROGRAMS))
for_cancellations = pytest.mark.parametrize(
    "cancel", [cancel_via_scope, cancel_via_task_group, cancel_at_each_await]
)


async def list_held_resources(client: AsyncClient) -> list[object]:
    keys = [
        key for lease_info in await client.leases() for key in (await client.lease(lease_info.lease)).keys
    ]
    lock = await client.lock_info("name")
    leaders = [await client.leader(election) for election in ("name", "schedules/{name}/leader")]
    entries = filter(None, [lock.holder, lock.waiters, *leaders, *await client.instances("name")])
    # A rate limiter's window key is meant to remain, and a worker's name key holds no resource.
    return [*entries, *(key for key in keys if not key.endswith("/window") and "/workers/" not in key)]


async def run_with_new_client(node: RestNode, program: Program) -> None:
    async with AsyncClient(node.url, learn=False) as client:
        await program(client)


@pytest.mark.mostly_slow
@for_programs
@for_cancellations
async def test_cancelled_recipe_releases_all_held_resources(
    client: AsyncClient, program: Program, cancel: Cancel
) -> None:
    cancelling = asyncio.ensure_future(cancel(partial(program, client)))
    await asyncio.sleep(1.5)
    assert await list_held_resources(client)
    await cancelling
    await asyncio.sleep(0.5)
    assert not await list_held_resources(client)


@pytest.mark.mostly_slow
@for_programs
@for_cancellations
async def test_cancellation_inside_client_context_manager_releases_resources_and_closes_client(
    node: RestNode, client: AsyncClient, program: Program, cancel: Cancel
) -> None:
    task_client = AsyncClient(node.url, learn=False)

    async def run() -> None:
        async with task_client:
            await program(task_client)

    await cancel(run)
    await asyncio.sleep(0.5)
    assert not await list_held_resources(client)
    with pytest.raises(RuntimeError, match="closed"):
        await task_client.get("key")


@pytest.mark.mostly_slow
@for_programs
async def test_resources_are_released_before_cancelled_scope_exits(
    node: RestNode, client: AsyncClient, program: Program
) -> None:
    before = asyncio.all_tasks()
    await cancel_via_scope(partial(run_with_new_client, node, program))

    # ``asyncio.run`` cancels the remaining tasks like this when it exits.
    for task in asyncio.all_tasks() - before:
        task.cancel()
    assert not await list_held_resources(client)


@pytest.mark.mostly_slow
@for_cancellations
@pytest.mark.parametrize("program", [job, worker, queue_loop])
async def test_cancellation_requeues_job_without_consuming_attempt(
    client: AsyncClient, program: Program, cancel: Cancel
) -> None:
    await cancel(partial(program, client))
    requeued = await client.queue("name").get()
    assert requeued.attempt == 1


@for_cancellations
async def test_cancelled_queue_get_leaves_no_claim_or_lease(client: AsyncClient, cancel: Cancel) -> None:
    queue = client.queue("name", ttl=TTL_S)
    await cancel(queue.get)
    await queue.put("value")
    await asyncio.sleep(0.5)
    assert not await list_held_resources(client)
    await asyncio.sleep(5)
    assert (len(await client.leases()), (await queue.get()).attempt) == (0, 1)


@for_cancellations
async def test_cancelled_scheduled_run_is_recorded_as_interrupted(
    client: AsyncClient, cancel: Cancel
) -> None:
    await cancel(partial(schedule, client))
    await asyncio.sleep(0.5)
    assert [run.status for run in await client.schedule_runs("name")] == ["interrupted"]


@for_cancellations
async def test_cancelled_watch_and_view_leak_no_tasks(client: AsyncClient, cancel: Cancel) -> None:
    async def follow() -> None:
        async with client.view("") as view, client.watch("key") as watch:
            view.on_change(len)
            async for _ in watch:
                pass

    await client.get("key")
    await asyncio.sleep(30)
    before = asyncio.all_tasks()
    await cancel(follow)
    await asyncio.sleep(30)
    assert asyncio.all_tasks() <= before


async def test_client_can_be_reopened_while_still_closing(node: RestNode) -> None:
    client = AsyncClient(node.url, learn=False)

    async def run() -> None:
        async with client:
            await asyncio.sleep(1)
            await forever()

    async def slow_work(*_: object) -> None:
        await asyncio.sleep(10)

    leading = asyncio.ensure_future(client.run_as_leader("name", slow_work, ttl=TTL_S))
    await cancel_at_each_await(run)
    async with client:
        await leading
        await asyncio.sleep(1)
        assert await client.leader("name") is None
