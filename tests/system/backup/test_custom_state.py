"""Tests for backups of a cluster with a custom state machine."""

import asyncio
from pathlib import Path

from raftkv import Node
from tests.support.backup.commands import run_cli
from tools.harness.embedded import make_configs
from tools.harness.word_list import WordListMachine


async def test_custom_state_is_backed_up_verified_and_restored(tmp_path: Path) -> None:
    path = tmp_path / "backup.snap"
    (config,) = make_configs(tmp_path / "source", 1)
    async with Node(config, WordListMachine()) as node:
        await node.propose(b"one")
        result = await asyncio.to_thread(run_cli, "backup", path, "--endpoints", node.url)
        assert result.exit_code == 0, result.output
        assert "and the custom state" in result.output

    result = await asyncio.to_thread(run_cli, "snapshot", "verify", "--restore", path)
    assert result.exit_code == 0, result.output
    assert "of custom state" in result.output

    (config,) = make_configs(tmp_path / "restored", 1, restore_from=str(path))
    async with Node(config, WordListMachine()) as node:
        await node.barrier()
        assert node.machine.words == ["one"]
