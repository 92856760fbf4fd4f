"""What is read from the archive equals what was read from memory, and what is gone is said to be."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv.archive import archive, backfill, file
from raftkv.consensus.types import NodeId
from raftkv.database import listing
from raftkv.database.listing import RangeView
from raftkv.database.watching import CompactedError, Watch
from raftkv.errors import Overloaded, RevisionCompacted, TimedOut
from raftkv.state_machine.commands.commands import (
    BatchCommand,
    Command,
    Compact,
    PurgeKeyHistory,
    Tick,
    UserCommand,
)
from raftkv.state_machine.commands.operations import Delete, DeleteRange, Put, Txn
from tests.support.api.node import FakeService
from tests.support.archive.archived import DAY_MS, NEVER, START_MS, Archived, fetching
from tests.support.scale import spread
from tests.support.server.in_memory import MemoryWorker
from tests.support.state_machine.driven import restored
from tests.support.virtual_time import advance, after


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Archived]:
    yield (node := Archived(tmp_path / "archive"))
    node.file.close()


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    for owner, name, value in (
        (file, "_STEP_ROWS", 7),
        (file, "_PAGE_BYTES", 300),
        (listing, "_FOLDERS_PER_STEP", 3),
    ):
        monkeypatch.setattr(owner, name, value)
    monkeypatch.setattr(listing, "_ITEMS_PER_STEP", 5)


def random_command(rng: random.Random) -> Command:
    def key() -> bytes:
        return b"%c/%d" % (rng.choice(b"abc"), rng.randrange(12)) if rng.random() < 0.8 else b"b"

    puts = [Put(key(), rng.randbytes(rng.randrange(30)), ttl_ms=rng.choice((0, 0, 9000))) for _ in range(5)]
    together = [
        Txn([], [*puts, Delete(key())], []),
        BatchCommand(puts),
        Delete(key()),
        DeleteRange(key(), b"b/5"),
    ]
    return rng.choice([*puts, *together])


async def pages(view: RangeView, limit: int, **options: Any) -> list[Any]:
    found = [await view.count()]
    bound = None
    while True:
        page = await view.read_page(limit, resume_key=bound, **options)
        found.append((page.items, page.folders))
        if (bound := page.resume_key) is None:
            return [each for each in found if each != ([], [])]


@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("seed", spread(range(5), 5))
async def test_it_answers_as_memory_does(node: Archived, seed: int) -> None:
    rng = random.Random(seed)
    node.run(*(random_command(rng) for _ in range(60)))
    last = node.store.revision
    cases = []
    for _ in range(20):
        keys = rng.choice(((b"\x01", None), (b"a/", b"a0"), (b"a/3", b"c/2"), (b"b", b"b\0")))
        options = {"reverse": rng.random() < 0.5, "delimiter": rng.choice((b"", b"/"))}
        revision = rng.randrange(1, last)
        limit = rng.choice((1, 2, 5, 100))
        expected = (
            await pages(node.view(revision, *keys), limit, **options),
            await node.watched(revision, *keys),
        )
        cases.append((revision, keys, limit, options, expected))

    async def write_on() -> None:
        while True:
            node.run(
                random_command(rng)
            ) if rng.random() < 0.1 else node.trim() if rng.random() < 0.1 else None
            await asyncio.sleep(0)

    node.trim()
    writing = asyncio.create_task(write_on())
    for revision, keys, limit, options, (listed, watched) in cases:
        assert await pages(node.view(revision, *keys), limit, **options) == listed
        assert [each for each in await node.watched(revision, *keys) if each[0] <= last] == watched
    writing.cancel()


async def test_a_change_has_its_time_and_user(node: Archived) -> None:
    node.run(
        UserCommand("ada", Put(b"k", b"1")), Put(b"k", b"2"), UserCommand("bob", BatchCommand([Delete(b"k")]))
    )
    records, gap = await node.archive.read_key_history(b"k", 99, 10, NEVER)
    assert [(each.revision, each.user, each.wall_ms - START_MS, each.is_deletion) for each in records] == [
        (3, "bob", 3000, True),
        (2, "", 2000, False),
        (1, "ada", 1000, False),
    ]
    assert gap is None
    times = (0, 999, 1000, 2999, 9999)
    assert [await node.archive.revision_at(START_MS + each, NEVER) for each in times] == [0, 0, 1, 2, 3]


async def test_compaction_ends_reads_by_revision_but_not_by_time(node: Archived) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"), Put(b"k", b"3"), Put(b"k", b"4"), Compact(3))
    node.trim()
    assert await node.values(3) == {b"k": b"3"}
    with pytest.raises(RevisionCompacted, match="oldest that can still be read is 3"):
        await node.values(2)
    with pytest.raises(CompactedError):
        await node.watched(1)
    former = await node.archive.read_range_at(
        b"k", None, await node.archive.revision_at(START_MS + 1000, NEVER), 9
    )
    assert former.records[0].old.endswith(b"1")


async def test_changes_expire_by_cluster_time_and_not_by_the_clock(node: Archived) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    node.wall_ms += 365 * DAY_MS
    node.time_ms += 6 * DAY_MS
    node.run(Put(b"k", b"3"))
    node.trim()
    await node.archive.flush()
    await node.archive.prune()
    assert await node.values(1) == {b"k": b"1"}
    node.time_ms += 2 * DAY_MS
    await node.archive.prune()
    assert await node.values(2) == {b"k": b"2"}
    with pytest.raises(RevisionCompacted, match=r"the oldest is 2\..* after 7d.* 1\.0 GiB.* --archive-bytes"):
        await node.archive.wait_until_backfilled_to(1, NEVER)
    with pytest.raises(RevisionCompacted):
        await node.values(1)
    with pytest.raises(RevisionCompacted, match="it begins at 2027-01-15T08:00:02"):
        await node.archive.revision_at(START_MS + 1999, NEVER)


@pytest.mark.parametrize("is_disk_full", [False, True])
async def test_a_busy_key_does_not_push_out_quiet_ones(tmp_path: Path, is_disk_full: bool) -> None:
    node = Archived(tmp_path / "archive", max_bytes=1 << 30 if is_disk_full else 300_000)
    before = node.run(Put(b"busy", b"0"), Put(b"quiet", b"precious"))
    node.run(Delete(b"quiet"), *[Put(b"busy", bytes(5000))] * 400)
    node.trim()
    await node.archive.flush()
    node.archive.free_disk_bytes = 300_000 if is_disk_full else NEVER
    for _ in range(10):
        await node.archive.prune()
    assert 100_000 < node.file.size_bytes < 400_000
    assert await node.values(before, b"quiet") == {b"quiet": b"precious"}
    assert await node.values(node.store.revision - 9) == {b"busy": bytes(5000)}
    with pytest.raises(RevisionCompacted, match="'busy'"):
        await node.values(before)
    with pytest.raises(CompactedError):
        await node.watched(before)
    node.archive.free_disk_bytes = 0
    for _ in range(10):
        await node.archive.prune()
    node.file.close()
    assert node.file.path.stat().st_size < 50_000


async def test_a_purged_value_is_in_no_file(node: Archived) -> None:
    secret = b"hunter2" * 900
    node.run(Put(b"key", secret), Put(b"key", b"hunter2"), Put(b"key", b"new"), Put(b"other", b"1"))
    await node.archive.flush()
    assert any(b"hunter2" in each.read_bytes() for each in node.file.path.parent.iterdir())
    node.run(PurgeKeyHistory(b"key"))
    await node.archive.flush()
    assert not any(b"hunter2" in each.read_bytes() for each in node.file.path.parent.iterdir())
    with pytest.raises(RevisionCompacted, match="purged"):
        await node.values(1)
    assert await node.values(3) == {b"key": b"new"}


async def test_a_restart_records_nothing_twice_and_loses_nothing(node: Archived) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    await node.archive.close()
    node.run(Put(b"k", b"3"), Delete(b"k"))  # only the log has these
    expected = await node.watched(0)
    again = Archived(node.file.path)
    for time_ms, data in node.log:
        again.machine.apply(time_ms, data)
    again.seq = node.seq
    again.trim()
    assert await again.watched(0) == expected
    again.file.close()


@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("has_earlier_part", [False, True])
async def test_a_member_fetches_what_it_has_missed(
    node: Archived, tmp_path: Path, has_earlier_part: bool
) -> None:
    rng = random.Random(1)
    path = tmp_path / "other" / "archive"
    path.parent.mkdir()
    node.run(Put(b"secret", b"hunter2"), Delete(b"secret"), *(random_command(rng) for _ in range(20)))
    if has_earlier_part:
        early = Archived(path)
        for time_ms, data in node.log:
            early.machine.apply(time_ms, data)
        await early.archive.close()
    node.run(PurgeKeyHistory(b"secret"), *(random_command(rng) for _ in range(40)), Compact(3))
    node.trim()
    late = Archived(path, restored(node.machine))
    with pytest.raises(TimedOut, match="still fetching"):
        await late.archive.revision_at(START_MS + 2000, 0)
    task = fetching(late, None, node)
    assert await late.archive.revision_at(START_MS, NEVER) == 0
    assert await late.watched(3) == await node.watched(3)
    assert late.archive.oldest_revision == 3
    assert not any(b"hunter2" in each.read_bytes() for each in path.parent.iterdir())
    task.cancel()
    late.file.close()


@pytest.mark.parametrize("is_one_down", [False, True])
async def test_what_no_member_has_is_gone(node: Archived, tmp_path: Path, is_one_down: bool) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    one, other = (Archived(tmp_path / name, restored(node.machine)) for name in "ab")
    await one.archive.flush()
    task = fetching(one, other, *[None] * is_one_down)
    with pytest.raises(RevisionCompacted, match="no longer kept"):
        await one.archive.revision_at(START_MS - 1, NEVER)
    assert one.archive.status()["fetching"] == is_one_down
    task.cancel()


async def test_a_damaged_file_is_fetched_again(node: Archived, tmp_path: Path) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    node.trim()
    (tmp_path / "damaged").write_bytes(b"no database" * 1000)
    other = Archived(tmp_path / "damaged", restored(node.machine))
    await other.archive.flush()
    task = fetching(other, node)
    assert await other.archive.revision_at(START_MS - 1, NEVER) == 0
    assert (await other.values(1), other.archive.corruption_count) == ({b"k": b"1"}, 1)
    task.cancel()


async def test_a_disk_that_hangs_costs_no_memory(node: Archived, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive, "_MAX_PENDING_BYTES", 10_000)
    node.run(*[Put(b"k", bytes(1000))] * 50, Tick())
    assert len(node.archive._pending_events) < 20
    node.trim()
    with pytest.raises(RevisionCompacted):
        await node.values(1)


@pytest.mark.parametrize("is_stalled", [False, True])
async def test_writes_wait_while_the_archive_is_behind(
    node: Archived, monkeypatch: pytest.MonkeyPatch, is_stalled: bool
) -> None:
    """Else a bulk load would cost all earlier history. But a disk that hangs stops no writes."""
    monkeypatch.setattr(archive, "_BACKPRESSURE_BYTES", 10_000)
    database = FakeService().database
    database.archive = node.archive
    await node.archive.flush()
    node.run(*[Put(b"k", bytes(1000))] * 20)
    for _ in range(3):  # so far, the load has come through another node
        await database.execute(Put(b"k", b"v"), deadline=after(1000))
    await database.execute(Put(b"k", bytes(1000)), deadline=after(1000))
    with pytest.raises(Overloaded, match="history"):
        await database.execute(Put(b"k", b"v"), deadline=after(1000))
    await database.execute(Delete(b"k"), deadline=after(1000))
    waiting = asyncio.ensure_future(database.execute(Put(b"k", b"v"), deadline=after(60_000)))
    await advance(5_000)
    assert not waiting.done()
    await (advance(5_000) if is_stalled else node.archive.flush())
    await advance(200)
    assert waiting.done()


async def test_a_bulk_load_does_not_wait_for_a_stalled_archive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archive, "_BACKPRESSURE_BYTES", 10_000)
    thread = MemoryWorker()
    node = Archived(tmp_path / "archive", thread=thread)
    await node.archive.flush()
    thread.pause()
    flushing = asyncio.create_task(node.archive.flush())
    await advance(1_000)
    node.run(*[Put(b"k", bytes(1000))] * 20)
    node.archive.local_write_bytes = 20_000
    held_back = [node.archive.needs_backpressure]
    await advance(2_000)
    assert [*held_back, node.archive.needs_backpressure] == [True, False]
    thread.resume()
    await flushing
    node.file.close()


@pytest.mark.parametrize("are_keys_new", [False, True])
async def test_a_large_deletion_is_not_taken_for_a_slow_disk(
    node: Archived, monkeypatch: pytest.MonkeyPatch, are_keys_new: bool
) -> None:
    """Else all members would drop it at once, and with it all earlier history."""
    monkeypatch.setattr(archive, "_MAX_PENDING_BYTES", 20_000)
    monkeypatch.setattr(file, "_MAX_INSERT_BYTES", 12_000)
    values = {b"k%d" % number: bytes(5000) for number in range(10)}
    before = node.run(*(Put(*each) for each in values.items()))
    if not are_keys_new:
        await node.archive.flush()
    node.run(DeleteRange(b"k", b"l"))
    node.trim()
    assert await node.values(before) == values


async def test_an_empty_end_is_not_an_open_one(node: Archived) -> None:
    node.run(Put(b"k", b"1"), Delete(b"k"))
    assert not (await node.archive.read_range_at(b"a", b"", 1, 9)).records
    assert not (await node.archive.read_deletions(b"a", b"", 9, NEVER)).records
    assert await node.archive.read_changes(b"a", b"", 0) == ([], 2)


async def test_deleted_keys_are_listed_once_they_are_fetched(node: Archived, tmp_path: Path) -> None:
    node.run(Put(b"k", b"1"), Delete(b"k"))
    late = Archived(tmp_path / "late", restored(node.machine))
    with pytest.raises(TimedOut, match="still fetching"):
        await late.archive.read_deletions(b"k", None, 9, 0)
    task = fetching(late, node)
    assert [each.key for each in (await late.archive.read_deletions(b"k", None, 9, NEVER)).records] == [b"k"]
    task.cancel()


async def test_a_read_asks_again_before_it_says_that_history_is_gone(
    node: Archived, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after a start, when the first attempt found no member connected."""
    monkeypatch.setattr(backfill, "_RETRY_DELAY_S", 1e6)
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    late = Archived(tmp_path / "late", restored(node.machine))
    is_up = False

    async def ask(_: NodeId, question: bytes) -> bytes:
        if not is_up:
            raise OSError("it isn't connected")
        return await backfill.handle_backfill_request(node.archive, question) or b""

    await late.archive.flush()
    task = asyncio.create_task(backfill.run_backfill_loop(late.archive, lambda: [NodeId("0")], ask))
    with pytest.raises(RevisionCompacted):
        await late.archive.revision_at(START_MS - 1, NEVER)
    is_up = True
    assert await late.archive.revision_at(START_MS - 1, NEVER) == 0
    task.cancel()


@pytest.mark.parametrize("has_donor", [True, False])
async def test_a_member_that_has_skipped_only_a_purge_erases_the_secret(
    node: Archived, tmp_path: Path, has_donor: bool
) -> None:
    path = tmp_path / "other" / "archive"
    path.parent.mkdir()
    node.run(Put(b"secret", b"hunter2"), Put(b"secret", b"new"))
    early = Archived(path)
    for time_ms, data in node.log:
        early.machine.apply(time_ms, data)
    await early.archive.close()
    node.run(PurgeKeyHistory(b"secret"))
    late = Archived(path, restored(node.machine))
    await late.archive.flush()
    task = fetching(late, *[node] * has_donor)
    await late.archive.read_deletions(b"a", None, 1, NEVER)  # waits for the backfill
    assert not any(b"hunter2" in each.read_bytes() for each in path.parent.iterdir())
    task.cancel()
    late.file.close()


async def test_a_new_member_of_a_restored_cluster_reaches_back_to_the_restore(
    node: Archived, tmp_path: Path
) -> None:
    founded = node.store.restored_revision = node.run(Put(b"k", b"1"))
    node.machine.timeline.start_history_at(founded)
    await node.archive.flush()
    node.run(Tick(), Delete(b"k"))
    late = Archived(tmp_path / "late", restored(node.machine))
    late.wall_ms += DAY_MS
    await late.archive.flush()
    task = fetching(late, node)
    await late.archive.read_deletions(b"a", None, 1, NEVER)  # waits for the backfill
    assert await late.archive.revision_at(START_MS + 2000, NEVER) == founded
    task.cancel()


@pytest.mark.parametrize("is_scrubbed", [False, True])
async def test_a_flipped_bit_is_never_served(node: Archived, is_scrubbed: bool) -> None:
    node.run(Put(b"k", b"precious"), Put(b"k", b"2"))
    node.trim()
    await node.archive.close()
    node.file.path.write_bytes(node.file.path.read_bytes().replace(b"precious", b"precioux"))
    if is_scrubbed:
        await node.archive.scrub()
    else:
        with pytest.raises(RevisionCompacted, match="archive has failed"):
            await node.values(1)
    assert node.archive.corruption_count == 1


async def test_a_reverse_page_before_the_first_key_is_empty(node: Archived) -> None:
    revision = node.run(Put(b"k", b"1"))
    node.run(Put(b"k", b"2"))
    node.trim()
    assert (await node.view(revision).read_page(5, resume_key=b"", reverse=True)).items == []


@pytest.mark.parametrize("reverse", [False, True])
async def test_rows_in_bulk_are_those_of_their_revision(node: Archived, reverse: bool) -> None:
    revision = node.run(*(Put(b"k%03d" % number, b"old") for number in range(0, 200, 2)))
    expected = list(node.store.iter_rows(b"k", None, reverse=reverse))
    node.run(DeleteRange(b"k020", b"k120"), *(Put(b"k%03d" % number, b"new") for number in range(90, 260, 3)))
    for _ in ("from memory", "from the archive"):
        for limit in (1, 7, 50, 200):
            view = node.view(revision)
            found, bound = await view.read_rows(limit, None, reverse=reverse)
            while bound is not None:
                rows, bound = await view.read_rows(limit, bound, reverse=reverse)
                found += rows
            assert found == expected
        node.trim()


def with_large_revision(node: Archived) -> int:
    """The last revision deletes 30 keys, not in their order. Returns the one before."""
    keys = [b"k%02d" % (number * 7 % 30) for number in range(30)]
    before = node.run(Txn([], [Put(key, b"value of " + key + bytes(100)) for key in keys], []))
    node.run(Txn([], [Delete(key) for key in keys], []))
    node.trim()
    return before


@pytest.mark.usefixtures("small_steps")
async def test_a_large_revision_is_fetched_in_pages_from_any_members(node: Archived, tmp_path: Path) -> None:
    with_large_revision(node)
    donors = [node]
    sizes = []

    async def ask(_: NodeId, question: bytes) -> bytes:
        answer = (
            await backfill.handle_backfill_request(donors[len(sizes) % len(donors)].archive, question) or b""
        )
        sizes.append(len(answer))
        return answer

    for name in "ab":
        late = Archived(tmp_path / name, restored(node.machine))
        await late.archive.flush()
        task = asyncio.create_task(backfill.run_backfill_loop(late.archive, lambda: [NodeId("0")], ask))
        await late.archive.wait_until_backfilled_to(0, NEVER)
        task.cancel()
        assert await late.watched(0) == await node.watched(0)
        donors.append(late)
    assert max(sizes) < 1000


@pytest.mark.usefixtures("small_steps")
async def test_all_of_a_large_revision_is_scrubbed(node: Archived, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive, "_SCRUB_DELAY_S", 0)
    with_large_revision(node)
    await node.archive.close()
    node.file.path.write_bytes(node.file.path.read_bytes().replace(b"value of k23", b"value of k2x"))
    await node.archive.scrub()
    assert node.archive.corruption_count == 1


@pytest.mark.usefixtures("small_steps")
async def test_a_large_revision_expires_in_steps_and_no_part_of_it_is_served(node: Archived) -> None:
    before = with_large_revision(node)
    await node.archive.flush()
    assert all(node.file.delete_expired_changes(NEVER) for _ in range(6))
    with pytest.raises(RevisionCompacted):
        await node.values(before)
    assert not (await node.archive.read_deletions(b"k", None, 99, NEVER)).records
    assert [node.file.delete_expired_changes(NEVER) for _ in range(4)] == [True, True, True, False]


async def test_a_watch_does_not_load_all_values_of_a_large_deletion(
    node: Archived, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file, "_MAX_OLD_VALUES_BYTES", 2000)
    before = with_large_revision(node)
    assert len(await node.watched(before, b"k0", b"k1")) == 10
    with pytest.raises(CompactedError) as error:
        await node.watched(0)
    assert error.value.oldest_revision == before + 1
    with Watch(node.hub, b"k", None, before, node.archive) as watch:
        await watch.prefetch_from_archive(with_previous=False)
        assert [old for _, _, old, _ in watch.pull_changes().changes] == [None] * 30
