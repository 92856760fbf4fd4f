"""Tests of when a node stores its commit index, and that no trouble with that file stops it."""

import asyncio
import errno
import os
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv.server import commit_recorder, os_environment
from raftkv.server.os_environment import OsEnvironment
from raftkv.storage import disk
from raftkv.storage.commit_index import COMMIT_INDEX_NAME, read_commit_index
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.identity import read_identity
from tests.support.cluster.operator import SETTLE_S, Operator, StartCluster
from tests.support.server.in_memory import FakeIoThread
from tests.support.virtual_time import MemoryLoop
from tools.harness.cluster import HarnessNode, launch_cluster

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("processes_in_memory")]


@pytest.fixture
def virtual_wall_clock(loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    """Beside virtual time, the real clock seems to be set back, which the leader would record in its log."""
    offset_s = time.time() - loop.time()
    monkeypatch.setattr(
        os_environment, "time", SimpleNamespace(time=lambda: offset_s + loop.time(), monotonic=loop.time)
    )


def read_stored_index(node: HarnessNode) -> int:
    files = OsFileSystem()
    commit = read_commit_index(files, node.data_dir, read_identity(files, node.data_dir).file_header_ids)
    return commit.entry.index if commit else 0


def assert_all_store_their_commit_index(operator: Operator) -> None:
    for node in operator.nodes:
        commit_index = operator.loop.run(operator.cluster.require_status(node))["commit_index"]
        operator.loop.run_until(lambda node=node, index=commit_index: read_stored_index(node) >= index)


@pytest.mark.usefixtures("virtual_wall_clock")
async def test_idle_cluster_syncs_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        await cluster.put(leader, "first", "value")
        await asyncio.sleep(SETTLE_S)
        commit_index = (await cluster.require_status(leader))["commit_index"]
        assert [read_stored_index(node) for node in cluster.nodes] == [commit_index] * 3
        syncs: list[int] = []
        monkeypatch.setattr(disk, "_fdatasync", syncs.append)
        await asyncio.sleep(30)
        assert syncs == []
        await cluster.put(leader, "second", "value")
        assert syncs


@pytest.mark.usefixtures("virtual_wall_clock")
async def test_many_writes_share_one_update(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with launch_cluster(tmp_path, 1) as cluster:
        await asyncio.sleep(SETTLE_S)
        updates: list[object] = []
        monkeypatch.setattr(commit_recorder, "write_commit_index", lambda *call: updates.append(call))
        for number in range(30):
            await cluster.put(cluster.nodes[0], f"key-{number}", "value")
        await asyncio.sleep(SETTLE_S)
        assert len(updates) in (1, 2)


@pytest.mark.usefixtures("virtual_wall_clock")
async def test_shutdown_stores_the_last_commit(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        await asyncio.sleep(SETTLE_S)
        previous_index = read_stored_index(node)
        await cluster.put(node, "last", "value")
        assert read_stored_index(node) == previous_index
        await node.terminate()
        assert read_stored_index(node) == previous_index + 1


def test_hung_update_blocks_neither_writes_nor_the_shutdown(
    start_cluster: StartCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def create_thread(environment: OsEnvironment, name: str) -> FakeIoThread:
        thread = FakeIoThread()
        if name == "raftkv-commit-index":
            thread.pause()
        return thread

    monkeypatch.setattr(OsEnvironment, "create_io_thread", create_thread)
    operator = start_cluster(1)
    (node,) = operator.nodes
    operator.settle()
    operator.assert_healthy()
    operator.loop.run(node.terminate())
    assert read_stored_index(node) == 0


def test_failed_update_is_logged_once_and_retried(
    start_cluster: StartCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*arguments: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    operator = start_cluster(1)
    with monkeypatch.context() as patch:
        patch.setattr(commit_recorder, "write_commit_index", fail)
        operator.assert_healthy()
        operator.settle()
    assert len(operator.nodes[0].events("Can't store the commit index")) == 1
    assert_all_store_their_commit_index(operator)


@pytest.mark.parametrize("problem", ["missing", "corrupt", "unreadable", "outdated", "of another node"])
def test_node_starts_despite_its_file(
    start_cluster: StartCluster, monkeypatch: pytest.MonkeyPatch, problem: str
) -> None:
    read = OsFileSystem.read

    def read_or_fail(files: OsFileSystem, path: Path) -> bytes:
        if path.name == COMMIT_INDEX_NAME:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read(files, path)

    operator = start_cluster(3)
    n1, _, n3 = operator.nodes
    operator.settle()
    path = n3.data_dir / COMMIT_INDEX_NAME
    contents = {
        "corrupt": bytes(512),
        "outdated": path.read_bytes(),
        "of another node": (n1.data_dir / COMMIT_INDEX_NAME).read_bytes(),
    }
    operator.write("second")
    operator.settle()
    operator.kill(n3)
    with monkeypatch.context() as patch:
        if problem == "missing":
            path.unlink()
        elif problem == "unreadable":
            patch.setattr(OsFileSystem, "read", read_or_fail)
        else:
            path.write_bytes(contents[problem])
        operator.start(n3)
        operator.settle()
    operator.assert_healthy()
    assert bool(n3.events("Can't read the stored commit index")) == (problem in ("corrupt", "unreadable"))
    assert_all_store_their_commit_index(operator)


def test_file_that_outlives_a_recovery_stops_no_node(start_cluster: StartCluster) -> None:
    operator = start_cluster(3)
    n1, n2, n3 = operator.nodes
    operator.kill(n1)
    operator.settle()
    for number in range(5):
        operator.must_run(f"put given-up-{number} value")
    operator.settle()
    leftover = (n2.data_dir / COMMIT_INDEX_NAME).read_bytes()
    operator.kill(n2, n3)
    operator.recover(n1)
    operator.start_empty(n2, n3)
    operator.wait_for_voters(*operator.nodes)
    operator.kill(n2)
    (n2.data_dir / COMMIT_INDEX_NAME).write_bytes(leftover)
    operator.start(n2)
    operator.assert_healthy()
    assert_all_store_their_commit_index(operator)
