"""Tests that a node's readers share the work on overdue keys, and that what they share is never outdated."""

import asyncio
from collections import Counter
from collections.abc import Iterable
from math import inf
from random import Random
from typing import Any

import pytest

from raftkv.errors import NoQuorum, Outcome, TimedOut
from raftkv.state_machine.commands.base import KeySpan
from raftkv.state_machine.commands.commands import BatchCommand, Command, Tick, decode, encode
from raftkv.state_machine.commands.operations import Delete, Put, Touch, Txn
from raftkv.state_machine.store.lease import NO_SHARD
from raftkv.state_machine.store.ordered import MAX_BUCKET_KEYS
from raftkv.state_machine.store.row import unpack_lease_id
from raftkv.state_machine.store.store import Store, prefix_end
from tests.support.api.node import FakeService

SWEPT_KEYS_PER_ENTRY = 250
HOUR_MS = 3_600_000


class SweepingNode(FakeService):
    """A node whose proposals take a second. Only they advance the sweep, which begins with ``backlog/``."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.batches: list[list[int]] = []
        self.in_flight_count = 0

    async def propose(self, command: bytes, deadline: float = inf) -> Any:
        assert not self.in_flight_count
        self.batches.append(list(decode(command).leases))
        self.in_flight_count += 1
        await asyncio.sleep(1)
        self.in_flight_count -= 1
        return await super().propose(command, deadline)

    async def write(self, *commands: Command) -> None:
        await super().propose(encode(BatchCommand(commands)))

    async def put(self, prefix: bytes, count: int, ttl_ms: int = 0) -> None:
        await self.write(*(Put(b"%s%05d" % (prefix, number), b"", ttl_ms=ttl_ms) for number in range(count)))

    async def fall_behind(self, entry_count: int) -> None:
        """End all TTLs of up to a second. The sweep gets to them after ``entry_count`` entries."""
        await self.put(b"backlog/", SWEPT_KEYS_PER_ENTRY * (entry_count + 1), ttl_ms=100)
        await self.advance(1_000)

    async def advance(self, duration_ms: int) -> None:
        self.time_ms += duration_ms
        await self.write(Tick())

    def list_overdue(self, prefix: bytes) -> list[bytes]:
        rows = self.machine.store.iter_rows(prefix, prefix_end(prefix))
        return [key for key, row in rows if self.machine.is_overdue(unpack_lease_id(row))]

    async def clear(self, prefix: bytes, deadline: float = inf) -> None:
        await self.database.expire_overdue_keys([KeySpan(prefix, prefix_end(prefix))], deadline)

    async def clear_and_check(self, prefix: bytes) -> None:
        await self.clear(prefix)
        assert not self.list_overdue(prefix)
        assert self.machine.may_have_overdue_keys


@pytest.fixture
async def node() -> SweepingNode:
    return SweepingNode()


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts the rows that are read from ranges."""
    counts = Counter[str]()
    iter_rows = Store.iter_rows

    def count_rows(*arguments: Any) -> Iterable[tuple[bytes, bytes]]:
        rows = list(iter_rows(*arguments))
        counts["rows"] += len(rows)
        return iter(rows)

    monkeypatch.setattr(Store, "iter_rows", count_rows)
    return counts


@pytest.mark.slow
async def test_many_readers_share_one_search_and_small_batches(
    node: SweepingNode, work: Counter[str]
) -> None:
    await node.put(b"sessions/", 1_500, ttl_ms=500)
    await node.fall_behind(18)
    await asyncio.gather(*(node.clear(b"sessions/") for _ in range(50)))
    assert work["rows"] <= 1_500
    assert not node.list_overdue(b"sessions/")
    lease_ids = [lease_id for batch in node.batches for lease_id in batch]
    assert len(lease_ids) == len(set(lease_ids)) == 1_500
    assert max(map(len, node.batches)) == SWEPT_KEYS_PER_ENTRY // 2


@pytest.mark.slow
async def test_few_keys_do_not_wait_for_the_large_ranges_of_others(node: SweepingNode) -> None:
    prefixes = [b"large/%d/" % number for number in range(8)]
    for prefix in prefixes:
        await node.put(prefix, 300, ttl_ms=500)
    await node.put(b"small/", 5, ttl_ms=500)
    await node.fall_behind(2)
    large = asyncio.gather(*map(node.clear, prefixes))
    await node.clear_and_check(b"small/")
    assert len(node.batches) <= 2
    assert all(map(node.list_overdue, prefixes))
    await large
    assert not node.list_overdue(b"large/")


async def test_reads_of_different_keys_share_a_batch(node: SweepingNode) -> None:
    await node.put(b"codes/", 100, ttl_ms=500)
    await node.fall_behind(2)
    await asyncio.gather(*map(node.clear_and_check, node.list_overdue(b"codes/")))
    assert list(map(len, node.batches)) == [100]


async def test_first_search_of_permanent_keys_reads_only_the_edges(
    node: SweepingNode, work: Counter[str]
) -> None:
    # The permanent keys grow out of a bucket that has TTLs on both sides of them.
    await node.put(b"a/", 1, ttl_ms=500)
    await node.put(b"z/", 1, ttl_ms=500)
    await node.put(b"products/", 10_000)
    await node.fall_behind(2)
    await node.clear(b"products/")
    assert work["rows"] <= 2 * MAX_BUCKET_KEYS
    assert not node.batches


@pytest.mark.slow
async def test_running_ttls_are_searched_again_only_where_one_was_added(
    node: SweepingNode, work: Counter[str]
) -> None:
    await node.put(b"carts/", 3_000, ttl_ms=HOUR_MS)
    await node.fall_behind(4)
    await asyncio.gather(*(node.clear(b"carts/") for _ in range(10)))
    assert work.pop("rows") == 3_000
    await node.write(Touch(b"carts/00007"), Put(b"carts/01500", b"", ttl_ms=HOUR_MS))
    await node.advance(1_000)
    await node.clear(b"carts/")
    assert 0 < work["rows"] <= MAX_BUCKET_KEYS
    assert not node.batches


@pytest.mark.mostly_slow
@pytest.mark.parametrize("event", ["time", "put", "large txn", "touch", "outage", "resume", "snapshot"])
async def test_key_that_ends_after_a_search_is_found_by_the_next(node: SweepingNode, event: str) -> None:
    leases = node.machine.leases
    await node.put(b"carts/", 5, ttl_ms=10_000)
    await node.fall_behind(8)
    if event == "resume":
        leases.pause_shard(NO_SHARD, node.time_ms)
    await node.clear_and_check(b"carts/")
    short_put = Put(b"carts/00003", b"", ttl_ms=100)
    match event:
        case "time":
            node.time_ms += 10_000
        case "put":
            await node.write(short_put)
        case "large txn":
            node.machine.store.rows_per_slice = 2
            await node.write(Txn([], [short_put, Put(b"x", b""), Put(b"y", b"")], []))
        case "touch":
            await node.write(Touch(short_put.key, ttl_ms=100))
        case "outage":
            leases.shorten_key_ttls(10_000)
        case "resume":
            leases.resume_shard(NO_SHARD, node.time_ms)
            node.time_ms += 10_000
        case "snapshot":
            await node.write(short_put)
            restorer = node.machine.create_restorer()
            for chunk in node.machine.export():
                restorer.feed(chunk)
            restorer.finish()
    await node.advance(100)
    assert node.list_overdue(b"carts/")
    await node.clear_and_check(b"carts/")


async def test_reader_that_gives_up_does_not_fail_the_others(node: SweepingNode) -> None:
    await node.put(b"codes/", 300, ttl_ms=500)
    await node.fall_behind(4)
    impatient = asyncio.create_task(node.clear(b"codes/", asyncio.get_running_loop().time() + 0.5))
    cancelled = asyncio.create_task(node.clear(b"codes/"))
    patient = asyncio.create_task(node.clear_and_check(b"codes/"))
    with pytest.raises(TimedOut):
        await impatient
    cancelled.cancel()
    await patient


async def test_keys_of_a_failed_batch_are_deleted_by_the_next_reader(node: SweepingNode) -> None:
    await node.put(b"codes/", 10, ttl_ms=500)
    await node.fall_behind(2)
    node.propose_error = NoQuorum("the write may be applied", outcome=Outcome.UNKNOWN)
    errors = await asyncio.gather(node.clear(b"codes/"), node.clear(b"codes/"), return_exceptions=True)
    assert [(type(error), error.outcome) for error in errors] == [(NoQuorum, Outcome.NOT_APPLIED)] * 2
    node.propose_error = None
    await node.clear_and_check(b"codes/")


async def test_suspended_sweep_ends_the_wait_but_keeps_the_keys_overdue(node: SweepingNode) -> None:
    await node.put(b"codes/", 10, ttl_ms=500)
    await node.fall_behind(2)
    reader = asyncio.create_task(node.clear(b"codes/"))
    await asyncio.sleep(0.5)
    node.machine.leases.is_key_sweep_suspended = True
    await reader
    node.machine.leases.is_key_sweep_suspended = False
    assert node.list_overdue(b"codes/")
    await node.clear_and_check(b"codes/")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_no_reader_leaves_a_key_that_was_overdue_when_it_began(node: SweepingNode, seed: int) -> None:
    random = Random(seed)
    found_counts = []

    def draw_write() -> Command:
        key = b"%04d" % random.randrange(4_000)
        ttl_ms = random.choice((100, 500, 2_000, HOUR_MS))
        return random.choice((Put(key, b"", ttl_ms=ttl_ms), Touch(key, ttl_ms), Put(key, b""), Delete(key)))

    async def read(prefix: bytes) -> None:
        await asyncio.sleep(random.uniform(0, 2))
        store = node.machine.store
        lease_ids = [store.get(key).lease for key in node.list_overdue(prefix)]
        await node.clear(prefix)
        assert not any(map(store.count_leased_keys, lease_ids))
        found_counts.append(len(lease_ids))

    await node.write(*(draw_write() for _ in range(6_000)))
    await node.fall_behind(80)
    async with asyncio.TaskGroup() as readers:
        for _ in range(30):
            for length in range(5):
                readers.create_task(read((b"%04d" % random.randrange(4_000))[:length] or b"1"))
            await node.write(*(draw_write() for _ in range(random.choice((1, 5, 300)))))
            await node.advance(random.randrange(300))
            await asyncio.sleep(random.uniform(0, 2))
    assert sum(map(bool, found_counts)) > 20
