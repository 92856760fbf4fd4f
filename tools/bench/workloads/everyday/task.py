"""The measurement of an everyday task, and the data that it finds in the store."""

import resource
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from tools.bench.common.process_stats import CpuMeter
from tools.bench.workloads.etcd_api import BATCH_SIZE, TXN, call, connect, put_keys
from tools.bench.workloads.everyday.program import LARGE_KEY, LARGE_VALUE, PREFIX, make_record
from tools.bench.workloads.rest import wait_until_idle
from tools.bench.workloads.store import ETCD, StoreUnderTest
from tools.bench.workloads.table import WorkloadRow


@dataclass(frozen=True, slots=True)
class Trial:
    """One measurement of a task.

    Attributes:
        store: The store, which has the records below ``PREFIX``, and the large value.
        repeats: How often to do the task.
        revision: The revision that the task's preparation has returned.
    """

    store: StoreUnderTest
    repeats: int
    revision: int

    @property
    def records(self) -> int:
        return int(self.store.options.records)


Task = Callable[[Trial], Awaitable[float]]
"""Does a task, checks its result, and returns the client's CPU time in seconds."""

Preparation = Callable[[StoreUnderTest], Awaitable[int]]
"""Changes the store before each measurement, and returns a revision for the task."""


def make_row(
    name: str, raftkv: Task, etcd: Task | None, *, repeats: int = 1, prepare: Preparation | None = None
) -> WorkloadRow:
    """Return a row with the milliseconds of CPU time for one task.

    A short task needs ``repeats``, because Linux reports the nodes' CPU time in steps of 10 ms.
    """

    async def measure_cpu_ms(store: StoreUnderTest) -> float:
        if not store.loaded_keys:
            _populate(store)
        trial = Trial(store, repeats, await prepare(store) if prepare else 0)
        await store.settle()
        await wait_until_idle(store)
        meter = CpuMeter(store.cluster.nodes)
        client_s = await (etcd if etcd and store.name == ETCD else raftkv)(trial)
        return (client_s + sum(meter.used_s().values())) * 1000 / repeats

    return WorkloadRow(name, measure_cpu_ms, with_etcd=etcd is not None)


def _populate(store: StoreUnderTest) -> None:
    write_records(store, PREFIX, store.options.records)
    with connect(store.leader) as channel:
        put_keys(channel, [LARGE_KEY.encode()], LARGE_VALUE)
    store.loaded_keys = store.options.records


def write_records(store: StoreUnderTest, prefix: str, count: int) -> list[int]:
    """Write records through etcd's API, which both stores have. Return the revisions of the writes."""
    revisions = []
    with connect(store.leader) as channel:
        for first in range(0, count, BATCH_SIZE):
            records = (make_record(prefix, number) for number in range(first, min(first + BATCH_SIZE, count)))
            puts = [{"request_put": {"key": key.encode(), "value": value}} for key, value in records]
            revisions.append(call(channel, TXN, success=puts).header.revision)
    return revisions


def get_children_cpu_s() -> float:
    """Return the CPU time of all child processes that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
