"""Tests for backing up a cluster whose feature level is later than that of the command."""

import asyncio
import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftkv import Client, backup
from raftkv.backup import BackupError, download
from raftkv.backup.group_reader import GroupReader
from raftkv.backup.schedule import list_backups
from raftkv.storage.snapshot import SnapshotEncoder
from tests.support.api.groups import KEY, GroupPair
from tests.support.api.node import RestNode
from tests.support.backup.commands import run_backup, run_cli
from tests.support.backup.files import SAMPLE_KEY_COUNT
from tests.support.backup.processes import run_backup_until
from tests.support.loop_thread import LoopThread
from tests.support.state_machine.next_release import NEXT_LEVEL, next_release
from tools.harness.embedded import make_configs, running_node
from tools.harness.waiting import DEADLINE_S

WARNING = f"Warning: the cluster has feature level {NEXT_LEVEL} "


def raise_level(node: RestNode) -> None:
    node.service.machine.feature_level = NEXT_LEVEL


def count_keys_with_next_release(source: Path) -> int:
    with next_release():
        return int(backup.verify(source)["keys"])


@pytest.fixture
def groups(loop_thread: LoopThread) -> Iterator[GroupPair]:
    """Two groups, of which the second has the only key."""
    with closing(GroupPair(loop_thread)) as groups:
        assert groups.request(groups.home, "PUT", f"/v1/kv/{KEY}", b"v").status == 201
        groups.move("g2")
        yield groups


def test_single_backup_is_saved_with_a_warning_only_at_a_later_level(node: RestNode, tmp_path: Path) -> None:
    assert not run_backup(tmp_path / "checked", endpoints=node.url).stderr
    raise_level(node)
    saved = run_backup(path := tmp_path / "later", endpoints=node.url)
    assert (saved.exit_code, saved.stderr.startswith(WARNING), str(path) in saved.stdout) == (0, True, True)
    piped = run_cli("backup", "-", "--endpoints", node.url)
    assert (piped.stdout_bytes, WARNING in piped.stderr) == (path.read_bytes(), True)
    assert count_keys_with_next_release(path) == SAMPLE_KEY_COUNT
    with pytest.raises(BackupError, match=f"feature level {NEXT_LEVEL}"):
        backup.verify(path)


@pytest.mark.parametrize("method", ["encode_chunk", "encode_trailer"])
def test_later_backup_whose_checksums_fail_is_not_saved(
    node: RestNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    raise_level(node)
    encode = getattr(SnapshotEncoder, method)

    def damage(*arguments: object) -> bytes:
        data: bytes = encode(*arguments)
        # Spare the first chunk, which has the level.
        is_damaged = method == "encode_trailer" or b"k002999" in data
        return data[:-1] + bytes([data[-1] ^ is_damaged])

    monkeypatch.setattr(SnapshotEncoder, method, damage)
    with (
        Client(node.url, timeout=DEADLINE_S) as client,
        pytest.raises(BackupError, match="incomplete backup"),
    ):
        backup.save(client, tmp_path / "later")
    assert not list(tmp_path.iterdir())


def test_scheduled_backups_keep_rotating_across_the_rise(node: RestNode, tmp_path: Path) -> None:
    checked = tmp_path / "raftkv-20260101T000000Z.snap"
    assert run_backup(checked, endpoints=node.url).exit_code == 0
    raise_level(node)
    output = run_backup_until(WARNING, tmp_path, "--every=1s", "--keep=1", "--endpoints", node.url, count=3)
    assert "won't be deleted" not in output
    # The signal may have interrupted the last rotation.
    *_, newest = backups = list_backups(tmp_path)
    assert (checked in backups, len(backups) <= 2) == (False, True)
    assert count_keys_with_next_release(Path(str(newest))) == SAMPLE_KEY_COUNT


@pytest.mark.parametrize("later", [["home"], ["other"], ["home", "other"]], ids=" and ".join)
def test_sharded_backup_is_saved_if_any_group_is_later(
    groups: GroupPair, tmp_path: Path, later: list[str]
) -> None:
    for name in later:
        raise_level(getattr(groups, name))
    saved = run_backup(tmp_path / "all", "--output=json", endpoints=groups.home.url)
    summary = json.loads(saved.stdout)
    assert (summary["keys"], saved.stderr) == (None, f"Warning: {summary['warning']}\n")
    assert count_keys_with_next_release(tmp_path / "all") == 1


@pytest.mark.parametrize("moves", [1, download.MAX_ATTEMPTS])
def test_later_sharded_backup_is_repeated_if_a_shard_moves_past_it(
    groups: GroupPair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moves: int
) -> None:
    raise_level(groups.home)
    raise_level(groups.other)
    download_all = download._download_all_groups
    targets = ["g1", "g2"] * moves
    del targets[moves:]

    def miss_the_shard(readers: dict[str, GroupReader], *arguments: Any) -> None:
        remaining = dict(readers)
        if targets:
            target = targets.pop(0)
            download_all({target: remaining.pop(target)}, *arguments)
            groups.move(target)
        download_all(remaining, *arguments)

    monkeypatch.setattr(download, "_download_all_groups", miss_the_shard)
    saved = run_backup(tmp_path / "all", endpoints=groups.home.url)
    if moves < download.MAX_ATTEMPTS:
        assert count_keys_with_next_release(tmp_path / "all") == 1
    else:
        assert (saved.exit_code, "shards moved" in saved.stderr, list(tmp_path.iterdir())) == (1, True, [])


async def test_continuous_backup_warns_once_and_the_next_release_restores_it(tmp_path: Path) -> None:
    with next_release():
        async with running_node(make_configs(tmp_path / "nodes", 1)[0]) as node:
            arguments = "--follow", tmp_path / "backup", "--endpoints", node.url
            output = await asyncio.to_thread(run_backup_until, "is up to date", *arguments)
    assert (output.count("Warning"), WARNING in output) == (1, True)
    assert count_keys_with_next_release(tmp_path / "backup") == 1
