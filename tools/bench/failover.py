"""Benchmark of how long writes fail or wait when the leader is killed, stopped, paused or partitioned.

Clients write through the two other nodes, at a fixed rate, and never retry. No request to raftkv may fail,
and every acknowledged write must exist exactly once on every surviving node.

With ``--against``, the stores alternate, so only one is under load at a time. Clients that are still waiting
for a response (up to 7 s with etcd) don't delay the other store's round.

"Next write" runs from the event to the first acknowledgement of a write sent after it. The longest gap
between two acknowledgements can be shorter, because earlier writes may still complete. A write waits for up
to 10 s.
"""

import argparse
import asyncio
import random
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from raftkv.consensus.types import RaftTiming
from tools.bench.common.document import require_matplotlib
from tools.bench.common.etcd import etcd_put, running_etcd_cluster
from tools.bench.common.harness import (
    Cluster,
    Host,
    RunError,
    echo,
    make_parser,
    report_verdict,
    run_main,
    running_cluster,
)
from tools.bench.delayed_links import running_sites
from tools.bench.failover_metrics import AFTER_S, BEFORE_S, RoundMetrics, compute_round_metrics
from tools.bench.failover_report import format_table, write_document
from tools.bench.faults import (
    FAULTS,
    ROUND_TRIP_MS,
    PartitionableNetwork,
    inject_fault,
    repair_fault,
    running_network,
)
from tools.harness.cluster import HarnessNode
from tools.harness.load import PutFunction, WriteLoad, WriteOutcomes, raftkv_put
from tools.nemesis.hosts import make_hosts
from tools.nemesis.network import namespace_skip_reason

RECOVERY_DEADLINE_S = 20.0
SETTLE_S = 0.5  # how long writes continue after recovery
CLIENT_TIMEOUT_S = 10.0
NODES = 3
MAX_ROUND_TRIP_MS = 1.25 * ROUND_TRIP_MS  # processes emulate the links, and need CPU time
# raftkv's default timing, for etcd. Both choose each election timeout between this one and twice as much.
EQUAL_ETCD_OPTIONS = (
    f"--heartbeat-interval={RaftTiming().heartbeat_ms:.0f}",
    f"--election-timeout={RaftTiming().election_timeout_min_ms:.0f}",
)


@dataclass(frozen=True, slots=True)
class FailoverTarget:
    name: str
    version: str
    cluster: Cluster
    put: PutFunction


@dataclass(slots=True)
class FailoverTrial:
    """The running stores for one type of fault. The store under load holds ``load_lock``."""

    stores: Sequence[FailoverTarget]
    network: PartitionableNetwork | None
    rate: float
    rng: random.Random
    load_lock: asyncio.Lock

    async def run_round(self, store: FailoverTarget, fault: str, number: int) -> RoundMetrics:
        cluster = store.cluster
        async with AsyncExitStack() as responses, self.load_lock:
            leader = await cluster.leader()
            survivors = cluster.others(leader)
            prefix = f"{fault}/{number:03}/"
            writes = WriteOutcomes()
            load = WriteLoad(
                survivors,
                prefix,
                writes=writes,
                writers=0,
                per_s=self.rate,
                put=store.put,
                timeout_s=CLIENT_TIMEOUT_S,
            )
            await responses.enter_async_context(load)
            # Vary the time since the last heartbeat.
            await asyncio.sleep(BEFORE_S + self.rng.uniform(0.1, 0.2))
            started_at = time.perf_counter()
            await inject_fault(fault, leader, survivors, self.network)
            injected_at = time.perf_counter()
            load.probe()
            await load.until_acknowledged(1, RECOVERY_DEADLINE_S, since=injected_at)
            await asyncio.sleep(max(started_at + AFTER_S - time.perf_counter(), SETTLE_S))
            load.stop()
            await repair_fault(fault, leader, self.network)
            await cluster.until_caught_up(leader)
        violations = await check_survivors(store, survivors, writes, prefix)
        result = compute_round_metrics(
            load.acks, writes.failures, violations, started_at=started_at, injected_at=injected_at
        )
        echo(
            f"{store.name:6}  round {number:3}  {FAULTS[fault]} {leader.name}"
            f"  next write {result.recovery_ms:7.1f} ms  longest gap {result.gap_ms:7.1f} ms"
            f"  slowest {result.slowest_ms:7.1f} ms  before: a write {result.before_ms:5.1f} ms,"
            f" longest gap {result.before_gap_ms:5.1f} ms"
            f"  acknowledged {result.acked:6}  failed {len(result.failures):3}  {'; '.join(violations)}"
        )
        return result


async def check_survivors(
    store: FailoverTarget, survivors: Sequence[HarnessNode], writes: WriteOutcomes, prefix: str
) -> list[str]:
    """Return raftkv's lost and duplicated writes, by node. etcd's data isn't checked."""
    if store.name != "raftkv":
        return []
    return [
        f"{node.name}: {violation}"
        for node in survivors
        for violation in writes.find_violations(await store.cluster.items(node, prefix))
    ]


@asynccontextmanager
async def running_trial(options: argparse.Namespace, fault: str) -> AsyncIterator[FailoverTrial]:
    """Start the stores, in network namespaces if the fault needs them."""
    names = ["raftkv"] if options.against is None else [options.against, "raftkv"]
    async with AsyncExitStack() as stack:
        network = None
        hosts: Sequence[Host] = [Host()] * (NODES * len(names))
        if fault == "partition":
            network = stack.enter_context(running_network(len(hosts)))
            hosts = network.hosts
        elif fault == "kill-between-sites":
            site_hosts = make_hosts(Path(), len(hosts))
            sites = [site_hosts[site::NODES] for site in range(NODES)]
            site_network = stack.enter_context(running_sites(sites, ROUND_TRIP_MS))
            if (measured_ms := site_network.round_trip_ms(*site_hosts[:2])) > MAX_ROUND_TRIP_MS:
                raise RunError(f"The round trip takes {measured_ms:.0f} ms, so this machine is too busy")
            hosts = [Host(host.ip, host.command_prefix) for host in site_hosts]
        stores = [
            await start_store(stack, name, options, hosts[NODES * i : NODES * (i + 1)])
            for i, name in enumerate(names)
        ]
        yield FailoverTrial(stores, network, options.rate, random.Random(options.seed), asyncio.Lock())


async def start_store(
    stack: AsyncExitStack, name: str, options: argparse.Namespace, hosts: Sequence[Host]
) -> FailoverTarget:
    cluster: Cluster
    if name == "raftkv":
        cluster = await stack.enter_async_context(running_cluster(options.directory, hosts=hosts))
    else:
        timing = EQUAL_ETCD_OPTIONS if options.equal_timeouts else ()
        cluster = await stack.enter_async_context(running_etcd_cluster(options.directory, hosts, timing))
    status = await cluster.status(cluster.nodes[0])
    put = raftkv_put if name == "raftkv" else etcd_put
    return FailoverTarget(name, status["version"] if status else "unknown", cluster, put)


def filter_supported_faults(requested: Sequence[str]) -> list[str]:
    """Return the requested faults that this machine supports. Raises RunError if there are none."""
    in_namespaces = [fault for fault in requested if fault in ("partition", "kill-between-sites")]
    skip_reason = namespace_skip_reason() if in_namespaces else None
    if skip_reason:
        echo(f"WARNING: Skipping {' and '.join(in_namespaces)}: {skip_reason}")
    faults = [fault for fault in requested if fault not in in_namespaces or not skip_reason]
    if not faults:
        raise RunError("No event is left")
    return faults


async def run(options: argparse.Namespace) -> int:
    events = options.events or (["stop"] if options.equal_timeouts else list(FAULTS))
    faults = filter_supported_faults(events)
    if options.write and faults != events:
        raise RunError("--write publishes whole tables, so it can't skip events")
    if options.write and not options.equal_timeouts:
        require_matplotlib()
    results: dict[tuple[str, str], list[RoundMetrics]] = {}
    versions: dict[str, str] = {}
    failed: list[str] = []
    directories: list[Path] = []
    for fault in faults:
        async with running_trial(options, fault) as trial:
            versions.update((store.name, store.version) for store in reversed(trial.stores))
            for number in range(1, options.rounds + 1):
                pending_rounds = [trial.run_round(store, fault, number) for store in trial.stores]
                rounds = await asyncio.gather(*pending_rounds)
                for store, result in reversed([*zip(trial.stores, rounds, strict=True)]):
                    results.setdefault((fault, store.name), []).append(result)
                    if store.name == "raftkv" and (result.failures or result.violations):
                        store.cluster.keep_data = True
                        directories.append(store.cluster.directory)
                        failed += [f"{key} failed: {error}" for key, error in result.failures.items()][:5]
                        failed += result.violations
    echo(f"\n{format_table(results)}")
    if options.write:
        write_document(results, versions["etcd"], options)
    return report_verdict("failover", failed, list(dict.fromkeys(directories)))


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser(
        "bench failover", "Measure failover when the leader is killed, stopped, paused or partitioned."
    )
    parser.add_argument("--rounds", type=int, default=30, help="rounds of each event")
    parser.add_argument(
        "--events", nargs="+", choices=FAULTS, metavar="EVENT", help="inject only these faults"
    )
    parser.add_argument("--against", choices=["etcd"], help="compare raftkv with this store")
    parser.add_argument(
        "--equal-timeouts",
        action="store_true",
        help="give etcd raftkv's heartbeat and election timeout; without --events, only pause the leader",
    )
    parser.add_argument("--rate", type=float, default=400.0, help="writes per second")
    parser.add_argument("--write", action="store_true", help="update the benchmarks page and the README")
    parser.add_argument("--seed", type=int, help="seed for the random delays between events")
    options = parser.parse_args(arguments)
    if (options.write or options.equal_timeouts) and not options.against:
        parser.error("--write and --equal-timeouts need --against etcd")
    if options.write and options.events:
        parser.error("--write publishes whole tables: leave out --events")
    return asyncio.run(run(options))


if __name__ == "__main__":
    run_main(main)
