"""Floods, crashes and large deletions neither overfill the archive nor cost a quiet key its history."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from raftkv.archive import hot_keys
from raftkv.archive.records import LossCause
from raftkv.errors import Overloaded, RevisionCompacted, TimedOut
from raftkv.state_machine.commands.commands import BatchCommand, EtcdEnvelope, GrantLease, KeepAlive
from raftkv.state_machine.commands.etcd import EtcdDelete, EtcdPut, EtcdTxn
from raftkv.state_machine.commands.operations import Delete, DeleteRange, Get, Put, Txn
from tests.support.api.node import FakeService
from tests.support.archive.archived_machine import DAY_MS, NEVER, ArchivedMachine, start_backfill
from tests.support.virtual_time import advance, deadline_after

MIB = 1 << 20
NodeFactory = Callable[..., ArchivedMachine]


@pytest.fixture
def make_node(tmp_path: Path) -> Iterator[NodeFactory]:
    """A factory for nodes on which the key ``quiet`` had the value "good" at revision 1."""
    nodes: list[ArchivedMachine] = []

    def make(max_bytes: int = 1 << 30) -> ArchivedMachine:
        nodes.append(node := ArchivedMachine(tmp_path / str(len(nodes)), max_bytes=max_bytes))
        node.run(Put(b"quiet", b"good"), Put(b"quiet", b"bad"))
        return node

    yield make
    for node in nodes:
        node.file.close()


async def has_quiet_history(node: ArchivedMachine) -> bool:
    node.trim()
    try:
        return await node.values(1, b"quiet", b"quiet\0") == {b"quiet": b"good"}
    except RevisionCompacted, TimedOut:
        return False


def replay(node: ArchivedMachine, into: ArchivedMachine) -> None:
    for time_ms, data in node.log:
        into.machine.apply(time_ms, data)
    into.wall_ms, into.time_ms, into.seq = node.wall_ms, node.time_ms, node.seq


def record_sizes(node: ArchivedMachine, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that gets the file's size after each transaction."""
    sizes = []
    update_size = node.file._update_size
    monkeypatch.setattr(
        node.file, "_update_size", lambda: sizes.append(update_size() or node.file.size_bytes)
    )
    return sizes


# -- the buffer ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_erased_meanwhile", [False, True])
async def test_replay_after_crash_does_not_buffer_what_the_file_has(
    make_node: NodeFactory, is_erased_meanwhile: bool
) -> None:
    node = make_node()
    node.run(*(Put(b"k%d" % number, b"") for number in range(40)))
    await node.archive.close()
    node.run(*(Put(b"unwritten%d" % number, b"") for number in range(20)))
    restarted = ArchivedMachine(node.file.path)
    await restarted.archive.open()
    restarted.file.max_pending_bytes = 10_000
    replay(node, restarted)
    if is_erased_meanwhile:
        restarted.file.erase()
    await restarted.archive.flush()
    assert restarted.archive.state.current_span.after_revision == (42 if is_erased_meanwhile else 0)
    assert await has_quiet_history(restarted) != is_erased_meanwhile
    restarted.file.close()


@pytest.mark.parametrize(
    ("key", "ttl_ms", "loss"),
    [(b"queues/{a}/%d", 0, None), (b"leased/%d", DAY_MS, None), (b"large/%d", 0, LossCause.WRITES_BLOCKED)],
)
async def test_full_buffer_drops_only_the_flood_and_backfills_it(
    make_node: NodeFactory, key: bytes, ttl_ms: int, loss: LossCause | None
) -> None:
    node, peer = make_node(), make_node()
    node.file.max_pending_bytes = 50_000
    for member in (node, peer):
        for number in range(20):
            put = Put(key % (number % 4), b"%d" % number * 5000, ttl_ms=ttl_ms)
            member.run(Txn([], [put, Put(b"tally/%d" % number, b"")], []))
        await member.archive.flush()
    assert await has_quiet_history(node)
    assert (node.file.loss and node.file.loss.cause) is loss
    with pytest.raises(RevisionCompacted):
        await node.values(7)

    task = start_backfill(node, peer)
    await advance(1000)
    task.cancel()
    query = "SELECT revision, position, key, old FROM changes ORDER BY 1, 2"
    assert node.file.fetch_all(query) == peer.file.fetch_all(query)
    assert await node.values(7) == await peer.values(7)
    assert node.file.loss is None


@pytest.mark.parametrize("key", [b"queues/{a}/job", b"large"])
async def test_crash_within_a_flush_does_not_hide_that_changes_were_dropped(
    make_node: NodeFactory, monkeypatch: pytest.MonkeyPatch, key: bytes
) -> None:
    node = make_node(2 * MIB)
    first = node.run(Put(key, b"first"))
    node.run(*[Put(b"other", bytes(100_000))] * 2)
    await node.archive.flush()
    node.file.max_pending_bytes = 2 * MIB
    node.run(Put(key, bytes(500_000)))
    node.run(*[Put(b"other", bytes(100_000))] * 6)
    node.run(*[Put(key, bytes(500_000))] * 4)
    node.run(Put(key, b"last"))
    write = node.file.write

    def write_one_part(*arguments) -> None:
        write(*arguments)
        raise asyncio.CancelledError

    monkeypatch.setattr(node.file, "write", write_one_part)
    with pytest.raises(asyncio.CancelledError):
        await node.archive.flush()
    node.file.close()

    restarted = ArchivedMachine(node.file.path)
    await restarted.archive.open()
    assert first + 3 < restarted.archive.state.current_span.until_revision < node.store.revision
    replay(node, restarted)
    assert await has_quiet_history(restarted)
    with pytest.raises(RevisionCompacted):
        await restarted.values(first, key, key + b"\0")
    restarted.file.close()


async def test_locks_and_lease_renewals_do_not_wait_for_the_archive(make_node: NodeFactory) -> None:
    node = make_node()
    await node.archive.flush()
    node.run(*[Put(b"k", bytes(MIB))] * 10)
    node.archive.local_write_bytes = node.archive.undelayed_write_bytes = 10 * MIB
    admission = FakeService().database.admission
    admission._archive = node.archive

    async def admit(command) -> None:
        await admission.admit(
            command, 0 if isinstance(command, KeepAlive | GrantLease) else 9, deadline_after(500), None, ""
        )

    entry = Put(b"\0lock", b"", lease=1)
    etcd_lock = EtcdEnvelope(EtcdTxn([], [EtcdPut(b"lock/1", b"", lease=1)], []))
    for command in (KeepAlive(1), GrantLease(0, 1000), entry, Txn([], [entry], [Get(entry.key)]), etcd_lock):
        await admit(command)
    for command in (
        Put(b"k", b"", lease=1),
        Txn([], [entry, Put(b"k", b"")], []),
        EtcdEnvelope(EtcdTxn([], [EtcdPut(b"k", b"")], [])),
    ):
        with pytest.raises(Overloaded, match="history"):
            await admit(command)


@pytest.mark.parametrize("is_batch", [False, True])
async def test_flood_waits_for_the_archive_but_smaller_writes_pass_it(
    make_node: NodeFactory, is_batch: bool
) -> None:
    node = make_node()
    admission = FakeService().database.admission
    admission._archive = node.archive

    async def count_admitted(size_bytes: int, attempts: int) -> int:
        count = 0
        with suppress(Overloaded):
            while count < attempts:
                if is_batch:
                    await admission.ensure_capacity(size_bytes, deadline_after(500), None)
                else:
                    await admission.admit(Put(b"k", bytes(size_bytes)), 0, deadline_after(500), None, "")
                count += 1
        return count

    for _ in range(2):  # each flush renews the reserve
        await node.archive.flush()
        assert await count_admitted(MIB, 10) == 10
        node.run(*[Put(b"k", bytes(MIB))] * 10)
        assert await count_admitted(10_000, 1) == 0
        assert 0 < await count_admitted(1000, 10_000) < 2000
        assert 100 < await count_admitted(10, 10_000) < 3000


# -- the size limit -----------------------------------------------------------------------------------------


def flood(node: ArchivedMachine, rounds: int, key_count: int = 10) -> None:
    """Write about 100 KB in each round."""
    puts = [Put(b"k%d" % number, bytes(100_000 // key_count)) for number in range(key_count)]
    node.run(*[BatchCommand(puts)] * rounds)


@pytest.mark.parametrize("is_disk_small", [False, True])
@pytest.mark.slow
async def test_flushes_keep_the_file_near_its_limit_without_background_eviction(
    make_node: NodeFactory, monkeypatch: pytest.MonkeyPatch, is_disk_small: bool
) -> None:
    node = make_node(1 << 30 if is_disk_small else 2 * MIB)
    disk_bytes = 12 * MIB if is_disk_small else NEVER
    sizes = record_sizes(node, monkeypatch)
    await node.archive.flush()
    for _ in range(2):
        node.archive.free_disk_bytes = disk_bytes - node.file.size_bytes
        flood(node, 90)
        await node.archive.flush()
    assert 2 * MIB < max(sizes) < (0.55 * disk_bytes if is_disk_small else 3 * MIB)
    assert not node.archive.is_blocked
    assert await has_quiet_history(node)


async def test_flush_after_the_limit_was_lowered_evicts_only_as_much_as_it_adds(
    make_node: NodeFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.archive.steps.STEP_BYTES", 200_000)
    node = make_node()
    flood(node, 60)
    await node.archive.flush()
    before = node.file.size_bytes
    node.archive.max_bytes = 2 * MIB
    flood(node, 5)
    await node.archive.flush()
    assert before - 400_000 < node.file.size_bytes <= before
    await node.archive.pruner.prune()
    assert node.file.size_bytes <= 2 * MIB
    assert await has_quiet_history(node)


async def test_all_hot_keys_are_trimmed_before_quiet_keys_even_if_they_are_chosen_in_parts(
    make_node: NodeFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hot_keys, "_MAX_HOT_KEYS", 2)
    node = make_node()
    flood(node, 20, key_count=20)
    await node.archive.flush()
    node.archive.max_bytes = 0.75 * node.file.size_bytes
    await node.archive.pruner.prune()
    assert node.file.size_bytes <= node.archive.max_bytes
    assert await has_quiet_history(node)


async def test_flood_of_large_values_spares_small_changes_although_no_key_is_hot(
    make_node: NodeFactory,
) -> None:
    node = make_node(2 * MIB)
    for _ in range(6):
        before = await load(node, b"documents/", 50)
        await node.archive.pruner.prune()
    assert node.file.size_bytes <= 2 * MIB
    assert await has_quiet_history(node)
    assert len(await node.values(before - 50, b"documents/", b"documents0")) == 50, "the newest changes stay"


@pytest.mark.parametrize("has_space_again", [False, True])
async def test_interrupted_eviction_prevents_the_backfill_only_while_space_is_short(
    make_node: NodeFactory, monkeypatch: pytest.MonkeyPatch, has_space_again: bool
) -> None:
    monkeypatch.setattr("raftkv.archive.steps.STEP_BYTES", 50_000)
    node, peer = make_node(), make_node()
    for member in (node, peer):
        flood(member, 20, key_count=1)
        await member.archive.flush()
    node.archive.max_bytes = MIB
    while node.file.loss is None:
        assert node.archive.evictor.step(MIB)
    if has_space_again:
        node.archive.max_bytes = 4 * MIB
    await node.archive.pruner.prune()
    assert node.file.loss is not None

    task = start_backfill(node, peer)
    await advance(1000)
    task.cancel()
    assert (node.file.loss is None) == has_space_again
    assert (node.file.backfill_count > 0) == has_space_again


# -- large deletions ----------------------------------------------------------------------------------------


async def load(node: ArchivedMachine, prefix: bytes, count: int) -> int:
    """Store ``count`` values of 20 KB, and return the revision."""
    revision = node.run(*(Put(prefix + b"%03d" % number, bytes(20_000)) for number in range(count)))
    await node.archive.flush()
    return revision


async def delete_large_prefix(node: ArchivedMachine, how: str) -> None:
    deletion = {
        "at once": DeleteRange(b"large/", b"large0"),
        "in pages": DeleteRange(b"large/", b"large0", limit=4),
        "with etcd": EtcdEnvelope(EtcdDelete(b"large/", b"large0")),
    }[how]
    while node.store.count(b"large/", b"large0"):
        node.run(deletion)
        await node.archive.flush()
        await node.archive.pruner.prune()


@pytest.mark.parametrize("how", ["at once", "in pages", "with etcd"])
async def test_deletion_that_is_larger_than_the_archive_evicts_only_its_own_values(
    make_node: NodeFactory, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    node = make_node(MIB)
    earlier = await load(node, b"other/", 25)
    node.run(*(Delete(b"other/%03d" % number) for number in range(25)))
    before = await load(node, b"large/", 99)
    sizes = record_sizes(node, monkeypatch)
    await delete_large_prefix(node, how)
    assert max(sizes) < 1.5 * MIB
    assert node.file.size_bytes <= MIB
    assert await has_quiet_history(node)
    assert len(await node.values(earlier, b"other/", b"other0")) == 25
    with pytest.raises(RevisionCompacted, match="large/"):
        await node.values(before, b"large/", b"large0")


@pytest.mark.parametrize("how", ["at once", "in pages"])
async def test_deletion_that_fits_can_be_undone_even_if_the_archive_is_full(
    make_node: NodeFactory, how: str
) -> None:
    node = make_node(MIB)
    await load(node, b"other/", 45)
    await load(node, b"other/", 45)
    before = await load(node, b"large/", 35)
    await delete_large_prefix(node, how)
    node.trim()
    assert node.file.size_bytes <= MIB
    assert len(await node.values(before, b"large/", b"large0")) == 35


@pytest.mark.parametrize(("page_count", "pause_ms"), [(1, 0), (2, 60_000)])
async def test_deletion_of_only_the_first_pages_of_a_large_range_can_be_undone(
    make_node: NodeFactory, page_count: int, pause_ms: int
) -> None:
    node = make_node()
    await load(node, b"other/", 50)
    await load(node, b"other/", 50)
    node.archive.max_bytes = MIB
    before = await load(node, b"large/", 99)
    node.run(*[DeleteRange(b"large/", b"large0", limit=4)] * page_count)
    node.time_ms += pause_ms
    node.trim()
    await node.archive.flush()
    await node.archive.pruner.prune()
    assert node.file.loss is not None, "the archive was full"
    assert len(await node.values(before, b"large/", b"large0")) == 99


@pytest.mark.parametrize("page_percent", [0, 8])
@pytest.mark.parametrize(
    ("key_bytes", "value_bytes", "count", "fits"),
    [
        (9, 2100, 320, False),
        (9, 2100, 200, True),
        (9, 980, 820, False),
        (9, 980, 600, True),
        (9, 6200, 140, False),
        (9, 6200, 100, True),
        (100, 10, 3600, False),
        (100, 10, 2400, True),
        (1500, 10, 470, False),
        (600, 10, 1390, False),
    ],
)
@pytest.mark.mostly_slow
async def test_size_of_a_deletion_includes_partly_filled_pages_and_the_index(
    make_node: NodeFactory, *, key_bytes: int, value_bytes: int, count: int, fits: bool, page_percent: int
) -> None:
    node = make_node(MIB)
    keys = [(b"large/%04d" % number).ljust(key_bytes) for number in range(count)]
    for chunk in (keys[start : start + 500] for start in range(0, count, 500)):
        node.run(BatchCommand([Put(key, bytes(value_bytes)) for key in chunk]))
    await node.archive.flush()
    await node.archive.pruner.prune()
    before = node.run(Put(b"quiet", b"recent"))
    node.run(Put(b"quiet", b"bad"))
    while node.store.count(b"large/", b"large0"):
        node.run(DeleteRange(b"large/", b"large0", limit=count * page_percent // 100))
        await node.archive.flush()
        await node.archive.pruner.prune()
    node.trim()
    assert node.file.size_bytes <= MIB
    assert await node.values(before, b"quiet", b"quiet\0") == {b"quiet": b"recent"}
    if fits:
        assert len(await node.values(before, b"large/", b"large0")) == count
