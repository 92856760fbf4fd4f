"""Upgrade a cluster from an older build to this one, node by node, while clients write through all nodes.

Each node is stopped with SIGTERM, and restarted by the new build with the same data directory and options. In
between, nodes of both builds lead for a while. Every acknowledged write must exist exactly once, all nodes
must hold the same data, and no request may fail, except those that an older node drops when it stops. At the
end, every node takes a snapshot and restarts from it.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import shutil
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp

from raftkv.launcher import PROGRAM
from scripts.release import REPOSITORY, last_release_commit
from tests.support.cluster.harness import Node
from tests.support.cluster.load import ReconnectingLoad, Writes
from tools.bench.common.harness import (
    Cluster,
    RunError,
    finish,
    make_parser,
    run_main,
    running_cluster,
    say,
)
from tools.bench.common.old_build import build_revision
from tools.e2e.rolling_restart import restart

# This commit is the older build if the history has no release. Its formats are those of 0.1.
OLDEST_REVISION = "51c9a21c"
PREFIX = "upgrade/"
ACKS_PER_STEP = 50  # of every writer
STEP_DEADLINE_S = 60.0
SEGMENT_BYTES = 64 << 10  # small, so that the older build leaves several


@dataclass(slots=True)
class Upgrade:
    cluster: Cluster
    load: ReconnectingLoad
    new_options: tuple[str, ...] = ()  # further options of upgraded nodes
    upgraded: set[str] = field(default_factory=set)  # names
    dropped: dict[str, str] = field(default_factory=dict)  # failures of older nodes that stopped: allowed
    violations: list[str] = field(default_factory=list)

    def build_of(self, node: Node) -> str:
        return "new" if node.name in self.upgraded else "old"

    async def write_on(self, state: str) -> None:
        """Wait until every client has had more writes acknowledged."""
        await self.load.until_acknowledged(ACKS_PER_STEP, STEP_DEADLINE_S)
        leader = await self.cluster.leader()
        say(
            f"{state:34} leader {leader.name} ({self.build_of(leader)} build)"
            f"  acknowledged {len(self.load.acks):6}"
        )

    async def transfer_leadership(self, node: Node) -> None:
        async def transferred() -> bool:
            url = f"{node.url}/v1/cluster/leader"
            async with self.cluster.session.post(url, json={"id": node.name}) as response:
                return response.status == 200

        await self.cluster.until(transferred, f"{node.name} is the leader", STEP_DEADLINE_S)

    async def upgrade(self, node: Node) -> None:
        before = set(self.load.writes.failures)
        node.program = PROGRAM
        node.options += self.new_options
        done = await restart(self.cluster, node)
        self.upgraded.add(node.name)
        new = {key: error for key, error in self.load.writes.failures.items() if key not in before}
        dropped = {key: error for key, error in new.items() if error.startswith(f"{node.name}: ")}
        self.dropped |= dropped
        if done.exit_code != 0:
            self.violations.append(f"{node.name} exited with {done.exit_code}")
        say(
            f"upgraded {node.name} ({'leader' if done.was_leader else 'follower'}) in"
            f" {done.caught_up_s - done.signaled_s:.2f} s; failed requests: {len(dropped)} dropped by the old"
            f" build when it stopped, {len(new) - len(dropped)} others"
        )

    async def restart_from_snapshots(self) -> None:
        for node in self.cluster.nodes:
            url, timeout = f"{node.url}/v1/snapshot?timeout=30s", aiohttp.ClientTimeout(60)
            async with self.cluster.session.post(url, timeout=timeout) as response:
                if response.status != 200:
                    raise RunError(f"{node.name} took no snapshot: {response.status} {await response.text()}")
            done = await restart(self.cluster, node)
            if done.exit_code != 0:
                self.violations.append(f"{node.name} exited with {done.exit_code} after its upgrade")

    async def run(self) -> None:
        cluster = self.cluster
        async with self.load:
            await self.write_on("old build on all nodes")
            for number, node in enumerate(cluster.nodes, start=1):
                await self.upgrade(node)
                # First an upgraded node leads, then an old one, as long as there is one.
                for leader in (node, cluster.nodes[-1]):
                    await self.transfer_leadership(leader)
                    await self.write_on(f"{number} of {len(cluster.nodes)} upgraded")
            await self.restart_from_snapshots()
            await self.write_on("all restarted from snapshots")
        failures = [each for each in self.load.writes.failures.items() if each[0] not in self.dropped]
        self.violations += [f"{key} failed: {error}" for key, error in failures[:5]]

    async def check_data(self) -> None:
        """Compare every node's data with the writes, and with the other nodes."""
        data = {node.name: await self.cluster.items(node, PREFIX) for node in self.cluster.nodes}
        for name, items in data.items():
            self.violations += [f"{name}: {each}" for each in self.load.writes.violations(items)]
        for (name, own), (other, theirs) in itertools.pairwise(data.items()):
            if own != theirs:
                self.violations.append(f"{name} and {other} hold different data")


async def run(options: argparse.Namespace, old_program: Path) -> int:
    def use_old_build(nodes: Sequence[Node]) -> None:
        for node in nodes:
            node.program = (str(old_program),)

    node_options = ("--segment-bytes", str(SEGMENT_BYTES))
    async with running_cluster(options.directory, prepare=use_old_build, options=node_options) as cluster:
        load = ReconnectingLoad(cluster.nodes, PREFIX, writes=Writes(), writers=options.writers)
        new_options = ("--consensus", options.consensus) if options.consensus else ()
        upgrade = Upgrade(cluster, load, new_options)
        await upgrade.run()
        await upgrade.check_data()
        cluster.keep_data = bool(upgrade.violations)
    dropped, slowest_ms = len(upgrade.dropped), max(ack.latency_s for ack in load.acks) * 1e3
    say(
        f"\n{len(load.acks)} acknowledged writes, slowest {slowest_ms:.0f} ms; failed requests: {dropped}"
        f" dropped by old nodes when they stopped, {len(load.writes.failures) - dropped} others"
    )
    return finish("upgrade", upgrade.violations, [cluster.directory] if upgrade.violations else [])


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e upgrade", "Upgrade a cluster from an older build, node by node, under load.")
    parser.add_argument(
        "--from",
        dest="revision",
        metavar="REV",
        help="git revision of the older build (default: last release)",
    )
    parser.add_argument("--writers", type=int, default=8, help="connections that write")
    parser.add_argument(
        "--consensus", choices=("raft", "paxos"), help="option of the upgraded nodes (default: raft)"
    )
    options = parser.parse_args(arguments)
    revision = options.revision or last_release_commit(REPOSITORY) or OLDEST_REVISION
    build = Path(tempfile.mkdtemp(prefix="raftkv-old-build-", dir=options.directory))
    try:
        return asyncio.run(run(options, build_revision(revision, build)))
    finally:
        shutil.rmtree(build, ignore_errors=True)


if __name__ == "__main__":
    run_main(main)
