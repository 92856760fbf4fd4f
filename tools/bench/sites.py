"""Measure latencies and failover of three nodes at two or three sites, for docs/operations/sites.md.

The nodes get few requests, so the figures show round trips, and hardly depend on the processor.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from tests.support.cluster.harness import Node
from tools.bench.common.document import BENCHMARKS, environment, write_section
from tools.bench.common.harness import Cluster, Host, RunError, make_parser, run_main, running_cluster, say
from tools.bench.delayed_links import running_sites
from tools.nemesis.hosts import make_hosts
from tools.nemesis.network import both_ways

PAGE = BENCHMARKS.parents[1] / "operations" / "sites.md"
# The site of each node. The first node leads, and the last one is at another site.
LAYOUTS = {"three": (0, 1, 2), "two": (0, 0, 1)}
# The options that the page recommends, by the round trip in milliseconds.
SETTINGS = {
    30: "--leader-lease 250ms",
    150: "--election-timeout-min 500ms --election-timeout-max 1500ms --leader-lease 500ms",
}
LARGE_REQUESTS = 3
BUSY_PER_S = 100


@dataclass(frozen=True, slots=True)
class Probe:
    """A kind of request. It is a write if it has a ``value``. With ``is_busy``, requests overlap."""

    title: str
    query: str = ""
    value: bytes | None = None
    is_large: bool = False
    is_busy: bool = False


PROBES = (
    Probe("write", value=b"v"),
    Probe("write, `replicated=all`", "replicated=all", b"v"),
    Probe("`linearizable` read"),
    Probe("`lease` read", "consistency=lease"),
    Probe("`stale` read", "consistency=stale"),
    Probe(f"write, {BUSY_PER_S} per second", value=b"v", is_busy=True),
    Probe(f"`linearizable` read, {BUSY_PER_S} per second", is_busy=True),
    Probe("write of 1 MiB", value=bytes(1 << 20), is_large=True),
)

Column = dict[tuple[str, str], float]
"""The figures of one layout and round trip, by the first two cells of their rows."""


async def send(cluster: Cluster, node: Node, probe: Probe) -> float:
    """Send one request, and return its latency in milliseconds. Raises RunError if it fails."""
    method = "GET" if probe.value is None else "PUT"
    path = f"/v1/kv/{'large' if probe.is_large else 'small'}?timeout=20s&{probe.query}"
    started = time.perf_counter()
    reply = await cluster.request(method, node, path, data=probe.value)
    if reply.status not in (200, 201):
        raise RunError(f"{method} {path} failed at {node.name}: {reply.status} {reply.body}")
    return 1000 * (time.perf_counter() - started)


async def sample(cluster: Cluster, node: Node, probe: Probe, requests: int) -> list[float]:
    """Send requests of one kind, and return their latencies. A busy probe sends for one second."""

    async def send_after(pause_s: float) -> float:
        await asyncio.sleep(pause_s)
        return await send(cluster, node, probe)

    if probe.is_busy:
        return await asyncio.gather(*(send_after(number / BUSY_PER_S) for number in range(BUSY_PER_S)))
    count = LARGE_REQUESTS if probe.is_large else requests
    # The pause varies the time since the last heartbeat.
    return [await send_after(random.uniform(0, 0.05)) for _ in range(count)]


async def lead(cluster: Cluster, node: Node) -> None:
    """Make ``node`` the leader, and wait until all nodes have caught up."""

    async def leads() -> bool:
        await cluster.request("POST", node, "/v1/cluster/leader", json={"id": node.name})
        return await cluster.leader() is node

    await cluster.until(leads, f"{node.name} leads")
    await send(cluster, node, PROBES[0])
    for each in cluster.nodes:
        await cluster.caught_up(each)


async def measure_latencies(cluster: Cluster, requests: int) -> Column:
    leader = cluster.nodes[0]
    far = cluster.nodes[-1]
    await lead(cluster, leader)
    term = (await cluster.running_status(leader))["term"]
    column: Column = {}
    for probe in PROBES:
        for place, node in (("the leader's site", leader), ("another site", far)):
            column[probe.title, place] = median(await sample(cluster, node, probe, requests))
            await cluster.caught_up(far)
    if (await cluster.running_status(leader))["term"] != term:
        raise RunError("There was an election although no node had failed")
    return column


async def measure(layout: str, round_trip_ms: int, options: argparse.Namespace) -> Column:
    """Start a cluster, and take all figures of one column."""
    site_of = dict(zip(make_hosts(Path(), 3), LAYOUTS[layout], strict=True))
    hosts = list(site_of)
    sites = [[host for host in hosts if site_of[host] == site] for site in sorted(set(site_of.values()))]
    settings = SETTINGS[round_trip_ms] if options.settings is None else options.settings
    with running_sites(sites, round_trip_ms) as network:
        column = {("round trip between sites", ""): network.round_trip_ms(hosts[0], hosts[-1])}
        places = [Host(host.ip, host.command_prefix) for host in hosts]
        async with running_cluster(options.directory, options=settings.split(), hosts=places) as cluster:
            column |= await measure_latencies(cluster, options.requests)
            cut = both_ways(hosts[:1], hosts)
            failovers_ms = []
            for _ in range(options.failovers):
                await lead(cluster, cluster.nodes[0])
                await asyncio.sleep(random.uniform(0.5, 0.6))
                network.block(cut, reset=False)
                failovers_ms.append(await send(cluster, cluster.nodes[1], PROBES[0]))
                network.unblock(cut)
    say(f"{layout} sites, {round_trip_ms} ms: failovers took {[round(ms) for ms in failovers_ms]} ms")
    return column | {
        ("failover, median", ""): median(failovers_ms),
        ("failover, worst", ""): max(failovers_ms),
    }


def table(columns: Mapping[str, Column]) -> str:
    """Format the columns, which are given by their titles, as Markdown."""
    lines = [f"| milliseconds | client at | {' | '.join(columns)} |", "|---|---|" + "--:|" * len(columns)]
    for row in next(iter(columns.values())):
        cells = [*row, *(f"{column[row]:,.0f}" for column in columns.values())]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


async def run(options: argparse.Namespace) -> int:
    columns = {
        f"{layout} sites, {round_trip_ms} ms": await measure(layout, round_trip_ms, options)
        for layout in options.sites
        for round_trip_ms in options.round_trips
    }
    say(f"\n{table(columns)}")
    if options.write:
        counts = f"medians of {options.requests} requests ({LARGE_REQUESTS} of 1 MiB)"
        counts += f", {options.failovers} failovers"
        write_section("scripts/bench sites", [table(columns), environment(counts)], PAGE)
    return 0


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("bench sites", "Measure latencies and failover over delayed links. It needs root.")
    parser.add_argument("--sites", nargs="+", choices=LAYOUTS, default=list(LAYOUTS), help="how many sites")
    parser.add_argument(
        "--round-trips", nargs="+", type=int, choices=SETTINGS, default=list(SETTINGS), help="in milliseconds"
    )
    parser.add_argument("--settings", metavar="OPTIONS", help="options of the nodes, instead of the page's")
    parser.add_argument("--requests", type=int, default=9, help="requests of each kind")
    parser.add_argument("--failovers", type=int, default=11, help="how often the leader is cut off")
    parser.add_argument("--write", action="store_true", help="update docs/operations/sites.md")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
