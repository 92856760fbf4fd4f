"""Delete many keys at once, in each way, on three nodes with default settings. Each deletion must take one
revision, cause no election, and cost another client neither its lease nor a consistent view.

The cluster must keep a lease whose TTL is shorter than the deletion. A lock has the default TTL, because its
client gives it up by itself if no renewal is answered for that long.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Sequence
from typing import Any

from raftkv import AsyncClient, Put
from raftkv.state_machine.store.slices import batched
from tools.bench.common.harness import Cluster, finish, make_parser, run_main, running_cluster, say

PREFIX = "k/"
OF_ETCD = {"key": "ay8=", "range_end": "azA="}
WAYS = ("REST", "etcd", "keys with TTLs", "revocation", "expiry")
OTHERS_TTL_S = 1
EXPIRY_S = 5
MAX_TTLS = 190_000


async def fill(client: AsyncClient, way: str, keys: int) -> int:
    """Returns the lease of the keys, if the way needs one."""
    lease = (await client.grant(EXPIRY_S)).lease
    other_ways: dict[str, dict[str, Any]] = {"keys with TTLs": {"ttl": 3600}, "REST": {}, "etcd": {}}
    options = other_ways.get(way, {"lease": lease})
    for numbers in batched(range(keys), 2_000):
        await client.batch([Put(f"{PREFIX}{number:07}", "v" * 100, **options) for number in numbers])
        await client.keep_alive(lease)
    return lease


async def observe(url: str, counts: set[int]) -> float:
    """Count the keys that a node has, until they are gone. Returns its slowest response, in seconds."""
    slowest_s = 0.0
    count = None
    async with AsyncClient([url]) as client:
        while count != 0:
            began_s = time.monotonic()
            count = (await client.page(prefix=PREFIX, limit=0, count=True, consistency="stale")).count
            slowest_s = max(slowest_s, time.monotonic() - began_s)
            assert count is not None
            counts.add(count)
            await asyncio.sleep(0.01)
    return slowest_s


async def renew(client: AsyncClient) -> None:
    """Keep a short lease until cancelled. Raises ``NoSuchLease`` if it has expired."""
    lease = (await client.grant(OTHERS_TTL_S)).lease
    while True:
        await asyncio.sleep(OTHERS_TTL_S / 3)
        await client.keep_alive(lease)


async def try_way(cluster: Cluster, client: AsyncClient, way: str, keys: int) -> list[str]:
    lease = await fill(client, way, keys)
    leader = await cluster.leader()
    counts = {keys}
    async with client.lock("other"), asyncio.timeout(60), asyncio.TaskGroup() as tasks:
        renewing = tasks.create_task(renew(client))
        before = (await client.put("mark", "")).revision
        for node in cluster.nodes:
            await cluster.caught_up(node)
        term = (await cluster.running_status(leader))["term"]
        began_s = time.monotonic()
        observers = asyncio.gather(*(observe(node.url, counts) for node in cluster.nodes))
        if way == "etcd":
            await cluster.request("POST", leader, "/v3/kv/deleterange", json=OF_ETCD)
        elif way == "revocation":
            await client.revoke(lease)
        elif way != "expiry":
            await client.delete_range(prefix=PREFIX)
        slowest_s = max(await observers)
        say(f"{way}: gone after {time.monotonic() - began_s:.2f} s; slowest read {slowest_s * 1000:.0f} ms")
        await asyncio.sleep(OTHERS_TTL_S)
        renewing.cancel()
        revisions = (await client.put("mark", "")).revision - before - 1
    found = revisions, counts, (await cluster.running_status(leader))["term"] - term
    return [] if found == (1, {keys, 0}, 0) else [f"{way}: (revisions, counts, elections) are {found}"]


async def run(options: argparse.Namespace) -> int:
    failures = []
    async with (
        running_cluster(options.directory) as cluster,
        AsyncClient([node.url for node in cluster.nodes], timeout=60) as client,
    ):
        for way in WAYS:
            keys = min(options.keys, MAX_TTLS) if way == "keys with TTLs" else options.keys
            failures += await try_way(cluster, client, way, keys)
    return finish("large-commands", failures)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = make_parser("e2e large-commands", "Delete many keys in one revision, in each way.")
    parser.add_argument("--keys", type=int, default=100_000, help="that each command deletes")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
