"""A single node whose history on disk is full, or that has many watchers. All calls use etcd's gRPC API.

The watchers share one prefix, in which one client changes up to 30 keys a second. Updates give random keys 64
bytes. etcd is compacted after every 300,000. With 5,000 keys, the archive evicts only versions beyond each
key's tenth. With 100,000, it evicts the oldest changes of all keys.
"""

import argparse
import asyncio
import random
import statistics
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

from tools.bench.common.process_stats import CpuMeter, written_bytes
from tools.bench.workloads.etcd_api import (
    BATCH_SIZE,
    RANGE,
    WATCH,
    call,
    connect,
    decode,
    load_keys,
    make_key,
    open_watch,
    put_keys,
    read_events,
)
from tools.bench.workloads.store import ETCD, StoreUnderTest
from tools.bench.workloads.table import WorkloadRow

COMPACT = "etcdserverpb.KV/Compact"
ARCHIVE_BYTES = 64 << 20
NODE_OPTIONS = ("--archive-bytes", str(ARCHIVE_BYTES))
KEYS = 100_000
# So few keys collect many versions each. The archive then evicts key by key, which costs more.
HOT_KEYS = 5_000
VALUE_BYTES = 64
# More than the archive holds, so that a round includes merges of its index, and evictions.
UPDATES = 300_000
# A store has finished its background work once it writes less in this interval.
IDLE_BYTES = 100_000
IDLE_INTERVAL_S = 1.5

WATCHERS = 1_000
WATCHED_PREFIX = b"/watched/"
WATCHED_VALUE = bytes(200)
CHANGES_PER_S = 30


class UpdateCosts(NamedTuple):
    per_s: float
    written_bytes: float


class WatchCosts(NamedTuple):
    cpu_us_per_event: float
    median_put_ms: float


async def measure_updates(store: StoreUnderTest, key_count: int) -> UpdateCosts:
    """Update random keys, and wait for the background work. etcd then drops the history of earlier rounds."""
    pid = store.leader.pid
    start_bytes = written_bytes(pid)
    with connect(store.leader) as channel:
        first_revision = call(channel, RANGE, key=make_key(0)).header.revision
        started_s = time.perf_counter()
        for _ in range(UPDATES // BATCH_SIZE):
            keys = list(map(make_key, random.sample(range(key_count), BATCH_SIZE)))
            put_keys(channel, keys, random.randbytes(VALUE_BYTES))
        took_s = time.perf_counter() - started_s
        if store.name == ETCD:
            call(channel, COMPACT, revision=first_revision)
    previous_bytes = start_bytes
    while (end_bytes := written_bytes(pid)) - previous_bytes > IDLE_BYTES:
        previous_bytes = end_bytes
        await asyncio.sleep(IDLE_INTERVAL_S)
    return UpdateCosts(UPDATES / took_s, (end_bytes - start_bytes) / UPDATES)


async def measure_update_cost(store: StoreUnderTest, key_count: int, field: str, *, warms_up: bool) -> float:
    """Measure one round. The round that ``warms_up`` before it fills the archive with these keys' changes."""
    await load_keys(store, KEYS, VALUE_BYTES)
    if warms_up:
        await measure_updates(store, key_count)
    if store.name != ETCD:
        archive = (await store.cluster.require_status(store.leader))["archive"]
        assert any(map(archive.get, ("cut_short_ms", "missing", "lost"))), "the archive isn't full"
    return float(getattr(await measure_updates(store, key_count), field))


@contextmanager
def open_watchers(store: StoreUnderTest) -> Iterator[list[Iterator[bytes]]]:
    """Watch one prefix from now on, with a connection for each watcher."""
    with ExitStack() as stack:
        streams = []
        for _ in range(WATCHERS):
            stream = open_watch(stack.enter_context(connect(store.leader)), WATCHED_PREFIX, revision=0)
            assert decode(WATCH, next(stream)).created
            streams.append(stream)
        yield streams


async def measure_watch_cost(store: StoreUnderTest, field: str) -> float:
    """Put at a steady rate, or as fast as the store responds. The watchers' events are checked afterwards."""
    expected: list[Any] = []
    times_ms = []
    with open_watchers(store) as streams, connect(store.leader) as channel:
        meter = CpuMeter(store.cluster.nodes)
        started_s = time.perf_counter()
        for number in range(CHANGES_PER_S * store.options.seconds):
            await asyncio.sleep(started_s + number / CHANGES_PER_S - time.perf_counter())
            key = WATCHED_PREFIX + b"%d" % number
            sent_s = time.perf_counter()
            revision = put_keys(channel, [key], WATCHED_VALUE)
            times_ms.append((time.perf_counter() - sent_s) * 1000)
            expected.append((key, WATCHED_VALUE, revision))
        assert all(read_events(stream, revision) == expected for stream in streams), "wrong events"
        cpu_s = sum(meter.used_s().values())
    costs = WatchCosts(cpu_s * 1e6 / len(expected) / WATCHERS, statistics.median(times_ms))
    return float(getattr(costs, field))


def make_rows(_: argparse.Namespace) -> list[WorkloadRow]:
    watchers = f"{WATCHERS:,} watchers"
    return [
        WorkloadRow(
            f"{watchers}: CPU time per event, µs", partial(measure_watch_cost, field="cpu_us_per_event")
        ),
        WorkloadRow(f"{watchers}: median put, ms", partial(measure_watch_cost, field="median_put_ms")),
        *(
            WorkloadRow(
                f"full archive, {key_count:,} keys: {unit}",
                partial(measure_update_cost, key_count=key_count, field=field, warms_up=field == "per_s"),
                once=True,
            )
            for key_count in (KEYS, HOT_KEYS)
            for field, unit in (("per_s", "updates/s"), ("written_bytes", "bytes written per update"))
        ),
    ]
