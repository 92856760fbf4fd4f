"""Tests for archive recovery: transient errors, refetching evicted history, and warnings about gaps."""

import asyncio
import errno
import random
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import apsw
import msgspec
import pytest

from raftkv.archive import backfill, eviction, filling, guard, queries, schema, steps
from raftkv.archive.file import ArchiveFile
from raftkv.archive.records import LossCause
from raftkv.archive.schema import ArchiveFileMetadata
from raftkv.archive.status import build_status
from raftkv.consensus.types import NodeId
from raftkv.errors import RevisionCompacted, TimedOut
from raftkv.state_machine.commands.commands import PurgeKeyHistory
from raftkv.state_machine.commands.operations import Delete, DeleteRange, Put, Txn
from tests.support.api.statuses import warnings_with
from tests.support.archive.archived_machine import (
    DAY_MS,
    NEVER,
    ArchivedMachine,
    evict_hot_keys,
    evict_prefix,
    start_backfill,
)
from tests.support.logs import capture_logs
from tests.support.scale import sample_cases
from tests.support.server.in_memory import FakeIoThread
from tests.support.state_machine.harness import copy_via_snapshot
from tests.support.virtual_time import advance

MemberFactory = Callable[..., ArchivedMachine]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[ArchivedMachine]:
    yield (node := ArchivedMachine(tmp_path / "archive"))
    node.file.close()


@pytest.fixture
def member(node: ArchivedMachine, tmp_path: Path) -> Iterator[MemberFactory]:
    """A factory for members that have replayed the log of ``node``."""
    made: list[ArchivedMachine] = []

    def member(max_bytes: int = 1 << 30) -> ArchivedMachine:
        made.append(other := ArchivedMachine(tmp_path / str(len(made)), max_bytes=max_bytes))
        for time_ms, data in node.log:
            other.machine.apply(time_ms, data)
        other.wall_ms = node.wall_ms
        other.time_ms = node.time_ms
        other.seq = node.seq
        return other

    yield member
    for created in made:
        created.file.close()


def warnings(node: ArchivedMachine) -> dict[str, str]:
    return warnings_with({"node": "n1", "archive": build_status(node.archive)})


def contents(node: ArchivedMachine) -> list[Any]:
    changes = node.file.fetch_all(f"SELECT {schema.COLUMNS} FROM changes ORDER BY revision, position")
    return [
        node.file.state.current_span.after_revision,
        node.file.state.range_gaps,
        node.file.query_key_gaps("revision > ?", 0),
        changes,
    ]


@contextmanager
def failing_commits(node: ArchivedMachine, error: Exception) -> Iterator[None]:
    """Make every transaction fail just before it commits. The file stays readable."""

    @contextmanager
    def failing_transaction() -> Iterator[None]:
        with ArchiveFile.transaction(node.file):
            yield
            raise error

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node.file, "transaction", failing_transaction)
        yield


async def simulate_disk_shortage(node: ArchivedMachine, share: float) -> None:
    """Shrink the archive to the fraction ``share`` of its size by limiting disk space, then free the disk."""
    await node.archive.flush()
    target_bytes = share * node.file.size_bytes
    for _ in range(10):
        node.archive.free_disk_bytes = max(0, 2 * target_bytes - node.file.size_bytes)
        await node.archive.pruner.prune()
    node.archive.free_disk_bytes = NEVER


class FailedRead(apsw.IOError):
    extendedresult = apsw.SQLITE_IOERR_READ


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (FailedRead(), "fails to read"),
        (apsw.FullError(), "short of space"),
        (OSError(errno.EDQUOT, "Disk quota exceeded"), "short of space"),
        (MemoryError(), "short of memory"),
        (apsw.CantOpenError(), "file descriptors"),
        (OSError(errno.EMFILE, "Too many open files"), "Too many open files"),
    ],
)
async def test_transient_error_suspends_archive_reads_and_writes_without_losing_history(
    node: ArchivedMachine, error: Exception, cause: str
) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    await node.archive.flush()
    with failing_commits(node, error):
        for value in (b"3", b"4"):
            node.run(Put(b"k", value))
            await node.archive.flush()
        node.trim()
        assert cause in warnings(node)["n1/archive_blocked"]
        assert node.archive.state.current_span.until_revision == 2
        with pytest.raises(TimedOut, match=cause):
            await node.values(1)
    await node.archive.flush()
    assert [(await node.values(at))[b"k"] for at in (1, 2, 3)] == [b"1", b"2", b"3"]
    assert (warnings(node), node.archive.corruption_count) == ({}, 0)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [apsw.SQLError, TypeError, msgspec.DecodeError])
async def test_unexpected_error_keeps_history_and_defers_purge_until_recovery(
    node: ArchivedMachine, kind: type[Exception]
) -> None:
    node.run(Put(b"k", b"1"), Put(b"secret", b"hunter2"), Put(b"secret", b"new"), PurgeKeyHistory(b"other"))
    await node.archive.flush()
    tasks = [
        asyncio.create_task(run_loop())
        for run_loop in (node.archive.run_flush_loop, node.archive.run_scrub_on_error_loop)
    ]
    with failing_commits(node, kind("hunter2")):
        node.run(Put(b"k", b"2"))
        await advance(70_000)
        warning = warnings(node)["n1/archive_blocked"]
        assert all(
            text in warning for text in (kind.__name__, "No purge is pending", "delete archive.sqlite")
        )
        assert "hunter2" not in warning
        node.run(PurgeKeyHistory(b"secret"))
        assert "A purge is pending" in warnings(node)["n1/archive_blocked"]
    node.trim()
    await advance(15_000)
    assert await node.values(1, b"k", b"l") == {b"k": b"1"}
    assert b"hunter2" not in node.file.path.read_bytes()
    assert (warnings(node), node.archive.corruption_count) == ({}, 0)
    for task in tasks:
        task.cancel()


async def test_recurring_prune_error_stays_reported_although_flushes_succeed(node: ArchivedMachine) -> None:
    node.run(Put(b"k", b"1"))
    await node.archive.flush()
    node.time_ms += 8 * DAY_MS
    for _ in range(15):
        with failing_commits(node, TypeError()), pytest.raises(TimedOut):
            await node.archive.pruner.prune()
        await node.archive.flush()
        assert "n1/archive_blocked" in warnings(node)
        await advance(1000)


async def test_full_disk_is_recognized_after_sqlite_rolls_back(node: ArchivedMachine) -> None:
    await node.archive.flush()
    node.file.fetch_all("PRAGMA max_page_count = 1")

    def grow() -> None:
        with node.file.transaction():
            node.file.fetch_all("INSERT INTO state VALUES (?)", bytes(100_000))

    with pytest.raises(TimedOut, match="short of space"):
        await node.archive.run_in_thread(grow)


@pytest.mark.parametrize("begin", ["BEGIN", "BEGIN EXCLUSIVE"])
async def test_archive_locked_at_startup_catches_up_after_unlock(node: ArchivedMachine, begin: str) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    await node.archive.close()
    with closing(apsw.Connection(str(node.file.path))) as tool:
        tool.execute(f"{begin}; SELECT count(*) FROM changes").fetchall()
        restarted = ArchivedMachine(node.file.path, node.machine)
        restarted.seq = node.seq
        restarted.run(Put(b"k", b"3"))
        restarted.trim()
        await restarted.archive.flush()
        assert "locked" in warnings(restarted)["n1/archive_blocked"]
        with pytest.raises(TimedOut, match="locked"):
            await restarted.values(1)
    await restarted.archive.flush()
    assert [await restarted.values(at) for at in (1, 2)] == [{b"k": b"1"}, {b"k": b"2"}]
    restarted.file.close()


async def test_pending_purge_blocks_history_reads_and_backfill_responses(node: ArchivedMachine) -> None:
    node.run(Put(b"k", b"hunter2"), Put(b"k", b"new"))
    await node.archive.flush()
    purged = node.run(PurgeKeyHistory(b"k"))
    request = msgspec.msgpack.encode(backfill._BackfillRequest("cluster", 0, 2, 0, purged))
    with failing_commits(node, apsw.FullError()):
        with pytest.raises(TimedOut):
            await node.archive.reader.read_key_history(b"k", 9, 9, NEVER)
        assert await backfill.handle_backfill_request(node.archive, request) is None
    await node.archive.flush()
    assert b"hunter2" not in node.file.path.read_bytes()
    assert await backfill.handle_backfill_request(node.archive, request)


async def test_archive_with_failing_writes_bounds_memory_and_later_refetches_dropped_history(
    node: ArchivedMachine, member: MemberFactory
) -> None:
    node.run(Put(b"secret", b"hunter2"), Put(b"secret", b"new"))
    await node.archive.flush()
    node.file.max_pending_bytes = 10_000
    with failing_commits(node, apsw.BusyError()):
        node.run(PurgeKeyHistory(b"secret"))
        for _ in range(50):
            node.run(Put(b"k", bytes(1000)))
            await node.archive.flush()
        assert node.archive.error_guard._pending_batch is not None
        assert len(node.archive.error_guard._pending_batch.events) < 20
    await node.archive.flush()
    assert b"hunter2" not in node.file.path.read_bytes()
    assert "couldn't write its archive" in warnings(node)["n1/history_missing"]
    task = start_backfill(node, other := member())
    await advance(1000)
    assert (contents(node), warnings(node)) == (contents(other), {})
    task.cancel()


@pytest.mark.parametrize("is_freed", [True, False])
async def test_history_waiting_for_disk_space_is_dropped_only_if_shortage_persists(
    node: ArchivedMachine, is_freed: bool
) -> None:
    node.run(Put(b"k", bytes(500_000)), Delete(b"k"))
    node.archive.free_disk_bytes = 100_000
    await node.archive.flush()
    assert node.file.size_bytes < 100_000
    assert "short of space" in warnings(node)["n1/archive_blocked"]
    node.archive.free_disk_bytes = NEVER if is_freed else 100_000
    await advance(1000 * guard._MAX_WAIT_FOR_SPACE_S + 1000)
    for _ in range(2):
        await node.archive.flush()
    assert list(warnings(node)) == ([] if is_freed else ["n1/history_missing"])
    assert node.archive.state.current_span.after_revision == (0 if is_freed else 2)


@pytest.mark.parametrize("is_log_waiting", [False, True])
async def test_unprunable_archive_is_deleted_only_if_log_needs_space(
    node: ArchivedMachine, member: MemberFactory, is_log_waiting: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.run(*[Put(b"k", bytes(1000))] * 5)
    await node.archive.flush()
    before = contents(node)
    monkeypatch.setattr(node.archive.pruner, "_is_log_waiting_for_space", lambda: is_log_waiting)
    node.archive.free_disk_bytes = 0
    with failing_commits(node, apsw.FullError()):
        task = asyncio.create_task(node.archive.pruner.run_prune_loop())
        await advance(1500)
        task.cancel()
        assert node.file.path.exists() != is_log_waiting
    node.archive.free_disk_bytes = NEVER
    await node.archive.flush()
    task = start_backfill(node, member())
    await advance(1000)
    assert (contents(node), warnings(node)) == (before, {})
    task.cancel()


async def test_repeated_pruning_failure_is_logged_once_although_flushes_succeed_in_between(
    node: ArchivedMachine,
) -> None:
    node.run(*[Put(b"k", bytes(1000))] * 5)
    await node.archive.flush()
    node.archive.free_disk_bytes = 0
    with capture_logs() as logs:
        for _ in range(30):
            with failing_commits(node, apsw.FullError()), pytest.raises(TimedOut):
                await node.archive.pruner.prune()
            await node.archive.flush()
            await advance(1000)
        assert [entry["event"] for entry in logs] == ["The archive is blocked, retrying"]
        for _ in range(30):
            await node.archive.flush()
            await advance(1000)
    assert [entry["event"] for entry in logs[1:]] == ["The archive has caught up"]


async def test_history_below_minimum_size_is_kept_on_full_disk(node: ArchivedMachine) -> None:
    node.archive.min_bytes = 100_000
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    node.trim()
    await simulate_disk_shortage(node, 0)
    assert await node.values(1) == {b"k": b"1"}


def write_mixed_workload(node: ArchivedMachine, rng: random.Random) -> None:
    """Write hot, quiet and low-priority keys, purges, and revisions that span several pages."""

    def put() -> Put:
        key = rng.choice((b"a", b"b", b"quiet/%d" % rng.randrange(30), b"busy/%d" % rng.randrange(9)))
        return Put(key, rng.randbytes(2000))

    for _ in range(80):
        leased = Put(b"s/%d" % rng.randrange(5), rng.randbytes(2000), ttl_ms=DAY_MS)
        txn = Txn([], list({command.key: command for command in (put() for _ in range(9))}.values()), [])
        node.run(PurgeKeyHistory(put().key) if rng.random() < 0.03 else rng.choice((put(), leased, txn)))


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.0, 0.5, 0.65, 0.9])
@pytest.mark.parametrize("seed", sample_cases(range(2), 2))
async def test_evicted_history_is_refetched_once_disk_space_is_free(
    node: ArchivedMachine, member: MemberFactory, monkeypatch: pytest.MonkeyPatch, seed: int, share: float
) -> None:
    """The first donor has gaps too."""
    monkeypatch.setattr(steps, "PAGE_BYTES", 7_000)
    write_mixed_workload(node, random.Random(seed))
    short = member()
    thinned = member()
    await node.archive.flush()
    await simulate_disk_shortage(thinned, 0.6)
    await simulate_disk_shortage(short, share)
    assert contents(short) != contents(node)
    task = start_backfill(short, thinned, node)
    await advance(3000)
    task.cancel()
    purged = {key for key, _, is_purged in contents(node)[2] if is_purged}
    settings = [[row for row in contents(archived)[3] if row[1] < b"busy/"] for archived in (short, node)]
    assert settings[0] == settings[1]
    assert warnings(short) == {}
    if not any(key.startswith(b"busy/") for key in purged):
        assert contents(short) == contents(node)


def free_disk_during(node: ArchivedMachine, method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """End the disk shortage while the archive thread runs the given file operation."""
    module = filling if hasattr(filling, method) else eviction
    original = getattr(module, method)

    def freeing(*arguments: Any) -> Any:
        node.archive.free_disk_bytes = NEVER
        return original(*arguments)

    monkeypatch.setattr(module, method, freeing)


async def test_history_is_refetched_if_space_is_freed_during_eviction(
    node: ArchivedMachine, member: MemberFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.run(*[Put(b"k", bytes(3000))] * 60)
    short = member()
    await short.archive.flush()
    short.archive.free_disk_bytes = 0
    free_disk_during(short, "evict_hot_key_changes", monkeypatch)
    await short.archive.pruner.prune()
    assert list(warnings(short)) == ["n1/history_cut_short"]
    task = start_backfill(short, node)
    await advance(1000)
    task.cancel()
    assert warnings(short) == {}
    assert contents(short) == contents(node)


async def test_history_is_refetched_if_space_is_freed_while_filling_gaps(
    node: ArchivedMachine, member: MemberFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.run(*[Put(b"k", bytes(3000))] * 60)
    short = member()
    await simulate_disk_shortage(short, 0.6)
    short.archive.free_disk_bytes = 1.8 * short.file.size_bytes
    free_disk_during(short, "fill_gaps", monkeypatch)
    task = start_backfill(short, node)
    await advance(1000)
    task.cancel()
    assert warnings(short) == {}
    assert contents(short) == contents(node)


async def test_backfill_resumes_if_space_is_freed_while_backfill_is_being_aborted(
    node: ArchivedMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.run(*[Put(b"k", bytes(3000))] * 60)
    new = ArchivedMachine(tmp_path / "new", copy_via_snapshot(node.machine))
    await new.archive.flush()
    new.archive.free_disk_bytes = 0
    free_disk_during(new, "end_backfill", monkeypatch)
    task = start_backfill(new, node)
    await advance(1000)
    task.cancel()
    assert warnings(new) == {}
    assert contents(new) == contents(node)
    new.file.close()


@pytest.mark.parametrize("page_bytes", [7_000, 1 << 20])
async def test_history_of_queues_that_does_not_fit_leaves_room_to_refetch_other_history(
    node: ArchivedMachine, member: MemberFactory, monkeypatch: pytest.MonkeyPatch, page_bytes: int
) -> None:
    monkeypatch.setattr(steps, "PAGE_BYTES", page_bytes)
    node.run(*[Put(b"config", b"%d" % number) for number in range(30)])
    node.run(*[Put(b"queues/{mail}/%d" % (number % 10), bytes(3000)) for number in range(150)])
    small = member(max_bytes=200_000)
    await node.archive.flush()
    await small.archive.flush()
    evict_prefix(small.file, b"queues/")
    evict_hot_keys(small.file, 2)

    def list_config_changes(archived: ArchivedMachine) -> list[Any]:
        return [row for row in contents(archived)[3] if row[1] == b"config"]

    assert list_config_changes(small) != list_config_changes(node)
    task = start_backfill(small, node)
    await advance(3000)
    task.cancel()
    assert list_config_changes(small) == list_config_changes(node)


async def test_oversized_deletion_leaves_room_to_refetch_other_history(
    node: ArchivedMachine, member: MemberFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(steps, "PAGE_BYTES", 7_000)
    node.run(*[Put(b"config", b"%d" % number) for number in range(30)])
    node.run(*[Put(b"large/%03d" % number, bytes(3000)) for number in range(150)])
    node.run(*[DeleteRange(b"large/", b"large0", limit=2)] * 75)
    small = member(max_bytes=200_000)
    await node.archive.flush()
    await small.archive.flush()
    small.file.restart_eviction()
    while small.archive.evictor.step(100_000):
        pass
    evict_hot_keys(small.file, 2)
    assert queries.find_key_gap(small.file, b"config") is not None
    task = start_backfill(small, node)
    await advance(3000)
    task.cancel()
    assert len(queries.read_key_history(small.file, b"config", before=99, limit=99)) == 30


async def test_history_over_size_limit_is_not_refetched(node: ArchivedMachine, member: MemberFactory) -> None:
    write_mixed_workload(node, random.Random(0))
    small = member(max_bytes=150_000)
    requests = []

    async def send(_: NodeId, request: bytes) -> bytes:
        requests.append(request)
        return await backfill.handle_backfill_request(node.archive, request) or b""

    await small.archive.flush()
    await small.archive.pruner.prune()
    task = asyncio.create_task(backfill.run_backfill_loop(small.archive, lambda: [NodeId("0")], send))
    await advance(10_000)
    assert (requests, list(warnings(small))) == ([], ["n1/history_cut_short"])
    task.cancel()


@pytest.mark.parametrize("share", [0.0, 0.6])
async def test_history_lost_warning_clears_once_peer_regains_history(
    node: ArchivedMachine, member: MemberFactory, share: float
) -> None:
    node.run(*[Put(b"k", bytes(3000))] * 60)
    one = member()
    other = member()
    for archived in (one, other):
        await simulate_disk_shortage(archived, share)
    tasks = [start_backfill(one, other)]
    await advance(1000)
    assert list(warnings(one)) == ["history_lost"]
    assert "n1 was short of space" in warnings(one)["history_lost"]
    tasks.append(start_backfill(other, node))
    await advance(1000)
    assert (contents(one), warnings(one)) == (contents(node), {})
    for task in tasks:
        task.cancel()


async def test_history_is_not_reported_lost_while_member_is_down(node: ArchivedMachine) -> None:
    node.run(*[Put(b"k", bytes(3000))] * 60)
    await simulate_disk_shortage(node, 0.6)
    task = start_backfill(node, None)
    await advance(5000)
    assert list(warnings(node)) == ["n1/history_cut_short"]
    task.cancel()


async def test_new_member_does_not_report_expired_history_as_lost(
    node: ArchivedMachine, tmp_path: Path
) -> None:
    """All changes have expired, but the last batch is new."""
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    node.wall_ms += 8 * DAY_MS
    node.time_ms += 8 * DAY_MS
    node.trim()
    await node.archive.flush()
    await node.archive.pruner.prune()
    new = ArchivedMachine(tmp_path / "new", copy_via_snapshot(node.machine))
    new.wall_ms = node.wall_ms
    new.time_ms = node.time_ms
    await new.archive.flush()
    task = start_backfill(new, node)
    await advance(1000)
    assert (build_status(new.archive)["fetching"], warnings(new)) == (False, {})
    task.cancel()
    new.file.close()


async def test_history_lost_warning_survives_restart_until_retention_ends(node: ArchivedMachine) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    await node.archive.close()
    node.file.path.write_bytes(b"no database" * 1000)
    with pytest.raises(RevisionCompacted):
        await node.archive.reader.read_range_at(b"k", None, 1, 9)
    await node.archive.flush()
    assert "archive corrupt" in warnings(node)["n1/history_missing"]
    task = start_backfill(node)
    await advance(1000)
    task.cancel()
    await node.archive.close()

    restarted = ArchivedMachine(node.file.path, copy_via_snapshot(node.machine))
    await restarted.archive.flush()
    assert "archive corrupt" in warnings(restarted)["history_lost"]
    # Every release reads the first row, and accepts exactly these fields.
    first = restarted.file.fetch_value("SELECT json FROM state")
    assert (len(msgspec.json.decode(first, type=ArchiveFileMetadata)), restarted.file.state.version) == (8, 4)
    restarted.wall_ms += 8 * DAY_MS
    assert warnings(restarted) == {}
    restarted.file.close()


def purge_and_overwrite(node: ArchivedMachine) -> int:
    """Purge a key, then make it hot, so that eviction extends its gap. Return the purge's revision."""
    purged = node.run(Put(b"k", b"hunter2"), Put(b"k", b"new"), PurgeKeyHistory(b"k"))
    node.run(*[Put(b"k", b"%3000d" % number) for number in range(60)])
    return purged


@pytest.mark.parametrize("has_room_at_once", [True, False])
async def test_evicted_history_of_previously_purged_key_is_refetched(
    node: ArchivedMachine, member: MemberFactory, has_room_at_once: bool
) -> None:
    purge_and_overwrite(node)
    short = member()
    await simulate_disk_shortage(short, 0.6)
    short.archive.free_disk_bytes = NEVER if has_room_at_once else short.file.size_bytes
    task = start_backfill(short, node)
    await advance(1000)
    assert list(warnings(short)) == ([] if has_room_at_once else ["n1/history_cut_short"])
    short.archive.free_disk_bytes = NEVER
    await advance(1000)
    task.cancel()
    await node.archive.flush()
    assert (contents(short), warnings(short)) == (contents(node), {})


async def test_history_of_previously_purged_key_is_reported_lost_if_all_peers_have_evicted_it(
    node: ArchivedMachine, member: MemberFactory, tmp_path: Path
) -> None:
    purge_and_overwrite(node)
    one = member()
    other = member()
    for archived in (one, other):
        await simulate_disk_shortage(archived, 0.6)
    new = ArchivedMachine(tmp_path / "new", copy_via_snapshot(node.machine))
    await new.archive.flush()
    tasks = [start_backfill(one, other), start_backfill(new, other)]
    await advance(1000)
    assert [list(warnings(archived)) for archived in (one, new)] == [["history_lost"]] * 2
    tasks.append(start_backfill(other, node))
    await advance(1000)
    assert [(contents(archived), warnings(archived)) for archived in (one, new)] == [(contents(node), {})] * 2
    for task in tasks:
        task.cancel()
    new.file.close()


async def test_replayed_purge_does_not_hide_later_history_loss(node: ArchivedMachine) -> None:
    purge_and_overwrite(node)
    await simulate_disk_shortage(node, 0.6)
    await node.archive.close()
    restarted = ArchivedMachine(node.file.path)
    for time_ms, data in node.log:
        restarted.machine.apply(time_ms, data)
    await restarted.archive.flush()
    task = start_backfill(restarted)
    await advance(1000)
    task.cancel()
    assert list(warnings(restarted)) == ["history_lost"]
    restarted.file.close()


async def test_history_purged_after_eviction_is_not_reported_lost(node: ArchivedMachine) -> None:
    node.run(*[Put(b"k", bytes(3000))] * 60)
    await simulate_disk_shortage(node, 0.6)
    node.run(PurgeKeyHistory(b"k"))
    await node.archive.flush()
    task = start_backfill(node)
    await advance(1000)
    task.cancel()
    assert warnings(node) == {}


async def test_backfill_keeps_post_purge_versions_that_source_member_has_evicted(
    node: ArchivedMachine, member: MemberFactory, tmp_path: Path
) -> None:
    """The new member's snapshot ends with the last change before the purge."""
    node.run(Put(b"k", b"hunter2"), Put(b"k", b"new"))
    new = ArchivedMachine(tmp_path / "new", copy_via_snapshot(node.machine))
    known = len(node.log)
    node.run(PurgeKeyHistory(b"k"), *[Put(b"k", b"%3000d" % number) for number in range(60)])
    for time_ms, data in node.log[known:]:
        new.machine.apply(time_ms, data)
    await simulate_disk_shortage(thinned := member(), 0.6)
    await new.archive.flush()
    await node.archive.flush()
    task = start_backfill(new, thinned)
    await advance(1000)
    task.cancel()
    assert contents(new)[3][-60:] == contents(node)[3][-60:]
    task = start_backfill(new, node)
    await advance(1000)
    task.cancel()
    assert (contents(new), warnings(new)) == (contents(node), {})
    new.file.close()


@pytest.mark.parametrize("is_disk_full", [False, True])
async def test_missed_purge_is_reported_until_history_is_refetched(
    node: ArchivedMachine, member: MemberFactory, is_disk_full: bool
) -> None:
    node.run(Put(b"k", b"hunter2"), Put(b"k", b"new"), Put(b"other", b"1"), Put(b"other", b"2"))
    await node.archive.close()
    node.run(PurgeKeyHistory(b"k"))
    restarted = ArchivedMachine(node.file.path, copy_via_snapshot(node.machine))
    if is_disk_full:
        with failing_commits(restarted, apsw.FullError()):
            for _ in range(2):
                await restarted.archive.flush()
    await restarted.archive.flush()
    assert b"hunter2" not in restarted.file.path.read_bytes()
    assert "missed a purge" in warnings(restarted)["n1/history_missing"]
    task = start_backfill(restarted, other := member())
    await advance(1000)
    task.cancel()
    assert (contents(restarted), warnings(restarted)) == (contents(other), {})
    restarted.file.close()


async def test_refetch_restores_old_value_of_change_at_end_of_purged_gap(
    node: ArchivedMachine, member: MemberFactory
) -> None:
    """The node first fetches that change while the gap still covers it, and so clears its old value."""
    purged = purge_and_overwrite(node)
    whole = member()
    thinned = member()
    await simulate_disk_shortage(thinned, 0.6)
    ((_, end, _),) = thinned.file.query_key_gaps("revision > ?", 0)
    # In release 0.1.0, a gap stays purged when it gets longer.
    thinned.file.fetch_all("UPDATE gaps SET is_purged = 1")
    await node.archive.flush()
    with node.file.transaction():
        node.file.delete_through_revision(end - 1, node.wall_ms)
        node.file._record_loss(LossCause.NO_SPACE, node.wall_ms)
    task = start_backfill(node, thinned, whole)
    await advance(3000)
    task.cancel()
    for archived in (node, whole):
        archived.trim()
    for revision in range(purged, node.store.revision):
        assert await node.values(revision) == await whole.values(revision)
    assert b"hunter2" not in node.file.path.read_bytes()


async def test_hung_archive_thread_is_reported_and_catches_up_after_resuming(tmp_path: Path) -> None:
    thread = FakeIoThread()
    node = ArchivedMachine(tmp_path / "archive", thread=thread)
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    node.trim()
    await node.archive.flush()
    thread.pause()
    writing = asyncio.create_task(node.archive.run_flush_loop())
    reading = asyncio.create_task(node.values(1))
    with capture_logs() as logs:
        await advance(29_000)
        assert not reading.done()
        await advance(5_000)
    assert [entry["event"] for entry in logs] == ["The archive is blocked, waiting"]
    assert "doesn't respond" in warnings(node)["n1/archive_blocked"]
    assert "doesn't respond" in str(reading.exception())
    with pytest.raises(TimedOut, match="doesn't respond"):
        await node.values(1)

    # Later changes stay in the bounded buffer, instead of piling up in the thread's queue.
    node.run(Put(b"k", b"3"))
    calls = len(thread.waiting)
    await node.archive.flush_unless_stalled()
    assert len(thread.waiting) == calls
    thread.resume()
    await advance(1)
    assert node.archive.state.current_span.until_revision == node.store.revision
    assert (await node.values(1), warnings(node)) == ({b"k": b"1"}, {})
    writing.cancel()
    node.file.close()


async def test_writes_and_long_sql_statements_advance_archive_progress_counter(node: ArchivedMachine) -> None:
    await node.archive.flush()
    steps = node.file.progress_count
    node.run(*[Put(b"k", b"v")] * 2_000)
    await node.archive.flush()
    assert node.file.progress_count >= steps + 10
    steps = node.file.progress_count
    assert node.file.fetch_value("SELECT count(*) FROM changes, changes") == 4_000_000
    assert node.file.progress_count > steps + 1


async def test_nearly_full_archive_does_not_report_purged_changes_as_missing(
    node: ArchivedMachine, member: MemberFactory
) -> None:
    purge_and_overwrite(node)
    await node.archive.flush()
    full = member(max_bytes=node.file.size_bytes + 20_000)
    await full.archive.flush()
    await full.archive.close()
    full.file.path.write_bytes(b"no database" * 1000)
    await full.archive.scrub()
    await full.archive.flush()
    assert list(warnings(full)) == ["n1/history_missing"]
    task = start_backfill(full, node)
    await advance(1000)
    task.cancel()
    assert not full.archive.pruner.has_space_to_refetch
    assert (contents(full), warnings(full)) == (contents(node), {})


@pytest.mark.parametrize(("has_room", "warning"), [(True, "history_lost"), (False, "n1/history_cut_short")])
async def test_purging_key_with_evicted_history_clears_warning(
    node: ArchivedMachine, has_room: bool, warning: str
) -> None:
    node.run(*[Put(b"k", bytes(3000))] * 60)
    await simulate_disk_shortage(node, 0.6)
    node.archive.free_disk_bytes = NEVER if has_room else 0
    task = start_backfill(node)
    await advance(1000)
    assert list(warnings(node)) == [warning]
    node.run(PurgeKeyHistory(b"k"))
    await node.archive.flush()
    await advance(1000)
    task.cancel()
    assert warnings(node) == {}


@pytest.mark.parametrize("is_log_waiting", [False, True])
async def test_file_of_later_release_is_left_untouched_unless_the_log_needs_its_space(
    node: ArchivedMachine, monkeypatch: pytest.MonkeyPatch, is_log_waiting: bool
) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    await node.archive.flush()
    later_state = msgspec.json.encode([schema.FORMAT_VERSION + 1, {"a new": "layout"}])
    node.file.fetch_all("DROP INDEX by_time; UPDATE state SET json = ?", later_state)
    node.file.close()
    content = node.file.path.read_bytes()

    downgraded = ArchivedMachine(node.file.path, node.machine)
    downgraded.seq, downgraded.time_ms = node.seq, node.time_ms
    await downgraded.archive.open()
    downgraded.run(Put(b"k", b"3"), PurgeKeyHistory(b"k"))
    await downgraded.archive.flush()
    assert not downgraded.archive.needs_backpressure
    with pytest.raises(TimedOut, match="a later release"):
        await downgraded.archive.reader.read_key_history(b"k", 9, 9, NEVER)
    assert "A purge is pending" in (warning := warnings(downgraded)["n1/archive_blocked"])
    assert "Upgrade again to keep it. Otherwise, stop n1, delete archive.sqlite*" in warning

    monkeypatch.setattr(downgraded.archive.pruner, "_is_log_waiting_for_space", lambda: is_log_waiting)
    downgraded.archive.free_disk_bytes = 0
    with suppress(TimedOut):
        await downgraded.archive.pruner.prune()
    assert node.file.path.exists() != is_log_waiting
    assert is_log_waiting or node.file.path.read_bytes() == content
    assert downgraded.archive.corruption_count == 0


async def test_revision_that_is_too_large_to_refetch_does_not_block_the_refetch_of_later_gaps(
    node: ArchivedMachine, member: MemberFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(steps, "PAGE_BYTES", 50_000)
    keys = [b"busy/%d" % number for number in range(100)]
    node.run(*[Txn([], [Put(key, bytes(3000)) for key in keys], [])] * 2)
    small = member(max_bytes=200_000)
    await small.archive.flush()
    while evict_prefix(small.file, b"busy/"):
        pass
    read_page = mock.Mock(wraps=filling.read_backfill_page)
    monkeypatch.setattr(filling, "read_backfill_page", read_page)
    task = start_backfill(small, node)
    await advance(10_000)
    assert small.archive.state.range_gaps
    assert not small.archive.pruner.has_space_to_refetch

    for each in (node, small):
        revision = each.run(Put(b"k", b"good"))
        each.run(Put(b"k", b"bad"))
    await small.archive.flush()
    assert evict_prefix(small.file, b"k")
    await advance(10_000)
    small.trim()
    assert await small.values(revision, b"k") == {b"k": b"good"}
    request_count = read_page.call_count
    await advance(10_000)
    task.cancel()
    assert read_page.call_count == request_count
