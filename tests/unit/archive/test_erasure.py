"""Tests for the removal of an erased prefix from the archive."""

import asyncio
from itertools import product
from pathlib import Path
from random import Random

import pytest

from raftkv.archive import erasure, eviction, steps
from raftkv.archive.range_gaps import LAST_KEY, prefix_range
from raftkv.archive.records import RangeGap
from raftkv.errors import RevisionCompacted, TimedOut
from raftkv.protocol.tenants import list_key_prefixes
from raftkv.state_machine.commands.commands import BatchCommand, ErasePrefix, encode
from raftkv.state_machine.commands.operations import Delete, Put
from raftkv.state_machine.store.row import FIRST_CLIENT_KEY
from tests.support.archive.archived_machine import (
    NEVER,
    ArchivedMachine,
    evict_hot_keys,
    evict_prefix,
    start_backfill,
)
from tests.support.state_machine.harness import copy_via_snapshot

SECRET = b"lovelace"


@pytest.fixture
def node(tmp_path: Path) -> ArchivedMachine:
    return ArchivedMachine(tmp_path / "archive")


@pytest.fixture
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "STEP_ROWS", 10)


def erase(node: ArchivedMachine, prefix: str = "acme/") -> int:
    node.wall_ms += 1000
    while node.execute(encode(ErasePrefix(prefix, may_finish=True))).more:
        pass
    return node.store.revision


def write_both_tenants(node: ArchivedMachine) -> int:
    """Return the revision at which ``acme2/k`` was "old"."""
    revision = node.run(Put(b"acme2/k", b"old"))
    for number in range(6):
        node.run(Put(b"acme/%b/%d" % (SECRET, number), SECRET), Put(b"queues/{acme/%b}/j" % SECRET, SECRET))
    node.run(Put(b"acme2/k", b"new"))
    return revision


def has_secret(node: ArchivedMachine) -> bool:
    return any(SECRET in path.read_bytes() for path in node.file.path.parent.glob(f"{node.file.path.name}*"))


async def check_only_acme_is_gone(node: ArchivedMachine, old_revision: int) -> None:
    assert not has_secret(node)
    assert await node.values(old_revision, *prefix_range(b"acme2/")) == {b"acme2/k": b"old"}
    assert await node.values(old_revision, *prefix_range(b"queues/{acme2/")) == {}
    for prefix in (b"acme", b"acme/", b"acme/x", b"queues/", b"queues/{acme/x}/"):
        with pytest.raises(RevisionCompacted):
            await node.values(old_revision, *prefix_range(prefix))
        with pytest.raises(RevisionCompacted):
            await node.archive.reader.read_changes(*prefix_range(prefix), old_revision)
    deletions = await node.archive.reader.read_deletions(FIRST_CLIENT_KEY, None, 100, NEVER)
    assert not deletions.records


@pytest.mark.parametrize("is_index_merged", [False, True])
async def test_erasure_removes_names_and_values_and_leaves_a_gap(
    node: ArchivedMachine, *, is_index_merged: bool
) -> None:
    old_revision = write_both_tenants(node)
    await (node.merge_index() if is_index_merged else node.archive.flush())
    assert has_secret(node)
    erase(node)
    await node.archive.flush()
    await check_only_acme_is_gone(node, old_revision)
    assert node.file.loss is None


async def test_erasure_removes_the_names_that_eviction_has_left(node: ArchivedMachine) -> None:
    node.run(Put(b"acme/%b/stale" % SECRET, b"v"))
    await node.merge_index()
    assert eviction.evict_oldest_changes(node.file, NEVER)
    node.run(*[Put(b"acme/%b/hot" % SECRET, b"v")] * 5, Put(b"acme/%b/leased" % SECRET, b"v", ttl_ms=1000))
    await node.archive.flush()
    assert evict_prefix(node.file, b"busy/")
    assert evict_hot_keys(node.file, retained_count=1)
    across = RangeGap(b"acme/" + SECRET, b"b", node.store.revision, node.wall_ms, is_leased_only=True)
    node.file.state = node.file.state.with_added_range_gaps([across._replace(start=b"acme/%b/z" % SECRET)])
    erase(node)
    await node.archive.flush()
    assert not has_secret(node)
    assert [(gap.start, gap.end) for gap in node.file.state.range_gaps] == [(b"acme/", b"b")]


async def test_times_before_and_after_an_erasure_have_their_own_revisions(node: ArchivedMachine) -> None:
    old_revision = node.run(Put(b"acme2/k", b"old"))
    old_ms = node.wall_ms
    write_both_tenants(node)
    erased_revision = erase(node)
    assert await node.archive.reader.revision_at(old_ms, NEVER) == old_revision
    assert await node.archive.reader.revision_at(node.wall_ms, NEVER) == erased_revision
    node.run(Put(b"acme/k", b"of the successor"))
    node.trim()
    assert await node.values(erased_revision) == {b"acme2/k": b"new"}


@pytest.mark.usefixtures("_small_steps")
@pytest.mark.parametrize("restarts", [False, True])
async def test_pending_erasure_serves_only_other_keys_and_then_ends(
    node: ArchivedMachine, *, restarts: bool
) -> None:
    old_revision = write_both_tenants(node)
    erase(node)
    await node.archive.flush()
    if restarts:
        await node.archive.close()
        stopped, node = node, ArchivedMachine(node.file.path, copy_via_snapshot(node.machine))
        node.seq, node.time_ms, node.wall_ms = stopped.seq, stopped.time_ms, stopped.wall_ms
    reader = node.archive.reader
    assert await node.values(old_revision, *prefix_range(b"acme2/")) == {b"acme2/k": b"old"}
    assert has_secret(node)
    for read in (
        lambda: reader.read_key_history(b"acme/%b/5" % SECRET, 1000, 10, NEVER),
        lambda: reader.read_deletions(b"a", None, 100, NEVER),
        lambda: reader.read_range_at(b"a", None, old_revision, 100),
        lambda: node.archive.backfill.read_backfill_page(0, old_revision, 0),
    ):
        with pytest.raises(TimedOut, match="still erasing"):
            await read()
    node.run(Put(b"acme/k", b"1"), Put(b"acme/k", b"2"))
    await node.archive.flush()
    await node.archive.pruner.prune()
    await check_only_acme_is_gone(node, old_revision)
    assert len((await reader.read_key_history(b"acme/k", 1000, 10, NEVER))[0]) == 2


async def test_new_member_fetches_the_gap_of_an_erasure(node: ArchivedMachine, tmp_path: Path) -> None:
    old_revision = write_both_tenants(node)
    erase(node)
    new = ArchivedMachine(tmp_path / "new", copy_via_snapshot(node.machine))
    await new.archive.flush()
    backfill = start_backfill(new, node)
    await asyncio.sleep(1)
    backfill.cancel()
    await check_only_acme_is_gone(new, old_revision)


async def test_gap_of_an_erasure_expires_with_the_history(node: ArchivedMachine) -> None:
    erase(node)
    await node.archive.flush()
    assert eviction.delete_expired_changes(node.file, NEVER)
    assert not erasure.find_erased_ranges(node.file, FIRST_CLIENT_KEY, LAST_KEY, 0)


async def test_erased_ranges_are_exactly_those_that_overlap(node: ArchivedMachine) -> None:
    prefixes = ["a/", "a/b/", "a}/", "queues2/", "z/"]
    for prefix in prefixes:
        erase(node, prefix)
    await node.archive.flush()
    ranges = [prefix_range(each) for prefix in prefixes for each in list_key_prefixes(prefix)]
    names = (b"", b"a", b"a/", b"a/b/c", b"a0", b"a}/x", b"\xff")
    bounds = sorted({kind + name for kind, name in product((b"", b"queues/", b"queues/{"), names)} - {b""})
    for start, end in product(bounds, bounds):
        expected = sorted(each for each in ranges if max(start, each[0]) < min(end, each[1]))
        assert [gap[:2] for gap in erasure.find_erased_ranges(node.file, start, end, 0)] == expected


@pytest.mark.slow
async def test_small_prefix_is_still_spared_after_a_thousand_erasures(tmp_path: Path) -> None:
    node = ArchivedMachine(tmp_path / "archive", max_bytes=4 << 20)
    old_revision = node.run(Put(b"config/color", b"red"))
    node.run(Put(b"config/color", b"green"))
    for number in range(1000):
        node.run(Put(b"users/%d/name" % number, SECRET), Put(b"queues/{users/%d/mail}/j" % number, SECRET))
        erase(node, f"users/{number}/")
    for number in range(3000):
        node.run(Put(b"orders/%d" % number, bytes(2000)), Delete(b"orders/%d" % number))
        if number % 100 == 0:
            await node.archive.flush()
            await node.archive.pruner.prune()
    node.trim()
    with pytest.raises(RevisionCompacted):
        await node.values(old_revision, *prefix_range(b"orders/"))
    assert await node.values(old_revision, *prefix_range(b"config/")) == {b"config/color": b"red"}
    assert not has_secret(node)

    # A page has a limited number of the gaps, and the pages together have all.
    start: bytes | None = b"users/"
    gaps = set()
    while start is not None:
        page = await node.archive.reader.read_range_at(start, b"users0", old_revision, 1000)
        assert len(page.range_gaps) <= 200
        gaps |= set(page.range_gaps)
        start = page.next_key
    assert len(gaps) == 1000


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_no_page_of_a_well_used_file_keeps_an_erased_name(node: ArchivedMachine, seed: int) -> None:
    random = Random(seed)
    for _ in range(8):
        keys = [
            b"%b/%d" % (random.choice([b"acme/" + SECRET, b"acme2/", b"a"]), random.randrange(4000))
            for _ in range(2000)
        ]
        node.run(BatchCommand([Put(key, key * random.choice([1, 2, 30])) for key in keys]))
        await node.merge_index()
    erase(node)
    await node.archive.flush()
    await node.archive.pruner.prune()
    assert not has_secret(node)
