"""``scripts/bench --before REV``: this checkout, an older build and etcd, in turns. Linux only.

Each ratio is the median of those of all turns.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import shutil
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tests.benchmarks.throughput.cases import LARGE, SMALL, Case
from tests.benchmarks.throughput.compare import run_h2load
from tests.benchmarks.tools.etcd import running_etcd_cluster
from tests.benchmarks.tools.harness import Host, RunError, make_directory, running_cluster, say
from tests.benchmarks.tools.old_build import build_revision
from tests.benchmarks.tools.process_stats import CpuMeter, resident_bytes
from tests.benchmarks.tools.stores import BATCH, Store, StoreSpec, fill, put_request, store_of
from tests.benchmarks.tools.wrk import Run, output_of, require_tools, run_wrk
from tests.cluster.harness import Node

KEYS, LARGE_KEYS = 10_000, 1_000
WATCHERS, WATCHED_BYTES = 300, 1 << 20
NEW_CONNECTIONS = 128

Program = tuple[str, ...]


class Measure(NamedTuple):
    """``of`` takes a store, and the seconds of a run."""

    name: str
    of: Callable[[Store, int], Awaitable[float]]
    with_etcd: bool = False


async def load(store: Store, case: Case, seconds: int) -> Run:
    keys = KEYS if case.value_bytes == SMALL else LARGE_KEYS
    if store.kind == "etcd":
        return await run_h2load(store.addresses[0], case, keys, seconds, store.cluster.directory)
    request = ("raftkv", case.operation, str(keys), str(case.value_bytes))
    run = await run_wrk(store.urls("leader"), request, case.connections, seconds, nodes=store.processes)
    if run.failed:
        say(f"WARNING: {run.errors}")
    return run


def under(case: Case, value: Callable[[Run, int], float]) -> Callable[[Store, int], Awaitable[float]]:
    async def measure(store: Store, seconds: int) -> float:
        await fill(store, KEYS if case.operation == "get" else 0, SMALL)
        run = await load(store, case, seconds)
        await fill(store, 0, SMALL)  # its snapshots must not slow down the next contender
        return value(run, seconds)

    return measure


@asynccontextmanager
async def sent(store: Store, request: bytes) -> AsyncIterator[asyncio.StreamReader]:
    """On a new connection to the leader. The head of the response has arrived."""
    reader, writer = await asyncio.open_connection(store.processes[0].host, store.processes[0].port)
    try:
        writer.write(request)
        if not (head := await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 20"):
            raise RunError(head.decode())
        yield reader
    finally:
        writer.close()


async def watchers_cpu_ms(store: Store, _: int) -> float:
    async with AsyncExitStack() as stack:
        watch = b"GET /v1/watch?key=key00000 HTTP/1.1\r\nHost: localhost\r\n\r\n"
        readers = [await stack.enter_async_context(sent(store, watch)) for _ in range(WATCHERS)]
        meter = CpuMeter(store.processes[:1])
        async with sent(store, put_request(store, 0, b"x" * WATCHED_BYTES)):
            await asyncio.gather(*(reader.readexactly(WATCHED_BYTES) for reader in readers))
        return sum(meter.used_s().values()) * 1000


async def last_by_median(store: Store, _: int) -> float:
    async def first_response_s() -> float:
        async with sent(store, put_request(store, 1, b"x")):
            return time.perf_counter() - began_s

    busy = asyncio.create_task(load(store, Case("put", 64), 2))
    await asyncio.sleep(0.5)
    began_s = time.perf_counter()
    times_s = await asyncio.gather(*(first_response_s() for _ in range(NEW_CONNECTIONS)))
    await busy
    return max(times_s) / median(times_s)


async def resident_mb(store: Store, _: int) -> float:
    return median(resident_bytes(node.pid) for node in store.processes) / 1e6


async def million_keys_mb(store: Store, _: int) -> float:
    if not (await store.cluster.running_status(store.processes[0]))["keys"]:
        await fill(store, 1_000_000, SMALL)
    return await resident_mb(store, 0)


async def command_ms(store: Store, _: int) -> float:
    await fill(store, 1, SMALL)
    leader, times_ms = store.processes[0], []
    for _ in range(7):
        began_s = time.perf_counter()
        await output_of([*leader.program, "get", "key00000", "--endpoints", leader.url])
        times_ms.append((time.perf_counter() - began_s) * 1000)
    return median(times_ms)


_PUT, _GET = (Case(operation, 1, grpc=(1, 1)) for operation in ("put", "get"))
MEASURES = (
    Measure("PUT, one connection, p50 in ms", under(_PUT, lambda run, _: run.p50_ms), with_etcd=True),
    Measure("GET, one connection, p50 in ms", under(_GET, lambda run, _: run.p50_ms), with_etcd=True),
    Measure(
        "CPU time of a single PUT, µs",
        under(_PUT, lambda run, seconds: sum(run.cpu_s.values()) / run.per_second / seconds * 1e6),
    ),
    Measure(
        "PUT, 64 connections, per second",
        under(Case("put", 64, grpc=(8, 8)), lambda run, _: run.per_second),
        with_etcd=True,
    ),
    Measure(
        "GET, 64 connections, per second",
        under(Case("get", 64), lambda run, _: run.per_second),
    ),
    Measure(
        "PUT of 64 KiB, MB/s",
        under(Case("put", 64, value_bytes=LARGE), lambda run, _: run.per_second * LARGE / 1e6),
    ),
    Measure(
        "batches of 100 puts, keys/s",
        under(Case("batch", 16), lambda run, _: run.per_second * BATCH),
    ),
    Measure("300 watchers of 1 MiB, ms of CPU time", watchers_cpu_ms),
    Measure("128 new connections, last / median", last_by_median),
    Measure("memory of an idle node, MB", resident_mb),
    Measure("memory with a million keys, MB", million_keys_mb),
    Measure("raftkv get, ms", command_ms),
)


async def turns(
    measure: Measure, programs: dict[str, Program], options: argparse.Namespace
) -> dict[str, list[float]]:
    """On new clusters."""
    async with AsyncExitStack() as stack:
        clusters = {}
        for name, program in programs.items():

            def prepare(nodes: Sequence[Node], program: Program = program) -> None:
                for node in nodes:
                    node.program = program

            clusters[name] = await stack.enter_async_context(
                running_cluster(options.directory, prepare=prepare)
            )
        if measure.with_etcd:
            clusters["etcd"] = await stack.enter_async_context(
                running_etcd_cluster(options.directory, [Host()] * 3)
            )
        values: dict[str, list[float]] = {name: [] for name in clusters}
        for turn in range(options.repetitions):
            for name in sorted(clusters, reverse=bool(turn % 2)):
                store = await store_of(clusters[name], StoreSpec("etcd" if name == "etcd" else "raftkv"))
                values[name].append(await measure.of(store, options.seconds))
        return values


def row_of(measure: Measure, values: dict[str, list[float]]) -> str:
    medians = [
        f"{float(f'{median(values[name]):.3g}'):,g}" if name in values else ""
        for name in ("old", "new", "etcd")
    ]
    ratios = [
        f"{ratio_of(values['new'], values[name]):.2f} × {name}" for name in ("old", "etcd") if name in values
    ]
    return f"| {' | '.join([measure.name, *medians, '; '.join(ratios)])} |"


def ratio_of(values: Sequence[float], others: Sequence[float]) -> float:
    return median(value / other for value, other in zip(values, others, strict=True))


async def run(options: argparse.Namespace) -> int:
    require_tools(wrk="wrk", h2load="nghttp2-client")
    directory = make_directory(options.directory)
    try:
        old = Path(shutil.which(options.before) or build_revision(options.before, directory))
        programs: dict[str, tuple[str, ...]] = {
            "old": (str(old),),
            "new": (str(Path(sys.executable).with_name("raftkv")),),
        }
        rows = ["| measure | old | new | etcd's gRPC | new is |\n|---|---:|---:|---:|---|"]
        say(rows[0])
        for measure in MEASURES:
            if re.search(options.cases, measure.name):
                rows.append(row_of(measure, await turns(measure, programs, options)))
                say(rows[-1])
    finally:
        shutil.rmtree(directory)
    return 0
