"""Workloads in which tasks buy from one stock: with increments, and with transactions that book a seat."""

import argparse
import asyncio
import time
from functools import partial

from tools.bench.workloads import booking_program
from tools.bench.workloads.client import PUT, async_channel, measure_throughput, run_program
from tools.bench.workloads.client_program import BUYERS, STOCK, TASKS
from tools.bench.workloads.etcd_api import RANGE, TXN, decode, encode
from tools.bench.workloads.etcd_shops import EtcdShop, LockShop, StmShop, SwapShop, VersionShop
from tools.bench.workloads.store import DEADLINE_S, ETCD, StoreUnderTest
from tools.bench.workloads.table import WorkloadRow

_KEY = b"stock"

ETCD_SHOPS: dict[str, type[EtcdShop]] = {
    "STM": StmShop,
    "swap": SwapShop,
    "lock": LockShop,
    "version": VersionShop,
}
LEGEND = """\
A booking reads the buyer's key, takes a seat, and writes a new key, all atomically. raftkv always
uses `transact` with `tx.increment`. With etcd, grpcio sends the requests of Go's *STM*, *swaps*
with backoff, holds a *lock*, or compares a key's *version* with a bound. That has no conflicts, but
can only count up by one. Each run checks that the seats add up.
"""


async def measure_compare_and_swap(store: StoreUnderTest) -> float:
    """Measure purchases per second. A failed swap returns the current stock, so a retry is one request."""

    async def buy_repeatedly() -> int:
        count = 0
        item = None
        while time.perf_counter() - started_s < store.options.seconds:
            if item is None:
                (item,) = decode(RANGE, await read(encode(RANGE, key=_KEY), timeout=DEADLINE_S)).kvs
            request = encode(
                TXN,
                compare=[{"key": _KEY, "target": "MOD", "mod_revision": item.mod_revision}],
                success=[{"request_put": {"key": _KEY, "value": b"%d" % (int(item.value) - 1)}}],
                failure=[{"request_range": {"key": _KEY}}],
            )
            response = decode(TXN, await swap(request, timeout=DEADLINE_S))
            count += response.succeeded
            item = None if response.succeeded else response.responses[0].response_range.kvs[0]
        return count

    async with async_channel(store) as channel:
        put, read, swap = (channel.unary_unary(f"/{method}") for method in (PUT, RANGE, TXN))
        await put(encode(PUT, key=_KEY, value=b"%d" % STOCK), timeout=DEADLINE_S)
        started_s = time.perf_counter()
        sold = sum(await asyncio.gather(*(buy_repeatedly() for _ in range(BUYERS))))
        took_s = time.perf_counter() - started_s
        (left,) = decode(RANGE, await read(encode(RANGE, key=_KEY), timeout=DEADLINE_S)).kvs
    assert int(left.value) == STOCK - sold, "the stock doesn't match the purchases"
    return sold / took_s


async def measure_booking_rate(shop: type[EtcdShop], tasks: int, store: StoreUnderTest) -> float:
    seconds = store.options.seconds
    if store.name != ETCD:
        return await run_program(store, booking_program.__file__, str(tasks), str(seconds))
    async with async_channel(store) as channel:
        return await booking_program.measure_booking_rate(shop(channel), tasks, seconds)


def make_rows(_: argparse.Namespace) -> list[WorkloadRow]:
    name = f"purchases/s, {BUYERS} tasks"
    return [
        WorkloadRow(
            f"{name}: `increment` with `min`", partial(measure_throughput, "buy", "tasks"), with_etcd=False
        ),
        WorkloadRow(
            f"{name}: plain `increment`", partial(measure_throughput, "increment", "tasks"), with_etcd=False
        ),
        WorkloadRow(f"{name}: compare-and-swap over gRPC", measure_compare_and_swap),
        *(
            WorkloadRow(
                f"bookings/s, {label}, against etcd's {way}", partial(measure_booking_rate, shop, tasks)
            )
            for tasks, label in ((TASKS, f"{TASKS} tasks"), (1, "1 task"))
            for way, shop in ETCD_SHOPS.items()
        ),
    ]
