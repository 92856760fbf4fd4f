"""The catch-up of a follower that needs a snapshot. Every store gets the same calls over etcd's gRPC API.

The stores keep their default snapshot settings, so the follower must miss many writes. That takes too long to
repeat, and needs clusters of its own: earlier writes would shift the snapshots.

The time runs from the follower's start until it serves a linearizable read, without writes meanwhile. The
values don't compress and the nodes use loopback, so the result doesn't show what compression saves on a slow
link.
"""

import argparse
import asyncio
import random
import re
from collections import deque
from typing import Any

from tools.bench.workloads.etcd_api import (
    LIST_SIZE,
    RANGE,
    call,
    connect,
    encode,
    make_key,
    measure_start_s,
)
from tools.bench.workloads.store import DEADLINE_S, ETCD, StoreUnderTest
from tools.bench.workloads.table import WorkloadRow
from tools.harness.cluster import HarnessNode

PUT = "etcdserverpb.KV/Put"
# etcd 3.4 and 3.5 compact their log after 100,000 entries, and raftkv after 64 MiB. The writes exceed both.
MISSED_WRITES = 101_000
VALUE_BYTES = 1024
CONCURRENT_WRITES = 64


async def measure_catch_up_s(store: StoreUnderTest) -> float:
    """Kill a follower, write without it, and time its restart until it serves a linearizable read."""
    follower = store.cluster.others(store.leader)[0]
    follower.kill()
    write_values(store.leader)
    await store.settle(without=follower)
    async with asyncio.timeout(DEADLINE_S):
        took_s = await measure_start_s(follower, make_key(MISSED_WRITES - 1))
    check_local_values(follower)
    assert await has_received_snapshot(store, follower), "the follower caught up without a snapshot"
    return took_s


def make_value(number: int) -> bytes:
    """Return a reproducible value that doesn't compress."""
    return random.Random(number).randbytes(VALUE_BYTES)


def write_values(leader: HarnessNode) -> None:
    """Write each value with a call of its own, because etcd counts a transaction as one entry."""
    with connect(leader) as channel:
        put = channel.unary_unary(f"/{PUT}")
        pending: deque[Any] = deque()
        for number in range(MISSED_WRITES):
            if len(pending) == CONCURRENT_WRITES:
                pending.popleft().result()
            request = encode(PUT, key=make_key(number), value=make_value(number))
            pending.append(put.future(request, timeout=DEADLINE_S))
        for future in pending:
            future.result()


def check_local_values(node: HarnessNode) -> None:
    """Check the node's own copy of every value. The newest come first, before they could arrive late."""
    with connect(node) as channel:
        for first in reversed(range(0, MISSED_WRITES, LIST_SIZE)):
            end = min(first + LIST_SIZE, MISSED_WRITES)
            response = call(channel, RANGE, key=make_key(first), range_end=make_key(end), serializable=True)
            expected = [(make_key(number), make_value(number)) for number in range(first, end)]
            assert [(kv.key, kv.value) for kv in response.kvs] == expected, "values are missing or wrong"


async def has_received_snapshot(store: StoreUnderTest, node: HarnessNode) -> bool:
    if store.name != ETCD:
        return bool(node.events("Receiving snapshot"))
    async with store.cluster.session.get(f"{node.url}/metrics", raise_for_status=True) as response:
        metrics = await response.text()
    return bool(re.search(r"^etcd_network_snapshot_receive_success\S* [1-9]", metrics, re.MULTILINE))


def make_rows(_: argparse.Namespace) -> list[WorkloadRow]:
    name = f"follower catch-up after {MISSED_WRITES:,} missed writes, s"
    return [WorkloadRow(name, measure_catch_up_s, once=True)]
