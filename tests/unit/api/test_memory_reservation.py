"""Tests for the order in which large reads reserve memory."""

import asyncio

import pytest

from raftkv.api.http.budget import RequestMemoryBudget
from raftkv.api.http.memory_reservation import (
    MAX_UNRESERVED_BYTES,
    MemoryUnavailableError,
    RequestMemoryTracker,
)
from tests.support.virtual_time import settle

MIB = 1 << 20


async def test_smaller_reservation_queues_behind_large_waiter_until_waiter_is_cancelled() -> None:
    budget = RequestMemoryBudget(8 * MIB)
    pool = budget.client_pool
    first, huge, second, third = (RequestMemoryTracker(budget) for _ in range(4))
    first.reserve(2 * MIB)
    waits = [
        asyncio.create_task(tracker.wait_and_reserve(size))
        for tracker, size in ((huge, 9 * MIB), (second, MIB))
    ]
    await settle()
    with pytest.raises(MemoryUnavailableError):
        third.reserve(MIB)
    third.reserve(MAX_UNRESERVED_BYTES)
    assert pool.reserved_bytes == 2 * MIB
    waits[0].cancel()
    await waits[1]
    assert pool.reserved_bytes == 3 * MIB


async def test_reservation_grows_despite_waiter_and_oversized_one_is_granted_once_pool_is_empty() -> None:
    budget = RequestMemoryBudget(8 * MIB)
    pool = budget.client_pool
    first = RequestMemoryTracker(budget)
    huge = RequestMemoryTracker(budget)
    first.reserve(MIB)
    waiting = asyncio.create_task(huge.wait_and_reserve(9 * MIB))
    await settle()
    first.reserve(5 * MIB)
    first.release_all()
    await waiting
    assert pool.reserved_bytes == 9 * MIB
