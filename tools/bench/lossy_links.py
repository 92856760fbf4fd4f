"""Benchmark of three sites whose links lose packets.

The nodes have the default settings. The run fails if a write fails, or if the leader doesn't stay in place.

One client writes, with pauses of a second. The published figures are for CUBIC, Linux's default congestion
control.
"""

import argparse
import asyncio
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from tools.bench.common.document import describe_environment, write_section
from tools.bench.common.harness import (
    Cluster,
    Host,
    echo,
    make_parser,
    report_verdict,
    run_main,
    running_cluster,
)
from tools.bench.delayed_links import running_sites
from tools.bench.sites import Probe, send, transfer_leadership
from tools.harness.cluster import HarnessNode
from tools.nemesis.hosts import make_hosts

ROUND_TRIP_MS = 80
PAUSE_S = 1.0
# The first value almost fills the main link's share of entries. The second is about the largest that a
# follower forwards on its main link.
LEADER_VALUE_BYTES = 60_000
FOLLOWER_VALUE_BYTES = 15_000
# Several losses in a row, or a busy machine, can cause an election with any traffic.
MAX_NEW_TERMS = 2


@dataclass(frozen=True, slots=True)
class Row:
    """The results for one loss rate."""

    loss_percent: float
    new_terms: int
    leader_latencies_ms: list[float]
    follower_latencies_ms: list[float]


async def write_repeatedly(
    cluster: Cluster, node: HarnessNode, value_bytes: int, duration_s: float
) -> list[float]:
    """Write with pauses, and return the latencies in milliseconds. Raises RunError if a write fails."""
    probe = Probe("write", value=random.randbytes(value_bytes))
    latencies_ms = []
    deadline = time.monotonic() + duration_s
    while time.monotonic() < deadline:
        latencies_ms.append(await send(cluster, node, probe))
        await asyncio.sleep(PAUSE_S)
    return latencies_ms


async def measure(loss_percent: float, options: argparse.Namespace) -> Row:
    echo(f"{loss_percent:g} % loss")
    hosts = make_hosts(Path(), 3)
    with running_sites([[host] for host in hosts], ROUND_TRIP_MS, loss_percent) as network:
        network.use_cubic()
        node_hosts = [Host(host.ip, host.command_prefix) for host in hosts]
        async with running_cluster(options.directory, hosts=node_hosts) as cluster:
            leader, follower, _ = cluster.nodes
            await transfer_leadership(cluster, leader)
            term = (await cluster.require_status(leader))["term"]
            at_leader = await write_repeatedly(cluster, leader, LEADER_VALUE_BYTES, options.seconds)
            at_follower = await write_repeatedly(cluster, follower, FOLLOWER_VALUE_BYTES, options.seconds)
            new_terms = (await cluster.require_status(leader))["term"] - term
    return Row(loss_percent, new_terms, at_leader, at_follower)


def format_table(rows: Sequence[Row]) -> str:
    """Format the rows as a Markdown table."""
    lines = [
        f"| packet loss | new terms | {LEADER_VALUE_BYTES // 1000} KB at the leader's site, ms: median "
        f"| worst | {FOLLOWER_VALUE_BYTES // 1000} KB at another site, ms: median | worst |",
        "|" + "--:|" * 6,
    ]
    for row in rows:
        cells = [f"{row.loss_percent:g} %", str(row.new_terms)]
        for latencies_ms in (row.leader_latencies_ms, row.follower_latencies_ms):
            cells += [f"{median(latencies_ms):,.0f}", f"{max(latencies_ms):,.0f}"]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


async def run(options: argparse.Namespace) -> int:
    rows = [await measure(loss_percent, options) for loss_percent in options.loss]
    echo(f"\n{format_table(rows)}")
    if options.write:
        environment = describe_environment(f"{options.seconds:g} s of writes at each of the two sites")
        write_section("scripts/bench lossy-links", [format_table(rows), environment])
    violations = [
        f"{row.new_terms} new terms at {row.loss_percent:g} % loss"
        for row in rows
        if row.new_terms > MAX_NEW_TERMS
    ]
    return report_verdict("lossy-links", violations)


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser(
        "bench lossy-links", "Measure elections and writes under packet loss. It needs root."
    )
    parser.add_argument("--loss", nargs="+", type=float, default=[0, 1, 3, 5], help="in percent, each way")
    parser.add_argument("--seconds", type=float, default=40, help="how long each site writes")
    parser.add_argument("--write", action="store_true", help="update docs/reference/benchmarks.md")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
