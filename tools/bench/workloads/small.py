"""What a small cluster costs: its idle CPU time, and a follower's restart."""

import argparse
import asyncio
import time
from functools import partial

from tools.bench.common.process_stats import CpuMeter
from tools.bench.workloads.etcd_api import load_keys, measure_restart_s
from tools.bench.workloads.store import StoreUnderTest
from tools.bench.workloads.table import WorkloadRow

KEYS = 100
VALUE_BYTES = 64
# Linux reports CPU time in steps of 10 ms, and an idle node uses few of them per second.
IDLE_S = 10.0


async def measure_idle_cpu_percent(store: StoreUnderTest) -> float:
    """Return the mean CPU usage of the nodes while they get no requests, in percent of one core."""
    await load_keys(store, KEYS, VALUE_BYTES)
    nodes = store.cluster.nodes
    meter = CpuMeter(nodes)
    started_s = time.perf_counter()
    await asyncio.sleep(IDLE_S)
    return 100 * sum(meter.used_s().values()) / len(nodes) / (time.perf_counter() - started_s)


def make_rows(_: argparse.Namespace) -> list[WorkloadRow]:
    restart = partial(measure_restart_s, keys=KEYS, value_bytes=VALUE_BYTES)
    return [
        WorkloadRow("idle CPU time per node, % of a core", measure_idle_cpu_percent),
        WorkloadRow(f"follower restart with {KEYS} keys, s", restart),
    ]
