"""Tests for a running node whose files are deleted or replaced."""

import asyncio
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from raftkv import Node, node_config
from raftkv.errors import FatalNodeError, ShuttingDown
from tests.support.virtual_time import deadline_after
from tools.harness.embedded import make_configs, running_node

DETECTION_TIMEOUT_S = 5


def delete_log(directory: Path) -> None:
    max(directory.glob("wal-*.log")).unlink()


def replace_log(directory: Path) -> None:
    log = max(directory.glob("wal-*.log"))
    shutil.copy(log, directory / "copy")
    (directory / "copy").replace(log)


def empty_directory(directory: Path) -> None:
    for path in directory.iterdir():
        path.unlink()


def replace_directory(directory: Path) -> None:
    moved = directory.rename(directory.with_name("moved"))
    shutil.copytree(moved, directory)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("lose", [delete_log, replace_log, empty_directory, shutil.rmtree, replace_directory])
async def test_node_stops_when_its_log_is_deleted_or_replaced(
    tmp_path: Path, lose: Callable[[Path], None]
) -> None:
    (config,) = make_configs(tmp_path, 1)
    node = Node(config)
    await node.start()
    await node.barrier()
    await node.database.put(b"k", b"1", deadline=deadline_after(1_000))
    lose(config.data_dir)
    with pytest.raises(FatalNodeError, match="deleted, moved or replaced while the node ran") as stopped:
        await asyncio.wait_for(node.wait(), DETECTION_TIMEOUT_S)
    assert stopped.value.exit_code == 65
    with pytest.raises(ShuttingDown):
        await node.database.put(b"k", b"2", deadline=deadline_after(1_000))


async def test_node_survives_deletion_of_non_log_files_and_recreates_lock(tmp_path: Path) -> None:
    (config,) = make_configs(tmp_path, 1)
    async with running_node(config) as node:
        await node._started_runtime.service.take_snapshot(deadline_after(5_000))
        for path in config.data_dir.iterdir():
            if path.suffix != ".log":
                path.unlink()
        await asyncio.sleep(DETECTION_TIMEOUT_S)
        await node.database.put(b"k", b"2", deadline=deadline_after(1_000))
        assert (config.data_dir / "LOCK").read_text() == f"{os.getpid()}\n"


async def test_node_with_relative_data_dir_survives_working_directory_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (planned,) = make_configs(tmp_path, 1)
    listen = str(planned.listen)
    peer = str(planned.peer_listen)
    monkeypatch.chdir(tmp_path)
    async with running_node(
        node_config("n1", "data", listen=listen, peer_listen=peer, cluster=f"n1={peer}")
    ) as node:
        monkeypatch.chdir(tmp_path.parent)
        await asyncio.sleep(DETECTION_TIMEOUT_S)
        await node.database.put(b"k", b"1", deadline=deadline_after(1_000))
