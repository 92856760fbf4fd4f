"""Measure the overhead of the on-disk history archive.

Goals: PUT throughput is at least 0.85 times that without an archive. Going from 100,000 to 10 million changes
multiplies a node's memory by at most 1.1, and the time to read one key's history by at most 2.

Memory misses its goal, but is bounded. Most of its growth is the recent part of the archive's index, which is
nearly empty at the first measurement. The Raft log also grows during snapshots, and ``malloc`` keeps
that peak.
"""

import argparse
import asyncio
import statistics
import time
from collections.abc import Sequence
from typing import NamedTuple

from tools.bench.common.document import describe_build, describe_environment, write_section
from tools.bench.common.harness import Cluster, echo, make_parser, report_verdict, run_main, running_cluster
from tools.bench.common.preload import write_keys
from tools.bench.common.process_stats import resident_bytes
from tools.bench.common.wrk import require_tools, run_wrk

MIN_THROUGHPUT_RATIO = 0.85
MAX_MEMORY_RATIO = 1.1
MAX_LATENCY_RATIO = 2.0
KEYS = 10_000
VALUE_BYTES = 64
CONNECTIONS = 64
FEW_CHANGES = 100_000
VERSIONS = 10
# By default, the in-memory log grows by 64 MiB between snapshots, regardless of the archive.
LARGE_ARCHIVE_OPTIONS = (
    "--archive-bytes",
    str(16 << 30),
    "--snapshot-bytes",
    str(4 << 20),
    "--snapshot-margin-bytes",
    "0",
)


class ArchiveMeasurement(NamedTuple):
    """A node's footprint after ``changes`` changes, and the median time to read one key's history."""

    changes: int
    disk_bytes: int
    memory_bytes: int
    history_ms: float


async def compare_puts(options: argparse.Namespace) -> tuple[str, list[str]]:
    """Compare PUT throughput with and without the archive. Return the table and the missed goals."""
    async with (
        running_cluster(options.directory) as with_archive,
        running_cluster(options.directory, options=("--archive-bytes", "0")) as without_archive,
    ):
        urls = [(await cluster.leader()).url for cluster in (with_archive, without_archive)]
        rates: list[list[float]] = [[], []]
        for url in urls:
            await write_keys("raftkv", url, KEYS, VALUE_BYTES)
        for _ in range(options.repetitions):
            for url, samples in zip(urls, rates, strict=True):
                request = ("raftkv", "put", str(KEYS), str(VALUE_BYTES))
                samples.append((await run_wrk(url, request, CONNECTIONS, options.seconds)).per_second)
    rate, baseline = map(statistics.median, rates)
    table = (
        "| PUTs/s with the archive | without | ratio |\n|---:|---:|---:|\n"
        f"| {rate:,.0f} | {baseline:,.0f} | {rate / baseline:.2f} |\n"
    )
    return table, [
        f"PUTs reach {rate / baseline:.2f} times the rate"
    ] if rate < MIN_THROUGHPUT_RATIO * baseline else []


async def grow_and_measure(cluster: Cluster, key: str, changes: int) -> ArchiveMeasurement:
    """Write ``changes`` changes, interleaved with versions of ``key``, and then measure the node."""
    (node,) = cluster.nodes
    for version in range(VERSIONS):
        await cluster.put(node, key, str(version))
        for _ in range(changes // KEYS // VERSIONS):
            await write_keys("raftkv", node.url, KEYS, VALUE_BYTES)
    times_ms = []
    for _ in range(50):
        start_s = time.perf_counter()
        response = await cluster.request("GET", node, f"/v1/history?key={key}")
        times_ms.append((time.perf_counter() - start_s) * 1000)
        assert len(response.body["versions"]) == VERSIONS, response
    status = await cluster.require_status(node)
    memory_bytes = resident_bytes(node.pid)
    return ArchiveMeasurement(
        status["revision"], status["archive"]["bytes"], memory_bytes, statistics.median(times_ms)
    )


async def compare_sizes(options: argparse.Namespace) -> tuple[str, list[str]]:
    """Compare a small archive with a large one. Return the table and the missed goals."""
    async with running_cluster(options.directory, size=1, options=LARGE_ARCHIVE_OPTIONS) as cluster:
        few = await grow_and_measure(cluster, "few", FEW_CHANGES)
        many = await grow_and_measure(cluster, "many", options.changes)
    table = "| changes | on disk | memory | one key's history |\n|---:|---:|---:|---:|\n"
    for size in (few, many):
        table += (
            f"| {size.changes:,} | {size.disk_bytes >> 20:,} MiB "
            f"| {size.memory_bytes >> 20:,} MiB | {size.history_ms:.1f} ms |\n"
        )
    ratios = {
        "memory": (many.memory_bytes / few.memory_bytes, MAX_MEMORY_RATIO),
        "time": (many.history_ms / few.history_ms, MAX_LATENCY_RATIO),
    }
    return table, [
        f"{ratio:.2f} times the {metric}" for metric, (ratio, limit) in ratios.items() if ratio > limit
    ]


async def run(options: argparse.Namespace) -> int:
    require_tools(wrk="wrk")
    tables = []
    missed = []
    for compare, is_enabled in ((compare_puts, options.repetitions), (compare_sizes, options.changes)):
        if is_enabled:
            table, missed_here = await compare(options)
            echo(table)
            tables.append(table)
            missed += missed_here
    if options.write:
        turns = f"PUT rounds: {options.repetitions}, of {options.seconds} s"
        details = describe_environment(f"{describe_build()}; {turns}")
        write_section("scripts/bench archive", [*tables, details])
    return report_verdict("archive", missed)


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("bench archive", "Measure the overhead of the on-disk history archive.")
    parser.add_argument("--seconds", type=int, default=5, help="duration of each PUT run")
    parser.add_argument("--repetitions", type=int, default=5, help="number of PUT runs; 0 skips them")
    parser.add_argument(
        "--changes", type=int, default=10_000_000, help="number of changes in the large archive; 0 skips it"
    )
    parser.add_argument("--write", action="store_true", help="update docs/reference/benchmarks.md")
    options = parser.parse_args(arguments)
    if options.write and not (options.repetitions and options.changes):
        parser.error("--write publishes both tables: --repetitions and --changes must not be 0")
    return asyncio.run(run(options))


if __name__ == "__main__":
    run_main(main)
