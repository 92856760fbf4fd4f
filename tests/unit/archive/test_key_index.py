"""Tests for the archive's index by key: its two levels, merges, and the conversion of earlier files."""

import asyncio
import random
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import apsw
import pytest

from raftkv.archive import eviction, filling, key_index, prefixes, queries, schema, sqlite, steps
from raftkv.archive.file import ArchiveFile
from raftkv.archive.records import (
    NO_PARTIAL_REVISION,
    ChangeEvent,
    PurgeEvent,
    RevisionSkipEvent,
)
from raftkv.state_machine.commands.commands import BatchCommand, PurgeKeyHistory
from raftkv.state_machine.commands.operations import Put
from raftkv.state_machine.store.row import pack_row
from tests.support.archive.archived_machine import (
    DAY_MS,
    NEVER,
    ArchivedMachine,
    choose_hot_keys,
    evict_hot_keys,
    evict_prefix,
    merge_whole_index,
)
from tests.support.scale import sample_cases
from tests.support.virtual_time import advance

LONG_KEY = b"long" * 1500
KEYS = [*(b"%c/%d" % (folder, number) for folder in b"abc" for number in range(5)), b"zero\0", LONG_KEY]


def open_archive(path: Path) -> ArchiveFile:
    (archive := ArchiveFile(path, "cluster", uses_fsync=False)).write([], 0)
    return archive


@pytest.fixture
def archive(tmp_path: Path) -> Iterator[ArchiveFile]:
    with closing(open_archive(tmp_path / "archive")) as archive:
        yield archive


def write(archive: ArchiveFile, *key_sets: list[bytes]) -> None:
    """Change each set of keys at one revision, which is also the change's time."""
    after = archive.state.current_span.until_revision
    events = []
    for revision, keys in enumerate(key_sets, after + 1):
        row = pack_row(b"before %d" % revision, 1, 1, 1, None)
        events.append(ChangeEvent([(revision, key, row, row) for key in keys], revision, revision, ""))
    archive.write(events, after + len(key_sets))


def read_everything(archive: ArchiveFile) -> list[Any]:
    """Run each type of query that uses the index."""
    span = archive.state.current_span
    middle = (span.after_revision + span.until_revision) // 2
    end = eviction._AFTER_ALL_CHANGES
    return [
        *(queries.read_key_history(archive, key, span.until_revision + 1, 99) for key in KEYS),
        *(queries.find_next_change(archive, key, middle) for key in KEYS),
        *(
            queries.read_range_at(archive, b"a", None, middle, limit, reverse=reverse)
            for limit in (3, 99)
            for reverse in (False, True)
        ),
        queries.read_deletions(archive, b"a", None, 4),
        queries.read_latest_changes(archive, b"b", b"c", span.after_revision, end, limit=99),
        queries.read_changes(archive, b"b", b"c", middle, with_previous=True),
        choose_hot_keys(archive, 10) and archive.fetch_all("SELECT * FROM hot_keys"),
    ]


def check_index(archive: ArchiveFile) -> None:
    """Check that each change has exactly one live entry, and that there are no others."""
    entries = archive.load_index().select("key, revision, change_id", "1")
    rows = archive.fetch_all("SELECT key, revision, rowid FROM changes")
    assert sorted(archive.fetch_all(entries)) == sorted(rows)


@contextmanager
def failing_commit(archive: ArchiveFile) -> Iterator[None]:
    def fail() -> bool:
        raise apsw.FullError

    archive.db.set_commit_hook(fail)
    with suppress(apsw.FullError):
        yield
    archive.close()


class ArchivePair:
    """Two archives that get the same random operations. Only ``merging`` ever merges its index."""

    def __init__(self, directory: Path, rng: random.Random) -> None:
        self.rng = rng
        self.merging = open_archive(directory / "merging")
        self.merging.max_index_memory_bytes = 0
        self.merging.close()
        self.plain = open_archive(directory / "plain")
        self.archives = (self.merging, self.plain)
        # The source of backfills, which neither misses nor evicts changes.
        self.peer = open_archive(directory / "peer")

    def _choose_key_sets(self) -> list[list[bytes]]:
        return [self.rng.sample(KEYS, self.rng.choice((1, 1, 6))) for _ in range(self.rng.randint(1, 8))]

    def write(self) -> None:
        key_sets = self._choose_key_sets()
        for archive in (*self.archives, self.peer):
            write(archive, *key_sets)

    def skip(self) -> None:
        write(self.peer, *self._choose_key_sets())
        revision = self.peer.state.current_span.until_revision
        for archive in self.archives:
            archive.write([RevisionSkipEvent(revision, revision, archive.state.purged_revision)], revision)

    def purge(self) -> None:
        key = self.rng.choice(KEYS)
        revision = self.peer.state.current_span.until_revision + 1
        for archive in (*self.archives, self.peer):
            archive.write([PurgeEvent(key, revision)], revision)

    def evict_oldest(self) -> None:
        step_bytes = self.rng.choice((100, 1000, NEVER))
        for archive in self.archives:
            eviction.evict_oldest_changes(archive, step_bytes)

    def evict_oldest_of_large_prefix(self) -> None:
        large, step_bytes = self.rng.choice((b"a/", b"b/", LONG_KEY[:128])), self.rng.choice((1000, NEVER))
        for archive in self.archives:
            sizes = mock.Mock(is_large=large.__eq__, narrow=lambda prefix: [prefix])
            with mock.patch.object(prefixes, "MAX_SPARED_SHARE", NEVER):
                eviction.OldestChangesRound(archive, sizes).step(step_bytes)

    def evict_hot_key(self) -> None:
        retained_count, step_bytes = self.rng.randint(1, 5), self.rng.choice((100, 500))
        for archive in self.archives:
            evict_hot_keys(archive, retained_count, step_bytes)

    def evict_prefix(self) -> None:
        for archive in self.archives:
            evict_prefix(archive, b"c/", 500)

    def backfill(self) -> None:
        for archive in self.archives:
            filling.resume_backfill(
                archive,
            )
            span = archive.state.current_span
            if page := filling.read_backfill_page(self.peer, 0, span.after_revision, span.resume_position):
                filling.apply_backfill_page(archive, page, span)

    def fill_gaps(self) -> None:
        for archive in self.archives:
            until = filling.find_last_gap_revision(archive, archive.state.current_span.until_revision)
            page = filling.read_backfill_page(self.peer, max(0, until - 2), until, NO_PARTIAL_REVISION)
            if page and page.resume_position == NO_PARTIAL_REVISION:
                filling.fill_gaps(archive, page, until, NEVER)

    def merge_steps(self) -> None:
        for _ in range(self.rng.choice((1, 3, 20))):
            self.merging.merge_index(force=self.rng.random() < 0.3)

    def fail_merge_step(self) -> None:
        with failing_commit(self.merging):
            self.merging.merge_index()

    def restart(self) -> None:
        self.merging.close()


@pytest.mark.parametrize("seed", sample_cases(range(200), 50))
@pytest.mark.slow
def test_merges_never_change_a_result(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    rng = random.Random(seed)
    # With these, a merge step moves 2 to 8 entries, and a backfill page has 12 changes.
    monkeypatch.setattr(steps, "STEP_BYTES", 8_000)
    monkeypatch.setattr(steps, "STEP_BYTES_AFTER_FAILURE", 8_000)
    monkeypatch.setattr(key_index, "_STEP_BYTES_PER_MOVED_ENTRY", rng.choice((1_000, 4_000)))
    monkeypatch.setattr(key_index, "_MIN_STALE_SHARE", rng.choice((0, 1)))
    monkeypatch.setattr(steps, "STEP_ROWS", 12)
    pair = ArchivePair(tmp_path, rng)
    actions = [pair.write, pair.merge_steps] * 4 + [pair.evict_oldest, pair.backfill] * 2
    actions += [pair.evict_oldest_of_large_prefix] * 2
    actions += [pair.skip, pair.purge, pair.evict_hot_key, pair.evict_prefix, pair.fill_gaps]
    actions += [pair.fail_merge_step, pair.restart]
    pair.write()
    for step in rng.choices(actions, k=60):
        step()
        # Reads load the index, which would hide an operation that forgets to.
        if rng.random() < 0.5:
            assert read_everything(pair.merging) == read_everything(pair.plain)
            check_index(pair.merging)
    for archive in (*pair.archives, pair.peer):
        check_index(archive)
        archive.close()


def test_scan_after_reopening_finds_new_values(archive: ArchiveFile, monkeypatch: pytest.MonkeyPatch) -> None:
    """The archive remembers that the range needs a scan, but its index in memory is gone."""
    monkeypatch.setattr(steps, "STEP_ROWS", 3)
    monkeypatch.setattr(queries, "_MAX_SKIP_SCAN_KEYS", 0)
    write(archive, KEYS, KEYS)
    expected = queries.read_changes(archive, b"a", None, 0, with_previous=False)
    archive.close()
    assert queries.read_changes(archive, b"a", None, 0, with_previous=False) == expected


def count_written_pages(archive: ArchiveFile) -> int:
    """Return how many pages were written to the file since the last call."""
    page_count, _ = archive.db.status(apsw.SQLITE_DBSTATUS_CACHE_WRITE, True)
    return page_count


def test_updates_and_evictions_of_scattered_keys_write_few_pages(archive: ArchiveFile) -> None:
    keys = [b"%040d" % number for number in range(10_000)]
    scattered = [[key] for key in keys[::100]]
    write(archive, *scattered, keys)
    merge_whole_index(archive)
    count_written_pages(archive)
    write(archive, *scattered)
    assert count_written_pages(archive) < 25
    eviction.delete_expired_changes(archive, len(scattered) + 1)
    assert archive.state.current_span.after_revision == len(scattered)
    assert count_written_pages(archive) < 25


def test_merge_is_only_due_when_memory_is_full_and_frees_it_in_steps(
    archive: ArchiveFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_index, "_STEP_BYTES_PER_MOVED_ENTRY", steps.STEP_BYTES // 500)
    archive.max_index_memory_bytes = 100_000
    archive.close()
    keys = [b"%040d" % number for number in range(1_000)]
    write(archive, keys)
    assert not archive.merge_index()
    write(archive, keys, keys)
    for moved_count in range(500, 3_001, 500):
        assert archive.merge_index()
        assert archive.fetch_value("SELECT count(*) FROM keys") == moved_count
    assert not archive.merge_index()
    assert archive.index.measure_memory_bytes() == 0


@pytest.mark.slow
def test_writes_cannot_outrun_a_merge(archive: ArchiveFile) -> None:
    """The archive's thread alternates between flushes and merging, and a flush can be larger than a step."""
    keys = [b"%05d" % number for number in range(10_000)]
    archive.max_index_memory_bytes = 1 << 20
    archive.close()
    peak_bytes = 0
    for _ in range(20):
        write(archive, keys)
        peak_bytes = max(peak_bytes, archive.load_index().measure_memory_bytes())
        archive.merge_index()
    assert archive.max_index_memory_bytes < peak_bytes < 1.5 * archive.max_index_memory_bytes


def test_large_values_start_a_merge_so_that_a_restart_reads_little(
    archive: ArchiveFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_index, "_MAX_RECENT_CHANGE_BYTES", 100_000)
    for revision, is_due in enumerate([False, True, False], 1):
        row = bytes(60_000)
        archive.write([ChangeEvent([(revision, b"k", row, row)], revision, revision, "")], revision)
        assert archive.merge_index() == is_due


@pytest.mark.parametrize("is_merged", [False, True])
async def test_purge_leaves_no_byte_of_old_values(tmp_path: Path, is_merged: bool) -> None:
    node = ArchivedMachine(tmp_path / "archive")
    node.run(*(Put(b"secret", b"hunter2" * count) for count in (1, 1, 2000)), Put(b"secret", b"new"))
    await node.archive.flush()
    if is_merged:
        merge_whole_index(node.file)
    assert b"hunter2" in node.file.path.read_bytes()
    node.run(PurgeKeyHistory(b"secret"))
    await node.archive.flush()
    assert all(b"hunter2" not in path.read_bytes() for path in (node.file.path, tmp_path / "archive-journal"))
    node.file.close()


async def test_names_of_expired_keys_leave_the_file_of_an_idle_store(tmp_path: Path) -> None:
    node = ArchivedMachine(tmp_path / "archive")
    node.run(BatchCommand([Put(b"customer/%d" % number, b"v") for number in range(500)]))
    await node.archive.flush()
    merge_whole_index(node.file)
    node.time_ms += 8 * DAY_MS
    await node.archive.pruner.prune()
    await node.archive.merge_index()
    assert b"customer/" not in node.file.path.read_bytes()
    node.file.close()


async def test_stale_entries_do_not_make_eviction_take_more_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Long keys make the index almost half of the file. Steps are small, as in a large archive."""
    monkeypatch.setattr(steps, "STEP_ROWS", 50)
    oldest_revisions = []
    for is_merged in (False, True):
        node = ArchivedMachine(tmp_path / str(is_merged))
        node.run(*(Put(b"%0200d" % number, b"v") for number in range(1000)))
        await node.archive.flush()
        if is_merged:
            merge_whole_index(node.file)
        node.archive.max_bytes = limit_bytes = node.file.size_bytes // 2
        await node.archive.pruner.prune()
        assert node.file.size_bytes <= limit_bytes
        oldest_revisions.append(node.file.state.current_span.after_revision)
        node.file.close()
    assert oldest_revisions[1] < 1.15 * oldest_revisions[0]


async def test_merge_waits_for_disk_space_and_backs_off_after_a_failure(tmp_path: Path) -> None:
    node = ArchivedMachine(tmp_path / "archive")
    await node.archive.flush()
    node.archive.free_disk_bytes = 0
    with mock.patch.object(node.file, "merge_index", side_effect=apsw.FullError) as merge_index:
        task = asyncio.create_task(node.archive.run_index_loop())
        await advance(10_000)
        assert not merge_index.called
        node.archive.free_disk_bytes = NEVER
        await advance(30_000)
        assert merge_index.call_count == 1
        await node.archive.flush()
        await advance(60_000)
        assert merge_index.call_count == 2
    task.cancel()
    node.file.close()


# -- files of releases up to 0.8.0 -------------------------------------------------------------------------


def write_file_with_ordinary_index(path: Path) -> list[Any]:
    """Write a file with the schema of 0.8.0, and return the results of its queries."""
    with closing(open_archive(path)) as archive:
        write(archive, *[KEYS] * 30)
        archive.write([PurgeEvent(KEYS[0], 31)], 31)
        results = read_everything(archive)
        archive.db.execute(
            "DROP TABLE keys; DROP TABLE key_index_state;"
            f"CREATE UNIQUE INDEX by_key ON changes (key, revision, {sqlite.PADDING_SQL})"
        )
    return results


def check_converted_file(path: Path, expected: list[Any]) -> None:
    with closing(open_archive(path)) as archive:
        assert read_everything(archive) == expected
        assert archive.index.measure_memory_bytes() == 0
        write(archive, KEYS)
        eviction.evict_oldest_changes(archive, 20_000)
        merge_whole_index(archive)
        check_index(archive)
        assert archive.fetch_all("PRAGMA integrity_check") == [("ok",)]


def test_conversion_keeps_the_history_and_rewrites_no_entry(tmp_path: Path) -> None:
    expected = write_file_with_ordinary_index(path := tmp_path / "archive")
    with closing(open_archive(path)) as archive:
        assert count_written_pages(archive) < 20 < archive.size_bytes // sqlite.PAGE_BYTES // 5
    check_converted_file(path, expected)


@pytest.mark.parametrize("fault", ["kill", "full disk"])
def test_interrupted_conversion_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    (running := tmp_path / "running").mkdir()
    expected = write_file_with_ordinary_index(running / "archive")
    convert = schema._convert_ordinary_index

    def convert_and_fail(connection: apsw.Connection) -> None:
        convert(connection)
        connection.cache_flush()
        shutil.copytree(running, tmp_path / "killed")
        raise apsw.FullError

    with monkeypatch.context() as patch, closing(ArchiveFile(running / "archive", "cluster")) as archive:
        patch.setattr(schema, "_convert_ordinary_index", convert_and_fail)
        with pytest.raises(apsw.FullError):
            archive.write([], 0)
    check_converted_file(tmp_path / ("killed" if fault == "kill" else "running") / "archive", expected)
