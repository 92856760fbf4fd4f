"""Tests that members' archives are consistent: one may hold less history, but never contradicts another."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raftkv.archive import backfill, eviction
from raftkv.consensus.types import NodeId
from raftkv.database.history.merging import attach_history_positions, merge_key_states
from raftkv.database.history.point_in_time import PointInTime
from raftkv.database.history.reading import GroupKeyStatesPage, HistoryReader, KeyStatesPageQuery
from raftkv.database.watching import CompactedError, Watch
from raftkv.errors import RevisionCompacted
from raftkv.state_machine.commands.commands import Compact, PurgeKeyHistory
from raftkv.state_machine.commands.operations import Put
from tests.support.api.node import FakeService
from tests.support.archive.archived_machine import (
    NEVER,
    START_MS,
    ArchivedMachine,
    evict_hot_keys,
    start_backfill,
)
from tests.support.state_machine.harness import copy_via_snapshot, export_chunks
from tests.support.virtual_time import advance

SECRET = b"hunter2"


@pytest.fixture
def node(tmp_path: Path) -> Iterator[ArchivedMachine]:
    yield (node := ArchivedMachine(tmp_path / "archive"))
    node.file.close()


@pytest.fixture
def member(node: ArchivedMachine, tmp_path: Path) -> Iterator[Callable[..., ArchivedMachine]]:
    """A factory for members that have replayed the log of ``node``, or start from its snapshot."""
    made: list[ArchivedMachine] = []

    def member(*, is_new: bool = False) -> ArchivedMachine:
        made.append(
            other := ArchivedMachine(
                tmp_path / str(len(made)), copy_via_snapshot(node.machine) if is_new else None
            )
        )
        for time_ms, data in () if is_new else node.log:
            other.machine.apply(time_ms, data)
        other.wall_ms = node.wall_ms
        other.time_ms = node.time_ms
        other.seq = node.seq
        return other

    yield member
    for created in made:
        created.file.close()


def install_snapshot(snapshot_of: ArchivedMachine, member: ArchivedMachine) -> None:
    restore = member.machine.create_restorer()
    for chunk in export_chunks(snapshot_of.machine):
        restore.feed(chunk)
    restore.finish()


async def page_at(member: ArchivedMachine, moment: PointInTime) -> GroupKeyStatesPage:
    database = FakeService(machine=member.machine).database
    reader = HistoryReader(member.machine, database.sharding, member.archive)
    return await reader.read_page(KeyStatesPageQuery(b"a", None, (moment,), 10), NEVER)


def values_in(page: GroupKeyStatesPage) -> dict[bytes, bytes | None]:
    """Return the page's values by key; None if that version is no longer retained."""
    states, _ = merge_key_states([page], b"a", None, reverse=False)
    return {key: state.item and state.item.value for key, _, (state,), _ in states}


async def test_point_in_time_from_member_with_evictions_reads_full_state_on_other_member(
    node: ArchivedMachine, member: Callable[..., ArchivedMachine]
) -> None:
    node.run(Put(b"quiet", b"1"), *(Put(b"busy", b"%d" % number) for number in range(2, 9)))
    node.run(Put(b"quiet", b"2"))
    thinned = member()
    moment = PointInTime(START_MS + 4000)
    await thinned.archive.flush()
    evict_hot_keys(thinned.file, 2)
    partial = await page_at(thinned, moment)
    complete = await page_at(node, moment)
    assert (values_in(partial), partial.revisions) == ({b"busy": None, b"quiet": b"1"}, [0])
    assert (values_in(complete), complete.revisions) == ({b"busy": b"4", b"quiet": b"1"}, [4])
    assert attach_history_positions([partial]) == attach_history_positions([complete])
    assert values_in(await page_at(node, *attach_history_positions([partial]))) == values_in(complete)


async def test_member_started_after_backward_clock_jump_records_same_history(
    node: ArchivedMachine, member: Callable[..., ArchivedMachine]
) -> None:
    node.run(Put(b"k", b"1"))
    node.wall_ms -= 60_000
    node.run(*[Put(b"k", b"2")] * 5)
    late = member(is_new=True)
    known = len(node.log)
    node.run(*[Put(b"k", b"3")] * 10)
    for time_ms, data in node.log[known:]:
        late.machine.apply(time_ms, data)
    assert await late.archive.reader.read_key_history(
        b"k", 99, 10, NEVER
    ) == await node.archive.reader.read_key_history(b"k", 99, 10, NEVER)


async def test_snapshot_install_applies_missed_compaction(
    node: ArchivedMachine, member: Callable[..., ArchivedMachine]
) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    away = member()
    node.run(Compact(2))
    install_snapshot(node, away)
    with pytest.raises(RevisionCompacted):
        await away.values(1)


async def test_snapshot_install_applies_missed_purge_whose_record_has_expired(
    node: ArchivedMachine, member: Callable[..., ArchivedMachine]
) -> None:
    node.run(Put(b"key", SECRET), Put(b"key", b"new"), Put(b"other", b"1"))
    away = member()
    await away.archive.flush()
    node.run(PurgeKeyHistory(b"key"), Put(b"other", b"2"))
    await node.archive.flush()
    eviction.delete_expired_changes(node.file, node.time_ms - 1000)
    install_snapshot(node, away)
    task = start_backfill(away, node)
    assert await away.archive.reader.read_key_history(b"key", 99, 10, NEVER) == ([], None)
    assert await away.values(3, b"other") == {b"other": b"1"}
    assert SECRET not in away.file.path.read_bytes()
    task.cancel()


async def test_legacy_purge_command_erases_history_under_prefix(node: ArchivedMachine) -> None:
    before = node.run(Put(b"key/1", SECRET), Put(b"other", b"1"))
    node.run(Put(b"key/1", b"new"), Put(b"other", b"2"))
    await node.archive.flush()
    node.run(PurgeKeyHistory(b"key", b"key/"))
    await node.archive.flush()
    assert SECRET not in node.file.path.read_bytes()
    assert await node.values(before, b"other") == {b"other": b"1"}


async def test_snapshot_install_without_new_purge_keeps_history(
    node: ArchivedMachine, member: Callable[..., ArchivedMachine]
) -> None:
    before = node.run(PurgeKeyHistory(b"key"), Put(b"k", b"1"))
    node.run(Put(b"k", b"2"))
    node.trim()
    away = member()
    install_snapshot(node, away)
    assert await away.values(before) == {b"k": b"1"}


async def test_backfill_from_lagging_member_does_not_restore_purged_history(
    node: ArchivedMachine, member: Callable[..., ArchivedMachine]
) -> None:
    node.run(Put(b"key", SECRET), Put(b"key", b"new"), Put(b"other", b"1"))
    behind = member()
    node.run(PurgeKeyHistory(b"key"), Put(b"other", b"2"))
    await node.archive.flush()
    eviction.delete_expired_changes(node.file, node.time_ms - 1000)
    new = member(is_new=True)
    task = start_backfill(new, node, behind)
    assert await new.archive.reader.read_key_history(b"key", 99, 10, NEVER) == ([], None)
    task.cancel()


async def test_backfill_page_is_dropped_if_purge_is_applied_during_fetch(
    node: ArchivedMachine, member: Callable[..., ArchivedMachine]
) -> None:
    node.run(Put(b"key", SECRET), Put(b"key", b"new"))
    new = member(is_new=True)

    async def send(_: NodeId, request: bytes) -> bytes:
        response = await backfill.handle_backfill_request(node.archive, request) or b""
        if SECRET in response:
            node.run(PurgeKeyHistory(b"key"))
            new.machine.apply(*node.log[-1])
            await new.archive.flush()
        return response

    await new.archive.flush()
    task = asyncio.create_task(backfill.run_backfill_loop(new.archive, lambda: [NodeId("0")], send))
    await advance(1000)
    assert await new.archive.reader.read_key_history(
        b"key", 99, 10, NEVER
    ) == await node.archive.reader.read_key_history(b"key", 99, 10, NEVER)
    task.cancel()


async def test_backfill_page_is_dropped_if_purge_is_applied_during_pruning(
    node: ArchivedMachine, member: Callable[..., ArchivedMachine], monkeypatch: pytest.MonkeyPatch
) -> None:
    node.run(Put(b"key", SECRET), Put(b"key", b"new"))
    new = member(is_new=True)

    async def purge_and_free_space() -> None:
        node.run(PurgeKeyHistory(b"key"))
        new.machine.apply(*node.log[-1])
        await new.archive.flush()
        new.archive.free_disk_bytes = NEVER

    await new.archive.flush()
    new.archive.free_disk_bytes = 0
    monkeypatch.setattr(new.archive.pruner, "prune", purge_and_free_space)
    task = start_backfill(new, node)
    await advance(1000)
    assert await new.archive.reader.read_key_history(
        b"key", 99, 10, NEVER
    ) == await node.archive.reader.read_key_history(b"key", 99, 10, NEVER)
    task.cancel()


async def test_watch_discards_changes_prefetched_before_purge(node: ArchivedMachine) -> None:
    node.run(Put(b"key", SECRET), Put(b"key", b"new"))
    node.trim()
    with Watch(node.hub, b"a", None, 0, node.archive) as watch:
        await watch.prefetch_from_archive()
        node.run(PurgeKeyHistory(b"key"))
        assert watch.pull_changes().changes == []
        await watch.prefetch_from_archive()
        with pytest.raises(CompactedError):
            watch.pull_changes()
