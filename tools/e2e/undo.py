"""Delete many keys, overwrite another key many times, restart all nodes, and replace one.

A single ``raftkv rollback`` through the new node must then restore every byte.
"""

import argparse
import asyncio
import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from random import Random

from raftkv import AsyncClient, Put
from tools.bench.common.harness import echo, make_parser, report_verdict, run_main, running_cluster
from tools.e2e.lifecycle import DEADLINE_S, OPTIONS, replace_node

PREFIX = "undo/"
BUSY_KEY = "busy"
BATCH_SIZE = 1_000


def batches(count: int) -> Iterator[range]:
    return (range(start, min(count, start + BATCH_SIZE)) for start in range(0, count, BATCH_SIZE))


def make_original_put(number: int) -> Put:
    random = Random(number)
    return Put(f"{PREFIX}{number:07}", random.randbytes(random.randrange(200)), random.choice((None, "a/b")))


async def simulate_accidental_delete(client: AsyncClient, keys: int, writes: int) -> str:
    """Create and delete the keys, then overwrite ``BUSY_KEY``. Return a timestamp before the deletion."""
    for numbers in batches(keys):
        await client.batch(map(make_original_put, numbers))
    before = (await client.history.versions(make_original_put(keys - 1).key)).versions[0].time
    assert before is not None
    await asyncio.sleep(0.01)
    assert (await client.delete_prefix(PREFIX)).deleted == keys
    for numbers in batches(writes):
        await client.batch(Put(BUSY_KEY, str(number)) for number in numbers)
    return before.isoformat()


async def run(options: argparse.Namespace) -> int:
    violations = []
    async with running_cluster(options.directory, options=OPTIONS) as cluster:
        async with AsyncClient([node.url for node in cluster.nodes], timeout=DEADLINE_S) as client:
            before = await simulate_accidental_delete(client, options.keys, options.writes)
        echo(f"Deleted {options.keys:,} keys, and wrote {options.writes:,} times to another")
        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            node.start()
        lost, contact = cluster.others(await cluster.leader(deadline_s=DEADLINE_S))
        lost.kill()
        shutil.rmtree(lost.data_dir)
        node = await replace_node(cluster, lost, contact)
        started = time.perf_counter()
        echo(f"All nodes were killed and restarted, and {node.name} has replaced {lost.name}")
        command = ("rollback", "--prefix", PREFIX, "--to", before, "--yes", "--timeout", "30m")
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "raftkv", *command, "--endpoints", node.url
        )
        if await process.wait():
            violations.append(f"the rollback exited with {process.returncode}")
        echo(f"The rollback took {time.perf_counter() - started:.1f} s")
        async with AsyncClient(node.url, timeout=DEADLINE_S, learn=False) as client:
            restored = [Put(item.key, item.value, item.content_type) async for item in client.scan(PREFIX)]
            busy = await client.get(BUSY_KEY)
        if restored != list(map(make_original_put, range(options.keys))):
            violations.append(
                f"the {len(restored):,} keys differ from the {options.keys:,} that were deleted"
            )
        if busy is None or busy.text != str(options.writes - 1):
            violations.append("the other key has lost its last value")
        cluster.keep_data = bool(violations)
    return report_verdict("undo", violations, [cluster.directory] if violations else [])


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e undo", "Roll back a deletion after many writes, a restart and a replacement.")
    parser.add_argument("--keys", type=int, default=100_000, help="number of keys that are deleted")
    parser.add_argument("--writes", type=int, default=1_000_000, help="number of writes to another key")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
