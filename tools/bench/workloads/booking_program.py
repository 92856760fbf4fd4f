"""Print the bookings per second of ``transact``: ``booking_program.py URL TASKS SECONDS``.

A booking reads the buyer's name, takes a seat from a stock that must not go below zero, and writes the name
to a new key, all atomically. The tasks stand for separate programs: they share only a connection.

Each build runs this file with its own Python, so it must import nothing from ``tools``.
"""

import asyncio
import math
import secrets
import sys
from time import perf_counter
from typing import Protocol

import raftkv

FEW_SEATS = 20
MANY_SEATS = 10**9
TIMEOUT_S = 60


class Shop(Protocol):
    """One way to book seats."""

    async def put(self, key: str, value: bytes) -> object: ...

    async def book(self, stock: str, buyer: str, booking: str) -> bool:
        """Book a seat with these keys. Return False if none is left."""

    async def count(self, stock: str, bookings: str) -> tuple[int, int]:
        """Return the number of seats that are left, and of keys with the prefix ``bookings``."""


class RaftkvShop:
    def __init__(self, client: raftkv.AsyncClient) -> None:
        self._client = client

    async def put(self, key: str, value: bytes) -> object:
        return await self._client.put(key, value)

    async def book(self, stock: str, buyer: str, booking: str) -> bool:
        async def take_seat(tx: raftkv.AsyncTransaction) -> None:
            name = await tx.get(buyer)
            assert name is not None
            tx.increment(stock, -1, min=0)
            tx.put(booking, name.value)

        try:
            await self._client.transact(take_seat)
        except raftkv.OutOfBounds:
            return False
        return True

    async def count(self, stock: str, bookings: str) -> tuple[int, int]:
        left = await self._client.get(stock)
        page = await self._client.page(prefix=bookings, limit=0, count=True)
        assert left is not None
        assert page.count is not None
        return int(left.value), page.count


async def measure_booking_rate(shop: Shop, tasks: int, seconds: float) -> float:
    """Measure bookings per second, after checking that a small stock sells out and isn't oversold."""
    buyers = [f"buyers/{number}" for number in range(tasks)]
    await asyncio.gather(*(shop.put(buyer, buyer.encode()) for buyer in buyers))
    sold = await _sell(shop, buyers, FEW_SEATS, math.inf)
    assert sold == FEW_SEATS, f"{sold} of {FEW_SEATS} seats were sold"
    return await _sell(shop, buyers, MANY_SEATS, seconds) / seconds


async def _sell(shop: Shop, buyers: list[str], seats: int, seconds: float) -> int:
    """Sell from a new stock, and check that the seats add up. Return the bookings that ended in time.

    Later ones don't count, so that a task's last pause doesn't lower the rate.
    """
    sale = secrets.token_hex(4)
    stock, bookings = f"stocks/{sale}", f"bookings/{sale}/"
    booked_at_s: list[float] = []

    async def book_repeatedly(buyer: str) -> None:
        while perf_counter() < end_s and len(booked_at_s) <= seats:
            if not await shop.book(stock, buyer, f"{bookings}{buyer}/{len(booked_at_s)}"):
                return
            booked_at_s.append(perf_counter())

    await shop.put(stock, b"%d" % seats)
    end_s = perf_counter() + seconds
    await asyncio.gather(*map(book_repeatedly, buyers))
    sold = len(booked_at_s)
    left, stored = await shop.count(stock, bookings)
    assert (left, stored) == (seats - sold, sold), (
        f"{sold} of {seats} seats were sold, but {left} are left, and {stored} bookings are stored"
    )
    return sum(at_s <= end_s for at_s in booked_at_s)


async def measure(url: str, tasks: int, seconds: float) -> float:
    async with raftkv.AsyncClient(url, timeout=TIMEOUT_S) as client:
        return await measure_booking_rate(RaftkvShop(client), tasks, seconds)


if __name__ == "__main__":
    sys.stdout.write(f"{asyncio.run(measure(sys.argv[1], int(sys.argv[2]), float(sys.argv[3])))}\n")
