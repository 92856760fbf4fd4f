"""Workloads of the REST API. etcd gets the bare requests through its JSON gateway."""

from __future__ import annotations

import argparse
import asyncio
import secrets
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection

from tools.bench.common.process_stats import CpuMeter
from tools.bench.common.stores import write_keys
from tools.bench.common.wrk import require_tools, run_wrk
from tools.bench.workloads.store import DEADLINE_S, ETCD, Store
from tools.bench.workloads.table import Row

KEYS = 1_000
VALUE_BYTES = 64
CONNECTIONS = 64
WATCHERS = 300
WATCHED_BYTES = 1 << 20
# A node is idle if it uses less than IDLE_CPU_S of CPU time in IDLE_S.
IDLE_S = 0.3
IDLE_CPU_S = 0.025


async def per_second(
    operation: str, store: Store, *, at_follower: bool = False, connections: int = CONNECTIONS
) -> float:
    """Measure requests per second for an ``operation`` of requests.lua."""
    require_tools(wrk="wrk")
    kind = "etcd" if store.name == ETCD else "raftkv"
    if not store.loaded_keys:
        await write_keys(kind, store.leader.url, KEYS, VALUE_BYTES)
        store.loaded_keys = KEYS
    request = (kind, operation, str(KEYS), str(VALUE_BYTES))
    node = store.cluster.others(store.leader)[0] if at_follower else store.leader
    run = await run_wrk([node.url], request, connections, store.options.seconds)
    assert not run.failed, f"requests have failed: {run.errors}"
    return run.per_second


async def until_idle(store: Store) -> None:
    while True:
        meter = CpuMeter([store.leader])
        await asyncio.sleep(IDLE_S)
        if sum(meter.used_s().values()) < IDLE_CPU_S:
            return


async def watched_put_ms(store: Store) -> float:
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
        await until_idle(store)
        meter = CpuMeter([leader])
        request("PUT", f"/v1/kv/{key}", b"x" * WATCHED_BYTES)
        await until_idle(store)
        return meter.used_s()[leader.name] * 1000


def rows(_: argparse.Namespace) -> list[Row]:
    raftkv_only = partial(Row, with_etcd=False)
    return [
        Row("bare PUTs/s", partial(per_second, "put")),
        Row("bare GETs/s", partial(per_second, "get")),
        Row("bare GETs/s at a follower", partial(per_second, "get", at_follower=True)),
        Row(
            "bare GETs/s at a follower, one at a time",
            partial(per_second, "get", at_follower=True, connections=1),
        ),
        raftkv_only("PUTs/s with a condition", partial(per_second, "conditional")),
        raftkv_only("PUTs/s with a TTL", partial(per_second, "ttl")),
        raftkv_only("PUTs/s with an idempotency key", partial(per_second, "idempotent")),
        raftkv_only("GETs/s as JSON", partial(per_second, "json")),
        raftkv_only("lists/s of 100 keys", partial(per_second, "list")),
        raftkv_only(
            f"a PUT of 1 MiB with {WATCHERS} watchers that don't read, ms of CPU time",
            watched_put_ms,
        ),
    ]
