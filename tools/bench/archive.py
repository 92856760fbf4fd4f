"""Measure what the history on disk costs.

Goals: PUTs reach 0.85 times the rate without an archive. With 10 million changes, a node takes at most 1.1
times the memory, and one key's history at most twice as long, as with 100,000.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import time
from collections.abc import Sequence
from typing import NamedTuple

import raftkv
from tools.bench.common.document import environment, write_section
from tools.bench.common.harness import Cluster, finish, make_parser, run_main, running_cluster, say
from tools.bench.common.process_stats import resident_bytes
from tools.bench.common.stores import write_keys
from tools.bench.common.wrk import require_tools, run_wrk

LEAST_RATE = 0.85
MOST_MEMORY = 1.1
MOST_TIME = 2.0
KEYS = 10_000
VALUE_BYTES = 64
CONNECTIONS = 64
FEW_CHANGES = 100_000
VERSIONS = 10
# NB: by default, the log in memory grows by 64 MiB between snapshots, whatever the archive does.
GROWING = ("--archive-bytes", str(16 << 30), "--snapshot-bytes", str(4 << 20), "--snapshot-margin-bytes", "0")


class Size(NamedTuple):
    """A node after so many changes. ``history_ms``: the median time for one key's history."""

    changes: int
    disk_bytes: int
    memory_bytes: int
    history_ms: float


async def compare_puts(options: argparse.Namespace) -> tuple[str, list[str]]:
    """Returns the table, and the missed goals."""
    async with (
        running_cluster(options.directory) as with_archive,
        running_cluster(options.directory, options=("--archive-bytes", "0")) as without,
    ):
        urls = [(await each.leader()).url for each in (with_archive, without)]
        rates: list[list[float]] = [[], []]
        for url in urls:
            await write_keys("raftkv", url, KEYS, VALUE_BYTES)
        for _ in range(options.repetitions):
            for url, found in zip(urls, rates, strict=True):
                request = ("raftkv", "put", str(KEYS), str(VALUE_BYTES))
                found.append((await run_wrk([url], request, CONNECTIONS, options.seconds)).per_second)
    ours, plain = map(statistics.median, rates)
    table = (
        "| PUTs/s with the archive | without | ratio |\n|---:|---:|---:|\n"
        f"| {ours:,.0f} | {plain:,.0f} | {ours / plain:.2f} |\n"
    )
    return table, [f"PUTs reach {ours / plain:.2f} times the rate"] if ours < LEAST_RATE * plain else []


async def grow(cluster: Cluster, key: str, changes: int) -> Size:
    """Make so many changes, with the versions of ``key`` among them."""
    (node,) = cluster.nodes
    for version in range(VERSIONS):
        await cluster.put(node, key, str(version))
        for _ in range(changes // KEYS // VERSIONS):
            await write_keys("raftkv", node.url, KEYS, VALUE_BYTES)
    times_ms = []
    for _ in range(50):
        began = time.perf_counter()
        reply = await cluster.request("GET", node, f"/v1/history?key={key}")
        times_ms.append((time.perf_counter() - began) * 1000)
        assert len(reply.body["versions"]) == VERSIONS, reply
    status = await cluster.running_status(node)
    memory_bytes = resident_bytes(node.pid)
    return Size(status["revision"], status["archive"]["bytes"], memory_bytes, statistics.median(times_ms))


async def compare_sizes(options: argparse.Namespace) -> tuple[str, list[str]]:
    """Returns the table, and the missed goals."""
    async with running_cluster(options.directory, size=1, options=GROWING) as cluster:
        few = await grow(cluster, "few", FEW_CHANGES)
        many = await grow(cluster, "many", options.changes)
    table = "| changes | on disk | memory | one key's history |\n|---:|---:|---:|---:|\n"
    for size in (few, many):
        table += (
            f"| {size.changes:,} | {size.disk_bytes >> 20:,} MiB "
            f"| {size.memory_bytes >> 20:,} MiB | {size.history_ms:.1f} ms |\n"
        )
    ratios = {
        "memory": (many.memory_bytes / few.memory_bytes, MOST_MEMORY),
        "time": (many.history_ms / few.history_ms, MOST_TIME),
    }
    return table, [f"{ratio:.2f} times the {what}" for what, (ratio, most) in ratios.items() if ratio > most]


async def run(options: argparse.Namespace) -> int:
    require_tools(wrk="wrk")
    tables = []
    missed = []
    for compare, is_wanted in ((compare_puts, options.repetitions), (compare_sizes, options.changes)):
        if is_wanted:
            table, missed_here = await compare(options)
            say(table)
            tables.append(table)
            missed += missed_here
    if options.write:
        turns = f"turns of PUTs: {options.repetitions}, of {options.seconds} s"
        details = environment(f"raftkv {raftkv.__version__}; {turns}")
        write_section("scripts/bench archive", [*tables, details])
    return finish("archive", missed)


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("bench archive", "Measure what the history on disk costs.")
    parser.add_argument("--seconds", type=int, default=5, help="of each run of PUTs")
    parser.add_argument("--repetitions", type=int, default=5, help="of the PUTs; 0 leaves them out")
    parser.add_argument("--changes", type=int, default=10_000_000, help="in the large archive; 0: none")
    parser.add_argument("--write", action="store_true", help="update docs/reference/benchmarks.md")
    options = parser.parse_args(arguments)
    if options.write and not (options.repetitions and options.changes):
        parser.error("--write publishes both tables: --repetitions and --changes must not be 0")
    return asyncio.run(run(options))


if __name__ == "__main__":
    run_main(main)
