"""Kill all three nodes at once under load (kill -9), restart them, and check that no acknowledged write is
lost.

Requests that are interrupted may fail, and their writes may exist or not. kill -9 doesn't lose data that the
kernel has received, so this tests recovery, but not fsync. Tests with injected fsync errors do that.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import time
from collections.abc import Sequence

from raftkv.launcher import kill_all
from tests.support.cluster.load import Load, Writes
from tools.bench.common.harness import finish, make_parser, run_main, running_cluster, say

PREFIX = "crash/"


async def run(options: argparse.Namespace) -> int:
    rng, writes = random.Random(options.seed), Writes()
    violations: list[str] = []
    async with running_cluster(options.directory) as cluster:
        for number in range(1, options.rounds + 1):
            prefix = f"{PREFIX}{number:03}/"
            async with Load(cluster.nodes, prefix, writes=writes, writers=options.writers) as load:
                await load.until_acknowledged(10 * options.writers)
                await asyncio.sleep(rng.uniform(0.1, 0.8))
                kill_all(rng.sample(cluster.nodes, len(cluster.nodes)))
            started = time.perf_counter()
            for node in cluster.nodes:
                node.start()
            await cluster.leader()
            restart_ms = (time.perf_counter() - started) * 1e3
            # Check the writes of all rounds, through another node each time.
            node = cluster.nodes[number % len(cluster.nodes)]
            found = writes.violations(await cluster.items(node, PREFIX))
            violations += [f"round {number}, {node.name}: {each}" for each in found]
            say(
                f"round {number:3}  acknowledged {len(load.acks):6}  new leader after {restart_ms:6.0f} ms"
                f"  {'; '.join(found) or 'all acknowledged writes found'}"
            )
        for node in cluster.nodes:
            found = writes.violations(await cluster.items(node, PREFIX))
            violations += [f"at the end, {node.name}: {each}" for each in found]
        cluster.keep_data = bool(violations)
    say(
        f"\n{options.rounds} crashes, {len(writes.acknowledged)} acknowledged writes,"
        f" {len(writes.failures)} failed"
    )
    return finish("crash-all", violations, [cluster.directory] if violations else [])


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser(
        "e2e crash-all", "Kill all nodes at once under load, restart them, and check their data."
    )
    parser.add_argument("--rounds", type=int, default=20, help="number of crashes")
    parser.add_argument("--writers", type=int, default=12, help="connections that write")
    parser.add_argument("--seed", type=int, help="of the times and the order of the kills")
    options = parser.parse_args(arguments)
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    return asyncio.run(run(options))


if __name__ == "__main__":
    run_main(main)
