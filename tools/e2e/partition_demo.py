"""Read at every consistency level on both sides of a partition that isolates the leader of three nodes.

``scripts/e2e partition-demo`` prints the results, and ``test_consistency.py`` checks them.
"""

import asyncio
import tempfile
from collections.abc import Mapping
from pathlib import Path

from tools.harness.cluster import HarnessNode, NodeResponse, ProcessCluster
from tools.harness.relays import running_with_relays

LEASE_MS = 200
MAX_STALENESS = "max_staleness=1s"
LEVELS = {
    "linearizable": "consistency=linearizable",
    "lease": "consistency=lease",
    f"stale, {MAX_STALENESS}": f"consistency=stale&{MAX_STALENESS}",
    "stale": "consistency=stale",
    "stale, min_revision=2": "consistency=stale&min_revision=2",
}
RepliesByLevel = Mapping[str, NodeResponse]
"""Read responses by consistency level."""


async def read_all_levels(cluster: ProcessCluster, node: HarnessNode, wait: str = "500ms") -> RepliesByLevel:
    replies = await asyncio.gather(
        *(cluster.get(node, "key", f"?timeout={wait}&{query}") for query in LEVELS.values())
    )
    return dict(zip(LEVELS, replies, strict=True))


async def read_across_partition(directory: Path) -> tuple[RepliesByLevel, RepliesByLevel, RepliesByLevel]:
    """Write "old", partition the leader, and write "new" through the majority.

    Return the read responses from a follower before the partition, from the old leader once its data is older
    than ``MAX_STALENESS``, and from the majority.
    """
    options = ("--leader-lease", f"{LEASE_MS}ms")
    async with running_with_relays(directory, options=options) as (cluster, network):
        leader = await cluster.leader()
        others = cluster.others(leader)
        await cluster.put(leader, "key", "old")
        await cluster.get(others[0], "key", "?timeout=10s&min_revision=1")
        before = await read_all_levels(cluster, others[0], wait="2s")
        network.isolate(leader)
        await cluster.leader(among=others)
        written = await cluster.put(others[0], "key", "new")
        assert written.body["revision"] == 2, written

        async def too_stale() -> bool:
            query = f"?timeout=500ms&consistency=stale&{MAX_STALENESS}"
            return (await cluster.get(leader, "key", query)).status == 503

        await cluster.until(too_stale, "the old leader's data is too old")
        minority = await read_all_levels(cluster, leader)
        return before, minority, await read_all_levels(cluster, others[1], wait="10s")


def _format_cell(reply: NodeResponse) -> str:
    if reply.status != 200:
        return f"{reply.status} {reply.body.get('code', '')}"
    age_ms = reply.headers.get("Raftkv-Staleness-Ms")
    return reply.raw.decode() + (f" (up to {age_ms} ms old)" if age_ms else "")


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="raftkv-partition-") as directory:
        before, minority, majority = asyncio.run(read_across_partition(Path(directory)))
    print('Three nodes. "old" is written, then the leader is partitioned, then "new" is written.\n')
    print(f"{'consistency':24}{'follower, before':36}{'old leader':36}majority")
    for level in LEVELS:
        print(
            f"{level:24}{_format_cell(before[level]):36}{_format_cell(minority[level]):36}{_format_cell(majority[level])}"
        )


if __name__ == "__main__":
    main()
