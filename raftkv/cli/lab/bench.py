"""``raftkv bench``: measure a cluster with Python clients.

If the clients run on the same machine as a node, they take processor time from it. ``scripts/bench`` uses wrk
instead.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count

import click

from raftkv.cli.options import (
    ConsistencyChoice,
    endpoints_option,
    output_option,
    parse_bounded_duration,
    timeout_option,
)
from raftkv.cli.output import CliError, print_json, translate_client_errors
from raftkv.cli.units import parse_size
from raftkv.client.async_client import AsyncClient
from raftkv.client.requests import Consistency
from raftkv.errors import RaftkvError


@dataclass(slots=True)
class BenchWorkload:
    """The clients' requests and their results: seconds by operation, and failed requests by code."""

    prefix: str
    read_percent: int
    key_count: int
    value: bytes
    consistency: Consistency
    latencies_s: dict[str, list[float]] = field(default_factory=lambda: {"put": [], "get": []})
    errors: Counter[str] = field(default_factory=Counter)
    request_counter: count[int] = field(default_factory=count)

    async def create_keys(self, client: AsyncClient, numbers: range) -> None:
        """Create keys, before the measurement."""
        for number in numbers:
            await client.put(f"{self.prefix}{number}", self.value)

    async def run_client(self, client: AsyncClient, until_s: float) -> None:
        """Send one operation after the other until ``until_s``, and record the results."""
        while (began_s := time.perf_counter()) < until_s:
            number = next(self.request_counter)
            key = f"{self.prefix}{number % self.key_count}"
            kind = "get" if number % 100 < self.read_percent else "put"
            try:
                if kind == "get":
                    await client.get(key, consistency=self.consistency)
                else:
                    await client.put(key, self.value)
            except RaftkvError as error:
                self.errors[error.code] += 1
            else:
                self.latencies_s[kind].append(time.perf_counter() - began_s)


def _validate_value_size(ctx: click.Context, parameter: click.Parameter, value: int) -> int:
    if not 0 <= value <= 1 << 20:
        raise click.BadParameter("a value must have from 0 bytes to 1MiB")
    return value


@click.command()
@click.option(
    "--time",
    "time_s",
    callback=parse_bounded_duration,
    default="5s",
    metavar="DURATION",
    help="How long to measure.",
)
@click.option("--clients", type=click.IntRange(1, 1000), default=16, help="Number of simultaneous requests.")
@click.option(
    "--reads", type=click.IntRange(0, 100), default=50, metavar="PERCENT", help="Percentage of reads."
)
@click.option("--keys", type=click.IntRange(1, 100_000), default=100, help="Number of keys.")
@click.option(
    "--value-bytes",
    type=parse_size,
    callback=_validate_value_size,
    default="64",
    metavar="SIZE",
    help="Size of each value, up to 1MiB.",
)
@click.option(
    "--consistency",
    type=ConsistencyChoice(["linearizable", "lease", "stale"]),
    default="linearizable",
    help="Consistency level of the reads.",
)
@endpoints_option
@timeout_option("10s", "Time limit for each request.")
@output_option
def bench(
    *,
    time_s: float,
    clients: int,
    reads: int,
    keys: int,
    value_bytes: int,
    consistency: Consistency,
    endpoints: Sequence[str],
    timeout_s: float,
    output: str,
) -> None:
    """Measure throughput and latency of reads and writes.

    All requests come from this one process, which may be slower than the cluster.

    The keys begin with raftkv-bench/. They are created first, and deleted at the end. Like all changes, these
    stay in the history.
    """
    load = BenchWorkload(
        f"raftkv-bench/{secrets.token_hex(4)}/", reads, keys, b"x" * value_bytes, consistency
    )
    turned = [[*endpoints[i:], *endpoints[:i]] for i in range(len(endpoints))]
    with translate_client_errors(endpoints):
        lasted_s = asyncio.run(_run_benchmark(load, turned, timeout_s, clients, time_s))
    found = {
        kind: _summarize_latencies(times_s, lasted_s) for kind, times_s in load.latencies_s.items() if times_s
    }
    if output == "json":
        print_json({"seconds": round(lasted_s, 3), **found, "errors": dict(load.errors)})
    else:
        for kind, summary in found.items():
            click.echo(
                f"{kind}  {summary['per_second']:,.0f}/s  p50 {summary['p50_ms']:.2f} ms"
                f"  p99 {summary['p99_ms']:.2f} ms  max {summary['max_ms']:.2f} ms"
            )
    if load.errors:
        codes = ", ".join(f"{number} {code}" for code, number in load.errors.most_common())
        raise CliError(f"{load.errors.total()} requests failed: {codes}")


async def _run_benchmark(
    load: BenchWorkload, turned: Sequence[Sequence[str]], timeout_s: float, clients: int, time_s: float
) -> float:
    """Create the keys, run the load, and return its duration in seconds.

    ``turned`` has the endpoints in each rotation, to spread the clients over the nodes. Raises
    ``RaftkvError`` if the keys can't be created.
    """
    several = [AsyncClient(urls, timeout=timeout_s, learn=False) for urls in turned]
    try:
        # One key is created first, so that an unreachable cluster causes only one error.
        await load.create_keys(several[0], range(1))
        each = [several[i % len(several)] for i in range(clients)]
        await asyncio.gather(
            *(load.create_keys(one, range(i, load.key_count, clients)) for i, one in enumerate(each, 1))
        )
        began_s = time.perf_counter()
        until_s = began_s + time_s
        await asyncio.gather(*(load.run_client(one, until_s) for one in each))
        lasted_s = time.perf_counter() - began_s
        await several[0].delete_prefix(load.prefix)
        return lasted_s
    finally:
        for client in several:
            await client.close()


def _summarize_latencies(times_s: list[float], lasted_s: float) -> dict[str, float]:
    ordered = sorted(times_s)
    return {
        "requests": len(ordered),
        "per_second": round(len(ordered) / lasted_s, 1),
        "p50_ms": round(ordered[len(ordered) // 2] * 1e3, 3),
        "p99_ms": round(ordered[len(ordered) * 99 // 100] * 1e3, 3),
        "max_ms": round(ordered[-1] * 1e3, 3),
    }
