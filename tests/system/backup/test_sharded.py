"""Tests for all-or-nothing backups of a sharded store, including during shard moves."""

import json
from collections.abc import Iterator
from itertools import chain, repeat
from pathlib import Path
from typing import Any

import pytest

from raftkv import Client
from raftkv.backup import download
from raftkv.backup.group_reader import GroupReader
from raftkv.errors import CrossShard
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.groups import KEY, SHARD, GroupPair
from tests.support.api.node import FakeService
from tests.support.backup.commands import run_backup, run_cli, run_restore
from tests.support.loop_thread import LoopThread
from tests.support.pipes import open_text_pipe
from tests.support.signals import require_signal_handling_before
from tools.harness.waiting import DEADLINE_S

UNMOVED_KEY = "stays"  # a key of a shard that doesn't move


@pytest.fixture
def groups(loop_thread: LoopThread, request: pytest.FixtureRequest) -> Iterator[GroupPair]:
    """Two groups with one key each. The optional parameter is their root token."""
    groups = GroupPair(loop_thread, getattr(request, "param", None))
    for key in (KEY, UNMOVED_KEY):
        assert groups.request(groups.home, "PUT", f"/v1/kv/{key}", b"v").status == 201
    groups.move("g2")
    yield groups
    groups.close()


@pytest.fixture
def file(groups: GroupPair, tmp_path: Path) -> Path:
    """A backup requested from g2."""
    path = tmp_path / "all.snap"
    result = run_backup(path, endpoints=groups.other.url)
    assert result.exit_code == 0, result.output
    return path


def verify_backup(path: Path, *options: str) -> dict[str, Any]:
    result = run_cli("snapshot", "verify", path, "--output", "json", *options)
    assert result.exit_code == 0, result.output
    return dict(json.loads(result.output))


def summarize_groups(document: dict[str, Any]) -> list[tuple[str, int, int]]:
    return [(group["group"], group["shards"], group["keys"]) for group in document["groups"]]


def test_backup_from_any_group_includes_all_groups(groups: GroupPair, tmp_path: Path) -> None:
    g1 = ("g1", 255, 1)
    g2 = ("g2", 1, 1)
    for node, expected in ((groups.home, [g1, g2]), (groups.other, [g2, g1])):
        path = tmp_path / "all.snap"
        saved = json.loads(run_backup(path, "--force", "--output", "json", endpoints=node.url).output)
        assert (saved["keys"], summarize_groups(saved)) == (2, expected)
        assert {**verify_backup(path), "endpoint": node.url} == saved
        assert (list(tmp_path.iterdir()), path.stat().st_mode & 0o777) == ([path], 0o600)


def test_sharded_backup_to_stdout_equals_backup_file(groups: GroupPair, file: Path) -> None:
    result = run_cli("backup", "-", "--endpoints", groups.other.url)
    assert result.stdout_bytes == file.read_bytes()
    assert result.stderr.startswith("standard output: 2 keys in 2 groups")


@pytest.mark.parametrize("groups", [ROOT_TOKEN], indirect=True)
def test_token_from_file_or_pipe_authenticates_backup_of_all_groups(
    groups: GroupPair, tmp_path: Path
) -> None:
    path = tmp_path / "all.snap"
    token = tmp_path / "token"
    token.write_text(ROOT_TOKEN)
    assert run_backup(path, endpoints=groups.other.url).exit_code == 1
    assert run_backup(path, "--token-file", str(token), endpoints=groups.other.url).exit_code == 0
    assert len(verify_backup(path)["groups"]) == 2
    with open_text_pipe(ROOT_TOKEN) as pipe:
        result = run_backup(tmp_path / "again.snap", "--token-file", str(pipe), endpoints=groups.other.url)
    assert result.exit_code == 0, result.output


@pytest.mark.usefixtures("no_retries")
@pytest.mark.parametrize("previous", [False, True], ids=["a stranger", "a restored copy"])
def test_backup_fails_if_group_address_belongs_to_another_cluster(
    groups: GroupPair, previous: bool, tmp_path: Path
) -> None:
    real = groups.other.service
    groups.other.restart(
        FakeService(
            machine=real.machine,
            cluster_id="2" * 16,
            previous_cluster_ids=[real.cluster_id] * previous,
            other_groups=real.other_groups,
        )
    )
    result = run_backup(tmp_path / "b", endpoints=groups.home.url)
    assert result.exit_code == 4
    assert "no backup was made, because group g2 can't be read" in result.output
    assert f"not a node of cluster {real.cluster_id}" in result.output
    result = run_backup(tmp_path / "b", endpoints=groups.other.url)
    assert (result.exit_code, "isn't a group of its store" in result.output) == (1, True)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("misses", [1, download.MAX_ATTEMPTS])
def test_backup_that_misses_moving_shard_is_retried_up_to_attempt_limit(
    groups: GroupPair, misses: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The target's first snapshots are from before the move, and the source's from after it."""
    service = groups.home.service
    early = FakeService(cluster_id=service.cluster_id)
    restoring = early.machine.create_restorer()
    for chunk in service.machine.export():
        restoring.feed(chunk)
    restoring.finish()
    groups.move("g1")
    sources = chain(repeat(early, misses), repeat(service))
    monkeypatch.setattr(service, "backup", lambda **options: FakeService.backup(next(sources), **options))
    result = run_backup(tmp_path / "b", endpoints=groups.other.url)
    if misses < download.MAX_ATTEMPTS:
        assert summarize_groups(verify_backup(tmp_path / "b")) == [("g2", 0, 0), ("g1", 256, 2)]
    else:
        assert f"no part has the current keys of 1 shard: {SHARD}. No backup was made" in result.output
        assert (result.exit_code, list(tmp_path.iterdir())) == (1, [])


def test_signal_handler_runs_during_download_if_download_thread_gets_signal(
    groups: GroupPair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with require_signal_handling_before(GroupReader.download_snapshot) as download_snapshot:
        monkeypatch.setattr(GroupReader, "download_snapshot", download_snapshot)
        result = run_backup(tmp_path / "b", endpoints=groups.other.url)
    assert result.exit_code == 0, result.output


def test_client_backup_of_sharded_store_raises_cross_shard_error(groups: GroupPair) -> None:
    with (
        Client(groups.home.url, timeout=DEADLINE_S) as client,
        pytest.raises(CrossShard, match="raftkv backup"),
    ):
        list(client.backup())


def test_trial_restore_compares_keys_of_every_group(file: Path) -> None:
    report = verify_backup(file, "--restore")
    assert [group["restored"]["compared_keys"] for group in report["groups"]] == [1, 1]


def test_restore_defaults_to_group_that_backup_was_requested_from(file: Path, tmp_path: Path) -> None:
    assert json.loads(run_restore(file, tmp_path / "n1", "--output", "json").output)["group"] == "g2"
