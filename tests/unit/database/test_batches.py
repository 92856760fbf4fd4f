"""Tests for overlapping attempts of a batch, as when a client retries on a second node after a slow first."""

import asyncio
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any, cast

import pytest

from raftkv.database import Database
from raftkv.database.batches import (
    MAX_PART_OPERATIONS,
    BatchIdempotencyKey,
    BatchPart,
    apply_batch,
    apply_sharded_batch,
)
from raftkv.state_machine.commands.commands import BatchCommand
from raftkv.state_machine.commands.operations import Get, Increment, Put
from raftkv.state_machine.commands.results import MAX_STORED_RESULT_BYTES
from tests.support.api.node import FakeService
from tests.support.virtual_time import advance

PARTS = [BatchPart(BatchCommand([Get(b"large"), Increment(b"n", 1)]), MAX_PART_OPERATIONS)] * 5


class DelayedDatabase:
    """Wrap ``database`` like a node that receives each result after ``delay_s``."""

    def __init__(self, database: Database, delay_s: float) -> None:
        self.authorize = database.authorize
        self._execute = database.execute
        self._delay_s = delay_s

    async def execute(self, command: bytes, **options: Any) -> Any:
        result = await self._execute(command, **options)
        await advance(self._delay_s * 1000)
        return result


async def in_one_group(database: Database) -> bool:
    batch_result = await apply_batch(database, PARTS, deadline=inf, adds_bytes=0, idempotency_key="key")
    return batch_result.results is not None


async def in_shards(database: Database) -> bool:
    key = BatchIdempotencyKey("key", bytes(16), {})
    results, _ = await apply_sharded_batch(
        database, {0: PARTS}, deadline=inf, adds_bytes=0, idempotency_key=key
    )
    return None not in results[0]


@pytest.mark.parametrize("has_results", [in_one_group, in_shards])
async def test_overlapping_batch_attempts_apply_once_and_first_gets_all_results(
    has_results: Callable[[Database], Awaitable[bool]],
) -> None:
    """Both attempts have waited for an election, and the second runs on the faster node."""
    database = FakeService().database
    await database.execute(Put(b"large", bytes(2 * MAX_STORED_RESULT_BYTES)), deadline=inf)
    nodes = [cast(Database, DelayedDatabase(database, delay_s)) for delay_s in (0.02, 0.01)]
    assert await asyncio.gather(*map(has_results, nodes)) == [True, False]
    assert getattr(database.unguarded_machine.store.get(b"n"), "value", None) == b"5"
