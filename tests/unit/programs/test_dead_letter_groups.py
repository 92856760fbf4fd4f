"""Simulation tests for retrying and deleting groups of dead letters while nodes and clients fail."""

import asyncio
import json

import pytest

from raftkv import AsyncClient
from raftkv.testing import Sim, simulate
from tests.support.scale import scaled

# Each group needs more than one batch.
GROUP_JOBS = 18
ERROR_TYPES = ("Outage", "Obsolete", "Declined")


@pytest.mark.slow
@simulate(seeds=scaled(4), duration=20)
async def test_bulk_retry_and_delete_affect_exactly_dead_letters_matching_filter_under_faults(
    sim: Sim,
) -> None:
    queue = sim.client().queue("q")
    ids = {kind: [f"{number:02}-{kind}" for number in range(GROUP_JOBS)] for kind in ERROR_TYPES}
    for error_type, job_ids in ids.items():
        for job_id in job_ids:
            await queue.put(json.dumps({"task": "pay"}), id=job_id, priority=sim.rng.randrange(2))
            job = await queue.get()
            assert job is not None
            await job.give_up(f"{error_type}: {job_id}")

    async def trigger_faults(client: AsyncClient) -> None:
        """Write keys alongside the batches, because queue calls alone don't trigger faults."""
        for _ in range(10):
            await client.put("key", "")

    async def operator(client: AsyncClient) -> None:
        await asyncio.gather(
            trigger_faults(client),
            client.queue("q").retry_dead_letters(task="pay", error_type="Outage"),
            client.queue("q").delete_dead_letters(error_type="Obsolete"),
        )

    # The operators' batches conflict with each other.
    for name in "ab":
        sim.process(name, operator)

    @sim.eventually
    async def only_selected_groups_changed() -> None:
        assert sorted([job.id async for job in queue.jobs("waiting")]) == ids["Outage"]
        assert sorted(letter.id for letter in await queue.dead_letters()) == ids["Declined"]
