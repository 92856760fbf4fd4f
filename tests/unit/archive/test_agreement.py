"""Members with different archives: one may know less than another, but never answers differently."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raftkv.archive import backfill
from raftkv.consensus.types import NodeId
from raftkv.database.history.merging import attach_history_positions, merge_key_states
from raftkv.database.history.point_in_time import PointInTime
from raftkv.database.history.reading import GroupKeyStatesPage, HistoryReader, KeyStatesPageQuery
from raftkv.database.watching import CompactedError, Watch
from raftkv.errors import RevisionCompacted
from raftkv.state_machine.commands.commands import Compact, PurgeKeyHistory
from raftkv.state_machine.commands.operations import Put
from tests.support.api.node import FakeService
from tests.support.archive.archived import NEVER, START_MS, Archived, fetching
from tests.support.state_machine.driven import chunks_of, restored
from tests.support.virtual_time import advance

SECRET = b"hunter2"


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Archived]:
    yield (node := Archived(tmp_path / "archive"))
    node.file.close()


@pytest.fixture
def member(node: Archived, tmp_path: Path) -> Iterator[Callable[..., Archived]]:
    """Makes a member that has applied the log of ``node`` so far, or that is new."""
    made: list[Archived] = []

    def member(*, is_new: bool = False) -> Archived:
        made.append(other := Archived(tmp_path / str(len(made)), restored(node.machine) if is_new else None))
        for time_ms, data in () if is_new else node.log:
            other.machine.apply(time_ms, data)
        other.wall_ms, other.time_ms, other.seq = node.wall_ms, node.time_ms, node.seq
        return other

    yield member
    for each in made:
        each.file.close()


def install(snapshot_of: Archived, member: Archived) -> None:
    restore = member.machine.create_restorer()
    for chunk in chunks_of(snapshot_of.machine):
        restore.feed(chunk)
    restore.finish()


async def page_at(member: Archived, moment: PointInTime) -> GroupKeyStatesPage:
    database = FakeService(machine=member.machine).database
    reader = HistoryReader(member.machine, database.sharding, member.archive)
    return await reader.read_page(KeyStatesPageQuery(b"a", None, (moment,), 10), NEVER)


def values_in(page: GroupKeyStatesPage) -> dict[bytes, bytes | None]:
    """None: that version is gone."""
    found, _ = merge_key_states([page], b"a", None, reverse=False)
    return {key: then.item and then.item.value for key, _, (then,) in found}


async def test_a_moment_that_a_thinned_member_pins_is_right_on_the_others(
    node: Archived, member: Callable[..., Archived]
) -> None:
    node.run(Put(b"quiet", b"1"), *(Put(b"busy", b"%d" % number) for number in range(2, 9)))
    node.run(Put(b"quiet", b"2"))
    thinned = member()
    moment = PointInTime(START_MS + 4000)
    await thinned.archive.flush()
    thinned.file.evict_hot_key_changes([(b"busy", 5)], NEVER)
    less = await page_at(thinned, moment)
    whole = await page_at(node, moment)
    assert (values_in(less), less.revisions) == ({b"busy": None, b"quiet": b"1"}, [0])
    assert (values_in(whole), whole.revisions) == ({b"busy": b"4", b"quiet": b"1"}, [4])
    assert attach_history_positions([less]) == attach_history_positions([whole])
    assert values_in(await page_at(node, *attach_history_positions([less]))) == values_in(whole)


async def test_a_member_that_starts_during_a_setback_dates_changes_as_the_others(
    node: Archived, member: Callable[..., Archived]
) -> None:
    node.run(Put(b"k", b"1"))
    node.wall_ms -= 60_000
    node.run(*[Put(b"k", b"2")] * 5)
    late = member(is_new=True)
    known = len(node.log)
    node.run(*[Put(b"k", b"3")] * 10)
    for time_ms, data in node.log[known:]:
        late.machine.apply(time_ms, data)
    assert await late.archive.read_key_history(b"k", 99, 10, NEVER) == await node.archive.read_key_history(
        b"k", 99, 10, NEVER
    )


async def test_a_skipped_compaction_counts(node: Archived, member: Callable[..., Archived]) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    away = member()
    node.run(Compact(2))
    install(node, away)
    with pytest.raises(RevisionCompacted):
        await away.values(1)


async def test_a_skipped_purge_counts_although_no_member_remembers_its_key(
    node: Archived, member: Callable[..., Archived]
) -> None:
    node.run(Put(b"key", SECRET), Put(b"key", b"new"), Put(b"other", b"1"))
    away = member()
    await away.archive.flush()
    node.run(PurgeKeyHistory(b"key"), Put(b"other", b"2"))
    await node.archive.flush()
    node.file.delete_expired_changes(node.time_ms - 1000)
    install(node, away)
    task = fetching(away, node)
    assert await away.archive.read_key_history(b"key", 99, 10, NEVER) == ([], None)
    assert await away.values(3, b"other") == {b"other": b"1"}
    assert SECRET not in away.file.path.read_bytes()
    task.cancel()


async def test_a_purge_of_an_earlier_release_erases_its_prefix(node: Archived) -> None:
    before = node.run(Put(b"key/1", SECRET), Put(b"other", b"1"))
    node.run(Put(b"key/1", b"new"), Put(b"other", b"2"))
    await node.archive.flush()
    node.run(PurgeKeyHistory(b"key", b"key/"))
    await node.archive.flush()
    assert SECRET not in node.file.path.read_bytes()
    assert await node.values(before, b"other") == {b"other": b"1"}


async def test_a_snapshot_without_a_new_purge_erases_nothing(
    node: Archived, member: Callable[..., Archived]
) -> None:
    before = node.run(PurgeKeyHistory(b"key"), Put(b"k", b"1"))
    node.run(Put(b"k", b"2"))
    node.trim()
    away = member()
    install(node, away)
    assert await away.values(before) == {b"k": b"1"}


async def test_a_member_that_is_behind_gives_nothing_purged_back(
    node: Archived, member: Callable[..., Archived]
) -> None:
    node.run(Put(b"key", SECRET), Put(b"key", b"new"), Put(b"other", b"1"))
    behind = member()
    node.run(PurgeKeyHistory(b"key"), Put(b"other", b"2"))
    await node.archive.flush()
    node.file.delete_expired_changes(node.time_ms - 1000)
    new = member(is_new=True)
    task = fetching(new, node, behind)
    assert await new.archive.read_key_history(b"key", 99, 10, NEVER) == ([], None)
    task.cancel()


async def test_a_page_that_a_purge_has_overtaken_is_dropped(
    node: Archived, member: Callable[..., Archived]
) -> None:
    node.run(Put(b"key", SECRET), Put(b"key", b"new"))
    new = member(is_new=True)

    async def ask(_: NodeId, question: bytes) -> bytes:
        answer = await backfill.handle_backfill_request(node.archive, question) or b""
        if SECRET in answer:
            node.run(PurgeKeyHistory(b"key"))
            new.machine.apply(*node.log[-1])
            await new.archive.flush()
        return answer

    await new.archive.flush()
    task = asyncio.create_task(backfill.run_backfill_loop(new.archive, lambda: [NodeId("0")], ask))
    await advance(1000)
    assert await new.archive.read_key_history(b"key", 99, 10, NEVER) == await node.archive.read_key_history(
        b"key", 99, 10, NEVER
    )
    task.cancel()


async def test_a_page_is_dropped_if_a_purge_comes_while_room_is_made(
    node: Archived, member: Callable[..., Archived], monkeypatch: pytest.MonkeyPatch
) -> None:
    node.run(Put(b"key", SECRET), Put(b"key", b"new"))
    new = member(is_new=True)

    async def make_room() -> None:
        node.run(PurgeKeyHistory(b"key"))
        new.machine.apply(*node.log[-1])
        await new.archive.flush()
        new.archive.free_disk_bytes = NEVER

    await new.archive.flush()
    new.archive.free_disk_bytes = 0
    monkeypatch.setattr(new.archive, "prune", make_room)
    task = fetching(new, node)
    await advance(1000)
    assert await new.archive.read_key_history(b"key", 99, 10, NEVER) == await node.archive.read_key_history(
        b"key", 99, 10, NEVER
    )
    task.cancel()


async def test_a_watch_drops_what_it_has_loaded_before_a_purge(node: Archived) -> None:
    node.run(Put(b"key", SECRET), Put(b"key", b"new"))
    node.trim()
    with Watch(node.hub, b"a", None, 0, node.archive) as watch:
        await watch.prefetch_from_archive()
        node.run(PurgeKeyHistory(b"key"))
        assert watch.pull_changes().changes == []
        await watch.prefetch_from_archive()
        with pytest.raises(CompactedError):
            watch.pull_changes()
