"""Overwrite a few keys many times, and check that disk usage stays bounded. Then replace a node under load.

The node is killed, and its disk is erased. The node that replaces it must catch up from a snapshot and the
entries after it, while the load continues. No request through a running node may fail, and at the end every
node must hold the last acknowledged value of every key.
"""

import argparse
import asyncio
import shutil
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

import aiohttp

from raftkv.launcher import reserve_ports
from tools.bench.common.harness import (
    Cluster,
    RunError,
    StandaloneNode,
    echo,
    make_parser,
    report_verdict,
    run_main,
    running_cluster,
)
from tools.harness.cluster import HarnessNode, send_once

PREFIX = "life/"
VALUE_BYTES = 64
SNAPSHOT_BYTES = 4 << 20
MARGIN_BYTES = 1 << 20
SEGMENT_BYTES = 1 << 20
OPTIONS = (
    *("--snapshot-bytes", str(SNAPSHOT_BYTES)),
    *("--snapshot-margin-bytes", str(MARGIN_BYTES)),
    *("--segment-bytes", str(SEGMENT_BYTES)),
)

# A snapshot includes the in-memory history. If a snapshot exceeds SNAPSHOT_BYTES, the node lets the log grow
# further before the next one (docs/internals/formats.md), and the bound below doesn't apply.
SHORT_HISTORY = ("--history-changes", "20000")
MAX_SNAPSHOTS = 2
# The log is retained from the older snapshot onward: SNAPSHOT_BYTES up to the newer snapshot, the same again
# until the next is due, half of that while it is written (at these rates), the margin, and a partial segment
# at each end.
MAX_SEGMENTS = (5 * SNAPSHOT_BYTES // 2 + MARGIN_BYTES) // SEGMENT_BYTES + 2
DEADLINE_S = 120.0
LOAD_AFTER_S = 2.0


@dataclass(slots=True)
class OverwriteLoad:
    """Closed-loop writers. Each has its own keys, so that the last acknowledged value of a key is known."""

    keys: int
    writers: int
    written: int = 0
    failures: list[str] = field(default_factory=list)
    last: dict[str, str] = field(default_factory=dict)  # key -> last acknowledged value
    stopping: bool = False

    async def run(
        self, session: aiohttp.ClientSession, nodes: Sequence[HarnessNode], puts: int | None
    ) -> None:
        """Write ``puts`` values or, if ``puts`` is None, write until ``stopping`` is set."""
        self.stopping = False
        limit = None if puts is None else self.written + puts

        async def write(writer: int) -> None:
            number = 0
            key_numbers = range(writer, self.keys, self.writers)
            while not self.stopping and (limit is None or self.written < limit):
                self.written += 1
                key = f"{PREFIX}{key_numbers[number % len(key_numbers)]:05}"
                number += 1
                value = f"{self.written}".ljust(VALUE_BYTES, ".")
                await self.put(session, nodes[writer % len(nodes)], key, value)

        await asyncio.gather(*(write(writer) for writer in range(self.writers)))

    async def put(self, session: aiohttp.ClientSession, node: HarnessNode, key: str, value: str) -> None:
        """Send one PUT. A repetition would hide a failure, and the first could overwrite a later value."""
        url = f"{node.url}/v1/kv/{key}"
        try:
            async with session.put(url, data=value.encode(), middlewares=[send_once]) as response:
                if response.status in (200, 201):
                    self.last[key] = value
                    return
                failure = f"{response.status} {(await response.text())[:200]}"
        except aiohttp.ClientError as error:
            failure = repr(error)
        self.failures.append(f"{node.name} failed a request: {failure}")


def check_disk_usage(cluster: Cluster) -> list[str]:
    """Print each node's disk usage, and return any violations of the bounds."""
    violations = []
    for node in cluster.nodes:
        # The node may delete files concurrently.
        sizes = {path.name: path.stat().st_size for path in node.data_dir.iterdir() if path.exists()}
        segments = sum(name.endswith(".log") for name in sizes)
        snapshots = sum(name.endswith(".snap") for name in sizes)
        size_mib = sum(sizes.values()) / 2**20
        echo(f"  {node.name}: {segments:3} segments, {snapshots} snapshots, {size_mib:6.1f} MiB")
        if segments > MAX_SEGMENTS:
            violations.append(f"{node.name} has {segments} segments, more than {MAX_SEGMENTS}")
        if snapshots > MAX_SNAPSHOTS:
            violations.append(f"{node.name} has {snapshots} snapshots, more than {MAX_SNAPSHOTS}")
    return violations


async def check_data(cluster: Cluster, writers: OverwriteLoad) -> list[str]:
    """Return a violation for each node that doesn't hold the last acknowledged values."""
    violations = []
    for node in cluster.nodes:
        data = {key: item["value"] for key, item in (await cluster.items(node, PREFIX)).items()}
        if data != writers.last:
            violations.append(f"{node.name} holds {len(data)} keys, with other values than acknowledged")
    return violations


async def replace_node(cluster: Cluster, lost: HarnessNode, contact: HarnessNode) -> HarnessNode:
    """Replace ``lost`` by a new node, through ``contact``. Return the new node once it is a voter."""
    port, peer_port = reserve_ports(2)
    directory = cluster.directory / "n4"
    node = StandaloneNode("n4", port, peer_port, directory, options=OPTIONS, join=contact.url)
    cluster.nodes.remove(lost)
    cluster.nodes.append(node)
    node.start()
    await cluster.until_serving(node, DEADLINE_S)
    members_url = f"{contact.url}/v1/cluster/members"
    body = {"id": node.name, "address": node.peer_address, "replaces": lost.name}
    async with cluster.session.post(f"{members_url}?timeout=20s", json=body) as response:
        if response.status != 200:
            raise RunError(f"{node.name} was not added: {response.status} {await response.text()}")

    async def is_replaced() -> bool:
        async with cluster.session.get(members_url) as response:
            roles = {member["id"]: member["role"] for member in (await response.json())["members"]}
        return roles.get(node.name) in ("voter", "leader") and lost.name not in roles

    await cluster.until(is_replaced, f"{node.name} has replaced {lost.name}", DEADLINE_S)
    return node


async def run(options: argparse.Namespace) -> int:
    async with running_cluster(options.directory, options=(*OPTIONS, *SHORT_HISTORY)) as cluster:
        writers = OverwriteLoad(options.keys, options.writers)
        started = time.perf_counter()
        await writers.run(cluster.session, cluster.nodes, options.puts)
        elapsed_s = time.perf_counter() - started
        echo(f"{writers.written:,} PUTs over {options.keys:,} keys in {elapsed_s:.0f} s. Disk usage:")
        violations = check_disk_usage(cluster)
        lost = (await cluster.leader()) if options.leader else cluster.others(await cluster.leader())[0]
        survivors = cluster.others(lost)
        load = asyncio.create_task(writers.run(cluster.session, survivors, None))
        lost.kill()
        shutil.rmtree(lost.data_dir)
        before = writers.written
        started = time.perf_counter()
        node = await replace_node(cluster, lost, survivors[0])
        echo(
            f"{lost.name} lost its disk. {node.name} replaced it after {time.perf_counter() - started:.1f} s"
            f" and {writers.written - before:,} PUTs"
        )
        await asyncio.sleep(LOAD_AFTER_S)
        writers.stopping = True
        await load
        started = time.perf_counter()
        await cluster.until_caught_up(node, DEADLINE_S)
        echo(f"{node.name} caught up {time.perf_counter() - started:.1f} s after the last PUT. Disk usage:")
        violations += check_disk_usage(cluster)
        violations += await check_data(cluster, writers)
        violations += writers.failures[:5]
        cluster.keep_data = bool(violations)
    echo(f"{writers.written:,} PUTs, {len(writers.failures)} failed")
    return report_verdict("lifecycle", violations, [cluster.directory] if violations else [])


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e lifecycle", "Check disk usage after many writes, then replace a node.")
    parser.add_argument("--puts", type=int, default=300_000, help="number of writes")
    parser.add_argument("--keys", type=int, default=1_000, help="number of keys")
    parser.add_argument("--writers", type=int, default=96, help="number of writer connections")
    parser.add_argument("--leader", action="store_true", help="replace the leader instead of a follower")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
