"""Benchmark of reads at each consistency level, on the leader and on a follower, with wrk.

Runs of the levels are interleaved, and results are medians. The benchmark also measures read-your-writes: a
stale read of a new write through a follower, with ``min_revision``. CPU time is per read, on all
nodes together. With ``--write``, the table goes into docs/reference/benchmarks.md.
"""

import argparse
import asyncio
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from tools.bench.common.document import BENCHMARKS, describe_environment, omit_columns, write_section
from tools.bench.common.harness import RunError, echo, make_parser, run_main, running_cluster
from tools.bench.common.percentile import percentile
from tools.bench.common.preload import write_keys
from tools.bench.common.process_stats import load_average
from tools.bench.common.wrk import LoadResult, require_tools, run_wrk
from tools.harness.cluster import HarnessNode

LOAD_POLL_S = 5.0


@dataclass(frozen=True, slots=True)
class ReadScenario:
    """A consistency level and a target node. In ``query``, ``{revision}`` is the current revision."""

    name: str
    query: str
    on_leader: bool = False

    @property
    def target(self) -> str:
        return "leader" if self.on_leader else "follower"


LEVELS = [
    ReadScenario("linearizable", "consistency=linearizable", on_leader=True),
    ReadScenario("linearizable", "consistency=linearizable"),
    ReadScenario("lease", "consistency=lease", on_leader=True),
    ReadScenario("lease", "consistency=lease"),
    ReadScenario("stale, max_staleness=500ms", "consistency=stale&max_staleness=500ms"),
    ReadScenario("stale", "consistency=stale"),
    ReadScenario("stale, min_revision", "consistency=stale&min_revision={revision}"),
]
Results = Mapping[ReadScenario, Mapping[int, Sequence[LoadResult]]]
"""level -> connections -> runs"""


@dataclass(frozen=True, slots=True)
class ReadYourWritesLatencies:
    """Latencies of writes through the leader, and of reading them back through a follower."""

    write_ms: Sequence[float]
    read_ms: Sequence[float]


async def measure(
    leader: HarnessNode, follower: HarnessNode, nodes: Sequence[HarnessNode], options: argparse.Namespace
) -> Results:
    levels = [level for level in LEVELS if not options.only or level.name in options.only]
    results: dict[ReadScenario, dict[int, list[LoadResult]]] = {
        level: {number: [] for number in options.connections} for level in levels
    }
    async with (
        aiohttp.ClientSession() as session,
        session.get(f"{leader.url}/v1/kv/key00000") as response,
    ):
        revision = response.headers["Raftkv-Revision"]
    for repetition in range(1, options.repetitions + 1):
        for level in levels:
            for connections in options.connections:
                node = leader if level.on_leader else follower
                query = level.query.format(revision=revision)
                request = ("raftkv", "get", str(options.keys), str(options.value_bytes), query)
                run = await run_wrk(
                    node.url, request, connections, options.seconds, threads=options.threads, nodes=nodes
                )
                if run.failed:
                    raise RunError(f"{run.failed} reads failed at level {level.name}: {run.errors}")
                results[level][connections].append(run)
                echo(
                    f"turn {repetition}  {level.name:27} {level.target:9} {connections:3} connections:"
                    f" {run.per_second:8,.0f}/s  p50 {run.p50_ms:6.2f} ms  p99 {run.p99_ms:6.2f} ms"
                )
    return results


async def measure_read_your_writes(
    leader: HarnessNode, follower: HarnessNode, count: int
) -> ReadYourWritesLatencies:
    write_ms = []
    read_ms = []
    async with aiohttp.ClientSession() as session:
        for number in range(count):
            value = b"%d" % number
            started_s = time.perf_counter()
            async with session.put(f"{leader.url}/v1/kv/own", data=value) as response:
                revision = (await response.json())["revision"]
            written_s = time.perf_counter()
            query = f"consistency=stale&min_revision={revision}"
            async with session.get(f"{follower.url}/v1/kv/own?{query}") as response:
                read = await response.read()
            read_ms.append((time.perf_counter() - written_s) * 1000)
            write_ms.append((written_s - started_s) * 1000)
            if read != value:
                raise RunError(f"Wrote {value!r} at revision {revision}, but read {read!r}")
    return ReadYourWritesLatencies(write_ms, read_ms)


def format_ms(values: Sequence[float]) -> str:
    return f"{statistics.median(values):.2f} ms (p99 {percentile(values, 99):.2f})"


def cpu_us(run: LoadResult, seconds: float) -> float:
    """Return the CPU time per read, summed over all nodes, or NaN if it is unknown."""
    used_s = sum(run.cpu_s.values()) if run.cpu_s else float("nan")
    return used_s / (run.per_second * seconds) * 1e6


def format_table(results: Results, options: argparse.Namespace) -> str:
    columns = [f"{number} conn.: reads/s | p50 ms | p99 ms | CPU µs" for number in options.connections]
    lines = [f"| level | sent to | {' | '.join(columns)} |", "|---|---|" + "--:|" * (4 * len(columns))]
    for level, by_connections in results.items():
        cells = [f"`{level.name}`", level.target]
        for runs in by_connections.values():
            cells.append(f"{statistics.median(run.per_second for run in runs):,.0f}")
            cells.append(f"{statistics.median(run.p50_ms for run in runs):.2f}")
            cells.append(f"{statistics.median(run.p99_ms for run in runs):.2f}")
            cells.append(f"{statistics.median(cpu_us(run, options.seconds) for run in runs):.0f}")
        lines.append(f"| {' | '.join(cells)} |")
    environment = describe_environment(f"{options.repetitions} runs of {options.seconds} s")
    return "\n".join([*lines, "", environment])


async def wait_for_low_load(max_load: float, timeout_s: float) -> float:
    """Wait up to ``timeout_s`` for a load average below ``max_load``, and return the last reading."""
    deadline_s = time.monotonic() + timeout_s
    while (load := load_average()) >= max_load and time.monotonic() < deadline_s:  # noqa: ASYNC110
        await asyncio.sleep(LOAD_POLL_S)
    return load


async def run(options: argparse.Namespace) -> int:
    require_tools(wrk="wrk")
    load = await wait_for_low_load(options.max_load, options.patience)
    echo(f"Load average: {load:.1f}")
    lease = ("--leader-lease", f"{options.lease_ms}ms")
    async with running_cluster(options.directory, options=lease) as cluster:
        leader = await cluster.leader()
        follower = cluster.others(leader)[0]
        await write_keys("raftkv", leader.url, options.keys, options.value_bytes)
        await cluster.until_caught_up(follower)
        results = await measure(leader, follower, cluster.nodes, options)
        timings = await measure_read_your_writes(leader, follower, options.own_writes)
        if await cluster.leader() is not leader:
            raise RunError("The leader has changed, so the results are invalid")
    text = format_table(results, options)
    echo(f"\n{text}")
    echo(
        f"A write through the leader took {format_ms(timings.write_ms)}; reading it through a follower with"
        f" min_revision, right after the response, took {format_ms(timings.read_ms)}."
    )
    if options.write is not None:
        # For each number of connections, the page has only the throughput and the median latency.
        details = [first + n for first in range(2, 2 + 4 * len(options.connections), 4) for n in (2, 3)]
        write_section("scripts/bench consistency", [omit_columns(text, details)], options.write)
    return 0


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("bench consistency", "Measure what reads cost at each consistency level.")
    parser.add_argument("--seconds", type=int, default=4, help="duration of a run")
    parser.add_argument("--repetitions", type=int, default=3, help="runs of each level")
    parser.add_argument("--connections", type=int, nargs="+", default=[64, 1], help="connection counts")
    parser.add_argument("--threads", type=int, default=1, help="number of wrk threads")
    parser.add_argument(
        "--only", nargs="+", choices=sorted({level.name for level in LEVELS}), help="only these levels"
    )
    parser.add_argument("--own-writes", type=int, default=1000, help="writes to read back")
    parser.add_argument("--lease-ms", type=int, default=200, help="--leader-lease of the nodes")
    parser.add_argument("--keys", type=int, default=1000, help="number of keys")
    parser.add_argument("--value-bytes", type=int, default=64, help="size of a value")
    parser.add_argument("--max-load", type=float, default=2.5, help="wait for a load average below this")
    parser.add_argument("--patience", type=float, default=0.0, help="seconds to wait for --max-load")
    parser.add_argument(
        "--write",
        type=Path,
        nargs="?",
        const=BENCHMARKS,
        metavar="PAGE",
        help="update docs/reference/benchmarks.md, or PAGE",
    )
    options = parser.parse_args(arguments)
    if min(options.seconds, options.repetitions, options.keys, options.own_writes, *options.connections) < 1:
        parser.error("numbers must be at least 1")
    return asyncio.run(run(options))


if __name__ == "__main__":
    run_main(main)
