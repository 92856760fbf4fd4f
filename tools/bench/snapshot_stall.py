"""Benchmark of write latency during snapshots, restart time and memory: three nodes with a million keys.

Goals: during snapshots, the p99 of PUT is below 50 ms and there is no election; a killed node serves again
within 15 s; a node uses less than 700 MB. Requests to ``/livez`` show how long the event loops are blocked.
The nodes start with snapshots written by this program, which is faster than a million requests. Nodes and
clients share this machine.
"""

import argparse
import asyncio
import random
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import aiohttp

from raftkv.config import Address, Config, parse_cluster_members
from raftkv.consensus.types import Index, NodeId, SnapshotMeta, Term
from raftkv.state_machine.commands.commands import BatchId, encode
from raftkv.state_machine.commands.operations import Put
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.storage.bootstrap import write_restored_data
from raftkv.storage.disk import OsFileSystem
from tools.bench.common.harness import (
    Cluster,
    RunError,
    echo,
    make_parser,
    report_verdict,
    run_main,
    running_cluster,
)
from tools.bench.common.open_loop import percentile
from tools.bench.common.process_stats import load_average, resident_bytes
from tools.harness.cluster import HarnessNode

GOAL_P99_MS = 50.0
GOAL_RESTART_S = 15.0
GOAL_MEMORY_MB = 700.0
VALUE_BYTES = 64
BATCH_KEYS = 500
SNAPSHOT_TIMEOUT_S = 60
PROBE_INTERVAL_S = 0.005
WARM_UP_S = 2.0
START_DEADLINE_S = 120.0


def format_key(number: int) -> str:
    return f"key-{number:012}"


# -- initial data ------------------------------------------------------------------------------------------


def build_machine(keys: int) -> tuple[KvMachine, SnapshotMeta]:
    machine = KvMachine()
    rng = random.Random(1)
    batches = range(0, keys, BATCH_KEYS)
    for number, first in enumerate(batches, 1):
        numbers = range(first, min(keys, first + BATCH_KEYS))
        commands = [encode(Put(format_key(n).encode(), rng.randbytes(VALUE_BYTES))) for n in numbers]
        machine.apply(number, machine.encode_batch(BatchId(NodeId("n1"), 1, number, number), commands))
    return machine, SnapshotMeta(Index(len(batches)), Term(1), len(batches))


def write_snapshots(nodes: Sequence[HarnessNode], machine: KvMachine, last: SnapshotMeta) -> None:
    """Write a snapshot of ``machine`` into every node's data directory."""
    chunks = [chunk for chunk in machine.export() if chunk]
    for node in nodes:
        config = Config(
            node_id=NodeId(node.name),
            data_dir=node.data_dir,
            listen=Address(node.host, node.port),
            peer_listen=Address(node.host, node.peer_port),
            cluster=parse_cluster_members(node.cluster),
        )
        files = OsFileSystem()
        files.make_directory(config.data_dir)
        write_restored_data(
            files, config.data_dir, config.node_id, last_entry=last, cluster_ids=(), chunks=chunks
        )
    echo(f"Wrote {len(nodes)} snapshots, {sum(map(len, chunks)) / 1e6:.0f} MB each")


# -- load --------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Latencies:
    """Request latencies. ``samples`` has pairs of send time (``perf_counter``) and latency, in seconds."""

    samples: list[tuple[float, float]] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    def between(self, from_s: float, until_s: float) -> list[float]:
        """Return the latencies of all requests that overlap the interval, in milliseconds."""
        return [latency * 1e3 for at, latency in self.samples if at <= until_s and at + latency >= from_s]


async def write_load(
    cluster: Cluster, number: int, latencies: Latencies, options: argparse.Namespace
) -> None:
    """Write random keys at a fixed rate, or slower if responses take longer than the interval."""
    session = cluster.session
    node = cluster.nodes[number % len(cluster.nodes)]
    interval_s = options.writers / options.rate
    rng = random.Random(number)
    due_s = time.perf_counter()
    while True:
        due_s = max(due_s + interval_s, time.perf_counter())
        await asyncio.sleep(due_s - time.perf_counter())
        sent_s = time.perf_counter()
        url = f"{node.url}/v1/kv/{format_key(rng.randrange(options.keys))}"
        async with session.put(url, data=rng.randbytes(VALUE_BYTES)) as response:
            await response.read()
            if response.status >= 300:
                latencies.failures.append(f"{node.name}: {response.status}")
        latencies.samples.append((sent_s, time.perf_counter() - sent_s))


async def probe(session: aiohttp.ClientSession, node: HarnessNode, latencies: Latencies) -> None:
    while True:
        sent_s = time.perf_counter()
        async with session.get(f"{node.url}/livez") as response:
            await response.read()
        latencies.samples.append((sent_s, time.perf_counter() - sent_s))
        await asyncio.sleep(PROBE_INTERVAL_S)


async def cancel_all(tasks: Sequence[asyncio.Task[None]]) -> list[str]:
    """Cancel the tasks, and return the errors of those that had already failed."""
    for task in tasks:
        task.cancel()
    results = await asyncio.gather(*tasks, return_exceptions=True)
    return [repr(result) for result in results if isinstance(result, Exception)]


def format_percentiles(latencies_ms: Sequence[float]) -> str:
    p50, p99, p999, longest = (percentile(latencies_ms, percent) for percent in (50, 99, 99.9, 100))
    return f"p50 {p50:.1f}  p99 {p99:.1f}  p99.9 {p999:.1f}  max {longest:.1f} ms"


# -- the benchmark -----------------------------------------------------------------------------------------


async def fetch_terms(cluster: Cluster) -> set[int]:
    """Return the terms of all nodes. More than one term, or a change, means that there was an election."""
    statuses = [await cluster.status(node) for node in cluster.nodes]
    return {status["term"] if status else -1 for status in statuses}


async def take_snapshots(cluster: Cluster, nodes: Sequence[HarnessNode]) -> tuple[float, float]:
    """Take snapshots on ``nodes`` concurrently. Return the start and end times."""
    started_s = time.perf_counter()

    async def take(node: HarnessNode) -> None:
        url = f"{node.url}/v1/snapshot?timeout={SNAPSHOT_TIMEOUT_S}s"
        timeout = aiohttp.ClientTimeout(2 * SNAPSHOT_TIMEOUT_S)
        async with cluster.session.post(url, timeout=timeout) as response:
            if response.status != 200:
                raise RunError(f"{node.name} took no snapshot: {response.status} {await response.text()}")

    await asyncio.gather(*(take(node) for node in nodes))
    return started_s, time.perf_counter()


def plan_snapshots(cluster: Cluster, rounds: int) -> Iterator[tuple[str, list[HarnessNode]]]:
    """Yield a label and the nodes to snapshot: in each round, every node alone and then all together."""
    for number in range(1, rounds + 1):
        for node in cluster.nodes:
            yield f"round {number}, {node.name}", [node]
        yield f"round {number}, all", cluster.nodes


async def measure(cluster: Cluster, options: argparse.Namespace) -> list[str]:
    """Print latencies without and with snapshots. Return missed goals."""
    puts = Latencies()
    probes = Latencies()
    tasks = [asyncio.create_task(probe(cluster.session, node, probes)) for node in cluster.nodes]
    for number in range(options.writers):
        tasks.append(asyncio.create_task(write_load(cluster, number, puts, options)))
    try:
        await asyncio.sleep(WARM_UP_S)
        started_s = time.perf_counter()
        await asyncio.sleep(options.quiet)
        ended_s = time.perf_counter()
        echo(f"without snapshots  PUT    {format_percentiles(puts.between(started_s, ended_s))}")
        echo(f"                   /livez {format_percentiles(probes.between(started_s, ended_s))}")
        before = await fetch_terms(cluster)
        put_ms: list[float] = []
        probe_ms: list[float] = []
        for label, nodes in plan_snapshots(cluster, options.rounds):
            started_s, ended_s = await take_snapshots(cluster, nodes)
            step_ms = puts.between(started_s, ended_s)
            probe_ms += probes.between(started_s, ended_s)
            put_ms += step_ms
            echo(
                f"{label:18} PUT    {format_percentiles(step_ms)}  snapshot took {ended_s - started_s:5.1f} s"
            )
        after = await fetch_terms(cluster)
    finally:
        errors = await cancel_all(tasks)
    echo(f"with snapshots     PUT    {format_percentiles(put_ms)}")
    echo(f"                   /livez {format_percentiles(probe_ms)}")
    for node in cluster.nodes:
        status = await cluster.status(node)
        if status is not None:
            echo(f"{node.name}: longest step of its last snapshot {status['snapshot']['longest_step_ms']} ms")
    missed = [f"failed requests: {failures[:3]}"] if (failures := errors + puts.failures) else []
    if before != after or len(before) != 1:
        missed.append(f"election during snapshots: terms {sorted(before)} before, {sorted(after)} after")
    if (p99_ms := percentile(put_ms, 99)) >= GOAL_P99_MS:
        missed.append(f"p99 of PUT during snapshots: {p99_ms:.1f} ms, not under {GOAL_P99_MS:.0f} ms")
    return missed


async def measure_restart(cluster: Cluster, node: HarnessNode) -> float:
    """Kill and start a node. Return the seconds until it serves."""
    node.kill()
    started_s = time.perf_counter()
    node.start()
    await cluster.until_serving(node, START_DEADLINE_S)
    return time.perf_counter() - started_s


async def run(options: argparse.Namespace) -> int:
    prepare = lambda nodes: write_snapshots(nodes, *build_machine(options.keys))  # noqa: E731
    async with running_cluster(options.directory, prepare=prepare) as cluster:
        echo(f"Load average: {load_average():.1f}")
        memory = "  ".join(f"{resident_bytes(node.pid) / 1e6:.0f} MB" for node in cluster.nodes)
        echo(f"Memory after the start: {memory}")
        missed = await measure(cluster, options)
        restarts_s = [await measure_restart(cluster, node) for node in cluster.nodes]
        sizes_mb = [resident_bytes(node.pid) / 1e6 for node in cluster.nodes]
    echo(f"Restarts: {'  '.join(f'{restart_s:.1f} s' for restart_s in restarts_s)}")
    echo(f"Memory after restarts: {'  '.join(f'{size_mb:.0f} MB' for size_mb in sizes_mb)}")
    if max(restarts_s) >= GOAL_RESTART_S:
        missed.append(f"restart: {max(restarts_s):.1f} s, not under {GOAL_RESTART_S:.0f} s")
    if max(sizes_mb) >= GOAL_MEMORY_MB:
        missed.append(f"memory: {max(sizes_mb):.0f} MB, not under {GOAL_MEMORY_MB:.0f} MB")
    return report_verdict("snapshot-stall", missed)


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("bench snapshot-stall", "Measure how snapshots of large stores affect writes.")
    parser.add_argument("--keys", type=int, default=1_000_000, help="number of keys")
    parser.add_argument("--writers", type=int, default=12, help="connections that write")
    parser.add_argument("--rate", type=float, default=300.0, help="writes per second")
    parser.add_argument("--rounds", type=int, default=2, help="snapshots of each node, and of all together")
    parser.add_argument("--quiet", type=float, default=10.0, help="seconds of baseline without snapshots")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
