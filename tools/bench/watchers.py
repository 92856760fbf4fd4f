"""Benchmark of what idle watchers cost the leader: memory, CPU time and PUT throughput (Linux only).

The cluster has three nodes. Each watcher watches its own key, which is never written. PUTs go to other keys,
alternately without and with watchers.
"""

import argparse
import asyncio
import statistics
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import aiohttp

from tools.bench.common.harness import RunError, echo, make_parser, run_main, running_cluster
from tools.bench.common.preload import write_keys
from tools.bench.common.process_stats import CpuMeter, load_average, resident_bytes
from tools.bench.common.wrk import LoadResult, require_tools
from tools.bench.throughput.bench import run_load
from tools.harness.cluster import HarnessNode
from tools.harness.waiting import until

CONNECT_BATCH = 100
IDLE_PERCENT = 25  # of a core
MIB = 1 << 20


class Watcher(asyncio.Protocol):
    """A connection that watches ``key``, and counts the events."""

    def __init__(self, key: str) -> None:
        self._key = key
        self.transport: asyncio.Transport | None = None
        self.started = asyncio.get_running_loop().create_future()  # done at the first event
        self.events = 0
        self.is_lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        transport.write(f"GET /v1/watch?key={self._key}&timeout=30s HTTP/1.1\r\nHost: x\r\n\r\n".encode())

    def data_received(self, data: bytes) -> None:
        self.events += data.count(b"event: ")
        if self.events and not self.started.done():
            self.started.set_result(None)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True
        if not self.started.done():
            self.started.set_exception(RunError(f"A watch was rejected: {exc}"))


@asynccontextmanager
async def open_watches(node: HarnessNode, count: int) -> AsyncIterator[list[Watcher]]:
    """Open ``count`` watches, and wait on exit until the node is idle. Raises RunError if a watch is lost."""
    loop = asyncio.get_running_loop()
    watchers: list[Watcher] = []
    try:
        while len(watchers) < count:
            numbers = range(len(watchers), min(count, len(watchers) + CONNECT_BATCH))
            batch = [Watcher(f"idle{number}") for number in numbers]
            watchers += batch
            for watcher in batch:
                await loop.create_connection(lambda watcher=watcher: watcher, node.host, node.port)  # type: ignore[misc]
            await asyncio.gather(*(watcher.started for watcher in batch))
        yield watchers
        if lost := sum(watcher.is_lost for watcher in watchers):
            raise RunError(f"{lost} of {count} watches were closed by the node")
    finally:
        for watcher in watchers:
            if watcher.transport is not None:
                watcher.transport.abort()

    async def is_idle() -> bool:
        return await measure_cpu_percent(node, 0.5) < IDLE_PERCENT

    await until(is_idle, "the node has ended all watches")


async def measure_cpu_percent(node: HarnessNode, seconds: float) -> float:
    """Measure the node's CPU usage, in percent of a core."""
    meter = CpuMeter([node])
    await asyncio.sleep(seconds)
    return 100 * meter.used_s()[node.name] / seconds


async def warm_up(url: str) -> None:
    """Wait for a key once, because the node creates some data structures lazily on the first watch."""
    async with aiohttp.ClientSession() as session, session.get(f"{url}/v1/kv/none?wait=1ms") as response:
        if response.status != 304:
            raise RunError(f"{response.status} {await response.text()}")


async def measure_puts(leader: HarnessNode, options: argparse.Namespace) -> LoadResult:
    run = await run_load(leader.url, "put", options, [leader])
    if run.failed:
        raise RunError(f"{run.failed} PUTs failed: {run.errors}")
    return run


async def compare_idle(leader: HarnessNode, options: argparse.Namespace) -> None:
    before_bytes = resident_bytes(leader.pid)
    before_cpu = await measure_cpu_percent(leader, options.idle_seconds)
    async with open_watches(leader, options.watchers) as watchers:
        after_bytes = resident_bytes(leader.pid)
        after_cpu = await measure_cpu_percent(leader, options.idle_seconds)
        events = min(watcher.events for watcher in watchers)
    per_watcher_kib = (after_bytes - before_bytes) / 1024 / options.watchers
    echo(
        f"Memory: {before_bytes / MIB:.0f} MiB without watchers, {after_bytes / MIB:.0f} MiB with,"
        f" {per_watcher_kib:.1f} KiB per watcher"
    )
    echo(
        f"CPU over {options.idle_seconds:g} s: {before_cpu:.1f} % of a core without watchers,"
        f" {after_cpu:.1f} % with ({events} events per watcher)"
    )


async def compare_puts(leader: HarnessNode, options: argparse.Namespace) -> None:
    without: list[LoadResult] = []
    with_watchers: list[LoadResult] = []
    for number in range(1, options.repetitions + 1):
        without.append(await measure_puts(leader, options))
        async with open_watches(leader, options.watchers):
            with_watchers.append(await measure_puts(leader, options))
        echo(
            f"PUT run {number}: {format_medians(without[-1:])} without, "
            f"{format_medians(with_watchers[-1:])} with watchers"
        )
    ratio = statistics.median(
        watched.per_second / baseline.per_second
        for baseline, watched in zip(without, with_watchers, strict=True)
    )
    echo(
        f"PUT medians: {format_medians(without)} without, {format_medians(with_watchers)} with watchers, "
        f"ratio {ratio:.2f}; load average {load_average():.1f}"
    )


def format_medians(runs: Sequence[LoadResult]) -> str:
    per_second = statistics.median(run.per_second for run in runs)
    return f"{per_second:,.0f}/s (p99 {statistics.median(run.p99_ms for run in runs):.1f} ms)"


async def run(options: argparse.Namespace) -> int:
    require_tools(wrk="wrk")
    echo(f"Load average: {load_average():.1f}")
    async with running_cluster(options.directory) as cluster:
        leader = await cluster.leader()
        echo(f"{options.watchers:,} watchers, each of its own key, on the leader of three nodes")
        await warm_up(leader.url)
        await write_keys("raftkv", leader.url, options.keys, options.value_bytes)
        if options.idle_seconds:
            await compare_idle(leader, options)
        await compare_puts(leader, options)
    return 0


def main(arguments: Sequence[str] | None = None) -> int:
    parser = make_parser("bench watchers", "Measure what idle watchers cost a node.")
    parser.add_argument("--watchers", type=int, default=10_000, help="number of watchers")
    parser.add_argument(
        "--idle-seconds", type=float, default=30.0, help="how long to measure memory and CPU; 0: don't"
    )
    parser.add_argument("--repetitions", type=int, default=3, help="runs of PUT, without and with watchers")
    parser.add_argument("--seconds", type=int, default=5, help="duration of a run")
    parser.add_argument("--connections", type=int, default=64, help="number of wrk connections")
    parser.add_argument("--threads", type=int, default=1, help="number of wrk threads")
    parser.add_argument("--keys", type=int, default=1000, help="number of keys that are written")
    parser.add_argument("--value-bytes", type=int, default=64, help="size of a value")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
