"""Tests for the history archive: reads, retention, purges, backfill and backpressure."""

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv.archive import backfill, eviction, file, queries, steps, writer
from raftkv.archive.status import build_status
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
from tests.support.archive.archived_machine import DAY_MS, NEVER, START_MS, ArchivedMachine, start_backfill
from tests.support.scale import sample_cases
from tests.support.server.in_memory import FakeIoThread
from tests.support.state_machine.harness import copy_via_snapshot
from tests.support.virtual_time import advance, deadline_after
from tools.harness.waiting import DEADLINE_S


@pytest.fixture
def node(tmp_path: Path) -> Iterator[ArchivedMachine]:
    yield (node := ArchivedMachine(tmp_path / "archive"))
    node.file.close()


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    for owner, name, value in (
        (steps, "STEP_ROWS", 7),
        (steps, "PAGE_BYTES", 300),
        (listing, "_FOLDERS_PER_STEP", 3),
    ):
        monkeypatch.setattr(owner, name, value)
    monkeypatch.setattr(listing, "_ITEMS_PER_STEP", 5)


def random_command(rng: random.Random) -> Command:
    def key() -> bytes:
        return b"%c/%d" % (rng.choice(b"abc"), rng.randrange(12)) if rng.random() < 0.8 else b"b"

    puts = [Put(key(), rng.randbytes(rng.randrange(30)), ttl_ms=rng.choice((0, 0, 9000))) for _ in range(5)]
    other_commands = [
        Txn([], [*puts, Delete(key())], []),
        BatchCommand(puts),
        Delete(key()),
        DeleteRange(key(), b"b/5"),
    ]
    return rng.choice([*puts, *other_commands])


async def read_all_pages(view: RangeView, limit: int, **options: Any) -> list[Any]:
    results = [await view.count()]
    bound = None
    while True:
        page = await view.read_page(limit, resume_key=bound, **options)
        results.append((page.items, page.folders))
        if (bound := page.resume_key) is None:
            return [result for result in results if result != ([], [])]


@pytest.mark.slow
@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("seed", sample_cases(range(5), 5))
async def test_archive_reads_and_watches_match_in_memory_history(node: ArchivedMachine, seed: int) -> None:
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
            await read_all_pages(node.view(revision, *keys), limit, **options),
            await node.collect_watch_changes(revision, *keys),
        )
        cases.append((revision, keys, limit, options, expected))

    async def keep_writing() -> None:
        while True:
            node.run(
                random_command(rng)
            ) if rng.random() < 0.1 else node.trim() if rng.random() < 0.1 else None
            await asyncio.sleep(0)

    node.trim()
    writing = asyncio.create_task(keep_writing())
    for revision, keys, limit, options, (listed, watched) in cases:
        assert await read_all_pages(node.view(revision, *keys), limit, **options) == listed
        assert [
            change for change in await node.collect_watch_changes(revision, *keys) if change[0] <= last
        ] == watched
    writing.cancel()


async def test_archive_records_user_and_wall_time_of_each_change(node: ArchivedMachine) -> None:
    node.run(
        UserCommand("ada", Put(b"k", b"1")), Put(b"k", b"2"), UserCommand("bob", BatchCommand([Delete(b"k")]))
    )
    records, gap = await node.archive.reader.read_key_history(b"k", 99, 10, NEVER)
    assert [
        (record.revision, record.user, record.wall_ms - START_MS, record.is_deletion) for record in records
    ] == [
        (3, "bob", 3000, True),
        (2, "", 2000, False),
        (1, "ada", 1000, False),
    ]
    assert gap is None
    times = (0, 999, 1000, 2999, 9999)
    assert [await node.archive.reader.revision_at(START_MS + offset_ms, NEVER) for offset_ms in times] == [
        0,
        0,
        1,
        2,
        3,
    ]


async def test_compacted_history_is_unreadable_by_revision_but_still_readable_by_time(
    node: ArchivedMachine,
) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"), Put(b"k", b"3"), Put(b"k", b"4"), Compact(3))
    node.trim()
    assert await node.values(3) == {b"k": b"3"}
    with pytest.raises(RevisionCompacted, match="oldest that can still be read is 3"):
        await node.values(2)
    with pytest.raises(CompactedError):
        await node.collect_watch_changes(1)
    former = await node.archive.reader.read_range_at(
        b"k", None, await node.archive.reader.revision_at(START_MS + 1000, NEVER), 9
    )
    assert former.records[0].old.endswith(b"1")


async def test_key_history_expires_by_cluster_time_not_wall_clock(node: ArchivedMachine) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    node.wall_ms += 365 * DAY_MS
    node.time_ms += 6 * DAY_MS
    node.run(Put(b"k", b"3"))
    node.trim()
    await node.archive.flush()
    await node.archive.pruner.prune()
    assert await node.values(1) == {b"k": b"1"}
    node.time_ms += 2 * DAY_MS
    await node.archive.pruner.prune()
    assert await node.values(2) == {b"k": b"2"}
    with pytest.raises(RevisionCompacted, match=r"the oldest is 2\..* after 7d.* 1\.0 GiB.* --archive-bytes"):
        await node.archive.reader.wait_until_backfilled_to(1, NEVER)
    with pytest.raises(RevisionCompacted):
        await node.values(1)
    with pytest.raises(RevisionCompacted, match="it begins at 2027-01-15T08:00:02"):
        await node.archive.reader.revision_at(START_MS + 1999, NEVER)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("is_disk_full", [False, True])
async def test_hot_key_history_is_evicted_before_history_of_quiet_keys(
    tmp_path: Path, is_disk_full: bool
) -> None:
    node = ArchivedMachine(tmp_path / "archive", max_bytes=1 << 30 if is_disk_full else 300_000)
    before = node.run(Put(b"busy", b"0"), Put(b"quiet", b"precious"))
    node.run(Delete(b"quiet"), *[Put(b"busy", bytes(5000))] * 400)
    node.trim()
    await node.archive.flush()
    node.archive.free_disk_bytes = 300_000 if is_disk_full else NEVER
    for _ in range(10):
        await node.archive.pruner.prune()
    assert 100_000 < node.file.size_bytes < 400_000
    assert await node.values(before, b"quiet") == {b"quiet": b"precious"}
    assert await node.values(node.store.revision - 9) == {b"busy": bytes(5000)}
    with pytest.raises(RevisionCompacted, match="'busy'"):
        await node.values(before)
    with pytest.raises(CompactedError):
        await node.collect_watch_changes(before)
    node.archive.free_disk_bytes = 0
    for _ in range(10):
        await node.archive.pruner.prune()
    node.file.close()
    assert node.file.path.stat().st_size < 50_000


async def test_hot_key_that_changes_during_eviction_does_not_cost_quiet_keys_their_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = ArchivedMachine(tmp_path / "archive", max_bytes=300_000)
    before = node.run(Put(b"quiet", b"precious"))
    node.run(Delete(b"quiet"), *[Put(b"busy", bytes(5000))] * 100)
    await node.archive.flush()
    run_in_thread = node.archive.run_in_thread
    has_flushed = False

    async def flush_after_first_count(*work: Any) -> Any:
        nonlocal has_flushed
        result = await run_in_thread(*work)
        if node.file.hot_keys_evicted_until is not None and not has_flushed:
            has_flushed = True
            node.run(*[Put(b"busy", bytes(5000))] * 100)
            await node.archive.flush()
        return result

    monkeypatch.setattr(node.archive, "run_in_thread", flush_after_first_count)
    await node.archive.pruner.prune()
    node.trim()
    assert has_flushed
    assert node.file.size_bytes <= 300_000
    assert await node.values(before, b"quiet") == {b"quiet": b"precious"}
    node.file.close()


async def test_purge_erases_old_values_from_all_archive_files(node: ArchivedMachine) -> None:
    secret = b"hunter2" * 900
    node.run(Put(b"key", secret), Put(b"key", b"hunter2"), Put(b"key", b"new"), Put(b"other", b"1"))
    await node.archive.flush()
    assert any(b"hunter2" in path.read_bytes() for path in node.file.path.parent.iterdir())
    node.run(PurgeKeyHistory(b"key"))
    await node.archive.flush()
    assert not any(b"hunter2" in path.read_bytes() for path in node.file.path.parent.iterdir())
    with pytest.raises(RevisionCompacted, match="purged"):
        await node.values(1)
    assert await node.values(3) == {b"key": b"new"}


async def test_log_replay_after_restart_neither_duplicates_nor_loses_changes(node: ArchivedMachine) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    await node.archive.close()
    node.run(Put(b"k", b"3"), Delete(b"k"))  # only the log has these
    expected = await node.collect_watch_changes(0)
    restarted = ArchivedMachine(node.file.path)
    for time_ms, data in node.log:
        restarted.machine.apply(time_ms, data)
    restarted.seq = node.seq
    restarted.trim()
    assert await restarted.collect_watch_changes(0) == expected
    restarted.file.close()


@pytest.mark.mostly_slow
@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("has_earlier_part", [False, True])
async def test_member_backfills_missed_history_without_purged_values(
    node: ArchivedMachine, tmp_path: Path, has_earlier_part: bool
) -> None:
    rng = random.Random(1)
    path = tmp_path / "other" / "archive"
    path.parent.mkdir()
    node.run(Put(b"secret", b"hunter2"), Delete(b"secret"), *(random_command(rng) for _ in range(20)))
    if has_earlier_part:
        early = ArchivedMachine(path)
        for time_ms, data in node.log:
            early.machine.apply(time_ms, data)
        await early.archive.close()
    node.run(PurgeKeyHistory(b"secret"), *(random_command(rng) for _ in range(40)), Compact(3))
    node.trim()
    late = ArchivedMachine(path, copy_via_snapshot(node.machine))
    with pytest.raises(TimedOut, match="still fetching"):
        await late.archive.reader.revision_at(START_MS + 2000, 0)
    task = start_backfill(late, None, node)
    assert await late.archive.reader.revision_at(START_MS, NEVER) == 0
    assert await late.collect_watch_changes(3) == await node.collect_watch_changes(3)
    assert late.archive.reader.oldest_revision == 3
    assert not any(b"hunter2" in entry.read_bytes() for entry in path.parent.iterdir())
    task.cancel()
    late.file.close()


@pytest.mark.parametrize("is_one_down", [False, True])
async def test_read_of_history_that_no_reachable_member_has_raises_compacted(
    node: ArchivedMachine, tmp_path: Path, is_one_down: bool
) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    one, other = (ArchivedMachine(tmp_path / name, copy_via_snapshot(node.machine)) for name in "ab")
    await one.archive.flush()
    task = start_backfill(one, other, *[None] * is_one_down)
    with pytest.raises(RevisionCompacted, match="no longer kept"):
        await one.archive.reader.revision_at(START_MS - 1, NEVER)
    assert build_status(one.archive)["fetching"] == is_one_down
    task.cancel()


async def test_read_that_a_snapshot_interrupts_is_retryable(node: ArchivedMachine, tmp_path: Path) -> None:
    """The read has passed ``wait_until_readable`` before the snapshot is installed."""
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    late = ArchivedMachine(tmp_path / "late", copy_via_snapshot(node.machine))
    with pytest.raises(TimedOut, match="still fetching"):
        await late.archive.reader.read_range_at(b"k", None, revision=1, limit=1)


async def test_corrupt_archive_file_is_rebuilt_by_backfill(node: ArchivedMachine, tmp_path: Path) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    node.trim()
    (tmp_path / "damaged").write_bytes(b"no database" * 1000)
    other = ArchivedMachine(tmp_path / "damaged", copy_via_snapshot(node.machine))
    await other.archive.flush()
    task = start_backfill(other, node)
    assert await other.archive.reader.revision_at(START_MS - 1, NEVER) == 0
    assert (await other.values(1), other.archive.corruption_count) == ({b"k": b"1"}, 1)
    task.cancel()


async def test_history_waiting_to_be_archived_is_dropped_over_memory_limit(node: ArchivedMachine) -> None:
    node.file.max_pending_bytes = 10_000
    node.run(*(Put(b"k%d" % number, b"") for number in range(60)), Tick())
    assert len(node.archive._buffer.events) < 20
    node.trim()
    with pytest.raises(TimedOut, match="still fetching"):
        await node.values(1)


@pytest.mark.parametrize("is_stalled", [False, True])
async def test_backpressure_delays_puts_until_archive_catches_up_or_stalls(
    node: ArchivedMachine, monkeypatch: pytest.MonkeyPatch, is_stalled: bool
) -> None:
    """Otherwise, a bulk load would lose all earlier history. But a hung disk must not block writes."""
    monkeypatch.setattr(writer, "_BACKPRESSURE_SHARE", 10_000 / (64 << 20))
    database = FakeService().database
    database.admission._archive = node.archive
    await node.archive.flush()
    node.run(*[Put(b"k", bytes(1000))] * 20)
    for _ in range(3):  # so far, the load has come through another node
        await database.execute(Put(b"k", b"v"), deadline=deadline_after(1000))
    await database.execute(Put(b"k", bytes(1000)), deadline=deadline_after(1000))
    with pytest.raises(Overloaded, match="history"):
        await database.execute(Put(b"k", bytes(4000)), deadline=deadline_after(1000))
    await database.execute(Delete(b"k"), deadline=deadline_after(1000))
    waiting = asyncio.ensure_future(database.execute(Put(b"k", bytes(4000)), deadline=deadline_after(60_000)))
    await advance(5_000)
    assert not waiting.done()
    await (advance(5_000) if is_stalled else node.archive.flush())
    await advance(200)
    assert waiting.done()


async def test_backpressure_ends_when_archive_thread_stalls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "_BACKPRESSURE_SHARE", 10_000 / (64 << 20))
    thread = FakeIoThread()
    node = ArchivedMachine(tmp_path / "archive", thread=thread)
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
async def test_deletion_larger_than_archive_write_buffer_limit_is_still_archived(
    node: ArchivedMachine, monkeypatch: pytest.MonkeyPatch, are_keys_new: bool
) -> None:
    """If it were mistaken for a slow disk's backlog, every member would drop it and all earlier history."""
    node.file.max_pending_bytes = 20_000
    monkeypatch.setattr(file, "_MAX_INSERT_BYTES", 12_000)
    values = {b"k%d" % number: bytes(5000) for number in range(10)}
    before = node.run(*(Put(*item) for item in values.items()))
    if not are_keys_new:
        await node.archive.flush()
    node.run(DeleteRange(b"k", b"l"))
    node.trim()
    assert await node.values(before) == values


async def test_empty_range_end_matches_no_keys(node: ArchivedMachine) -> None:
    node.run(Put(b"k", b"1"), Delete(b"k"))
    assert not (await node.archive.reader.read_range_at(b"a", b"", 1, 9)).records
    assert not (await node.archive.reader.read_deletions(b"a", b"", 9, NEVER)).records
    assert await node.archive.reader.read_changes(b"a", b"", 0) == ([], 2)


async def test_deleted_key_listing_waits_for_backfill(node: ArchivedMachine, tmp_path: Path) -> None:
    node.run(Put(b"k", b"1"), Delete(b"k"))
    late = ArchivedMachine(tmp_path / "late", copy_via_snapshot(node.machine))
    with pytest.raises(TimedOut, match="still fetching"):
        await late.archive.reader.read_deletions(b"k", None, 9, 0)
    task = start_backfill(late, node)
    assert [
        record.key for record in (await late.archive.reader.read_deletions(b"k", None, 9, NEVER)).records
    ] == [b"k"]
    task.cancel()


@pytest.mark.parametrize("trigger", ["read", "caught up"])
async def test_backfill_waits_for_the_catch_up_or_a_read(
    node: ArchivedMachine, tmp_path: Path, trigger: str
) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    late = ArchivedMachine(tmp_path / "late", copy_via_snapshot(node.machine))
    is_catching_up = True
    has_checked = asyncio.Event()
    has_sent = asyncio.Event()

    def check() -> bool:
        has_checked.set()
        return is_catching_up

    async def send(peer: NodeId, request: bytes) -> bytes:
        has_sent.set()
        return await backfill.handle_backfill_request(node.archive, request) or b""

    await late.archive.flush()
    loop = backfill.run_backfill_loop(late.archive, lambda: [NodeId("0")], send, is_catching_up=check)
    task = asyncio.create_task(loop)
    async with asyncio.timeout(DEADLINE_S):
        await has_checked.wait()
        assert not has_sent.is_set()
        if trigger == "read":
            assert await late.archive.reader.revision_at(START_MS - 1, NEVER) == 0
        else:
            is_catching_up = False
            await has_sent.wait()
    task.cancel()


async def test_read_retries_backfill_before_reporting_history_as_compacted(
    node: ArchivedMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens after startup, if the member with the history wasn't connected at the first attempt."""
    monkeypatch.setattr(backfill, "_RETRY_DELAY_S", 1e6)
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    late = ArchivedMachine(tmp_path / "late", copy_via_snapshot(node.machine))
    is_up = False

    async def send(peer: NodeId, request: bytes) -> bytes:
        if peer == "empty":
            return await backfill.handle_backfill_request(None, request) or b""
        if not is_up:
            raise OSError("it isn't connected")
        return await backfill.handle_backfill_request(node.archive, request) or b""

    await late.archive.flush()
    peers = [NodeId("empty"), NodeId("complete")]
    task = asyncio.create_task(backfill.run_backfill_loop(late.archive, lambda: peers, send))
    with pytest.raises(RevisionCompacted):
        await late.archive.reader.revision_at(START_MS - 1, NEVER)
    is_up = True
    assert await late.archive.reader.revision_at(START_MS - 1, NEVER) == 0
    task.cancel()


@pytest.mark.parametrize("has_donor", [True, False])
async def test_member_that_missed_only_purge_erases_purged_value(
    node: ArchivedMachine, tmp_path: Path, has_donor: bool
) -> None:
    path = tmp_path / "other" / "archive"
    path.parent.mkdir()
    node.run(Put(b"secret", b"hunter2"), Put(b"secret", b"new"))
    early = ArchivedMachine(path)
    for time_ms, data in node.log:
        early.machine.apply(time_ms, data)
    await early.archive.close()
    node.run(PurgeKeyHistory(b"secret"))
    late = ArchivedMachine(path, copy_via_snapshot(node.machine))
    await late.archive.flush()
    task = start_backfill(late, *[node] * has_donor)
    await late.archive.reader.read_deletions(b"a", None, 1, NEVER)  # waits for the backfill
    assert not any(b"hunter2" in entry.read_bytes() for entry in path.parent.iterdir())
    task.cancel()
    late.file.close()


async def test_new_member_of_restored_cluster_resolves_time_to_restored_revision(
    node: ArchivedMachine, tmp_path: Path
) -> None:
    restored_revision = node.store.restored_revision = node.run(Put(b"k", b"1"))
    node.machine.timeline.start_history_at(restored_revision)
    await node.archive.flush()
    node.run(Tick(), Delete(b"k"))
    late = ArchivedMachine(tmp_path / "late", copy_via_snapshot(node.machine))
    late.wall_ms += DAY_MS
    await late.archive.flush()
    task = start_backfill(late, node)
    await late.archive.reader.read_deletions(b"a", None, 1, NEVER)  # waits for the backfill
    assert await late.archive.reader.revision_at(START_MS + 2000, NEVER) == restored_revision
    task.cancel()


@pytest.mark.parametrize("is_scrubbed", [False, True])
async def test_corrupt_value_is_detected_by_read_or_scrub(node: ArchivedMachine, is_scrubbed: bool) -> None:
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


async def test_reverse_page_before_first_key_is_empty(node: ArchivedMachine) -> None:
    revision = node.run(Put(b"k", b"1"))
    node.run(Put(b"k", b"2"))
    node.trim()
    assert (await node.view(revision).read_page(5, resume_key=b"", reverse=True)).items == []


@pytest.mark.slow
@pytest.mark.parametrize("reverse", [False, True])
async def test_paged_read_at_past_revision_returns_same_items_from_memory_and_from_archive(
    node: ArchivedMachine, reverse: bool
) -> None:
    revision = node.run(*(Put(b"k%03d" % number, b"old") for number in range(0, 200, 2)))
    expected = list(node.store.iter_rows(b"k", None, reverse=reverse))
    node.run(DeleteRange(b"k020", b"k120"), *(Put(b"k%03d" % number, b"new") for number in range(90, 260, 3)))
    for _ in ("from memory", "from the archive"):
        for limit in (1, 7, 50, 200):
            view = node.view(revision)
            all_rows, bound = await view.read_rows(limit, None, reverse=reverse)
            while bound is not None:
                rows, bound = await view.read_rows(limit, bound, reverse=reverse)
                all_rows += rows
            assert all_rows == expected
        node.trim()


def write_large_revision(node: ArchivedMachine) -> int:
    """Delete 30 keys, unsorted, in a single revision. Return the preceding revision."""
    keys = [b"k%02d" % (number * 7 % 30) for number in range(30)]
    before = node.run(Txn([], [Put(key, b"value of " + key + bytes(100)) for key in keys], []))
    node.run(Txn([], [Delete(key) for key in keys], []))
    node.trim()
    return before


@pytest.mark.usefixtures("small_steps")
async def test_large_revision_is_backfilled_in_small_pages_from_alternating_members(
    node: ArchivedMachine, tmp_path: Path
) -> None:
    write_large_revision(node)
    donors = [node]
    sizes = []

    async def send(_: NodeId, request: bytes) -> bytes:
        response = (
            await backfill.handle_backfill_request(donors[len(sizes) % len(donors)].archive, request) or b""
        )
        sizes.append(len(response))
        return response

    for name in "ab":
        late = ArchivedMachine(tmp_path / name, copy_via_snapshot(node.machine))
        await late.archive.flush()
        task = asyncio.create_task(backfill.run_backfill_loop(late.archive, lambda: [NodeId("0")], send))
        await late.archive.reader.wait_until_backfilled_to(0, NEVER)
        task.cancel()
        assert await late.collect_watch_changes(0) == await node.collect_watch_changes(0)
        donors.append(late)
    assert max(sizes) < 1000


@pytest.mark.usefixtures("small_steps")
async def test_scrub_detects_corruption_in_last_row_of_large_revision(
    node: ArchivedMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "_SCRUB_DELAY_S", 0)
    write_large_revision(node)
    await node.archive.close()
    node.file.path.write_bytes(node.file.path.read_bytes().replace(b"value of k23", b"value of k2x"))
    await node.archive.scrub()
    assert node.archive.corruption_count == 1


@pytest.mark.usefixtures("small_steps")
async def test_large_revision_expires_in_batches_and_is_not_served_partially(node: ArchivedMachine) -> None:
    before = write_large_revision(node)
    await node.archive.flush()
    assert all(eviction.delete_expired_changes(node.file, NEVER) for _ in range(6))
    with pytest.raises(RevisionCompacted):
        await node.values(before)
    assert not (await node.archive.reader.read_deletions(b"k", None, 99, NEVER)).records
    assert [eviction.delete_expired_changes(node.file, NEVER) for _ in range(4)] == [True, True, True, False]


async def test_watch_replays_oversized_deletion_only_without_previous_values(
    node: ArchivedMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queries, "_MAX_OLD_VALUES_BYTES", 2000)
    before = write_large_revision(node)
    assert len(await node.collect_watch_changes(before, b"k0", b"k1")) == 10
    with pytest.raises(CompactedError) as error:
        await node.collect_watch_changes(0)
    assert error.value.oldest_revision == before + 1
    with Watch(node.hub, b"k", None, before, node.archive) as watch:
        await watch.prefetch_from_archive(with_previous=False)
        assert [old for _, _, old, _ in watch.pull_changes().changes] == [None] * 30
