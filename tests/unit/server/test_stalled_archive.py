"""Tests for how long snapshots and shutdown wait for an archive that is busy, slow or hung."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from raftkv import Node
from raftkv.archive.archive import Archive
from raftkv.storage.disk import WalWriterStatistics
from tests.support.logs import capture_logs
from tests.support.server.in_memory import FakeIoThread, FakeWalWriter
from tools.harness.embedded import make_configs, running_node


def archive_of(node: Node) -> Archive:
    archive = node._started_runtime._history.archive
    assert archive is not None
    return archive


def thread_of(node: Node) -> FakeIoThread:
    thread = node._started_runtime._history._io_thread
    assert isinstance(thread, FakeIoThread)
    return thread


async def put(node: Node) -> int:
    async with node.client(learn=False) as client:
        return (await client.put("k", "later")).revision


async def take_snapshot(node: Node) -> None:
    await node._started_runtime._snapshots.coordinator.take_snapshot()


async def measure_virtual_s(work: Awaitable[object]) -> float:
    loop = asyncio.get_running_loop()
    start_s = loop.time()
    await asyncio.wait_for(work, 60)
    return loop.time() - start_s


Action = Callable[[Node], Awaitable[object]]
for_snapshot_and_shutdown = pytest.mark.parametrize("action", [take_snapshot, Node.stop])


@pytest.mark.slow
@for_snapshot_and_shutdown
@pytest.mark.parametrize(("hung_s", "limit_s"), [(0, 2.5), (4, 0.2), (60, 0.2)])
async def test_snapshot_and_shutdown_warn_and_proceed_when_archive_hangs(
    tmp_path: Path, action: Action, hung_s: int, limit_s: float
) -> None:
    async with running_node(make_configs(tmp_path, 1)[0]) as node:
        thread = thread_of(node)
        thread.pause()
        await asyncio.sleep(hung_s)
        await put(node)
        with capture_logs() as logs:
            took_s = await measure_virtual_s(action(node))
        thread.resume()
    assert took_s < limit_s
    assert any(record["log_level"] == "warning" and "archive" in record["event"] for record in logs)


@pytest.mark.slow
@for_snapshot_and_shutdown
@pytest.mark.parametrize("is_disk_slow", [False, True])
@pytest.mark.parametrize("write_s", [6, 30])
async def test_snapshot_and_shutdown_wait_up_to_ten_seconds_for_busy_archive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, action: Action, is_disk_slow: bool, write_s: int
) -> None:
    async with running_node(make_configs(tmp_path, 1)[0]) as node:
        archive = archive_of(node)
        thread = thread_of(node)
        if is_disk_slow:
            monkeypatch.setattr(
                FakeWalWriter, "statistics", lambda _: WalWriterStatistics(last_fsync_duration_s=2.0)
            )

        async def write() -> None:
            for _ in range(write_s):
                await asyncio.sleep(1)
                archive.file.progress_count += not is_disk_slow
            thread.resume()

        thread.pause()
        revision = await put(node)
        writing = asyncio.create_task(write())
        assert await measure_virtual_s(action(node)) < 10.5
        assert (archive.state.current_span.until_revision == revision) == (write_s < 10)
        await writing


async def test_shutdown_with_hung_archive_loses_no_history(tmp_path: Path) -> None:
    config = make_configs(tmp_path, 1)[0]
    async with running_node(config) as node:
        await archive_of(node).flush()
        thread = thread_of(node)
        thread.pause()
        await asyncio.sleep(4)
        revision = await put(node)

    # The restarted node finds the archive file locked until the old thread resumes.
    async with running_node(config) as node:
        await asyncio.sleep(2)
        assert archive_of(node).is_blocked
        thread.resume()
        await asyncio.sleep(2)
        changes, _ = await archive_of(node).reader.read_changes(b"k", None, 0)
    assert [change[0] for change in changes] == [revision - 1, revision, revision + 1]
