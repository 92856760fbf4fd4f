"""``raftkv bench``: measure a cluster's throughput and latency with Python clients.

Clients that run on the same machine as a node compete with it for CPU time. ``scripts/bench`` uses wrk
instead.
"""

import asyncio
import random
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
    parse_duration_up_to_one_year,
    timeout_option,
)
from raftkv.cli.output import CliError, print_json, translate_client_errors
from raftkv.cli.units import parse_size
from raftkv.client.async_client import AsyncClient
from raftkv.client.requests import Consistency
from raftkv.errors import RaftkvError


@dataclass(slots=True)
class LoadGenerator:
    """Sends the requests of all clients, and collects latencies by operation and errors by code."""

    prefix: str
    read_percent: int
    key_count: int
    value: bytes
    consistency: Consistency
    latencies_s: dict[str, list[float]] = field(default_factory=lambda: {"put": [], "get": []})
    error_counts: Counter[str] = field(default_factory=Counter)
    request_counter: count[int] = field(default_factory=count)

    async def create_keys(self, client: AsyncClient, key_numbers: range) -> None:
        """Create the keys with the given numbers, before the measurement starts."""
        for number in key_numbers:
            await client.put(f"{self.prefix}{number}", self.value)

    async def send_requests_until(self, client: AsyncClient, deadline_s: float) -> None:
        """Send requests back to back until ``time.perf_counter()`` reaches the deadline. Record results."""
        while (started_at_s := time.perf_counter()) < deadline_s:
            request_number = next(self.request_counter)
            key = f"{self.prefix}{random.randrange(self.key_count)}"  # noqa: S311 - not used for security
            kind = "get" if request_number % 100 < self.read_percent else "put"
            try:
                if kind == "get":
                    await client.get(key, consistency=self.consistency)
                else:
                    await client.put(key, self.value)
            except RaftkvError as error:
                self.error_counts[error.code] += 1
            else:
                self.latencies_s[kind].append(time.perf_counter() - started_at_s)


def _validate_value_size(ctx: click.Context, parameter: click.Parameter, value: int) -> int:
    if not 0 <= value <= 1 << 20:
        raise click.BadParameter("the value size must be between 0 bytes and 1MiB")
    return value


@click.command()
@click.option(
    "--time",
    "time_s",
    callback=parse_duration_up_to_one_year,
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
    generator = LoadGenerator(
        prefix=f"raftkv-bench/{secrets.token_hex(4)}/",
        read_percent=reads,
        key_count=keys,
        value=b"x" * value_bytes,
        consistency=consistency,
    )
    endpoint_rotations = [[*endpoints[i:], *endpoints[:i]] for i in range(len(endpoints))]
    with translate_client_errors(endpoints):
        elapsed_s = asyncio.run(_run_benchmark(generator, endpoint_rotations, timeout_s, clients, time_s))
    summaries = {
        kind: _summarize_latencies(latencies_s, elapsed_s)
        for kind, latencies_s in generator.latencies_s.items()
        if latencies_s
    }
    if output == "json":
        print_json({"seconds": round(elapsed_s, 3), **summaries, "errors": dict(generator.error_counts)})
    else:
        for kind, summary in summaries.items():
            click.echo(
                f"{kind}  {summary['per_second']:,.0f}/s  p50 {summary['p50_ms']:.2f} ms"
                f"  p99 {summary['p99_ms']:.2f} ms  max {summary['max_ms']:.2f} ms"
            )
    if generator.error_counts:
        codes = ", ".join(f"{number} {code}" for code, number in generator.error_counts.most_common())
        raise CliError(f"{generator.error_counts.total()} requests failed: {codes}")


async def _run_benchmark(
    generator: LoadGenerator,
    endpoint_rotations: Sequence[Sequence[str]],
    timeout_s: float,
    concurrency: int,
    duration_s: float,
) -> float:
    """Create the keys, generate the load, delete the keys, and return the measured duration in seconds.

    Each client gets one of the ``endpoint_rotations``, which spreads the clients across the nodes. Raises
    ``RaftkvError`` if the keys can't be created or deleted.
    """
    # ``learn=False`` turns off member discovery, so that only the given endpoints are used.
    clients = [AsyncClient(urls, timeout=timeout_s, learn=False) for urls in endpoint_rotations]
    try:
        # Create a single key first, so that an unreachable cluster causes only one error.
        await generator.create_keys(clients[0], range(1))
        task_clients = [clients[i % len(clients)] for i in range(concurrency)]
        # Divide the remaining keys, from number 1 on, among the tasks.
        await asyncio.gather(
            *(
                generator.create_keys(client, range(i, generator.key_count, concurrency))
                for i, client in enumerate(task_clients, 1)
            )
        )
        started_at_s = time.perf_counter()
        deadline_s = started_at_s + duration_s
        await asyncio.gather(*(generator.send_requests_until(client, deadline_s) for client in task_clients))
        elapsed_s = time.perf_counter() - started_at_s
        await clients[0].delete_prefix(generator.prefix)
        return elapsed_s
    finally:
        for client in clients:
            await client.close()


def _summarize_latencies(latencies_s: list[float], elapsed_s: float) -> dict[str, float]:
    ordered = sorted(latencies_s)
    return {
        "requests": len(ordered),
        "per_second": round(len(ordered) / elapsed_s, 1),
        "p50_ms": round(ordered[len(ordered) // 2] * 1e3, 3),
        "p99_ms": round(ordered[len(ordered) * 99 // 100] * 1e3, 3),
        "max_ms": round(ordered[-1] * 1e3, 3),
    }
