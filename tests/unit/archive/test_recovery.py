"""An archive survives errors that pass, gets back what it had to drop, and says what it lacks until then."""

from __future__ import annotations

import asyncio
import errno
import random
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import apsw
import msgspec
import pytest

from raftkv.archive import backfill, file, guard
from raftkv.archive.file import ArchiveFile, ArchiveFileMetadata
from raftkv.archive.records import LossCause
from raftkv.consensus.types import NodeId
from raftkv.errors import RevisionCompacted, TimedOut
from raftkv.state_machine.commands.commands import PurgeKeyHistory
from raftkv.state_machine.commands.operations import Delete, Put, Txn
from tests.support.api.statuses import warnings_with
from tests.support.archive.archived import DAY_MS, NEVER, Archived, fetching
from tests.support.logs import capture_logs
from tests.support.scale import spread
from tests.support.server.in_memory import MemoryWorker
from tests.support.state_machine.driven import restored
from tests.support.virtual_time import advance

Member = Callable[..., Archived]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Archived]:
    yield (node := Archived(tmp_path / "archive"))
    node.file.close()


@pytest.fixture
def member(node: Archived, tmp_path: Path) -> Iterator[Member]:
    """Makes a member that has applied the log of ``node`` so far."""
    made: list[Archived] = []

    def member(max_bytes: int = 1 << 30) -> Archived:
        made.append(other := Archived(tmp_path / str(len(made)), max_bytes=max_bytes))
        for time_ms, data in node.log:
            other.machine.apply(time_ms, data)
        other.wall_ms, other.time_ms, other.seq = node.wall_ms, node.time_ms, node.seq
        return other

    yield member
    for each in made:
        each.file.close()


def warnings(node: Archived) -> dict[str, str]:
    return warnings_with({"node": "n1", "archive": node.archive.status()})


def contents(node: Archived) -> list[Any]:
    changes = node.file._fetch_all(f"SELECT {file._COLUMNS} FROM changes ORDER BY revision, position")
    return [
        node.file.state.current_span.after_revision,
        node.file.state.range_gaps,
        node.file._query_key_gaps("revision > ?", 0),
        changes,
    ]


@contextmanager
def failing_commits(node: Archived, error: Exception) -> Iterator[None]:
    """Lets each transaction fail at its end. The file can still be read."""

    @contextmanager
    def changing() -> Iterator[None]:
        with ArchiveFile._transaction(node.file):
            yield
            raise error

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node.file, "_transaction", changing)
        yield


async def shortage(node: Archived, share: float) -> None:
    """Leaves the archive this share of its size, and then frees the disk."""
    await node.archive.flush()
    target_bytes = share * node.file.size_bytes
    for _ in range(10):
        node.archive.free_disk_bytes = max(0, 2 * target_bytes - node.file.size_bytes)
        await node.archive.prune()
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
async def test_a_passing_error_erases_nothing(node: Archived, error: Exception, cause: str) -> None:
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


@pytest.mark.parametrize("kind", [apsw.SQLError, TypeError, msgspec.DecodeError])
async def test_an_unknown_error_erases_nothing(node: Archived, kind: type[Exception]) -> None:
    node.run(Put(b"k", b"1"), Put(b"secret", b"hunter2"), Put(b"secret", b"new"), PurgeKeyHistory(b"other"))
    await node.archive.flush()
    tasks = [
        asyncio.create_task(each())
        for each in (node.archive.run_flush_loop, node.archive.run_scrub_on_error_loop)
    ]
    with failing_commits(node, kind("hunter2")):
        node.run(Put(b"k", b"2"))
        await advance(70_000)
        warning = warnings(node)["n1/archive_blocked"]
        assert all(
            each in warning for each in (kind.__name__, "No purge is pending", "delete archive.sqlite")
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


async def test_a_recurring_unknown_error_is_reported_although_writes_succeed(node: Archived) -> None:
    node.run(Put(b"k", b"1"))
    await node.archive.flush()
    node.time_ms += 8 * DAY_MS
    for _ in range(15):
        with failing_commits(node, TypeError()), pytest.raises(TimedOut):
            await node.archive.prune()
        await node.archive.flush()
        assert "n1/archive_blocked" in warnings(node)
        await advance(1000)


async def test_a_full_disk_is_recognized_after_sqlite_has_rolled_back(node: Archived) -> None:
    await node.archive.flush()
    node.file._fetch_all("PRAGMA max_page_count = 1")

    def grow() -> None:
        with node.file._transaction():
            node.file._fetch_all("INSERT INTO state VALUES (?)", bytes(100_000))

    with pytest.raises(TimedOut, match="short of space"):
        await node.archive._run_in_thread(grow)


@pytest.mark.parametrize("begin", ["BEGIN", "BEGIN EXCLUSIVE"])
async def test_a_node_starts_while_a_tool_has_the_file_open(node: Archived, begin: str) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    await node.archive.close()
    with closing(apsw.Connection(str(node.file.path))) as tool:
        tool.execute(f"{begin}; SELECT count(*) FROM changes").fetchall()
        again = Archived(node.file.path, node.machine)
        again.seq = node.seq
        again.run(Put(b"k", b"3"))
        again.trim()
        await again.archive.flush()
        assert "locked" in warnings(again)["n1/archive_blocked"]
        with pytest.raises(TimedOut, match="locked"):
            await again.values(1)
    await again.archive.flush()
    assert [await again.values(at) for at in (1, 2)] == [{b"k": b"1"}, {b"k": b"2"}]
    again.file.close()


async def test_an_unwritten_purge_is_served_to_no_client_and_no_member(node: Archived) -> None:
    node.run(Put(b"k", b"hunter2"), Put(b"k", b"new"))
    await node.archive.flush()
    purged = node.run(PurgeKeyHistory(b"k"))
    question = msgspec.msgpack.encode(backfill._BackfillRequest("cluster", 0, 2, 0, purged))
    with failing_commits(node, apsw.FullError()):
        with pytest.raises(TimedOut):
            await node.archive.read_key_history(b"k", 9, 9, NEVER)
        assert await backfill.handle_backfill_request(node.archive, question) is None
    await node.archive.flush()
    assert b"hunter2" not in node.file.path.read_bytes()
    assert await backfill.handle_backfill_request(node.archive, question)


async def test_a_blocked_archive_takes_limited_memory(node: Archived, member: Member) -> None:
    node.run(Put(b"secret", b"hunter2"), Put(b"secret", b"new"))
    await node.archive.flush()
    node.archive._error_guard._max_pending_bytes = 10_000
    with failing_commits(node, apsw.BusyError()):
        node.run(PurgeKeyHistory(b"secret"))
        for _ in range(50):
            node.run(Put(b"k", bytes(1000)))
            await node.archive.flush()
        assert node.archive._error_guard._pending_batch is not None
        assert len(node.archive._error_guard._pending_batch.events) < 20
    await node.archive.flush()
    assert b"hunter2" not in node.file.path.read_bytes()
    assert "couldn't write its archive" in warnings(node)["n1/history_missing"]
    task = fetching(node, other := member())
    await advance(1000)
    assert (contents(node), warnings(node)) == (contents(other), {})
    task.cancel()


@pytest.mark.parametrize("is_freed", [True, False])
async def test_changes_do_not_take_the_space_of_the_log(node: Archived, is_freed: bool) -> None:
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
async def test_a_file_that_cannot_shrink_only_goes_if_the_log_waits(
    node: Archived, member: Member, is_log_waiting: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.run(*[Put(b"k", bytes(1000))] * 5)
    await node.archive.flush()
    before = contents(node)
    monkeypatch.setattr(node.archive, "_is_log_waiting_for_space", lambda: is_log_waiting)
    node.archive.free_disk_bytes = 0
    with failing_commits(node, apsw.FullError()):
        task = asyncio.create_task(node.archive.run_prune_loop())
        await advance(1500)
        task.cancel()
        assert node.file.path.exists() != is_log_waiting
    node.archive.free_disk_bytes = NEVER
    await node.archive.flush()
    task = fetching(node, member())
    await advance(1000)
    assert (contents(node), warnings(node)) == (before, {})
    task.cancel()


async def test_a_blockage_is_logged_once_although_small_writes_succeed(node: Archived) -> None:
    node.run(*[Put(b"k", bytes(1000))] * 5)
    await node.archive.flush()
    node.archive.free_disk_bytes = 0
    with capture_logs() as logs:
        for _ in range(30):
            with failing_commits(node, apsw.FullError()), pytest.raises(TimedOut):
                await node.archive.prune()
            await node.archive.flush()
            await advance(1000)
        assert [each["event"] for each in logs] == ["The archive is blocked, retrying"]
        for _ in range(30):
            await node.archive.flush()
            await advance(1000)
    assert [each["event"] for each in logs[1:]] == ["The archive has caught up"]


async def test_a_small_history_is_kept_on_a_full_disk(node: Archived) -> None:
    node.archive._min_bytes = 100_000
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    node.trim()
    await shortage(node, 0)
    assert await node.values(1) == {b"k": b"1"}


def write_a_mix(node: Archived, rng: random.Random) -> None:
    """Busy and quiet keys, keys that give way, purges, and revisions of several pages."""

    def put() -> Put:
        key = rng.choice((b"a", b"b", b"quiet/%d" % rng.randrange(30), b"busy/%d" % rng.randrange(9)))
        return Put(key, rng.randbytes(2000))

    for _ in range(80):
        leased = Put(b"s/%d" % rng.randrange(5), rng.randbytes(2000), ttl_ms=DAY_MS)
        several = Txn([], list({each.key: each for each in (put() for _ in range(9))}.values()), [])
        node.run(PurgeKeyHistory(put().key) if rng.random() < 0.03 else rng.choice((put(), leased, several)))


@pytest.mark.parametrize("share", [0.0, 0.5, 0.65, 0.9])
@pytest.mark.parametrize("seed", spread(range(2), 2))
async def test_what_was_dropped_is_fetched_again(
    node: Archived, member: Member, monkeypatch: pytest.MonkeyPatch, seed: int, share: float
) -> None:
    """The first member that is asked has gaps itself."""
    monkeypatch.setattr(file, "_PAGE_BYTES", 7_000)
    write_a_mix(node, random.Random(seed))
    short = member()
    thinned = member()
    await node.archive.flush()
    await shortage(thinned, 0.6)
    await shortage(short, share)
    assert contents(short) != contents(node)
    task = fetching(short, thinned, node)
    await advance(3000)
    task.cancel()
    purged = {key for key, _, is_purged in contents(node)[2] if is_purged}
    settings = [[each for each in contents(one)[3] if each[1] < b"busy/"] for one in (short, node)]
    assert settings[0] == settings[1]
    assert warnings(short) == {}
    if not any(key.startswith(b"busy/") for key in purged):
        assert contents(short) == contents(node)


def free_the_disk_during(node: Archived, method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ends the lack of space while the thread runs this method of the file."""
    original = getattr(node.file, method)

    def freeing(*arguments: Any) -> Any:
        node.archive.free_disk_bytes = NEVER
        return original(*arguments)

    monkeypatch.setattr(node.file, method, freeing)


async def test_space_that_is_freed_while_changes_are_removed_is_room(
    node: Archived, member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.run(*[Put(b"k", bytes(3000))] * 60)
    short = member()
    await short.archive.flush()
    short.archive.free_disk_bytes = 0
    free_the_disk_during(short, "evict_hot_key_changes", monkeypatch)
    await short.archive.prune()
    assert list(warnings(short)) == ["n1/history_cut_short"]
    task = fetching(short, node)
    await advance(1000)
    task.cancel()
    assert warnings(short) == {}
    assert contents(short) == contents(node)


async def test_space_that_is_freed_while_a_gap_does_not_fit_is_room(
    node: Archived, member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.run(*[Put(b"k", bytes(3000))] * 60)
    short = member()
    await shortage(short, 0.6)
    short.archive.free_disk_bytes = 1.8 * short.file.size_bytes
    free_the_disk_during(short, "fill_gaps", monkeypatch)
    task = fetching(short, node)
    await advance(1000)
    task.cancel()
    assert warnings(short) == {}
    assert contents(short) == contents(node)


async def test_space_that_is_freed_while_the_backfill_gives_up_is_room(
    node: Archived, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.run(*[Put(b"k", bytes(3000))] * 60)
    new = Archived(tmp_path / "new", restored(node.machine))
    await new.archive.flush()
    new.archive.free_disk_bytes = 0
    free_the_disk_during(new, "end_backfill", monkeypatch)
    task = fetching(new, node)
    await advance(1000)
    task.cancel()
    assert warnings(new) == {}
    assert contents(new) == contents(node)
    new.file.close()


async def test_what_does_not_fit_is_not_fetched_again_and_again(node: Archived, member: Member) -> None:
    write_a_mix(node, random.Random(0))
    small = member(max_bytes=150_000)
    questions = []

    async def ask(_: NodeId, question: bytes) -> bytes:
        questions.append(question)
        return await backfill.handle_backfill_request(node.archive, question) or b""

    await small.archive.flush()
    await small.archive.prune()
    task = asyncio.create_task(backfill.run_backfill_loop(small.archive, lambda: [NodeId("0")], ask))
    await advance(10_000)
    assert (questions, list(warnings(small))) == ([], ["n1/history_cut_short"])
    task.cancel()


@pytest.mark.parametrize("share", [0.0, 0.6])
async def test_history_is_lost_until_a_member_has_it_again(
    node: Archived, member: Member, share: float
) -> None:
    node.run(*[Put(b"k", bytes(3000))] * 60)
    one = member()
    other = member()
    for each in (one, other):
        await shortage(each, share)
    tasks = [fetching(one, other)]
    await advance(1000)
    assert list(warnings(one)) == ["history_lost"]
    assert "n1 was short of space" in warnings(one)["history_lost"]
    tasks.append(fetching(other, node))
    await advance(1000)
    assert (contents(one), warnings(one)) == (contents(node), {})
    for task in tasks:
        task.cancel()


async def test_nothing_is_called_lost_while_a_member_is_down(node: Archived) -> None:
    node.run(*[Put(b"k", bytes(3000))] * 60)
    await shortage(node, 0.6)
    task = fetching(node, None)
    await advance(5000)
    assert list(warnings(node)) == ["n1/history_cut_short"]
    task.cancel()


async def test_a_new_member_does_not_take_expired_history_for_lost(node: Archived, tmp_path: Path) -> None:
    """All changes have expired, but the last batch is new."""
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    node.wall_ms += 8 * DAY_MS
    node.time_ms += 8 * DAY_MS
    node.trim()
    await node.archive.flush()
    await node.archive.prune()
    new = Archived(tmp_path / "new", restored(node.machine))
    new.wall_ms, new.time_ms = node.wall_ms, node.time_ms
    await new.archive.flush()
    task = fetching(new, node)
    await advance(1000)
    assert (new.archive.status()["fetching"], warnings(new)) == (False, {})
    task.cancel()
    new.file.close()


async def test_a_loss_is_remembered_until_it_would_have_expired(node: Archived) -> None:
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    await node.archive.close()
    node.file.path.write_bytes(b"no database" * 1000)
    with pytest.raises(RevisionCompacted):
        await node.archive.read_range_at(b"k", None, 1, 9)
    await node.archive.flush()
    assert "damaged" in warnings(node)["n1/history_missing"]
    task = fetching(node)
    await advance(1000)
    task.cancel()
    await node.archive.close()

    again = Archived(node.file.path, restored(node.machine))
    await again.archive.flush()
    assert "damaged" in warnings(again)["history_lost"]
    # Release 0.1.0 reads the first row, and accepts exactly these fields.
    first = again.file._fetch_value("SELECT json FROM state")
    assert (len(msgspec.json.decode(first, type=ArchiveFileMetadata)), again.file.state.version) == (8, 4)
    again.wall_ms += 8 * DAY_MS
    assert warnings(again) == {}
    again.file.close()


def purge_and_overwrite(node: Archived) -> int:
    """Returns the revision of the purge. Thinning the key out then makes its gap longer."""
    purged = node.run(Put(b"k", b"hunter2"), Put(b"k", b"new"), PurgeKeyHistory(b"k"))
    node.run(*[Put(b"k", b"%3000d" % number) for number in range(60)])
    return purged


@pytest.mark.parametrize("has_room_at_once", [True, False])
async def test_a_key_that_was_once_purged_is_fetched_again(
    node: Archived, member: Member, has_room_at_once: bool
) -> None:
    purge_and_overwrite(node)
    short = member()
    await shortage(short, 0.6)
    short.archive.free_disk_bytes = NEVER if has_room_at_once else short.file.size_bytes
    task = fetching(short, node)
    await advance(1000)
    assert list(warnings(short)) == ([] if has_room_at_once else ["n1/history_cut_short"])
    short.archive.free_disk_bytes = NEVER
    await advance(1000)
    task.cancel()
    await node.archive.flush()
    assert (contents(short), warnings(short)) == (contents(node), {})


async def test_history_is_lost_if_all_members_thin_out_a_key_that_was_once_purged(
    node: Archived, member: Member, tmp_path: Path
) -> None:
    purge_and_overwrite(node)
    one = member()
    other = member()
    for each in (one, other):
        await shortage(each, 0.6)
    new = Archived(tmp_path / "new", restored(node.machine))
    await new.archive.flush()
    tasks = [fetching(one, other), fetching(new, other)]
    await advance(1000)
    assert [list(warnings(each)) for each in (one, new)] == [["history_lost"]] * 2
    tasks.append(fetching(other, node))
    await advance(1000)
    assert [(contents(each), warnings(each)) for each in (one, new)] == [(contents(node), {})] * 2
    for task in tasks:
        task.cancel()
    new.file.close()


async def test_a_purge_that_is_applied_again_hides_no_later_loss(node: Archived) -> None:
    purge_and_overwrite(node)
    await shortage(node, 0.6)
    await node.archive.close()
    again = Archived(node.file.path)
    for time_ms, data in node.log:
        again.machine.apply(time_ms, data)
    await again.archive.flush()
    task = fetching(again)
    await advance(1000)
    task.cancel()
    assert list(warnings(again)) == ["history_lost"]
    again.file.close()


async def test_what_is_purged_after_it_was_thinned_out_is_not_lost(node: Archived) -> None:
    node.run(*[Put(b"k", bytes(3000))] * 60)
    await shortage(node, 0.6)
    node.run(PurgeKeyHistory(b"k"))
    await node.archive.flush()
    task = fetching(node)
    await advance(1000)
    task.cancel()
    assert warnings(node) == {}


async def test_a_member_keeps_the_versions_of_a_purged_key_that_another_has_thinned_out(
    node: Archived, member: Member, tmp_path: Path
) -> None:
    """Its snapshot ends with the last change before the purge."""
    node.run(Put(b"k", b"hunter2"), Put(b"k", b"new"))
    new = Archived(tmp_path / "new", restored(node.machine))
    known = len(node.log)
    node.run(PurgeKeyHistory(b"k"), *[Put(b"k", b"%3000d" % number) for number in range(60)])
    for time_ms, data in node.log[known:]:
        new.machine.apply(time_ms, data)
    await shortage(thinned := member(), 0.6)
    await new.archive.flush()
    await node.archive.flush()
    task = fetching(new, thinned)
    await advance(1000)
    task.cancel()
    assert contents(new)[3][-60:] == contents(node)[3][-60:]
    task = fetching(new, node)
    await advance(1000)
    task.cancel()
    assert (contents(new), warnings(new)) == (contents(node), {})
    new.file.close()


@pytest.mark.parametrize("is_disk_full", [False, True])
async def test_a_skipped_purge_is_named_until_the_history_is_back(
    node: Archived, member: Member, is_disk_full: bool
) -> None:
    node.run(Put(b"k", b"hunter2"), Put(b"k", b"new"), Put(b"other", b"1"), Put(b"other", b"2"))
    await node.archive.close()
    node.run(PurgeKeyHistory(b"k"))
    again = Archived(node.file.path, restored(node.machine))
    if is_disk_full:
        with failing_commits(again, apsw.FullError()):
            for _ in range(2):
                await again.archive.flush()
    await again.archive.flush()
    assert b"hunter2" not in again.file.path.read_bytes()
    assert "missed a purge" in warnings(again)["n1/history_missing"]
    task = fetching(again, other := member())
    await advance(1000)
    task.cancel()
    assert (contents(again), warnings(again)) == (contents(other), {})
    again.file.close()


async def test_the_change_at_the_end_of_a_purged_gap_gets_its_old_value_back(
    node: Archived, member: Member
) -> None:
    """The node fetches that change while it is still in the gap, and so empties it."""
    purged = purge_and_overwrite(node)
    whole = member()
    thinned = member()
    await shortage(thinned, 0.6)
    ((_, end, _),) = thinned.file._query_key_gaps("revision > ?", 0)
    # In release 0.1.0, a gap stays purged when it gets longer.
    thinned.file._fetch_all("UPDATE gaps SET is_purged = 1")
    await node.archive.flush()
    with node.file._transaction():
        node.file._delete_through_revision(end - 1, node.wall_ms)
        node.file._record_loss(LossCause.NO_SPACE, node.wall_ms)
    task = fetching(node, thinned, whole)
    await advance(3000)
    task.cancel()
    for each in (node, whole):
        each.trim()
    for revision in range(purged, node.store.revision):
        assert await node.values(revision) == await whole.values(revision)
    assert b"hunter2" not in node.file.path.read_bytes()


async def test_an_archive_that_hangs_says_so_and_catches_up(tmp_path: Path) -> None:
    thread = MemoryWorker()
    node = Archived(tmp_path / "archive", thread=thread)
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
    assert [each["event"] for each in logs] == ["The archive is blocked, waiting"]
    assert "doesn't respond" in warnings(node)["n1/archive_blocked"]
    assert "doesn't respond" in str(reading.exception())
    with pytest.raises(TimedOut, match="doesn't respond"):
        await node.values(1)

    # Later changes stay where their memory is limited.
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


async def test_writes_and_long_statements_show_progress(node: Archived) -> None:
    await node.archive.flush()
    steps = node.file.progress_count
    node.run(*[Put(b"k", b"v")] * 2_000)
    await node.archive.flush()
    assert node.file.progress_count >= steps + 10
    steps = node.file.progress_count
    assert node.file._fetch_value("SELECT count(*) FROM changes, changes") == 4_000_000
    assert node.file.progress_count > steps + 1


async def test_a_nearly_full_archive_does_not_take_purged_changes_for_missing(
    node: Archived, member: Member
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
    task = fetching(full, node)
    await advance(1000)
    task.cancel()
    assert not full.archive.has_space_to_refetch
    assert (contents(full), warnings(full)) == (contents(node), {})


@pytest.mark.parametrize(("has_room", "warning"), [(True, "history_lost"), (False, "n1/history_cut_short")])
async def test_a_purge_of_what_is_missing_ends_the_warning(
    node: Archived, has_room: bool, warning: str
) -> None:
    node.run(*[Put(b"k", bytes(3000))] * 60)
    await shortage(node, 0.6)
    node.archive.free_disk_bytes = NEVER if has_room else 0
    task = fetching(node)
    await advance(1000)
    assert list(warnings(node)) == [warning]
    node.run(PurgeKeyHistory(b"k"))
    await node.archive.flush()
    await advance(1000)
    task.cancel()
    assert warnings(node) == {}
