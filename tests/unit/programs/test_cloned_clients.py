"""Simulation tests for cloned processes that start with the same client ID and idempotency key numbers."""

import asyncio
from copy import copy

import pytest

from raftkv import AsyncClient, Outcome, RaftkvError
from raftkv.testing import Sim, simulate
from tests.support.scale import scaled


@pytest.mark.slow
@simulate(seeds=scaled(2), duration=10)
async def test_cloned_clients_get_distinct_increment_results_and_lose_no_updates(
    sim: Sim, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = sim.client()
    await original.put("begun", "")
    values: list[int] = []
    undecided: list[None] = []

    async def increment(client: AsyncClient) -> None:
        undecided.append(None)
        try:
            values.append((await client.increment("orders")).value)
        except RaftkvError as error:
            if error.outcome != Outcome.NOT_APPLIED:
                return
        undecided.pop()

    async def instances(client: AsyncClient) -> None:
        for _ in range(10):
            keys = client._executor._idempotency_key_generator = copy(
                original._executor._idempotency_key_generator
            )
            monkeypatch.setattr(keys, "_pending_numbers", {})

            await asyncio.gather(*(increment(client) for _ in range(3)))
            await asyncio.sleep(1)

    for name in "abc":
        sim.process(name, instances)
    sim.always(lambda: len(set(values)) == len(values))

    @sim.eventually
    async def the_counter_is_exact() -> None:
        assert len(values) > 30
        assert len(values) <= int((await original.get("orders")).text) <= len(values) + len(undecided)
