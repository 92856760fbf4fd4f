"""Test that no acknowledged write is lost when all three nodes are killed together under load (kill -9).

Interrupted requests may fail, and their writes may or may not exist. kill -9 doesn't lose data that the
kernel has received, so this tests recovery, but not fsync.

With ``--power-cut``, each node has its own file system, which loses its unsynced data in every crash. A
control run comes first: nodes that don't sync must lose writes, or the power cuts would prove nothing.
"""

import argparse
import asyncio
import random
import shutil
import signal
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field

from tools.bench.common.harness import (
    Cluster,
    RunError,
    echo,
    make_parser,
    make_temp_directory,
    report_verdict,
    run_main,
    running_cluster,
)
from tools.e2e.builds import ARCHIVE_ERASED
from tools.e2e.loop_disks import FILE_SYSTEMS, LoopDisk, loop_disk
from tools.harness.cluster import HarnessNode
from tools.harness.load import WriteLoad, WriteOutcomes

PREFIX = "crash/"
WITHOUT_SYNCS = (sys.executable, "-m", "tools.e2e.without_syncs")
WITH_FREQUENT_MERGES = (sys.executable, "-m", "tools.e2e.with_frequent_merges")
# With small files, crashes also interrupt new segments, snapshots and compaction.
SMALL_FILES = ("--segment-bytes", "64KiB", "--snapshot-bytes", "128KiB")
# The scrub checks the archive's index against its changes.
FREQUENT_SCRUBS = ("--scrub-interval", "1s")


@dataclass(slots=True)
class CrashTrial:
    """A cluster, and the outcomes of all writes to it. ``disks`` is empty without ``--power-cut``."""

    cluster: Cluster
    disks: Sequence[LoopDisk]
    writers: int
    rng: random.Random
    writes: WriteOutcomes = field(default_factory=WriteOutcomes)

    async def crash_under_load(self, number: int) -> int:
        """Write the keys of round ``number`` until all nodes crash. Return how many were acknowledged."""
        nodes = self.cluster.nodes
        async with WriteLoad(
            nodes, f"{PREFIX}{number:03}/", writes=self.writes, writers=self.writers
        ) as load:
            await load.until_acknowledged(10 * self.writers)
            # The archive is written and merged once a second.
            await asyncio.sleep(self.rng.uniform(0.1, 2))
            # The signals come first, so that no node can react to its failed disk.
            for node in self.rng.sample(nodes, len(nodes)):
                node.signal(signal.SIGKILL)
            for disk in self.disks:
                disk.cut_power()
            for node in nodes:
                node.wait()
        for disk in self.disks:
            disk.restore_power()
        return len(load.acks)

    async def restart(self) -> float:
        """Start all nodes. Return the milliseconds until all of them agree on a leader."""
        started = time.perf_counter()
        for node in self.cluster.nodes:
            node.start()
        for node in self.cluster.nodes:
            await self.cluster.until_serving(node)
            assert node.alive, f"{node.name} did not start after the crash:\n{node.log_tail(3)}"
        await self.cluster.leader(among=self.cluster.nodes)
        return (time.perf_counter() - started) * 1e3

    async def find_violations(self, node: HarnessNode) -> list[str]:
        """Check that ``node`` has the writes of all rounds, and history back to the first revision."""
        violations = self.writes.find_violations(await self.cluster.items(node, PREFIX))
        first = next(iter(self.writes.acknowledged))
        reply = await self.cluster.request("GET", node, "/v1/diff", params={"key": first, "from": 1})
        if reply.status != 200:
            violations.append(f"the history can't be read: {reply.status} {reply.body}")
        # A backfill would hide that.
        violations += [f"the archive was erased: {event['reason']}" for event in node.events(ARCHIVE_ERASED)]
        return violations


@asynccontextmanager
async def running_trial(
    options: argparse.Namespace, program: tuple[str, ...], node_options: Sequence[str] = ()
) -> AsyncIterator[CrashTrial]:
    """Start a cluster that runs ``program``. If its data is kept, so are its disk images."""
    root = make_temp_directory(options.directory)
    mounts = ExitStack()
    disks = list[LoopDisk]()

    def prepare(nodes: Sequence[HarnessNode]) -> None:
        for node in nodes:
            node.program = program
            if options.power_cut:
                disks.append(mounts.enter_context(loop_disk(root / node.name, options.power_cut)))
                node.data_dir = disks[-1].path / "data"

    try:
        with mounts:
            async with running_cluster(root, prepare=prepare, options=node_options) as cluster:
                yield CrashTrial(cluster, disks, options.writers, random.Random(options.seed))
    finally:
        # The logs are only left if the cluster's data is kept.
        if not any(root.glob("*/*.log")):
            shutil.rmtree(root)
        elif disks:
            echo(f"The images of the disks are in {root}")


async def run_control(options: argparse.Namespace) -> None:
    """Raise ``RunError`` unless a power cut loses acknowledged writes of nodes that don't sync."""
    async with running_trial(options, WITHOUT_SYNCS) as trial:
        cluster = trial.cluster
        # The cluster itself must survive, so that it can be queried for the missing writes.
        await cluster.until(
            lambda: all(map(HarnessNode.count_registrations, cluster.nodes)), "all nodes have joined"
        )
        for disk in trial.disks:
            disk.sync()
        acknowledged = await trial.crash_under_load(0)
        await trial.restart()
        stored = await cluster.items(cluster.nodes[0], PREFIX)
    lost = trial.writes.acknowledged.keys() - stored.keys()
    echo(f"control    nodes without syncs lost {len(lost)} of {acknowledged} acknowledged writes")
    if not lost:
        raise RunError(
            f"The control lost no writes, so a cut of {options.power_cut} doesn't discard unsynced data here."
            " Nothing was tested. Try another kernel or file system"
        )


async def run(options: argparse.Namespace) -> int:
    if options.power_cut:
        await run_control(options)
    violations: list[str] = []
    async with running_trial(options, WITH_FREQUENT_MERGES, (*SMALL_FILES, *FREQUENT_SCRUBS)) as trial:
        cluster = trial.cluster
        writes = trial.writes
        for number in range(1, options.rounds + 1):
            acknowledged = await trial.crash_under_load(number)
            restart_ms = await trial.restart()
            # Check through a different node in each round.
            node = cluster.nodes[number % len(cluster.nodes)]
            round_violations = await trial.find_violations(node)
            violations += [f"round {number}, {node.name}: {violation}" for violation in round_violations]
            echo(
                f"round {number:3}  acknowledged {acknowledged:6}  new leader after {restart_ms:6.0f} ms"
                f"  {'; '.join(round_violations) or 'all acknowledged writes found'}"
            )
        for node in cluster.nodes:
            violations += [
                f"at the end, {node.name}: {violation}" for violation in await trial.find_violations(node)
            ]
        cluster.keep_data = bool(violations)
    faults = f"power cuts on {options.power_cut}" if options.power_cut else "crashes"
    echo(
        f"\n{options.rounds} {faults}, {len(writes.acknowledged)} acknowledged writes,"
        f" {len(writes.failures)} failed"
    )
    return report_verdict("crash-all", violations, [cluster.directory] if violations else [])


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser(
        "e2e crash-all", "Kill all nodes simultaneously under load, restart them, and check their data."
    )
    parser.add_argument("--rounds", type=int, default=20, help="number of crashes")
    parser.add_argument("--writers", type=int, default=12, help="connections that write")
    parser.add_argument("--seed", type=int, help="seed for the timing and order of the kills")
    parser.add_argument(
        "--power-cut",
        choices=FILE_SYSTEMS,
        help="put each node on this file system, and discard unsynced data in each crash; needs root",
    )
    options = parser.parse_args(arguments)
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    return asyncio.run(run(options))


if __name__ == "__main__":
    run_main(main)
