"""Tests that the booking benchmark notices a store whose seats don't add up."""

from typing import override

import pytest

from raftkv import AsyncClient
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop
from tools.bench.workloads import booking_program
from tools.bench.workloads.booking_program import RaftkvShop, measure_booking_rate


class SlowShop(RaftkvShop):
    """Takes one second for a booking, on a clock of its own."""

    now_s = 0.0

    @override
    async def book(self, stock: str, buyer: str, booking: str) -> bool:
        self.now_s += 1
        return await super().book(stock, buyer, booking)


class OversellingShop(RaftkvShop):
    @override
    async def book(self, stock: str, buyer: str, booking: str) -> bool:
        await self._client.increment(stock, -1)
        await self.put(booking, b"")
        return True


class ForgetfulShop(RaftkvShop):
    @override
    async def book(self, stock: str, buyer: str, booking: str) -> bool:
        return await super().book(stock, buyer, "elsewhere")


class ClosedShop(RaftkvShop):
    @override
    async def book(self, stock: str, buyer: str, booking: str) -> bool:
        return False


async def test_rate_counts_only_bookings_that_end_in_time(
    loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with RestNode(loop) as node, AsyncClient(node.url) as client:
        shop = SlowShop(client)
        monkeypatch.setattr(booking_program, "perf_counter", lambda: shop.now_s)
        assert await measure_booking_rate(shop, tasks=1, seconds=2.5) == 2 / 2.5


@pytest.mark.parametrize(
    ("shop", "message"),
    [
        (OversellingShop, "21 of 20 seats were sold"),
        (ForgetfulShop, "0 bookings are stored"),
        (ClosedShop, "0 of 20 seats were sold"),
    ],
)
async def test_wrong_bookings_fail_the_benchmark(
    loop: MemoryLoop, shop: type[RaftkvShop], message: str
) -> None:
    async with RestNode(loop) as node, AsyncClient(node.url) as client:
        with pytest.raises(AssertionError, match=message):
            await measure_booking_rate(shop(client), tasks=1, seconds=1)
