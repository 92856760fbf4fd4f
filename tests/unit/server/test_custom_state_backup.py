"""Tests for backing up and restoring a custom state machine."""

from contextlib import AsyncExitStack, closing
from pathlib import Path

import pytest

from raftkv import Node, backup
from raftkv.base.exit_codes import EXIT_CONFIG
from raftkv.config import Config
from raftkv.errors import BadRequest, FatalNodeError
from raftkv.state_machine.engine.custom_chunks import encode_custom_state_chunks
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.snapshot import SnapshotChecker
from raftkv.storage.custom_state_marker import CUSTOM_STATE_MARKER_NAME
from tools.harness.embedded import make_configs
from tools.harness.word_list import WordListMachine


async def save_backup(directory: Path, machine: WordListMachine | None, words: list[str]) -> Path:
    (config,) = make_configs(directory / "source", 1)
    path = directory / "backup.snap"
    async with Node(config, machine) as node, node.client() as client:
        await client.put("key", "an old secret")
        await client.put("key", "value")
        for word in words:
            await node.propose(word.encode())
        with closing(await node.database.backup()) as stream:
            path.write_bytes(b"".join(stream))
    return path


def restore(path: Path, config: Config) -> None:
    backup.restore(path, config.data_dir, node_id=config.node_id, cluster=f"{config.node_id}=a:1")


@pytest.mark.slow
@pytest.mark.parametrize("words", [[], ["one", "x" * 200_000]], ids=["empty", "several chunks"])
async def test_restored_members_have_custom_state_and_keys(tmp_path: Path, words: list[str]) -> None:
    source = WordListMachine()
    path = await save_backup(tmp_path, source, words)
    assert backup.verify(path)["custom_state_bytes"] == len(source.snapshot())
    assert b"an old secret" not in path.read_bytes()
    async with AsyncExitStack() as stack:
        nodes = []
        for config in make_configs(tmp_path, 3):
            restore(path, config)
            nodes.append(await stack.enter_async_context(Node(config, WordListMachine())))
        await nodes[0].propose(b"new")
        for node in nodes:
            await node.barrier()
            assert node.machine.words == [*words, "new"]
            assert node.machine.times_ms[0] >= max(source.times_ms, default=0)
        async with nodes[0].client() as client:
            assert await client.get("key")


@pytest.mark.slow
@pytest.mark.parametrize("has_custom_state", [True, False])
async def test_restored_node_fails_to_start_if_only_backup_or_only_node_has_custom_state_machine(
    tmp_path: Path, has_custom_state: bool
) -> None:
    words = ["one"] if has_custom_state else []
    path = await save_backup(tmp_path, WordListMachine() if has_custom_state else None, words)
    (config,) = make_configs(tmp_path, 1)
    restore(path, config)
    with pytest.raises(FatalNodeError, match=r"custom state machine, but this node .* intact") as raised:
        await Node(config, None if has_custom_state else WordListMachine()).start()
    assert raised.value.exit_code == EXIT_CONFIG
    machine = WordListMachine()
    async with Node(config, machine if has_custom_state else None) as node:
        await node.barrier()
    assert machine.words == words


async def test_node_that_skipped_custom_commands_rejects_backup(tmp_path: Path) -> None:
    (config,) = make_configs(tmp_path, 1)
    async with Node(config, WordListMachine()) as node:
        await node.propose(b"one")
    (config.data_dir / CUSTOM_STATE_MARKER_NAME).unlink()  # as in a directory of 0.4.0
    async with Node(config) as node:
        await node.barrier()
        with pytest.raises(BadRequest, match="n1 runs without the cluster's custom state machine"):
            await node.database.backup()


async def test_node_with_custom_state_rejects_continuous_backup(tmp_path: Path) -> None:
    (config,) = make_configs(tmp_path, 1)
    async with Node(config, WordListMachine()) as node, node.client() as client:
        with pytest.raises(BadRequest, match="continuous backups only support keys"):
            await client.snapshots.read_log(0)


def test_snapshot_checker_rejects_truncated_custom_state() -> None:
    checker = SnapshotChecker()
    checker.feed(next(encode_custom_state_chunks(bytes(200_000), 0)))
    with pytest.raises(ValueError, match="is missing"):
        checker.feed(next(KvMachine().export()))
