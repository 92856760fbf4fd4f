"""Record the log of a node whose sweep of expired keys is behind: ``expiry_log.py FILE``.

The file also has what each entry did, by the state machine of the build that runs this program. So run it
with a release's Python. It imports nothing from ``tools``.
"""

import asyncio
import gzip
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from random import Random
from time import monotonic
from zlib import crc32

import msgspec

from raftkv import AsyncClient, Delete, GetRange, Increment, Put, RaftkvError, Touch, Txn
from raftkv.consensus.types import Entry, EntryKind
from raftkv.replica.excerpt import LogExcerpt
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.testing import LocalCluster

KEY_COUNT = 6_000
LOADING_S = 5.0


class Effect(msgspec.Struct, frozen=True, array_like=True):
    """What an entry has cost and returned, and the state after it."""

    cost: int
    results_checksum: int
    revision: int
    checksum: int
    lease_count: int


class Recording(msgspec.Struct, frozen=True):
    entries: tuple[Entry, ...]
    effects: list[Effect]

    @staticmethod
    def load(path: Path) -> Recording:
        return msgspec.msgpack.decode(gzip.decompress(path.read_bytes()), type=Recording)


def replay(machine: KvMachine, entries: Iterable[Entry]) -> Iterator[Effect]:
    for entry in entries:
        if entry.kind is EntryKind.BATCH:
            applied = machine.apply(entry.time_ms, entry.data)
            assert applied is not None
            results_checksum = crc32(msgspec.msgpack.encode(applied.results))
            yield Effect(
                applied.total_cost_steps,
                results_checksum,
                machine.store.revision,
                machine.checksum,
                len(machine.leases),
            )


def _make_key(number: int) -> str:
    return f"s/{number:04}"


async def _load_keys(client: AsyncClient, rng: Random, end_s: float) -> None:
    """Write keys whose TTLs end together. Some share a TTL, or have done so, and some have a lease."""
    numbers = rng.sample(range(KEY_COUNT), KEY_COUNT)
    for start in range(0, KEY_COUNT, 400):
        ttl_s = round(end_s - monotonic(), 3)
        puts = [Put(_make_key(number), "", ttl=ttl_s) for number in numbers[start : start + 400]]
        await client.commit(Txn(then=tuple(puts)))
    items = await client.get_many(map(_make_key, numbers[::100]))
    await client.batch(Put(f"{key}/shared", "", lease=item.lease) for key, item in items.items())
    await client.batch(map(Delete, list(items)[::2]))
    lease = await client.grant(round(end_s - monotonic(), 3))
    await client.batch(Put(f"{_make_key(number)}/leased", "", lease=lease.lease) for number in numbers[:5])


async def _meet_overdue_keys(client: AsyncClient, rng: Random, until_s: float) -> None:
    while monotonic() < until_s:
        key = _make_key(rng.randrange(KEY_COUNT))
        with suppress(RaftkvError):
            await client.page(start=key, end=key[:-2] + "z", keys_only=True)
            read = GetRange(start=_make_key(rng.randrange(KEY_COUNT)), limit=20, keys_only=True)
            await client.commit(Txn(then=(read, Increment("count"))))
            await client.batch([Touch(key, ttl=0.2), Put(_make_key(rng.randrange(KEY_COUNT)), "new")])


async def _record(urls: str) -> Recording:
    rng = Random(0)
    async with AsyncClient(urls, timeout=60) as client:
        end_s = monotonic() + LOADING_S
        await _load_keys(client, rng, end_s)
        await asyncio.sleep(end_s - 0.05 - monotonic())
        await asyncio.gather(*(_meet_overdue_keys(client, rng, end_s + 1) for _ in range(8)))
        await asyncio.sleep(2)
        entries = LogExcerpt.decode((await client.snapshots.read_log(0)).data).entries
        status: Mapping[str, object] = await client.status()
    effects = list(replay(KvMachine(), entries))
    assert effects[-1].checksum == status["checksum"], "the replay differs from the node"
    return Recording(entries, effects)


if __name__ == "__main__":
    with LocalCluster(1) as cluster:
        recording = asyncio.run(_record(cluster.endpoints))
    Path(sys.argv[1]).write_bytes(gzip.compress(msgspec.msgpack.encode(recording)))
