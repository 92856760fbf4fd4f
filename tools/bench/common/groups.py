"""Sharded stores that consist of several groups of nodes."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from tools.bench.common.harness import Cluster, RunError, running_cluster

MOVE_DEADLINE_S = 120.0
POLL_S = 0.2  # the shard table is large


@asynccontextmanager
async def running_groups(directory: Path | None, count: int) -> AsyncIterator[list[Cluster]]:
    """Start the groups g1, g2, ... of three nodes each. The first group owns all shards.

    ``directory`` is passed to ``running_cluster``.
    """
    async with AsyncExitStack() as stack:
        groups = [await stack.enter_async_context(running_cluster(directory)) for _ in range(count)]
        for number, group in enumerate(groups[1:], 2):
            body = {"name": f"g{number}", "urls": [node.url for node in group.nodes]}
            await change_sharding(groups[0], "POST", "/v1/groups", body)
        yield groups


async def change_sharding(home: Cluster, method: str, path: str, body: object = None) -> None:
    """Send a request that changes groups or shards. Raises RunError if it fails."""
    reply = await home.request(method, home.nodes[0], path, json=body)
    if reply.status != 200:
        raise RunError(f"{method} {path}: {reply.status} {reply.raw.decode()}")


async def wait_for_shard_moves(home: Cluster) -> list[str]:
    """Wait until no shard is moving, and return each shard's owner. Raises RunError on timeout."""
    deadline = time.monotonic() + MOVE_DEADLINE_S
    while time.monotonic() < deadline:
        shards = (await home.request("GET", home.nodes[0], "/v1/shards")).body["shards"]
        if not any(shard["moves_to"] or shard["wanted"] for shard in shards):
            return [shard["group"] for shard in shards]
        await asyncio.sleep(POLL_S)
    raise RunError(f"The shards don't move within {MOVE_DEADLINE_S:g} s")
