"""Tests for memory leaks in a long-lived client that uses the same recipes repeatedly."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from itertools import count

import pytest

from raftkv import AsyncClient
from tests.support.client.memory_footprint import count_client_objects

# A view's size fluctuates by about 20 between rounds, so a leak must clearly exceed that.
ROUNDS = 100
Rounds = Callable[[AsyncClient], AsyncGenerator[None]]


async def long_lived_view(client: AsyncClient) -> AsyncGenerator[None]:
    async with client.view("k") as view:
        view.on_change(len)
        while True:
            with suppress(TimeoutError):
                await view.changed(0.01)
            await view.wait_for((await client.put("k", "v")).revision)
            yield


async def short_lived_watches(client: AsyncClient) -> AsyncGenerator[None]:
    while True:
        async with client.watch(prefix="k"), client.view("k"):
            yield


async def locks(client: AsyncClient) -> AsyncGenerator[None]:
    while True:
        async with client.lock("lock"), client.semaphore("semaphore", 2):
            yield


async def limiter_per_customer(client: AsyncClient) -> AsyncGenerator[None]:
    for customer in count():
        limiter = client.rate_limiter(f"customer-{customer}", 1, per=0.1)
        await limiter.acquire()
        await limiter.acquire()
        yield


async def queue_object_per_job(client: AsyncClient) -> AsyncGenerator[None]:
    while True:
        assert await client.queue("mail", ttl=1).get(wait=0.2) is None
        await client.queue("mail").put("job")
        async with await client.queue("mail", ttl=1).get():
            yield


async def reused_barrier(client: AsyncClient) -> AsyncGenerator[None]:
    async with client.barrier("epoch", 2) as one, client.barrier("epoch", 2) as other:
        while True:
            await asyncio.gather(one.wait(), other.wait())
            yield


async def partitions(client: AsyncClient) -> AsyncGenerator[None]:
    async with client.partitions("jobs", 2, ttl=1) as assignment:
        while True:
            await assignment.changed(0.4)
            yield


@pytest.mark.deep
@pytest.mark.parametrize(
    "program",
    [
        long_lived_view,
        short_lived_watches,
        locks,
        limiter_per_customer,
        queue_object_per_job,
        reused_barrier,
        partitions,
    ],
)
async def test_repeated_recipe_use_does_not_leak_client_memory(client: AsyncClient, program: Rounds) -> None:
    rounds = program(client)
    sizes = []
    for _ in range(2):
        for _ in range(ROUNDS):
            await anext(rounds)
        await asyncio.sleep(3)  # let unused leases expire
        sizes.append(count_client_objects())
    await rounds.aclose()
    assert sizes[1] - sizes[0] < ROUNDS / 2
