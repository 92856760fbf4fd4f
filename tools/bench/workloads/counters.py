"""Workloads in which tasks buy from one stock: with increments, and with transactions that book a seat."""

import argparse
from functools import partial

from tools.bench.workloads import booking_program
from tools.bench.workloads.client import async_channel, measure_throughput, run_program
from tools.bench.workloads.client_program import BUYERS, TASKS
from tools.bench.workloads.etcd_shops import EtcdShop, LockShop, StmShop, SwapShop, VersionShop
from tools.bench.workloads.store import ETCD, StoreUnderTest
from tools.bench.workloads.table import WorkloadRow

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
        *(
            WorkloadRow(
                f"bookings/s, {label}, against etcd's {way}", partial(measure_booking_rate, shop, tasks)
            )
            for tasks, label in ((TASKS, f"{TASKS} tasks"), (1, "1 task"))
            for way, shop in ETCD_SHOPS.items()
        ),
    ]
