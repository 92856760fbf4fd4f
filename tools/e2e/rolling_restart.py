"""Restart the nodes one at a time (SIGTERM) while clients write through all of them.

No request may fail, every acknowledged write must exist exactly once, and writes should barely stall: the
goal is less than 50 ms between consecutive acknowledgements across all clients. A restart lasts from the
signal until the node has caught up. Gaps are measured separately during shutdown (leadership transfer),
during startup, and over an equally long baseline period after the restart.
"""

import argparse
import asyncio
import itertools
import signal
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass

from raftkv.launcher import STOP_TIMEOUT_S
from tools.bench.common.harness import Cluster, echo, make_parser, report_verdict, run_main, running_cluster
from tools.harness.cluster import HarnessNode
from tools.harness.load import ReconnectingLoad, WriteOutcomes

GOAL_MS = 50.0
WARM_UP_ACKS = 20  # per writer
PREFIX = "rolling/"


@dataclass(frozen=True, slots=True)
class RestartRecord:
    """The timing and exit code of one restart. Timestamps are from ``time.perf_counter``."""

    name: str
    was_leader: bool
    signaled_s: float
    exited_s: float
    caught_up_s: float
    exit_code: int

    @property
    def reference_until_s(self) -> float:
        """The end of the baseline period, which follows the restart and is equally long."""
        return self.caught_up_s + (self.caught_up_s - self.signaled_s)


@dataclass(frozen=True, slots=True)
class AckGaps:
    """The longest gaps between acknowledgements, in ms, during shutdown, startup and the baseline period."""

    stop: float
    start: float
    reference: float

    @property
    def longest(self) -> float:
        return max(self.stop, self.start)


async def restart_node(cluster: Cluster, node: HarnessNode) -> RestartRecord:
    """Stop and start ``node``, and wait until it has caught up."""
    leader = await cluster.leader()
    signaled_s = time.perf_counter()
    node.signal(signal.SIGTERM)
    exit_code = await node.wait_for_exit(STOP_TIMEOUT_S)
    exited_s = time.perf_counter()
    node.start()
    await cluster.until_caught_up(node)
    return RestartRecord(node.name, leader is node, signaled_s, exited_s, time.perf_counter(), exit_code)


def longest_gap_ms(acked_at: Sequence[float], from_s: float, until_s: float) -> float:
    """Return the longest acknowledgement gap that overlaps the interval. ``acked_at`` must be sorted."""
    pairs = itertools.pairwise(acked_at)
    gaps = (after - before for before, after in pairs if after >= from_s and before <= until_s)
    return max(gaps, default=0.0) * 1e3


def print_report(restarts: Sequence[RestartRecord], gaps: Sequence[AckGaps]) -> None:
    for record, gap in zip(restarts, gaps, strict=True):
        echo(
            f"restarted {record.name} ({'leader' if record.was_leader else 'follower':8})  longest gap"
            f" {gap.stop:6.1f} ms at the stop, {gap.start:6.1f} ms at the start,"
            f" {gap.reference:6.1f} ms after it"
            f"  exited after {record.exited_s - record.signaled_s:5.2f} s, caught up after"
            f" {record.caught_up_s - record.signaled_s:5.2f} s"
        )
    echo("\nLongest gaps, median and worst:")
    for role, was_leader in (("leader", True), ("follower", False)):
        role_gaps = [
            gap for record, gap in zip(restarts, gaps, strict=True) if record.was_leader is was_leader
        ]
        if role_gaps:
            echo(
                f"{role:8} restarted {len(role_gaps):3} times:"
                f" {format_median_and_worst([gap.longest for gap in role_gaps])}"
                f" (stop: {format_median_and_worst([gap.stop for gap in role_gaps])},"
                f" start: {format_median_and_worst([gap.start for gap in role_gaps])})"
            )
    worst = max(gap.longest for gap in gaps)
    echo(f"without a restart: {format_median_and_worst([gap.reference for gap in gaps])}")
    echo(f"Goal, under {GOAL_MS:.0f} ms: {'met' if worst < GOAL_MS else 'MISSED'} (worst {worst:.1f} ms)")


def format_median_and_worst(times_ms: Sequence[float]) -> str:
    return f"{statistics.median(times_ms):.1f} and {max(times_ms):.1f} ms"


async def run(options: argparse.Namespace) -> int:
    writes = WriteOutcomes()
    restarts: list[RestartRecord] = []
    async with running_cluster(options.directory) as cluster:
        async with ReconnectingLoad(cluster.nodes, PREFIX, writes=writes, writers=options.writers) as load:
            await load.until_acknowledged(WARM_UP_ACKS)
            for _ in range(options.rounds):
                for node in cluster.nodes:
                    restarts.append(await restart_node(cluster, node))
                    await asyncio.sleep(restarts[-1].reference_until_s - time.perf_counter())
        violations = [f"{key} failed: {error}" for key, error in list(writes.failures.items())[:5]]
        for node in cluster.nodes:
            node_violations = writes.find_violations(await cluster.items(node, PREFIX))
            violations += [f"{node.name}: {violation}" for violation in node_violations]
        violations += [
            f"{record.name} exited with {record.exit_code}" for record in restarts if record.exit_code
        ]
        cluster.keep_data = bool(violations)
    acked_at = sorted(ack.acked_at for ack in load.acks)
    gaps = [
        AckGaps(
            longest_gap_ms(acked_at, record.signaled_s, record.exited_s),
            longest_gap_ms(acked_at, record.exited_s, record.caught_up_s),
            longest_gap_ms(acked_at, record.caught_up_s, record.reference_until_s),
        )
        for record in restarts
    ]
    print_report(restarts, gaps)
    echo(
        f"{len(load.acks)} acknowledged writes, {len(writes.failures)} failed, slowest"
        f" {max(ack.latency_s for ack in load.acks) * 1e3:.1f} ms,"
        f" {load.reconnects} reconnects"
    )
    return report_verdict("rolling-restart", violations, [cluster.directory] if violations else [])


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e rolling-restart", "Restart every node in turn under load. No request may fail.")
    parser.add_argument("--rounds", type=int, default=5, help="restarts of each node")
    parser.add_argument("--writers", type=int, default=8, help="number of writer connections")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
