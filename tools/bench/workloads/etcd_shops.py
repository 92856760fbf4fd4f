"""The ways to do the booking of ``booking_program`` with etcd, over grpcio."""

import asyncio
import random
import time
from abc import ABC, abstractmethod
from typing import Any, override

from raftkv.state_machine.store.store import prefix_end
from tools.bench.workloads.client import PUT
from tools.bench.workloads.etcd_api import RANGE, TXN, decode, encode
from tools.bench.workloads.store import DEADLINE_S

# The same pauses as in ``transact``.
_INITIAL_BACKOFF_S = 0.005
_MAX_BACKOFF_S = 1.0

type _Fields = dict[str, Any]


class EtcdShop(ABC):
    def __init__(self, channel: Any) -> None:
        self._channel = channel

    async def put(self, key: str, value: bytes) -> object:
        return await self._call(PUT, key=key.encode(), value=value)

    @abstractmethod
    async def book(self, stock: str, buyer: str, booking: str) -> bool: ...

    async def count(self, stock: str, bookings: str) -> tuple[int, int]:
        (seats,) = await self._read(stock)
        prefix = bookings.encode()
        stored = await self._call(RANGE, key=prefix, range_end=prefix_end(prefix), count_only=True)
        return int(seats.value), stored.count

    async def _call(self, method: str, **fields: Any) -> Any:
        send = self._channel.unary_unary(f"/{method}")
        return decode(method, await send(encode(method, **fields), timeout=DEADLINE_S))

    async def _read(self, *keys: str) -> list[Any]:
        return _get_items(await self._call(TXN, success=_make_reads(*keys)))


class StmShop(EtcdShop):
    """Sends the requests of Go's ``concurrency.NewSTM``, which retries at once with what its commit read."""

    @override
    async def book(self, stock: str, buyer: str, booking: str) -> bool:
        response = await self._call(RANGE, key=buyer.encode())
        at_revision = {"revision": response.header.revision, "serializable": True}
        name, seats = response.kvs[0], (await self._call(RANGE, key=stock.encode(), **at_revision)).kvs[0]
        while int(seats.value):
            not_newer = {"target": "MOD", "result": "LESS", "mod_revision": response.header.revision + 1}
            response = await self._call(
                TXN,
                compare=[
                    *_are_unchanged(name, seats),
                    *({"key": key.encode(), **not_newer} for key in (stock, booking)),
                ],
                success=_take_seat(seats, name, booking),
                failure=_make_reads(buyer, stock),
            )
            if response.succeeded:
                return True
            name, seats = _get_items(response)
        return False


class SwapShop(EtcdShop):
    """Reads both keys in one request, compares and swaps, and pauses after a conflict."""

    @override
    async def book(self, stock: str, buyer: str, booking: str) -> bool:
        factor = 1
        while True:
            started_s = time.perf_counter()
            name, seats = await self._read(buyer, stock)
            if not int(seats.value):
                return False
            writes = _take_seat(seats, name, booking)
            if (await self._call(TXN, compare=_are_unchanged(name, seats), success=writes)).succeeded:
                return True
            initial_s = max(_INITIAL_BACKOFF_S, time.perf_counter() - started_s)
            await asyncio.sleep(random.uniform(0, min(_MAX_BACKOFF_S, initial_s * factor)))
            factor *= 2


class LockShop(EtcdShop):
    """Uses etcd's lock service. Each buyer keeps one lease, and the commit also unlocks."""

    def __init__(self, channel: Any) -> None:
        super().__init__(channel)
        self._leases: dict[str, int] = {}

    @override
    async def book(self, stock: str, buyer: str, booking: str) -> bool:
        if buyer not in self._leases:
            self._leases[buyer] = (await self._call("etcdserverpb.Lease/LeaseGrant", TTL=3600)).ID
        lock = await self._call(
            "v3lockpb.Lock/Lock", name=f"locks/{stock}".encode(), lease=self._leases[buyer]
        )
        name, seats = await self._read(buyer, stock)
        writes = _take_seat(seats, name, booking) if int(seats.value) else []
        unlock = {"request_delete_range": {"key": lock.key}}
        response = await self._call(TXN, compare=_are_unchanged(name, seats), success=[*writes, unlock])
        assert response.succeeded, "the stock has changed under the lock"
        return bool(writes)


class VersionShop(EtcdShop):
    """Counts bookings in the version of the stock's key, and compares that with a bound, so none conflict.

    It can take only one seat at a time, and can't put one back.
    """

    def __init__(self, channel: Any) -> None:
        super().__init__(channel)
        self._values: dict[str, bytes] = {}

    @override
    async def put(self, key: str, value: bytes) -> object:
        self._values[key] = value
        return await super().put(key, value)

    @override
    async def book(self, stock: str, buyer: str, booking: str) -> bool:
        (name,) = (await self._call(RANGE, key=buyer.encode())).kvs
        seats = self._values[stock]
        # A new key has version 1.
        has_seat = {"key": stock.encode(), "target": "VERSION", "result": "LESS", "version": int(seats) + 1}
        writes = [_make_put(stock.encode(), seats), _make_put(booking.encode(), name.value)]
        return bool(
            (await self._call(TXN, compare=[*_are_unchanged(name), has_seat], success=writes)).succeeded
        )

    @override
    async def count(self, stock: str, bookings: str) -> tuple[int, int]:
        seats, stored = await super().count(stock, bookings)
        (item,) = await self._read(stock)
        return seats - (item.version - 1), stored


def _make_reads(*keys: str) -> list[_Fields]:
    return [{"request_range": {"key": key.encode()}} for key in keys]


def _get_items(response: Any) -> list[Any]:
    return [each.response_range.kvs[0] for each in response.responses]


def _are_unchanged(*items: Any) -> list[_Fields]:
    return [{"key": item.key, "target": "MOD", "mod_revision": item.mod_revision} for item in items]


def _take_seat(seats: Any, name: Any, booking: str) -> list[_Fields]:
    return [_make_put(seats.key, b"%d" % (int(seats.value) - 1)), _make_put(booking.encode(), name.value)]


def _make_put(key: bytes, value: bytes) -> _Fields:
    return {"request_put": {"key": key, "value": value}}
