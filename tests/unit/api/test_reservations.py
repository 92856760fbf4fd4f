"""The order in which large reads get memory."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.api.http.reservations import SMALL_BYTES, MustWait, Pool, Reservation
from tests.support.virtual_time import settle

MIB = 1 << 20


async def test_smaller_requests_do_not_overtake_and_one_that_leaves_makes_way() -> None:
    pool = Pool(4 * MIB)
    first, huge, second, third = (Reservation(pool) for _ in range(4))
    first.require(2 * MIB)
    waits = [asyncio.create_task(each.take(size)) for each, size in ((huge, 9 * MIB), (second, MIB))]
    await settle()
    with pytest.raises(MustWait):
        third.require(MIB)
    third.require(SMALL_BYTES)
    assert pool.reserved_bytes == 2 * MIB
    waits[0].cancel()
    await waits[1]
    assert pool.reserved_bytes == 3 * MIB


async def test_a_request_that_has_memory_never_waits_and_a_huge_one_runs_alone() -> None:
    pool = Pool(4 * MIB)
    first, huge = Reservation(pool), Reservation(pool)
    first.require(MIB)
    waiting = asyncio.create_task(huge.take(9 * MIB))
    await settle()
    first.require(5 * MIB)
    first.release()
    await waiting
    assert pool.reserved_bytes == 9 * MIB
