"""Tests for archive file corruption: a node returns the right result or an error, and keeps running."""

import asyncio
import random
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import apsw
import pytest

from raftkv.archive import filling, queries, sqlite
from raftkv.archive.file import ArchiveFile
from raftkv.archive.sqlite import PAGE_BYTES
from raftkv.errors import RevisionCompacted, TimedOut
from raftkv.state_machine.commands.commands import BatchCommand, Compact, PurgeKeyHistory, UserCommand
from raftkv.state_machine.commands.operations import Delete, Put
from tests.support.archive.archived_machine import START_MS, ArchivedMachine
from tests.support.scale import SCALE
from tests.support.virtual_time import advance

LONG_KEY = b"long" * 1500  # Spills onto overflow pages, in the index too.
REVERSE_OPTIONS = (False, True)


class SampleArchive:
    """A closed archive in which each table and index has several pages, with its expected lookup results."""

    def __init__(self, path: Path) -> None:
        self.node = ArchivedMachine(path)
        self.data = b""
        self.answers: list[Any] = []

    async def fill(self) -> None:
        node = self.node
        for version in range(4):
            puts = [Put(b"app/%03d" % number, b"value %d" % version) for number in range(version, 120)]
            node.run(
                UserCommand("ada", BatchCommand(puts)),
                Put(b"large", bytes([version + 1]) * 9000),
                Put(LONG_KEY, b"v"),
            )
            node.run(Delete(b"app/%03d" % version))
            if version == 2:
                # The last version's index entries stay in memory.
                await node.merge_index()
        node.run(Put(b"secret", b"1"), Put(b"secret", b"2"), PurgeKeyHistory(b"secret"), Compact(2))
        await node.archive.close()
        self.data = node.file.path.read_bytes()
        self.answers = await self.ask(self.start(self.data))
        assert None not in self.answers

    def start(self, data: bytes) -> ArchivedMachine:
        """Restart the node with this file."""
        self.node.file.close()
        self.node.file.path.write_bytes(data)
        wall_ms = self.node.wall_ms
        self.node = ArchivedMachine(self.node.file.path, self.node.machine)
        self.node.wall_ms = wall_ms
        return self.node

    async def ask(self, node: ArchivedMachine) -> list[Any]:
        """Run each type of lookup. A result is None if the node reports that history as unavailable."""
        archive = node.archive
        last = node.store.revision
        lookups: list[Callable[[], Awaitable[Any]]] = [
            *(partial(archive.reader.read_range_at, b"a", None, at, 1000) for at in (1, last // 2)),
            *(
                partial(archive.reader.read_key_history, key, last + 1, 9, 0)
                for key in (b"app/050", b"secret", LONG_KEY)
            ),
            *(partial(archive.reader.revision_at, START_MS + 1000 * second, 0) for second in (2, 7, 14)),
            partial(archive.reader.read_deletions, b"a", None, 1000, 0),
            partial(archive.reader.read_changes, b"app/1", b"m", last // 2),
            partial(archive.backfill.read_backfill_page, 0, last, 0),
        ]
        results = []
        for lookup in lookups:
            try:
                results.append(await lookup())
            except RevisionCompacted, TimedOut:
                results.append(None)
        return results

    async def is_noticed(self, data: bytes) -> bool:
        """Restart with a corrupt file, check all lookups, and scrub. Return whether that was detected."""
        node = self.start(data)
        for result, expected in zip(await self.ask(node), self.answers, strict=True):
            assert result in (expected, None)
        await node.archive.scrub()
        node.file.close()
        return node.archive.corruption_count > 0


async def create_sample(directory: Path) -> SampleArchive:
    await (sample := SampleArchive(directory / "archive")).fill()
    return sample


def flip_bit(data: bytes, bit: int) -> bytes:
    changed = bytearray(data)
    changed[bit // 8] ^= 1 << bit % 8
    return bytes(changed)


def split_pages(data: bytes) -> list[bytes]:
    return [data[at : at + PAGE_BYTES] for at in range(0, len(data), PAGE_BYTES)]


@pytest.mark.slow
@pytest.mark.parametrize("flips", [20, pytest.param(1500, marks=pytest.mark.deep)])
async def test_random_bit_flip_never_yields_wrong_result_and_is_detected_outside_pointer_map(
    tmp_path: Path, flips: int
) -> None:
    """The test scale seeds the choice of bits."""
    sample = await create_sample(tmp_path)
    rng = random.Random(SCALE)
    for bit in rng.sample(range(8 * len(sample.data)), flips):
        # Page 2 is SQLite's pointer map, which only writes use.
        assert await sample.is_noticed(flip_bit(sample.data, bit)) or bit // 8 // PAGE_BYTES == 1, bit


@pytest.mark.slow
@pytest.mark.parametrize("offsets", [(16, 20, 28), pytest.param(range(100), marks=pytest.mark.deep)])
async def test_bit_flip_in_file_header_is_detected(tmp_path: Path, offsets: list[int]) -> None:
    """The page size is at offset 16, the byte that enables checksums at 20, and the file size at 28."""
    sample = await create_sample(tmp_path)
    for bit in (8 * offset + bit for offset in offsets for bit in range(8)):
        assert await sample.is_noticed(flip_bit(sample.data, bit)), bit


@pytest.mark.mostly_slow
@pytest.mark.parametrize("lost_bytes", [1, 100, PAGE_BYTES, 10 * PAGE_BYTES + 7])
async def test_truncated_file_is_detected(tmp_path: Path, lost_bytes: int) -> None:
    sample = await create_sample(tmp_path)
    assert await sample.is_noticed(sample.data[:-lost_bytes])


@pytest.mark.parametrize("step", [9, pytest.param(1, marks=pytest.mark.deep)])
async def test_zeroed_page_is_detected(tmp_path: Path, step: int) -> None:
    """A zeroed page has a valid checksum."""
    sample = await create_sample(tmp_path)
    pages = split_pages(sample.data)
    for at in range(2, len(pages), step):
        assert await sample.is_noticed(b"".join([*pages[:at], bytes(PAGE_BYTES), *pages[at + 1 :]])), at


@pytest.mark.mostly_slow
@pytest.mark.parametrize("is_merged", [False, True])
@pytest.mark.parametrize("search", ["lookup", "skip scan", "scan"])
@pytest.mark.parametrize(
    ("key_bytes", "value_bytes"),
    [
        (1500, 1),
        (600, 3900),
        *(
            pytest.param(*sizes, marks=pytest.mark.deep)
            for sizes in [(5, 9000), (990, 1), (4096, 1), (4096, 4000), (8192, 1)]
        ),
    ],
)
async def test_zeroed_overflow_page_never_yields_wrong_result(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    key_bytes: int,
    value_bytes: int,
    search: str,
    is_merged: bool,
) -> None:
    """SQLite doesn't detect the zeroed page unless it needs a later page of the same row."""
    if search != "lookup":
        monkeypatch.setattr("raftkv.archive.steps.STEP_ROWS", 3)
    if search == "scan":
        monkeypatch.setattr("raftkv.archive.queries._MAX_SKIP_SCAN_KEYS", 0)
    node = ArchivedMachine(tmp_path / "archive")
    changed, deleted, purged = keys = [name.rjust(key_bytes, b"k") for name in (b"1", b"2", b"3")]
    node.run(*(Put(key, b"v" * value_bytes) for key in keys))
    node.run(Put(changed, b"new"), Delete(deleted), Put(purged, b"new"), PurgeKeyHistory(purged))
    if is_merged:
        await node.merge_index()
    await node.archive.close()
    file = node.file
    pages = split_pages(node.file.path.read_bytes())
    end = purged + b"\0"
    lookups: list[Callable[[], Any]] = [
        *(
            partial(queries.read_range_at, file, start, end, 3, 9, reverse=reverse)
            for start in (b"a", deleted)
            for reverse in REVERSE_OPTIONS
        ),
        *(partial(queries.read_key_history, file, key, 9, 9) for key in keys),
        partial(queries.find_key_gap, file, purged),
        partial(queries.read_deletions, file, b"a", None, 9),
        *(
            partial(queries.read_changes, file, changed, key + b"\0", after, with_previous=True)
            for key in (deleted, purged)
            for after in (0, 1)
        ),
        partial(filling.read_backfill_page, file, 0, 7, 0),
        partial(queries.is_time_lookup_exact, file, 5),
    ]
    results = [lookup() for lookup in lookups]
    for at in range(2, len(pages)):
        file.close()
        file.path.write_bytes(b"".join([*pages[:at], bytes(PAGE_BYTES), *pages[at + 1 :]]))
        for lookup, expected in zip(lookups, results, strict=True):
            with suppress(apsw.CorruptError, sqlite.CorruptArchiveError):
                is_right = lookup() == expected
                assert is_right, (at, lookups.index(lookup))
    file.close()


@pytest.mark.parametrize(
    "damage",
    [lambda data: flip_bit(data, 8 * 20 + 3), lambda data: data[:-1]],
    ids=["checksums turned off", "last page unverified"],
)
async def test_scrub_detects_corruption_that_only_disables_checksums(
    tmp_path: Path, damage: Callable[[bytes], bytes]
) -> None:
    node = ArchivedMachine(tmp_path / "archive")
    node.run(Put(b"k", b"1"))
    await node.archive.close()
    node.file.path.write_bytes(damage(node.file.path.read_bytes()))
    await node.archive.scrub()
    assert node.archive.corruption_count == 1


async def test_emptied_file_is_not_mistaken_for_new_archive(tmp_path: Path) -> None:
    node = ArchivedMachine(tmp_path / "archive")
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    await node.archive.close()
    node.file.path.write_bytes(b"")
    with pytest.raises(RevisionCompacted, match="empty"):
        await node.archive.reader.read_range_at(b"k", None, 1, 9)


async def test_scrub_detects_lost_write_to_index(tmp_path: Path) -> None:
    node = ArchivedMachine(tmp_path / "archive")
    node.run(Put(b"a", b"1"))
    await node.merge_index()
    before = split_pages(node.file.path.read_bytes())
    node.run(Put(b"b", b"1"))
    await node.merge_index()
    query = "SELECT rootpage - 1 FROM sqlite_schema WHERE type = 'index' OR name = 'keys'"
    roots = node.file.fetch_all(query)
    pages = split_pages(node.file.path.read_bytes())
    for (at,) in roots:
        node.file.close()
        node.file.path.write_bytes(b"".join([*pages[:at], before[at], *pages[at + 1 :]]))
        node = ArchivedMachine(node.file.path, node.machine)
        await node.archive.scrub()
        assert node.archive.corruption_count == 1


async def test_scrub_detects_on_disk_corruption_of_cached_page(tmp_path: Path) -> None:
    node = ArchivedMachine(tmp_path / "archive")
    node.run(Put(b"k", b"1"))
    await node.archive.flush()
    data = node.file.path.read_bytes()
    node.file.path.write_bytes(flip_bit(data, 8 * (len(data) - 100)))
    await node.archive.scrub()
    assert node.archive.corruption_count == 1


@pytest.mark.parametrize("is_committed", [False, True])
async def test_archive_recovers_last_commit_after_crash(tmp_path: Path, is_committed: bool) -> None:
    (running := tmp_path / "running").mkdir()
    node = ArchivedMachine(running / "archive")
    node.run(*(Put(b"k", bytes([number]) * 5000) for number in range(1, 4)))
    await node.archive.flush()
    before = node.file.path.read_bytes()
    if is_committed:
        shutil.copytree(running, tmp_path / "crashed")
    else:
        with node.file.transaction():
            node.file.fetch_all("DELETE FROM changes")
            node.file.db.cache_flush()
            shutil.copytree(running, tmp_path / "crashed")
        assert (tmp_path / "crashed" / "archive").read_bytes() != before
    node.file.close()
    node.trim()
    restarted = ArchivedMachine(tmp_path / "crashed" / "archive", node.machine)
    await restarted.archive.scrub()
    assert (await restarted.values(1), restarted.archive.corruption_count) == ({b"k": b"\1" * 5000}, 0)
    restarted.file.close()


@pytest.mark.parametrize(
    "error", [UnicodeDecodeError("utf-8", b"", 0, 1, ""), TypeError(), apsw.CorruptError()]
)
async def test_archive_resumes_recording_after_exception_during_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    def fail(*_: object) -> None:
        raise error

    node = ArchivedMachine(tmp_path / "archive")
    node.run(Put(b"k", b"1"))
    with monkeypatch.context() as patch:
        patch.setattr(ArchiveFile, "insert_rows", fail)
        await node.archive.flush()
    await node.archive.flush()
    node.run(Put(b"k", b"2"))
    node.trim()
    assert await node.values(1) == {b"k": b"1"}
    assert node.archive.corruption_count == isinstance(error, apsw.CorruptError)
    node.file.close()


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE changes SET old = x'00'",
        "UPDATE changes SET old = 7",
        "UPDATE changes SET wall_ms = 'noon'",
        "UPDATE changes SET user = CAST(x'ff' AS TEXT)",
        "UPDATE state SET json = x'7b'",
        "INSERT INTO state VALUES (x'7b')",
        "DELETE FROM state",
        "DROP TABLE gaps",
        "DROP INDEX by_time",
        "ALTER TABLE changes DROP COLUMN user",
    ],
)
async def test_scrub_after_unexpected_error_detects_invalid_rows_or_schema(
    tmp_path: Path, damage: str
) -> None:
    """All pages have valid checksums."""
    node = ArchivedMachine(tmp_path / "archive")
    node.run(Put(b"k", b"1"), Put(b"k", b"2"))
    await node.archive.flush()
    node.file.fetch_all(damage)
    task = asyncio.create_task(node.archive.run_scrub_on_error_loop())
    with pytest.raises(TimedOut, match="ZeroDivisionError"):
        await node.archive.run_in_thread(lambda: 1 / 0)
    await node.archive.flush()
    await advance(1000)
    assert node.archive.corruption_count == 1
    task.cancel()
    node.file.close()


async def test_integer_overflow_in_lookup_is_not_counted_as_corruption(tmp_path: Path) -> None:
    node = ArchivedMachine(tmp_path / "archive")
    with pytest.raises(OverflowError):
        await node.archive.reader.read_key_history(b"k", 1 << 63, 1, 0)
    assert node.archive.corruption_count == 0
    node.file.close()
