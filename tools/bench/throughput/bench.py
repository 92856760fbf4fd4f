"""Benchmark of PUT and linearizable GET throughput and latency, with wrk against a three-node cluster.

Requests go to the leader. The nodes run on this machine, with real fsync, and share its cores with wrk.
Results are medians of several runs. Any failed request fails the benchmark.
"""

import argparse
import asyncio
import os
import statistics
from collections.abc import Mapping, Sequence

import aiohttp

from tools.bench.common.harness import RunError, echo, make_parser, run_main, running_cluster
from tools.bench.common.preload import write_keys
from tools.bench.common.process_stats import CpuMeter
from tools.bench.common.wrk import LoadResult, require_tools, run_wrk
from tools.bench.throughput import scaling, secure
from tools.harness.cluster import HarnessNode

SETTLE_S = 2.0  # before measuring idle nodes


async def run_load(
    url: str, operation: str, options: argparse.Namespace, nodes: Sequence[HarnessNode], query: str = ""
) -> LoadResult:
    """Run wrk once. ``operation`` is put or get, and ``query`` is the query string of GET requests."""
    request = ("raftkv", operation, str(options.keys), str(options.value_bytes), query)
    return await run_wrk(
        [url], request, options.connections, options.seconds, threads=options.threads, nodes=nodes
    )


async def find_leader(urls: Sequence[str]) -> str:
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(5)) as session:
        for url in urls:
            async with session.get(f"{url}/v1/status") as response:
                if (await response.json())["role"] == "leader":
                    return url
    raise RunError(f"None of these nodes is the leader: {', '.join(urls)}")


def format_cpu(cpu_s: Mapping[str, float]) -> str:
    return "  ".join(f"{name} {used:5.2f}" for name, used in cpu_s.items()) or "unknown"


def print_median(method: str, runs: Sequence[LoadResult]) -> None:
    per_second, p50_ms, p99_ms = (
        statistics.median(getattr(run, name) for run in runs) for name in ("per_second", "p50_ms", "p99_ms")
    )
    cpu_s = {name: statistics.median(run.cpu_s[name] for run in runs) for name in runs[0].cpu_s}
    echo(
        f"{method}  median of {len(runs)}: {per_second:,.0f}/s  p50 {p50_ms:.2f} ms  p99 {p99_ms:.2f} ms"
        f"  errors: {sum(run.failed for run in runs)}  CPU s: {format_cpu(cpu_s)}\n"
    )


async def measure(url: str, options: argparse.Namespace, nodes: Sequence[HarnessNode]) -> int:
    """Write all keys, then run the load. Return the number of failed requests."""
    await write_keys("raftkv", url, options.keys, options.value_bytes)
    failed = 0
    for method in options.methods:
        runs = []
        for number in range(1, options.repetitions + 1):
            run = await run_load(url, method.lower(), options, nodes)
            runs.append(run)
            failed += run.failed
            echo(
                f"{method}  run {number}: {run.per_second:9,.0f}/s  p50 {run.p50_ms:6.2f} ms"
                f"  p99 {run.p99_ms:6.2f} ms  max {run.max_ms:7.2f} ms"
                f"  errors: {run.errors or 'none'}  CPU s: {format_cpu(run.cpu_s)}"
            )
        print_median(method, runs)
    return failed


async def measure_idle(seconds: float, nodes: Sequence[HarnessNode]) -> None:
    await asyncio.sleep(SETTLE_S)
    meter = CpuMeter(nodes)
    await asyncio.sleep(seconds)
    shares = "  ".join(f"{name} {100 * cpu_s / seconds:.1f} %" for name, cpu_s in meter.used_s().items())
    echo(f"CPU of idle nodes, over {seconds:g} s: {shares or 'unknown'}\n")


async def run(options: argparse.Namespace) -> int:
    require_tools(wrk="wrk")
    echo(
        f"{options.connections} connections, {options.seconds} s per run, {options.value_bytes}-byte values,"
        f" {options.keys:,} keys, {os.cpu_count()} cores shared by nodes and wrk\n"
    )
    if options.endpoints:
        urls = [url.rstrip("/") for url in options.endpoints.split(",")]
        failed = await measure(await find_leader(urls), options, [])
    else:
        async with running_cluster(options.directory) as cluster:
            if options.idle_seconds:
                await measure_idle(options.idle_seconds, cluster.nodes)
            leader = await cluster.leader()
            echo(f"Leader: {leader.name}")
            failed = await measure(leader.url, options, cluster.nodes)
    if failed:
        raise RunError(f"{failed} requests failed, so the results are invalid")
    return 0


def parse_int_list(text: str) -> list[int]:
    return [int(number) for number in text.split(",")]


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("bench", "Measure throughput and latency of PUT and linearizable GET with wrk.")
    parser.add_argument("--seconds", type=int, default=10, help="duration of a run")
    parser.add_argument("--connections", type=int, default=64, help="number of HTTP connections")
    parser.add_argument("--threads", type=int, default=1, help="number of wrk threads")
    parser.add_argument("--repetitions", type=int, default=3, help="runs of each kind")
    parser.add_argument("--keys", type=int, default=10_000, help="number of keys")
    parser.add_argument("--value-bytes", type=int, default=64, help="size of a value")
    parser.add_argument(
        "--idle-seconds", type=float, default=10.0, help="seconds to measure idle nodes first; 0 skips that"
    )
    parser.add_argument(
        "--methods", nargs="+", choices=["PUT", "GET"], default=["PUT", "GET"], help="what to measure"
    )
    parser.add_argument(
        "--endpoints", default="", metavar="URLS", help="use this running cluster (comma-separated URLs)"
    )
    parser.add_argument(
        "--groups", type=parse_int_list, metavar="N,...", help="compare stores with these numbers of groups"
    )
    parser.add_argument("--secure", action="store_true", help="compare PUTs with and without TLS and a token")
    options = parser.parse_args(arguments)
    if min(options.seconds, options.repetitions, options.connections, options.threads, options.keys) < 1:
        parser.error("numbers must be at least 1")
    if options.secure:
        return asyncio.run(secure.run(options))
    if options.groups:
        return asyncio.run(scaling.run(options))
    return asyncio.run(run(options))


if __name__ == "__main__":
    run_main(main)
