"""The promises of docs/guide/coordination.md, for both clients. Their keys are in the shard that moves."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftkv import BarrierBroken, Increment
from tests.support.waiting import DEADLINE_S
from tests.system.contract import front_ends
from tests.system.contract.configurations import Api, Configuration
from tests.system.contract.deployment import TAG
from tests.system.contract.front_ends import LONG_TTL_S
from tests.system.contract.origins import Store
from tests.system.contract.promises import Page, refused

PAGE = Page("docs/guide/coordination.md")
promise = PAGE.promise
NAME = TAG[1:-1]


def has_python(configuration: Configuration) -> bool:
    return configuration.api in (Api.CLIENT, Api.ASYNC_CLIENT)


async def connect(store: Store, kind: str = "") -> tuple[Any, Any]:
    """A client, and a function that awaits its calls. ``kind``: it may only use its keys, and ``TAG``."""
    user = None
    if kind and store.configuration.is_secured:
        prefixes = (f"{kind}/{TAG}/", TAG)
        user = await store.add_user(
            kind, *({"actions": ["read", "write", "watch"], "prefix": each} for each in prefixes)
        )
    front_end = store.connect(user)
    assert isinstance(front_end, front_ends.AsyncClient)
    return front_end._client, front_end._call


@promise("Semaphores", when=has_python)
async def a_semaphore_admits_its_limit(store: Store) -> None:
    client, call = await connect(store)
    first, second, third = (client.semaphore(store.key(), 2, ttl=LONG_TTL_S) for _ in range(3))
    assert await call(first.acquire) < await call(second.acquire)
    with refused("lock_held"):
        await call(client.semaphore(store.key(), 2, wait=0).acquire)
    with_higher_limit = client.semaphore(store.key(), 3, ttl=LONG_TTL_S, wait=0)
    await call(with_higher_limit.acquire)
    await call(with_higher_limit.release)
    waiting = asyncio.create_task(call(third.acquire))
    await store.after_a_move()
    await call(second.release)
    assert await waiting > first.fencing_token
    await call(first.release)
    await call(third.release)


@promise("Read-write locks", when=has_python)
async def readers_exclude_writers(store: Store) -> None:
    client, call = await connect(store)
    shared = client.read_write_lock(store.key(), ttl=LONG_TTL_S, wait=0)
    for reader in (readers := [shared.read(), shared.read()]):
        await call(reader.acquire)
    for other in (shared.write(), client.lock(store.key(), wait=0)):
        with refused("lock_held"):
            await call(other.acquire)
    for reader in readers:
        await call(reader.release)


@promise("Barriers", when=has_python)
async def parties_pass_together(store: Store) -> None:
    client, call = await connect(store, "barriers")
    rounds = await asyncio.gather(*(call(client.barrier(NAME, 2, ttl=LONG_TTL_S).wait) for _ in range(2)))
    assert rounds[0] == rounds[1]

    with refused(BarrierBroken.code):
        await call(client.barrier(NAME, 2, ttl=LONG_TTL_S).wait, 0.1)


@promise("Queues", when=has_python)
async def a_job_is_delivered_until_it_is_acknowledged(store: Store) -> None:
    client, call = await connect(store, "queues")
    queue = client.queue(NAME, ttl=LONG_TTL_S)
    waiting = asyncio.create_task(call(queue.get, DEADLINE_S))
    await store.after_a_move()
    job_id = await call(queue.put, "work")
    first = await waiting
    await call(first.retry)
    await store.after_a_move()
    second = await call(queue.get, DEADLINE_S)
    assert (second.id, second.text, second.attempt) == (job_id, "work", 2)
    assert second.fencing_token > first.fencing_token
    (counted,) = await call(second.ack, Increment(store.key()))
    assert counted.value == 1
    assert await call(queue.get, 0) is None


@promise("Rate limiters", when=has_python)
async def a_rate_limiter_runs_out(store: Store) -> None:
    client, call = await connect(store, "rate-limiters")
    limiter = client.rate_limiter(NAME, 2, per=LONG_TTL_S)
    assert await call(limiter.acquire) < await call(limiter.acquire)
    await store.after_a_move()
    with refused("rate_limited"):
        await call(limiter.acquire, 0.1)
    assert await call(limiter.retry_after) > 0
    assert await call(client.rate_limiter(NAME, 3, per=LONG_TTL_S).try_acquire)


@promise("Schedules", when=has_python)
async def a_schedule_runs(store: Store) -> None:
    client, call = await connect(store, "schedules")
    runs: list[Any] = []

    class Enough(BaseException):
        pass

    def report(run: Any) -> None:
        runs.append(run)
        if len(runs) == 2:
            raise Enough

    async def report_async(run: Any) -> None:
        report(run)

    with pytest.raises(Enough):
        await call(
            client.schedule,
            NAME,
            "* * * * * *",
            report if store.configuration.api == Api.CLIENT else report_async,
        )
    assert runs[0].due < runs[1].due
    assert (await call(client.schedule_runs, NAME))[0].due == runs[1].due
