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

from tools.bench.common.harness import Cluster, finish, make_parser, run_main, running_cluster, say
from tools.bench.common.process_stats import resident_bytes
from tools.bench.common.stores import write_keys
from tools.bench.common.wrk import require_tools, run_wrk

LEAST_RATE, MOST_MEMORY, MOST_TIME = 0.85, 1.1, 2.0
KEYS, VALUE_BYTES, CONNECTIONS = 10_000, 64, 64
FEW_CHANGES, VERSIONS = 100_000, 10
# NB: by default, the log in memory grows by 64 MiB between snapshots, whatever the archive does.
GROWING = ("--archive-bytes", str(16 << 30), "--snapshot-bytes", str(4 << 20), "--snapshot-margin-bytes", "0")


async def compare_puts(options: argparse.Namespace) -> list[str]:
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
    say(f"PUTs per second: {ours:,.0f} with an archive, {plain:,.0f} without: {ours / plain:.2f} times")
    return [f"PUTs reach {ours / plain:.2f} times the rate"] if ours < LEAST_RATE * plain else []


async def grow(cluster: Cluster, key: str, changes: int) -> tuple[int, float]:
    """Make so many changes, with the versions of ``key`` among them. Returns the node's memory in bytes, and
    the time for that key's history in ms.
    """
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
    status, memory_bytes = await cluster.running_status(node), resident_bytes(node.pid)
    say(
        f"{status['revision']:,} changes: {status['archive']['bytes'] >> 20} MiB on disk, "
        f"{memory_bytes >> 20} MiB of memory, {statistics.median(times_ms):.1f} ms for a key's history"
    )
    return memory_bytes, statistics.median(times_ms)


async def compare_sizes(options: argparse.Namespace) -> list[str]:
    async with running_cluster(options.directory, size=1, options=GROWING) as cluster:
        few, many = await grow(cluster, "few", FEW_CHANGES), await grow(cluster, "many", options.changes)
    ratios = {"memory": (many[0] / few[0], MOST_MEMORY), "time": (many[1] / few[1], MOST_TIME)}
    return [f"{ratio:.2f} times the {what}" for what, (ratio, most) in ratios.items() if ratio > most]


async def run(options: argparse.Namespace) -> int:
    require_tools(wrk="wrk")
    missed = await compare_puts(options) if options.repetitions else []
    return finish("archive", missed + (await compare_sizes(options) if options.changes else []))


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("bench archive", "Measure what the history on disk costs.")
    parser.add_argument("--seconds", type=int, default=5, help="of each run of PUTs")
    parser.add_argument("--repetitions", type=int, default=5, help="of the PUTs; 0 leaves them out")
    parser.add_argument("--changes", type=int, default=10_000_000, help="in the large archive; 0: none")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
