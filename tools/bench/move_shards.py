"""Benchmark of how shard moves delay reads and writes through nodes of two groups.

Goals: no request fails, and none takes more than 500 ms longer than without moves. Half of the shards move to
the other group and back. Requests are sent at a fixed rate (``open_loop``). Nodes and clients share this
machine.
"""

import argparse
import asyncio
import itertools
import time
from collections.abc import Callable, Coroutine, Sequence

from tools.bench.common.groups import change_sharding, running_groups, wait_for_shard_moves
from tools.bench.common.harness import Cluster, echo, make_parser, report_verdict, run_main
from tools.bench.common.open_loop import run_open_loop
from tools.bench.common.preload import format_key, write_keys
from tools.bench.common.process_stats import load_average
from tools.bench.common.wrk import LoadResult

GOAL_MS = 500.0
SECOND_GROUP = "g2"
KEYS = 32  # number of keys that the load reads and writes


def make_request_factory(address: str) -> Callable[[], bytes]:
    """Return a factory of raw HTTP/1.1 requests, which cycles through a PUT and a GET of each key."""
    bodies = itertools.count(1)
    requests = itertools.cycle([(method, number) for number in range(KEYS) for method in ("PUT", "GET")])

    def make_request() -> bytes:
        method, number = next(requests)
        body = b"%d" % next(bodies) if method == "PUT" else b""
        head = f"{method} /v1/kv/{format_key(number)} HTTP/1.1\r\nHost: {address}\r\n"
        return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body

    return make_request


async def move_shards_and_back(home: Cluster) -> None:
    """Move half of the shards to the second group, and then back."""
    for label, method, path in (
        ("half of the shards moved", "POST", "/v1/moves"),
        ("and back", "DELETE", f"/v1/groups/{SECOND_GROUP}"),
    ):
        started = time.perf_counter()
        await change_sharding(home, method, path)
        await wait_for_shard_moves(home)
        echo(f"  {label} after {time.perf_counter() - started:.1f} s")


async def generate_load(
    clusters: Sequence[Cluster], per_second: float, during: Coroutine[None, None, None]
) -> list[LoadResult]:
    """Send requests to the leader of each group."""
    done = asyncio.ensure_future(during)

    async def until_done() -> None:
        await asyncio.shield(done)

    addresses = [(await cluster.leader()).url.removeprefix("http://") for cluster in clusters]
    return await asyncio.gather(
        *(
            run_open_loop(address, make_request_factory(address), per_second, until_done())
            for address in addresses
        )
    )


def report_runs(label: str, runs: Sequence[LoadResult]) -> float:
    """Print the results of each group, and return the maximum latency in milliseconds."""
    for name, run in zip(("g1", SECOND_GROUP), runs, strict=True):
        echo(
            f"{label} through {name}: {run.per_second:,.0f}/s  p50 {run.p50_ms:.1f}  p99 {run.p99_ms:.1f}"
            f"  max {run.max_ms:.1f} ms  failed: {run.failed} {run.errors}"
        )
    return max(run.max_ms for run in runs)


async def run(options: argparse.Namespace) -> int:
    async with running_groups(options.directory, 2) as clusters:
        home = clusters[0]
        rate = options.rate / 2
        echo(f"Load average: {load_average():.1f}")
        await write_keys("raftkv", home.nodes[0].url, options.keys, options.value_bytes)
        baseline_ms = report_runs(
            "without moves", await generate_load(clusters, rate, asyncio.sleep(options.quiet))
        )
        runs = await generate_load(clusters, rate, move_shards_and_back(home))
        moving_ms = report_runs("with moves", runs)
        moves = [event for node in home.nodes for event in node.events() if event["event"] == "Shards moved"]
        stopped_ms = [event["stopped_ms"] for event in moves]
        echo(f"{len(moves)} lots of shards moved. No group served them for {stopped_ms} ms")
    missed = [f"{failed} requests failed"] if (failed := sum(run.failed for run in runs)) else []
    if moving_ms - baseline_ms > GOAL_MS:
        missed.append(f"the longest request took {moving_ms - baseline_ms:.0f} ms longer than without moves")
    return report_verdict("move-shards", missed)


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("bench move-shards", "Measure how shard moves delay requests.")
    parser.add_argument("--keys", type=int, default=10_000, help="number of keys in the store")
    parser.add_argument("--value-bytes", type=int, default=64, help="size of a value")
    parser.add_argument("--rate", type=float, default=400.0, help="requests per second")
    parser.add_argument("--quiet", type=float, default=10.0, help="seconds of baseline without moves")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
