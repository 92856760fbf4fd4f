"""Delete many keys atomically with every deletion method, on three nodes with default settings.

Each deletion must use one revision and cause no election. Other clients must keep their leases and a
consistent view.

A lease must survive even if its TTL is shorter than the deletion. The lock uses the default TTL, because the
client considers a lock lost if no renewal is acknowledged within the TTL.
"""

import argparse
import asyncio
import time
from collections.abc import Sequence
from typing import Any

from raftkv import AsyncClient, Put
from raftkv.state_machine.store.slices import batched
from tools.bench.common.harness import Cluster, echo, make_parser, report_verdict, run_main, running_cluster

PREFIX = "k/"
ETCD_KEY_RANGE = {"key": "ay8=", "range_end": "azA="}
DELETION_METHODS = ("REST", "etcd", "keys with TTLs", "revocation", "expiry")
UNRELATED_LEASE_TTL_S = 1
EXPIRY_S = 5
MAX_KEYS_WITH_TTL = 190_000


async def create_keys(client: AsyncClient, method: str, keys: int) -> int:
    """Create the keys and return a lease ID. The keys are attached to it only for revocation and expiry."""
    lease = (await client.grant(EXPIRY_S)).lease
    options_by_method: dict[str, dict[str, Any]] = {"keys with TTLs": {"ttl": 3600}, "REST": {}, "etcd": {}}
    options = options_by_method.get(method, {"lease": lease})
    for numbers in batched(range(keys), 2_000):
        await client.batch([Put(f"{PREFIX}{number:07}", "v" * 100, **options) for number in numbers])
        await client.keep_alive(lease)
    return lease


async def poll_key_count(url: str, counts: set[int]) -> float:
    """Add a node's key count to ``counts`` until it is zero. Return the maximum latency in seconds."""
    slowest_s = 0.0
    count = None
    async with AsyncClient([url]) as client:
        while count != 0:
            started_s = time.monotonic()
            count = (await client.page(prefix=PREFIX, limit=0, count=True, consistency="stale")).count
            slowest_s = max(slowest_s, time.monotonic() - started_s)
            assert count is not None
            counts.add(count)
            await asyncio.sleep(0.01)
    return slowest_s


async def keep_lease_alive(client: AsyncClient) -> None:
    """Renew a short lease until cancelled. Raise ``NoSuchLease`` if it expires."""
    lease = (await client.grant(UNRELATED_LEASE_TTL_S)).lease
    while True:
        await asyncio.sleep(UNRELATED_LEASE_TTL_S / 3)
        await client.keep_alive(lease)


async def check_deletion(cluster: Cluster, client: AsyncClient, method: str, keys: int) -> list[str]:
    lease = await create_keys(client, method, keys)
    leader = await cluster.leader()
    counts = {keys}
    async with client.lock("other"), asyncio.timeout(60), asyncio.TaskGroup() as tasks:
        renewal_task = tasks.create_task(keep_lease_alive(client))
        before = (await client.put("mark", "")).revision
        for node in cluster.nodes:
            await cluster.until_caught_up(node)
        term = (await cluster.require_status(leader))["term"]
        started_s = time.monotonic()
        observers = asyncio.gather(*(poll_key_count(node.url, counts) for node in cluster.nodes))
        if method == "etcd":
            await cluster.request("POST", leader, "/v3/kv/deleterange", json=ETCD_KEY_RANGE)
        elif method == "revocation":
            await client.revoke(lease)
        elif method != "expiry":
            await client.delete_range(prefix=PREFIX)
        slowest_s = max(await observers)
        echo(
            f"{method}: gone after {time.monotonic() - started_s:.2f} s;"
            f" slowest read {slowest_s * 1000:.0f} ms"
        )
        await asyncio.sleep(UNRELATED_LEASE_TTL_S)
        renewal_task.cancel()
        revisions = (await client.put("mark", "")).revision - before - 1
    actual = revisions, counts, (await cluster.require_status(leader))["term"] - term
    return [] if actual == (1, {keys, 0}, 0) else [f"{method}: (revisions, counts, elections) are {actual}"]


async def run(options: argparse.Namespace) -> int:
    failures = []
    async with (
        running_cluster(options.directory) as cluster,
        AsyncClient([node.url for node in cluster.nodes], timeout=60) as client,
    ):
        for method in DELETION_METHODS:
            keys = min(options.keys, MAX_KEYS_WITH_TTL) if method == "keys with TTLs" else options.keys
            failures += await check_deletion(cluster, client, method, keys)
    return report_verdict("large-commands", failures)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = make_parser("e2e large-commands", "Delete many keys in one revision, with every method.")
    parser.add_argument("--keys", type=int, default=100_000, help="number of keys that each command deletes")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
