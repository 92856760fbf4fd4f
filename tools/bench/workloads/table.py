"""Measurement and formatting of the result table's rows."""

import asyncio
import math
import sys
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from statistics import median

from tools.bench.common.document import format_measurement
from tools.bench.common.harness import echo
from tools.bench.workloads.store import DEADLINE_S, ETCD, StoreUnderTest

ResultsByStore = Mapping[str, float]
"""Results by store name. NaN means that the measurement failed."""


def format_header(stores: Collection[str]) -> str:
    return f"| workload | {' | '.join(stores)} |\n|---|{'---:|' * len(stores)}"


@dataclass(frozen=True, slots=True)
class WorkloadRow:
    name: str
    measure: Callable[[StoreUnderTest], Awaitable[float]]
    once: bool = False
    with_etcd: bool = True

    async def measure_stores(self, stores: Sequence[StoreUnderTest], repetitions: int) -> ResultsByStore:
        """Measure the stores alternately, and return the medians. A store is skipped after it fails."""
        stores = [store for store in stores if self.with_etcd or store.name != ETCD]
        values: dict[str, list[float]] = {store.name: [] for store in stores}
        for repetition in range(1 if self.once else repetitions):
            for store in stores[:: -1 if repetition % 2 else 1]:
                try:
                    await store.settle()
                    async with asyncio.timeout(None if self.once else DEADLINE_S):
                        values[store.name].append(await self.measure(store))
                    await store.settle()
                except Exception as error:
                    echo(f"FAILED with {store.name}: {self.name}: {error!r}", sys.stderr)
                    values[store.name] = [math.nan]
                    stores.remove(store)
        return {name: median(samples) for name, samples in values.items()}

    def format_line(self, stores: Collection[str], results: ResultsByStore) -> str:
        cells = [format_measurement(results[name]) if name in results else "" for name in stores]
        return f"| {' | '.join([self.name, *cells])} |"
