"""Tests that a resumed watch skips changes to other keys, in bounded steps, and misses none of its own."""

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import apsw
import pytest

from raftkv.archive import queries, steps
from raftkv.archive.file import ArchiveFile
from raftkv.archive.records import ChangeEvent
from raftkv.archive.sqlite import PAGE_BYTES
from raftkv.database.watching import Change, CompactedError, Watch
from raftkv.state_machine.commands.commands import (
    BatchCommand,
    Command,
    Compact,
    PurgeKeyHistory,
    TrimHistory,
)
from raftkv.state_machine.commands.operations import Delete, DeleteRange, Put, Txn
from raftkv.state_machine.store import history, watch
from tests.support.archive.archived_machine import NEVER, START_MS, ArchivedMachine, start_backfill
from tests.support.scale import sample_cases
from tests.support.state_machine.harness import copy_via_snapshot

KEYS = [b"%c/%d" % (folder, number) for folder in b"abc" for number in range(4)]
RANGES = [(b"a", None), (b"a/", b"a0"), (b"b/", b"b0"), (b"a/2", b"b/2"), (b"c/1", None), (b"q", b"r")]
RANGES += [(key, key + b"\0") for key in KEYS[::2]]


class WatchedMachine:
    """A node that receives random commands, with a plain list of all its changes."""

    def __init__(self, directory: Path, rng: random.Random) -> None:
        self.rng = rng
        self.node = ArchivedMachine(directory / "archive")
        self.changes: list[Change] = []
        self.compacted_revision = 0
        # For each purged key, the revision of its last purge.
        self.purged_revisions: dict[bytes, int] = {}

    def write(self) -> None:
        """Write to a few keys for a while, so that the others are quiet."""
        rng = self.rng
        keys = rng.sample(KEYS, rng.choice((1, 2, 8)))
        for _ in range(rng.randint(1, 6)):
            puts = [Put(key, rng.randbytes(rng.randrange(30))) for key in keys]
            commands: list[Command] = [puts[0], Txn([], [*puts], []), BatchCommand(puts), Delete(keys[0])]
            before = self.node.store.revision
            self.node.run(rng.choice([*commands, DeleteRange(keys[0], keys[0] + b"z")]))
            self.changes += self.node.store.changes_since(before)

    def trim(self) -> None:
        store = self.node.store
        self.node.run(TrimHistory(self.rng.randint(store.history.compacted_revision, store.revision)))

    def compact(self) -> None:
        self.compacted_revision = self.rng.randint(self.compacted_revision, self.node.store.revision // 2)
        self.node.run(Compact(self.compacted_revision))

    def purge(self) -> None:
        key = self.rng.choice(KEYS)
        self.purged_revisions[key] = self.node.run(PurgeKeyHistory(key))

    async def replace_node(self) -> None:
        """Continue on a new node, which installs a snapshot and backfills its archive."""
        old = self.node
        self.node = ArchivedMachine(
            old.file.path.with_name(f"{old.file.path.name}+"), copy_via_snapshot(old.machine)
        )
        self.node.seq = old.seq
        self.node.time_ms = old.time_ms
        self.node.wall_ms = old.wall_ms
        task = start_backfill(self.node, old)
        await self.node.archive.reader.revision_at(START_MS, NEVER)
        task.cancel()
        old.file.close()

    async def check_watch(self) -> None:
        """Resume a watch, and compare it with a plain scan. The history changes between its pulls."""
        rng = self.rng
        start, end = rng.choice(RANGES)
        store = self.node.store
        oldest_in_memory = store.history.compacted_revision
        after = rng.choice((rng.randint(0, store.revision), oldest_in_memory, max(0, oldest_in_memory - 1)))

        def is_watched(key: bytes) -> bool:
            return start <= key and (end is None or key < end)

        events: list[Change] = []
        with Watch(self.node.hub, start, end, after, self.node.archive) as resumed:
            has_more = True
            while has_more:
                await resumed.prefetch_from_archive()
                try:
                    changes, has_more = resumed.pull_changes(resumed.position + rng.choice((2, 1000, 1000)))
                except CompactedError:
                    purges = [revision for key, revision in self.purged_revisions.items() if is_watched(key)]
                    assert resumed.position < max([self.compacted_revision, *purges])
                    return
                events += changes
                assert events == [
                    change
                    for change in self.changes
                    if after < change[0] <= resumed.position and is_watched(change[1])
                ]
                if has_more and rng.random() < 0.03:
                    rng.choice((self.write, self.trim))()
            assert resumed.position == store.revision


@pytest.mark.mostly_slow
@pytest.mark.parametrize("seed", sample_cases(range(60), 20))
async def test_resumed_watch_matches_plain_scan(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(history, "BLOCK_BYTES", 1500)
    monkeypatch.setattr(history, "_CHUNK_CHANGES", 3)
    monkeypatch.setattr(watch, "_CHANGES_SCANNED_PER_PULL", rng.choice((3, 20)))
    monkeypatch.setattr(steps, "STEP_ROWS", 15)
    monkeypatch.setattr(queries, "_LOOKUP_STEP_ROWS", 4)
    monkeypatch.setattr(queries, "_MAX_SKIP_SCAN_KEYS", 4)
    monkeypatch.setattr(steps, "PAGE_BYTES", 600)
    machine = WatchedMachine(tmp_path, rng)
    actions = [machine.trim] * 6 + [machine.compact, machine.purge, None] + [machine.write] * 6
    for step in rng.sample(actions, len(actions)):
        machine.write()
        if step is None:
            await machine.replace_node()
        else:
            step()
        for _ in range(6):
            await machine.check_watch()
    machine.node.file.close()


@pytest.fixture
def archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ArchiveFile]:
    monkeypatch.setattr(steps, "STEP_ROWS", 20)
    monkeypatch.setattr(queries, "_LOOKUP_STEP_ROWS", 5)
    monkeypatch.setattr(queries, "_MAX_SKIP_SCAN_KEYS", 3)
    (archive := ArchiveFile(tmp_path / "archive", "cluster", uses_fsync=False)).write([], 0)
    yield archive
    archive.close()


def write(archive: ArchiveFile, keys: list[bytes], revision_count: int = 1, row: bytes = bytes(50)) -> int:
    """Change all ``keys`` in each of the next revisions, and return the last revision."""
    after = archive.state.current_span.until_revision
    revisions = range(after + 1, after + revision_count + 1)
    archive.write(
        [ChangeEvent([(at, key, row, row) for key in keys], at, at, "") for at in revisions], revisions[-1]
    )
    return revisions[-1]


def read_step(archive: ArchiveFile, after: int) -> tuple[list[tuple[int, bytes]], int, int]:
    """Read the prefix ``q``. Return its changes, the last revision covered, and the SQL instructions run."""
    instructions: list[None] = []
    archive.db.set_progress_handler(lambda: bool(instructions.append(None)), 1)  # type: ignore[func-returns-value]
    result: Any = queries.read_changes(archive, b"q", b"r", after, with_previous=False)
    records, until = result
    return [(record.revision, record.key) for record, _ in records], until, len(instructions)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("earlier_revisions", [1, 100])
def test_cost_of_quiet_range_does_not_depend_on_other_keys(
    archive: ArchiveFile, earlier_revisions: int
) -> None:
    """The other keys even change in the same revisions. The range's earlier changes may exceed a step."""
    costs = []
    after = write(archive, [b"q1", b"q2", b"q3"], earlier_revisions)
    for other_count in (10, 1000):
        others = [b"%c%d" % (b"az"[number % 2], number) for number in range(other_count)]
        write(archive, [b"z"], other_count)
        revision = write(archive, [b"q2", *others, b"q1"])
        last = write(archive, [b"a"], other_count)
        changes, until, cost = read_step(archive, after)
        assert (changes, until) == ([(revision, b"q2"), (revision, b"q1")], last)
        costs.append(cost)
        after = last
    assert costs[1] < 1.2 * costs[0]


@pytest.mark.parametrize(("key_count", "revision_count"), [(1, 1000), (1000, 1)])
def test_step_is_bounded_for_range_with_many_changes(
    archive: ArchiveFile, key_count: int, revision_count: int
) -> None:
    write(archive, [b"z"], 100)
    write(archive, [b"q%d" % number for number in range(key_count)], revision_count)
    changes, until, cost = read_step(archive, 0)
    assert (changes, until) == ([], 21)
    assert cost < 1000


def test_range_with_too_many_keys_is_not_probed_in_each_step(archive: ArchiveFile) -> None:
    after = write(archive, [b"q%d" % number for number in range(30)])
    last = write(archive, [b"z"], 100)
    _, until, first_cost = read_step(archive, after)
    _, _, second_cost = read_step(archive, until)
    with mock.patch.object(queries, "_look_up_changes", return_value=None):
        _, _, scan_cost = read_step(archive, until)
    assert second_cost == scan_cost < first_cost

    # A watch that resumes at a later revision probes again, because the range may have shrunk.
    write(archive, [b"z"], 100)
    _, _, probing_cost = read_step(archive, last)
    assert read_step(archive, last)[2] < probing_cost


def test_lookup_step_ends_with_whole_revision(archive: ArchiveFile) -> None:
    write(archive, [b"q1", b"q2", b"q3", b"q4"], 5)
    changes, until, _ = read_step(archive, 0)
    assert (len(changes), until) == (8, 2)


def test_lookup_loads_only_values_of_its_page(archive: ArchiveFile, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queries, "_LOOKUP_STEP_ROWS", 20)
    monkeypatch.setattr(steps, "PAGE_BYTES", 100_000)
    write(archive, [b"q"], 20, bytes(100_000))
    archive.db.status(apsw.SQLITE_DBSTATUS_CACHE_HIT, True)
    assert read_step(archive, 0)[:2] == ([(1, b"q")], 1)
    visited_pages, _ = archive.db.status(apsw.SQLITE_DBSTATUS_CACHE_HIT)
    assert visited_pages * PAGE_BYTES < 10 * 100_000
