"""Tests that the archive works in bounded steps and writes little, so that it doesn't delay requests."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv.archive import eviction, schema, steps
from raftkv.archive.file import ArchiveFile
from raftkv.archive.records import ChangeEvent
from raftkv.state_machine.commands.operations import Put
from tests.support.archive.archived_machine import (
    NEVER,
    START_MS,
    ArchivedMachine,
    evict_hot_keys,
    evict_prefix,
)


@pytest.fixture
def archive(tmp_path: Path) -> Iterator[ArchiveFile]:
    (archive := ArchiveFile(tmp_path / "archive", "cluster", uses_fsync=False)).write([], 0)
    yield archive
    archive.close()


def write(archive: ArchiveFile, count: int, row_bytes: int = 50) -> None:
    """Add changes of the key ``k``, whose times are their revisions."""
    after = archive.state.current_span.until_revision
    row = bytes(row_bytes)
    events = [ChangeEvent([(at, b"k", row, row)], at, at, "") for at in range(after + 1, after + count + 1)]
    archive.write(events, after + count)


@pytest.mark.parametrize(("count", "row_bytes", "rows"), [(450, 50, [200, 200, 50]), (5, 300_000, [2, 2, 1])])
def test_insert_statements_are_bounded_by_rows_and_bytes(
    archive: ArchiveFile, count: int, row_bytes: int, rows: list[int]
) -> None:
    inserted = []

    def trace(_: Any, query: str, values: Any) -> bool:
        if "INTO changes" in query:
            inserted.append(len(values) // schema.COLUMN_COUNT)
        return True

    archive.db.exec_trace = trace
    write(archive, count, row_bytes)
    assert inserted == rows
    assert archive.fetch_value("SELECT count(*) FROM changes") == count


def test_new_database_pages_are_not_written_to_sqlite_journal(archive: ArchiveFile) -> None:
    def other_bytes() -> int:
        return sum(path.stat().st_size for path in archive.path.parent.iterdir() if path != archive.path)

    with archive.transaction():
        write(archive, 200, 2000)
        archive.db.cache_flush()
        assert 0 < other_bytes() < 50_000
    assert other_bytes() == 0


def test_expiry_and_eviction_do_not_fetch_each_deleted_row(archive: ArchiveFile) -> None:
    returned = []

    def trace(_: Any, row: Any) -> Any:
        returned.append(row)
        return row

    write(archive, 300, 2000)
    archive.db.row_trace = trace
    assert eviction.delete_expired_changes(archive, 101)
    assert not eviction.delete_expired_changes(archive, 101)
    assert archive.state.current_span.after_revision == 100
    assert evict_hot_keys(archive, 100)
    assert archive.state.evicted_cluster_ms == 200
    assert len(returned) < 20


@pytest.mark.parametrize(("limit", "value"), [("STEP_ROWS", 4), ("STEP_BYTES", 500)])
def test_expiry_and_eviction_delete_in_batches_bounded_by_rows_and_bytes(
    archive: ArchiveFile, monkeypatch: pytest.MonkeyPatch, limit: str, value: int
) -> None:
    monkeypatch.setattr(steps, limit, value)
    write(archive, 30)
    assert eviction.delete_expired_changes(archive, NEVER)
    assert archive.state.current_span.after_revision == 4
    monkeypatch.setattr(eviction, "_SCAN_STEP_FACTOR", 1)
    assert evict_hot_keys(archive, 10)
    assert archive.fetch_value("SELECT min(revision) FROM changes") == 9
    assert evict_prefix(archive, b"k", NEVER)
    assert archive.fetch_value("SELECT min(revision) FROM changes") == 13


@pytest.mark.parametrize("turn", [0.25, 0.75])
async def test_flush_loop_writes_once_per_second_at_given_time_offset(
    tmp_path: Path, turn: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    node = ArchivedMachine(tmp_path / "archive")
    started_s = loop.time()
    written_s = []
    monkeypatch.setattr(node.machine, "wall_clock", lambda: START_MS + int((loop.time() - started_s) * 1000))
    writing = asyncio.create_task(node.archive.run_flush_loop(lambda: turn))
    await asyncio.sleep(0.01)
    for _ in range(3):
        revision = node.run(Put(b"k", b"v"))
        while node.archive.state.current_span.until_revision < revision:  # noqa: ASYNC110 - time is virtual
            await asyncio.sleep(0.01)
        written_s.append(loop.time() - started_s)
    writing.cancel()
    node.file.close()
    assert written_s == pytest.approx([turn, 1 + turn, 2 + turn], abs=0.02)
