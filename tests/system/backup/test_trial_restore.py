"""Tests for ``raftkv snapshot verify --restore``, which restores a backup to a real cluster."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from raftkv import backup
from raftkv.server.embedding import Node
from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from tests.support.backup.commands import run_cli
from tests.support.backup.files import encode_backup, make_sample_machine
from tools.harness.encoded import (
    encode_delete,
    encode_grant,
    encode_idempotent,
    encode_level,
    encode_put,
)
from tools.harness.waiting import DEADLINE_S

KEYS = 1_000  # excluding the leased key


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "today.snap"
    machine = make_sample_machine(KEYS)
    commands = [encode_level(FEATURE_LEVEL), encode_grant(60_000), encode_put(b"leased", b"v", lease=1)]
    commands += [encode_idempotent("token", b"print", encode_put(b"once", b"v")), encode_delete(b"k000007")]
    machine.apply(0, machine.encode_batch(BatchId("n1", 1, 1, 1), commands))
    assert len(machine.store) == KEYS + 1
    path.write_bytes(encode_backup(machine))
    return path


def test_trial_restore_starts_three_nodes_and_compares_all_unleased_keys(file: Path) -> None:
    result = run_cli("snapshot", "verify", "--restore", file, "--output", "json")
    assert result.exit_code == 0, result.output
    restored = json.loads(result.output)["restored"]
    assert (restored["nodes"], restored["compared_keys"]) == (3, KEYS)


def test_trial_restore_fails_if_restored_keys_differ_from_backup(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    barrier = Node.barrier

    async def write(node: Node, **options: Any) -> None:
        await barrier(node, **options)
        async with node.client(timeout=DEADLINE_S) as client:
            await client.put("k000001", b"changed")

    monkeypatch.setattr(Node, "barrier", write)
    result = run_cli("snapshot", "verify", "--restore", file)
    assert result.exit_code == 1
    assert "the keys of the restored" in result.output


def test_trial_restore_can_be_called_from_running_event_loop(file: Path) -> None:
    async def verify() -> dict[str, Any]:
        return backup.verify(file, trial_restore=True)

    assert asyncio.run(verify())["restored"]["compared_keys"] == KEYS
