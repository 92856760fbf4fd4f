"""Tests that bugs in a custom state machine are reported with their traceback, and lose no data."""

import asyncio
import logging
from pathlib import Path
from typing import Any

import pytest

from raftkv import Node
from raftkv.base.exit_codes import EXIT_CONFIG
from raftkv.config import Config
from raftkv.errors import FatalNodeError, RaftkvError, ShuttingDown
from raftkv.storage.custom_state_marker import CUSTOM_STATE_MARKER_NAME
from tests.support.virtual_time import deadline_after
from tools.harness.embedded import make_configs
from tools.harness.waiting import DEADLINE_S
from tools.harness.word_list import WordListMachine


def break_method(machine: WordListMachine, method: str, error: Exception) -> WordListMachine:
    def buggy_method(*args: object) -> None:
        raise error

    setattr(machine, method, buggy_method)
    return machine


async def take_snapshot(node: Node) -> None:
    await node._started_runtime.service.take_snapshot(deadline_after(DEADLINE_S * 1000))


async def wait_for_cause(node: Node, method: str) -> BaseException | None:
    with pytest.raises(FatalNodeError, match=rf"WordListMachine\.{method}\(\) failed") as raised:
        await asyncio.wait_for(node.wait(), DEADLINE_S)
    assert raised.value.exit_code == 70
    return raised.value.__cause__


async def words_after_restart(config: Config) -> list[str]:
    machine = WordListMachine()
    async with Node(config, machine) as node:
        await node.barrier()
    return machine.words


async def test_apply_error_is_printed_and_set_as_cause_during_proposal_and_log_replay(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    # Hide pytest's handlers, as in a program that doesn't configure logging.
    monkeypatch.setattr(logging.getLogger("raftkv.server"), "propagate", False)
    (config,) = make_configs(tmp_path, 1)
    for is_replay in (False, True):
        error = KeyError("bug")
        node = Node(config, break_method(WordListMachine(), "apply", error))
        await node.start()
        with pytest.raises(ShuttingDown) as raised:
            await (node.barrier() if is_replay else node.propose(b"one"))
        assert raised.value.__cause__ is error
        assert node.leader is None
        assert await wait_for_cause(node, "apply") is error
        assert capsys.readouterr().err.count("in buggy_method") == 1
    assert await words_after_restart(config) == ["one"]


async def test_startup_fails_before_bootstrap_if_custom_snapshot_method_returns_str(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine: Any = WordListMachine()
    monkeypatch.setattr(machine, "snapshot", lambda: "text")
    with pytest.raises(FatalNodeError, match="must return bytes, not str"):
        async with Node(make_configs(tmp_path, 3)[0], machine):
            pass


@pytest.mark.parametrize("error", [None, RuntimeError("bug")], ids=["text", "exception"])
async def test_error_in_custom_snapshot_method_stops_node_without_data_loss(
    tmp_path: Path, error: Exception | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    (config,) = make_configs(tmp_path, 1)
    node = Node(config, WordListMachine())
    await node.start()
    await node.propose(b"one")
    if error is None:
        monkeypatch.setattr(node.machine, "snapshot", lambda: "text")
    else:
        break_method(node.machine, "snapshot", error)
    with pytest.raises(RaftkvError):
        await take_snapshot(node)
    assert node.leader is None
    assert isinstance(await wait_for_cause(node, "snapshot"), TypeError if error is None else RuntimeError)
    assert await words_after_restart(config) == ["one"]


@pytest.mark.slow
@pytest.mark.parametrize("error", [ValueError("bug"), OSError("bug")])
async def test_restore_error_at_startup_is_not_treated_as_corruption(
    tmp_path: Path, error: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    (config,) = make_configs(tmp_path, 1)
    async with Node(config, WordListMachine()) as node:
        await node.propose(b"one")
        await take_snapshot(node)
        await node.propose(b"two")
    with pytest.raises(FatalNodeError, match=r"WordListMachine\.restore\(\) failed") as raised:
        await Node(config, break_method(WordListMachine(), "restore", error)).start()
    assert raised.value.__cause__ is error
    assert "in buggy_method" in caplog.text
    assert await words_after_restart(config) == ["one", "two"]
    assert "corrupt" not in caplog.text


@pytest.mark.slow
async def test_restore_error_during_snapshot_install_stops_only_follower(tmp_path: Path) -> None:
    members = make_configs(tmp_path, 3, snapshot_margin_bytes=0, max_kept_log_bytes=1)
    async with Node(members[0], WordListMachine()) as first, Node(members[1], WordListMachine()) as second:
        assert await words_after_restart(members[2]) == []
        for word in (b"one", b"two"):
            await first.propose(word)
        for node in (first, second):
            await node.barrier()
            await take_snapshot(node)
        error = ValueError("bug")
        follower = Node(members[2], break_method(WordListMachine(), "restore", error))
        await follower.start()
        assert await wait_for_cause(follower, "restore") is error
        await first.propose(b"three")
        assert await words_after_restart(members[2]) == ["one", "two", "three"]


async def test_stopped_node_reports_no_leader(tmp_path: Path) -> None:
    async with Node(make_configs(tmp_path, 1)[0]) as node:
        await node.barrier()
        assert node.status()["role"] == "leader"
    status = node.status()
    assert node.leader is None
    assert (status["role"], status["leader"], status["leader_url"]) == ("stopped", None, None)


async def test_snapshot_error_during_backup_fails_only_backup(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with Node(make_configs(tmp_path, 1)[0], WordListMachine()) as node:
        await node.barrier()
        break_method(node.machine, "snapshot", RuntimeError("bug"))
        with pytest.raises(RaftkvError, match=r"no backup was made: WordListMachine\.snapshot\(\) failed"):
            await node._started_runtime.service.backup()
        assert "in buggy_method" in caplog.text
        assert await node.propose(b"one") == 1


async def test_node_without_custom_state_machine_reports_skipped_commands_once(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging.getLogger("raftkv.server"), "propagate", False)
    (config,) = make_configs(tmp_path, 1)
    async with Node(config, WordListMachine()) as node:
        await node.propose(b"one")
        await node.propose(b"two")
    (config.data_dir / CUSTOM_STATE_MARKER_NAME).unlink()
    async with Node(config) as node:
        await node.barrier()
    assert await words_after_restart(config) == ["one", "two"]
    assert capsys.readouterr().err.count("skips custom commands") == 1


async def test_node_refuses_to_start_without_its_custom_state_machine(tmp_path: Path) -> None:
    (config,) = make_configs(tmp_path, 1)
    async with Node(config, WordListMachine()) as node:
        await node.propose(b"one")
    with pytest.raises(FatalNodeError, match="this node has a custom state machine") as refusal:
        async with Node(config):
            pass
    assert refusal.value.exit_code == EXIT_CONFIG
    assert await words_after_restart(config) == ["one"]


async def test_stray_custom_command_prevents_neither_restart_nor_snapshot(tmp_path: Path) -> None:
    (config,) = make_configs(tmp_path, 1)
    async with Node(config, WordListMachine()) as node:
        await node.propose(b"stray")
    (config.data_dir / CUSTOM_STATE_MARKER_NAME).unlink()
    async with Node(config) as node:
        await node.barrier()
    async with Node(config) as node:
        await node.barrier()
        assert await node._started_runtime.service.take_snapshot(deadline_after(DEADLINE_S))


def test_node_rejects_class_as_state_machine(tmp_path: Path) -> None:
    machine: Any = WordListMachine
    with pytest.raises(TypeError, match=r"pass WordListMachine\(\)"):
        Node(make_configs(tmp_path, 1)[0], machine)
