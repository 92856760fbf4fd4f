"""Benchmark of latency and failover with three nodes at two or three sites.

The load is light, so the results reflect round trips and hardly depend on the CPU.

Requests are measured with a leader lease, and failovers without one unless the row says so. Each client uses
its local node. A failover's figure is the latency of a write at another node, at the primary site if there is
one.
"""

import argparse
import asyncio
import random
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median

from tools.bench.common.document import describe_environment, write_section
from tools.bench.common.harness import Cluster, Host, RunError, echo, make_parser, run_main, running_cluster
from tools.bench.delayed_links import SiteNetwork, running_sites
from tools.bench.faults import inject_fault, repair_fault
from tools.harness.cluster import HarnessNode
from tools.nemesis.hosts import Host as NemesisHost
from tools.nemesis.hosts import make_hosts
from tools.nemesis.network import bidirectional_pairs

# The site of each node. The first node leads, and the last one is at another site.
LAYOUTS = {"three": (0, 1, 2), "two": (0, 0, 1)}
ROUND_TRIPS_MS = (30, 150)
# The options that docs/operations/sites.md recommends, and the additional option for lease reads. The keys
# are the longest round-trip times in milliseconds.
SETTINGS = {
    80: ("", "--leader-lease 200ms"),
    150: ("--election-timeout-min 500ms --election-timeout-max 1000ms", "--leader-lease 300ms"),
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
"""The results for one layout and round-trip time, keyed by the first two cells of their rows."""


async def send(cluster: Cluster, node: HarnessNode, probe: Probe) -> float:
    """Send one request, and return its latency in milliseconds. Raises RunError if it fails."""
    method = "GET" if probe.value is None else "PUT"
    path = f"/v1/kv/{'large' if probe.is_large else 'small'}?timeout=20s&{probe.query}"
    started = time.perf_counter()
    reply = await cluster.request(method, node, path, data=probe.value)
    if reply.status not in (200, 201):
        raise RunError(f"{method} {path} failed at {node.name}: {reply.status} {reply.body}")
    return 1000 * (time.perf_counter() - started)


async def sample_latencies(cluster: Cluster, node: HarnessNode, probe: Probe, requests: int) -> list[float]:
    """Send requests of one kind, and return their latencies. A busy probe sends for one second."""

    async def send_after(delay_s: float) -> float:
        await asyncio.sleep(delay_s)
        return await send(cluster, node, probe)

    if probe.is_busy:
        return await asyncio.gather(*(send_after(number / BUSY_PER_S) for number in range(BUSY_PER_S)))
    count = LARGE_REQUESTS if probe.is_large else requests
    # The random delay varies the time since the last heartbeat.
    return [await send_after(random.uniform(0, 0.05)) for _ in range(count)]


async def transfer_leadership(cluster: Cluster, node: HarnessNode) -> None:
    """Make ``node`` the leader, and wait until all nodes have caught up."""

    async def leads() -> bool:
        await cluster.request("POST", node, "/v1/cluster/leader", json={"id": node.name})
        return await cluster.leader() is node

    await cluster.until(leads, f"{node.name} leads")
    await send(cluster, node, PROBES[0])
    for member in cluster.nodes:
        await cluster.until_caught_up(member)


async def measure_latencies(cluster: Cluster, requests: int) -> Column:
    leader = cluster.nodes[0]
    remote = cluster.nodes[-1]
    await transfer_leadership(cluster, leader)
    term = (await cluster.require_status(leader))["term"]
    column: Column = {}
    for probe in PROBES:
        for client_site, node in (("the leader's site", leader), ("another site", remote)):
            column[probe.title, client_site] = median(await sample_latencies(cluster, node, probe, requests))
            await cluster.until_caught_up(remote)
    if (await cluster.require_status(leader))["term"] != term:
        raise RunError("There was an election although no node had failed")
    return column


async def measure_failovers(
    cluster: Cluster, title: str, count: int, fail_leader: Callable[[], AbstractAsyncContextManager[None]]
) -> Column:
    """Time a write at the second node, ``count`` times, while ``fail_leader`` has the first node fail."""
    failovers_ms = []
    for _ in range(count):
        await transfer_leadership(cluster, cluster.nodes[0])
        await asyncio.sleep(random.uniform(0.5, 0.6))
        async with fail_leader():
            failovers_ms.append(await send(cluster, cluster.nodes[1], PROBES[0]))
    echo(f"{title}: failovers took {[round(ms) for ms in failovers_ms]} ms")
    return {
        (f"failover, {title}, median", ""): median(failovers_ms),
        (f"failover, {title}, worst", ""): max(failovers_ms),
    }


@asynccontextmanager
async def killed_leader(cluster: Cluster) -> AsyncIterator[None]:
    """Kill the first node, and restart it on exit."""
    leader = cluster.nodes[0]
    await inject_fault("kill", leader, cluster.others(leader), network=None)
    yield
    await repair_fault("kill", leader, network=None)
    await cluster.until_caught_up(leader)


@asynccontextmanager
async def partitioned_leader(network: SiteNetwork, hosts: Sequence[NemesisHost]) -> AsyncIterator[None]:
    """Silently drop the first host's packets to and from the others."""
    links = bidirectional_pairs(hosts[:1], hosts)
    network.block(links, reset=False)
    yield
    network.unblock(links)


async def measure(layout: str, round_trip_ms: int, options: argparse.Namespace) -> Column:
    """Measure all results of one column, in a cluster with a leader lease, and in one without."""
    site_of = dict(zip(make_hosts(Path(), 3), LAYOUTS[layout], strict=True))
    hosts = list(site_of)
    sites = [[host for host in hosts if site_of[host] == site] for site in sorted(set(site_of.values()))]
    settings, lease_option = SETTINGS[min(limit_ms for limit_ms in SETTINGS if limit_ms >= round_trip_ms)]
    if options.settings is not None:
        settings = options.settings
    echo(f"{layout} sites, {round_trip_ms} ms")
    with running_sites(sites, round_trip_ms) as network:
        column = {("round trip between sites", ""): network.round_trip_ms(hosts[0], hosts[-1])}
        node_hosts = [Host(host.ip, host.command_prefix) for host in hosts]
        start_cluster = partial(running_cluster, options.directory, hosts=node_hosts)
        count = options.failovers
        async with start_cluster(options=[*settings.split(), *lease_option.split()]) as cluster:
            column |= await measure_latencies(cluster, options.requests)
            kill = partial(killed_leader, cluster)
            with_lease = await measure_failovers(cluster, "killed leader with a lease", count, kill)
        async with start_cluster(options=settings.split()) as cluster:
            column |= await measure_failovers(
                cluster, "killed leader", count, partial(killed_leader, cluster)
            )
            column |= with_lease
            partition = partial(partitioned_leader, network, hosts)
            column |= await measure_failovers(cluster, "silent partition", count, partition)
    return column


def format_table(columns: Mapping[str, Column]) -> str:
    """Format the columns, keyed by title, as a Markdown table."""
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
    echo(f"\n{format_table(columns)}")
    if options.write:
        counts = f"Medians of {options.requests} requests ({LARGE_REQUESTS} of 1 MiB)"
        counts += f", {options.failovers} failovers of each kind"
        write_section("scripts/bench sites", [format_table(columns), describe_environment(counts)])
    return 0


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("bench sites", "Measure latencies and failover over delayed links. It needs root.")
    parser.add_argument("--sites", nargs="+", choices=LAYOUTS, default=list(LAYOUTS), help="how many sites")
    parser.add_argument(
        "--round-trips",
        nargs="+",
        type=int,
        choices=ROUND_TRIPS_MS,
        default=list(ROUND_TRIPS_MS),
        help="in milliseconds",
    )
    parser.add_argument("--settings", metavar="OPTIONS", help="node options, instead of the recommended ones")
    parser.add_argument("--requests", type=int, default=9, help="requests of each kind")
    parser.add_argument("--failovers", type=int, default=11, help="failovers of each kind")
    parser.add_argument("--write", action="store_true", help="update docs/reference/benchmarks.md")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
