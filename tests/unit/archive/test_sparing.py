"""A full archive evicts its oldest changes, but spares small prefixes, and hot keys that are harmless."""

import base64
import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raftkv.archive import eviction
from raftkv.archive.range_gaps import prefix_range
from raftkv.archive.status import build_status
from raftkv.database.watching import CompactedError
from raftkv.errors import RevisionCompacted
from raftkv.state_machine.commands.commands import BatchCommand, ErasePrefix, PurgeKeyHistory
from raftkv.state_machine.commands.feature_levels import MIXED_RANGE_LEVEL
from raftkv.state_machine.commands.operations import Delete, DeleteRange, Put
from tests.support.archive.archived_machine import (
    DAY_MS,
    ArchivedMachine,
    evict_prefix,
    start_backfill,
)
from tests.support.state_machine.harness import copy_via_snapshot
from tests.support.virtual_time import advance

pytestmark = pytest.mark.slow

LIMIT_BYTES = 1 << 20
NodeFactory = Callable[..., ArchivedMachine]


@pytest.fixture
def make_node(tmp_path: Path) -> Iterator[NodeFactory]:
    nodes: list[ArchivedMachine] = []

    def make(max_bytes: int = LIMIT_BYTES, copy_of: ArchivedMachine | None = None) -> ArchivedMachine:
        machine = copy_of and copy_via_snapshot(copy_of.machine)
        nodes.append(ArchivedMachine(tmp_path / str(len(nodes)), machine, max_bytes))
        return nodes[-1]

    yield make
    for node in nodes:
        node.file.close()


def overwrite(node: ArchivedMachine, key: bytes = b"config/db", times: int = 15) -> int:
    """Overwrite a good value by mistake, and return its revision."""
    good = node.run(Put(key, b"good"))
    node.run(*[Put(key, b"bad")] * times)
    return good


async def settle(node: ArchivedMachine) -> None:
    node.trim()
    await node.archive.flush()
    await node.archive.pruner.prune()
    assert node.file.size_bytes <= node.archive.max_bytes


async def migrate(
    node: ArchivedMachine, rounds: int, name: Callable[[int], bytes] = lambda number: b"files/%d" % number
) -> int:
    """Create documents and rewrite each once. A round takes about 13 % of the limit.

    Returns the revision before the last round's rewrite.
    """
    for _ in range(rounds):
        keys = [name(node.store.revision + number) for number in range(100)]
        before = node.run(BatchCommand([Put(key, bytes(900)) for key in keys]))
        node.run(BatchCommand([Put(key, b"migrated") for key in keys]))
        await settle(node)
    return before


async def read(node: ArchivedMachine, key: bytes, revision: int) -> bytes | None:
    return (await node.values(revision, key, key + b"\0")).get(key)


@pytest.mark.parametrize(
    ("key", "name"),
    [
        (b"config/db", lambda number: b"files/%d" % number),
        (b"config:db", lambda number: b"files:%d/body" % number),
        (b"/config/db", lambda number: b"/files/%d" % number),
        (b"files", lambda number: b"files/%d" % number),
        (b"config/db", lambda number: b"tenant%d/%d" % (number % 40, number)),
        (b"config/db", lambda number: b"x" * 150 + b"/%d" % number),
    ],
)
async def test_small_prefix_keeps_its_history_while_large_ones_lose_their_oldest(
    make_node: NodeFactory, key: bytes, name: Callable[[int], bytes]
) -> None:
    node = make_node()
    good = overwrite(node, key)
    first_key = name(node.store.revision)
    first = await migrate(node, 1, name)
    await migrate(node, 14, name)
    last_key = name(node.store.revision)
    last = await migrate(node, 1, name)
    assert await read(node, key, good) == b"good"
    assert await read(node, last_key, last) == bytes(900)
    with pytest.raises(RevisionCompacted, match="evicted"):
        await read(node, first_key, first)
    with pytest.raises(CompactedError):
        await node.collect_watch_changes(first)


async def test_reported_reach_does_not_count_what_was_spared(make_node: NodeFactory) -> None:
    sparing, plain = make_node(), make_node()
    overwrite(sparing)
    overwrite(plain, b"files/db")
    for node in (sparing, plain):
        await migrate(node, 16)
        task = start_backfill(node)
        await advance(1000)
        task.cancel()
        status = build_status(node.archive)
        assert 10_000 < status["reach_ms"] < 25_000
        assert status["since"] is not None
        assert status["cut_short_ms"] is not None
        assert await node.values(status["after_revision"])
        with pytest.raises(RevisionCompacted):
            await node.values(status["after_revision"] - 1)
    assert sparing.file.state.current_span.after_revision == 0
    assert plain.file.state.current_span.after_revision > 0
    assert not plain.file.state.range_gaps


async def test_new_member_gets_the_spared_history_and_reports_the_rest_as_lost(
    make_node: NodeFactory,
) -> None:
    donor = make_node()
    good = overwrite(donor)
    await migrate(donor, 12)
    late = make_node(8 * LIMIT_BYTES, copy_of=donor)
    late.wall_ms, late.time_ms = donor.wall_ms, donor.time_ms
    await late.archive.flush()
    task = start_backfill(late, donor)
    await advance(1000)
    task.cancel()
    assert await read(late, b"config/db", good) == b"good"
    status = build_status(late.archive)
    assert status["lost"] is not None
    assert status["reach_ms"] == build_status(donor.archive)["reach_ms"]


async def test_small_prefixes_that_together_are_large_lose_their_oldest_changes(
    make_node: NodeFactory,
) -> None:
    """They don't displace a recent deletion, either."""
    node = make_node()
    good = overwrite(node)
    await migrate(node, 7, lambda number: b"%d" % number)
    keys = [b"large/%d" % number for number in range(30)]
    before = node.run(*(Put(key, bytes(20_000)) for key in keys))
    node.run(*map(Delete, keys))
    await settle(node)
    assert len(await node.values(before, *prefix_range(b"large/"))) == 30
    with pytest.raises(RevisionCompacted):
        await read(node, b"config/db", good)


async def test_number_of_range_gaps_is_bounded(
    make_node: NodeFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(eviction, "_MAX_RANGE_GAPS", 5)
    node = make_node()
    for _ in range(24):
        overwrite(node, times=1)
        day = node.store.revision
        await migrate(node, 1, lambda number, day=day: b"day%d/%d" % (day, number))
        assert len(node.file.state.range_gaps) <= 7


@pytest.mark.parametrize("pattern", [b"tenant%d/", b"shop/users/%d/"])
async def test_thousand_erasures_do_not_end_the_sparing(make_node: NodeFactory, pattern: bytes) -> None:
    node = make_node(2 * LIMIT_BYTES)
    settings = {key: overwrite(node, key) for key in (b"config/db", b"shop/config/db")}
    for number in range(1000):
        node.run(
            Put(pattern % number + b"name", b"value"),
            ErasePrefix((pattern % number).decode(), may_finish=True),
        )
    await settle(node)
    assert node.file.fetch_value("SELECT count(*) FROM gaps") == 1000
    await migrate(node, 22, lambda number: b"shop/orders/%d" % number)
    assert node.file.loss is not None
    for key, good in settings.items():
        assert await read(node, key, good) == b"good"


async def _evict_with_index_in_file(node: ArchivedMachine, prefix: bytes) -> None:
    overwrite(node)
    await migrate(node, 6, lambda number: prefix + b"%d" % number)
    await node.merge_index()
    node.archive.max_bytes = node.file.size_bytes - 1
    await node.archive.pruner.prune()
    assert node.file.index.has_mixed_range == (node.machine.feature_level >= MIXED_RANGE_LEVEL)


@pytest.mark.parametrize("may_be_downgraded", [False, True])
async def test_index_state_is_one_that_the_previous_release_reads_during_an_upgrade_or_after_a_merge(
    make_node: NodeFactory, may_be_downgraded: bool
) -> None:
    node = make_node()
    node.machine.feature_level = MIXED_RANGE_LEVEL - may_be_downgraded
    await _evict_with_index_in_file(node, b"files/")
    if not may_be_downgraded:
        await node.archive.merge_index()
    assert node.file.loss is not None
    assert len(json.loads(node.file.fetch_value("SELECT json FROM key_index_state"))) == 4
    assert node.file.fetch_value("SELECT (SELECT count(*) FROM keys) = (SELECT count(*) FROM changes)")


async def test_erasure_leaves_no_name_of_an_evicted_directory(make_node: NodeFactory) -> None:
    node = make_node()
    await _evict_with_index_in_file(node, b"acme/secret/")
    node.run(DeleteRange(*prefix_range(b"acme/")), ErasePrefix("acme/", may_finish=True))
    await settle(node)
    stored = node.file.path.read_bytes()
    assert b"secret" not in stored
    assert base64.b64encode(b"acme/secr") not in stored


async def test_prefix_that_is_small_by_count_but_large_by_size_is_not_spared(make_node: NodeFactory) -> None:
    node = make_node()
    good = overwrite(node)
    blob = node.run(Put(b"blob", bytes(300_000)), Put(b"blob2", b"kept"))
    node.run(Delete(b"blob"), Delete(b"blob2"))
    await migrate(node, 8)
    assert await read(node, b"config/db", good) == b"good"
    assert await read(node, b"blob2", blob) == b"kept"
    with pytest.raises(RevisionCompacted):
        await read(node, b"blob", blob)


@pytest.mark.parametrize("is_flood", [False, True])
async def test_hot_key_loses_versions_before_older_changes_only_if_it_takes_much_space(
    make_node: NodeFactory, is_flood: bool
) -> None:
    node = make_node()
    oldest = overwrite(node, b"files/oldest", times=1)
    await migrate(node, 5)
    good = overwrite(node, b"files/index")
    if is_flood:
        node.run(*[Put(b"files/index", bytes(5000))] * 120)
        await settle(node)
    else:
        await migrate(node, 4)
    kept, evicted = (b"files/oldest", oldest), (b"files/index", good)
    if not is_flood:
        kept, evicted = evicted, kept
    assert await read(node, *kept) == b"good"
    with pytest.raises(RevisionCompacted):
        await read(node, *evicted)


async def test_hot_key_of_a_small_prefix_is_spared_while_other_hot_keys_fill_the_archive(
    make_node: NodeFactory,
) -> None:
    node = make_node()
    good = overwrite(node, times=30)
    for _ in range(30):
        node.run(BatchCommand([Put(b"files/%d" % number, bytes(900)) for number in range(60)]))
        await settle(node)
    assert node.file.loss is not None
    assert await read(node, b"config/db", good) == b"good"


async def test_busy_range_does_not_cost_the_prefix_around_it_its_recent_history(
    make_node: NodeFactory,
) -> None:
    node = make_node()
    overwrite(node)
    await migrate(node, 10)
    good = overwrite(node, b"files/index", times=1)
    overwrite(node, b"files/busy/1")
    await settle(node)
    node.file.restart_eviction()
    while evict_prefix(node.file, b"files/busy/"):
        pass
    assert await read(node, b"files/index", good) == b"good"
    with pytest.raises(RevisionCompacted):
        await read(node, b"files/busy/1", good + 2)


async def test_evicted_prefix_is_fetched_again_except_for_what_the_peer_lacks(make_node: NodeFactory) -> None:
    node, peer = make_node(), make_node(1 << 30)
    for member in (node, peer):
        overwrite(member)
        good = overwrite(member, b"files/index", times=1)
        member.run(Put(b"files/secret", b"hunter2"), Put(b"files/secret", b"new"))
        member.run(Put(b"files/session", b"1", ttl_ms=DAY_MS), Delete(b"files/session"))
        overwrite(member, b"files/busy/1", times=1)
        await migrate(member, 10)
        member.run(PurgeKeyHistory(b"files/secret"))
        await settle(member)
    evict_prefix(peer.file, b"files/busy/")
    with pytest.raises(RevisionCompacted):
        await read(node, b"files/index", good)

    node.archive.max_bytes = 1 << 30
    tasks = [start_backfill(node, peer), start_backfill(peer, node)]
    await advance(2000)
    counts = node.file.backfill_count, peer.file.backfill_count
    await advance(2000)
    for task in tasks:
        task.cancel()
    assert (node.file.backfill_count, peer.file.backfill_count) == counts, "the backfill has ended"
    query = "SELECT revision, position, key, old FROM changes ORDER BY 1, 2"
    assert node.file.fetch_all(query) == peer.file.fetch_all(query)
    assert await read(node, b"files/index", good) == b"good"
    for key, revision in (
        (b"files/secret", good + 2),
        (b"files/session", good + 4),
        (b"files/busy/1", good + 6),
    ):
        with pytest.raises(RevisionCompacted):
            await read(node, key, revision)
    status = build_status(node.archive)
    assert (status["after_revision"], status["cut_short_ms"], status["lost"]) == (0, None, None)
