"""Workloads of the REST API. etcd gets the bare requests through its JSON gateway."""

import argparse
import asyncio
import secrets
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection

from tools.bench.common.preload import write_keys
from tools.bench.common.process_stats import CpuMeter
from tools.bench.common.wrk import require_tools, run_wrk
from tools.bench.workloads.store import DEADLINE_S, ETCD, StoreUnderTest
from tools.bench.workloads.table import WorkloadRow

KEYS = 1_000
VALUE_BYTES = 64
CONNECTIONS = 64
WATCHERS = 300
WATCHED_BYTES = 1 << 20
# A node is idle if it uses less than IDLE_CPU_S of CPU time in IDLE_S.
IDLE_S = 0.3
IDLE_CPU_S = 0.025


async def measure_throughput(
    operation: str, store: StoreUnderTest, *, at_follower: bool = False, connections: int = CONNECTIONS
) -> float:
    """Measure requests per second for an ``operation`` of requests.lua."""
    require_tools(wrk="wrk")
    kind = "etcd" if store.name == ETCD else "raftkv"
    if not store.loaded_keys:
        await write_keys(kind, store.leader.url, KEYS, VALUE_BYTES)
        store.loaded_keys = KEYS
    request = (kind, operation, str(KEYS), str(VALUE_BYTES))
    node = store.cluster.others(store.leader)[0] if at_follower else store.leader
    run = await run_wrk(node.url, request, connections, store.options.seconds)
    assert not run.failed, f"requests have failed: {run.errors}"
    return run.per_second


async def wait_until_idle(store: StoreUnderTest) -> None:
    while True:
        meter = CpuMeter([store.leader])
        await asyncio.sleep(IDLE_S)
        if sum(meter.used_s().values()) < IDLE_CPU_S:
            return


async def measure_watched_put_ms(store: StoreUnderTest) -> float:
    """Measure the leader's CPU time for a large PUT with many watchers, until it is idle again."""
    leader = store.leader
    key = f"watched-{secrets.token_hex(4)}"
    with ExitStack() as stack:

        def request(method: str, path: str, body: bytes | None = None) -> None:
            connection = stack.enter_context(closing(HTTPConnection(leader.host, leader.port, DEADLINE_S)))
            connection.request(method, path, body)
            response = stack.enter_context(connection.getresponse())
            assert response.status in (200, 201), response.read()

        for _ in range(WATCHERS):
            request("GET", f"/v1/watch?key={key}")
        await wait_until_idle(store)
        meter = CpuMeter([leader])
        request("PUT", f"/v1/kv/{key}", b"x" * WATCHED_BYTES)
        await wait_until_idle(store)
        return meter.used_s()[leader.name] * 1000


def make_rows(_: argparse.Namespace) -> list[WorkloadRow]:
    raftkv_only = partial(WorkloadRow, with_etcd=False)
    return [
        WorkloadRow("bare PUTs/s", partial(measure_throughput, "put")),
        WorkloadRow("bare GETs/s", partial(measure_throughput, "get")),
        WorkloadRow("bare GETs/s at a follower", partial(measure_throughput, "get", at_follower=True)),
        WorkloadRow(
            "bare GETs/s at a follower, one at a time",
            partial(measure_throughput, "get", at_follower=True, connections=1),
        ),
        raftkv_only("PUTs/s with a condition", partial(measure_throughput, "conditional")),
        raftkv_only("PUTs/s with a TTL", partial(measure_throughput, "ttl")),
        raftkv_only("PUTs/s with an idempotency key", partial(measure_throughput, "idempotent")),
        raftkv_only("GETs/s as JSON", partial(measure_throughput, "json")),
        raftkv_only("lists/s of 100 keys", partial(measure_throughput, "list")),
        raftkv_only(
            f"a PUT of 1 MiB with {WATCHERS} watchers that don't read, ms of CPU time",
            measure_watched_put_ms,
        ),
    ]
