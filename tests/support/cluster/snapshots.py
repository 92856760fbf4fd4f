"""A helper that makes nodes fall so far behind that they need a snapshot."""

from collections.abc import Sequence

from tools.harness.cluster import HarnessNode, ProcessCluster
from tools.harness.load import WriteLoad, WriteOutcomes

FREQUENT_SNAPSHOT_OPTIONS = (
    "--segment-bytes",
    "16384",
    "--snapshot-bytes",
    "100000",
    "--snapshot-margin-bytes",
    "20000",
)


async def write_until_compacted(
    cluster: ProcessCluster, stopped: Sequence[HarnessNode], writes: WriteOutcomes, prefix: str, values: int
) -> None:
    """Write until the running nodes have compacted their logs past the ``stopped`` nodes' last entry."""
    running_nodes = cluster.others(*stopped)
    before = await cluster.require_status(await cluster.leader(running_nodes))
    async with WriteLoad(running_nodes, prefix, writes=writes, writers=12, value_bytes=1_000) as load:
        await load.until_acknowledged(values)

        async def is_compacted() -> bool:
            statuses = [await cluster.status(node) for node in running_nodes]
            return all(s and s["log"]["begins_after"] > before["last_index"] for s in statuses)

        await cluster.until(is_compacted, "the log begins after the last entry of the stopped nodes")
