"""Tests for restoring a backup at startup, and for nodes with both ``--cluster`` and ``--join``."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest

from raftkv import Node, backup
from raftkv.config import Config
from raftkv.errors import FatalNodeError
from raftkv.server.bootstrap import restoring
from raftkv.storage.conflict_markers import ConflictMarker, write_conflict_marker
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.identity import NodeIdentity, read_identity, write_identity
from raftkv.storage.staging import STAGING_NAME, discard_staged_data, maybe_install_staged_data
from tests.support.backup.files import OWNER, encode_backup, make_sample_machine
from tests.support.logs import capture_logs
from tools.harness.embedded import make_configs
from tools.harness.waiting import until


class GrowingBackup:
    """A fake continuous backup.

    Point in time "N" has N keys. Each request for an age or for the end resolves to a later point.
    """

    def __init__(self, directory: Path) -> None:
        self.reads = 0
        self.is_lost = False
        self._directory = directory
        self._moments = count(1)

    async def read(self, config: Config, directory: Path, moment: str) -> str:
        self.reads += 1
        await asyncio.sleep(1)
        if self.is_lost:
            raise FatalNodeError("there is no backup", restoring.EXIT_NO_BACKUP)
        keys = int(moment) if moment.isdigit() else next(self._moments)
        (file := self._directory / "backup.snap").write_bytes(encode_backup(make_sample_machine(keys)))
        backup.restore(file, directory, node_id=config.node_id, cluster=f"{config.node_id}=a:1")
        return str(keys)


class Members:
    def __init__(self, directory: Path) -> None:
        self.configs = make_configs(directory, 3)
        self.backup = GrowingBackup(directory)
        self.nodes: dict[int, Node] = {}

    async def restart(self, *numbers: int, loses_disk: bool = False, **options: Any) -> None:
        for number in numbers:
            if number in self.nodes:
                await self.nodes.pop(number).stop()
            if loses_disk:
                shutil.rmtree(self.configs[number].data_dir)
        for number in numbers:
            self.nodes[number] = Node(replace(self.configs[number], **options))
            await self.nodes[number].start()

    async def until_ready(self, number: int) -> None:
        async with aiohttp.ClientSession() as session:
            for _ in range(100):
                await asyncio.sleep(0.2)
                async with session.get(f"{self.nodes[number].url}/readyz") as response:
                    if response.status == 200:
                        return
        pytest.fail(f"node {number} isn't ready")

    async def put(self, key: str) -> None:
        async with self.nodes[1].client(learn=False) as client:
            await client.put(key, "")

    async def keys(self, number: int) -> list[str]:
        async with self.nodes[number].client(learn=False) as client:
            return [key for key in ("old", "new", "k000000", "k000002") if await client.get(key)]

    def cluster_ids(self) -> set[str]:
        return {node.status()["cluster_id"] for node in self.nodes.values()}


@pytest.fixture
async def members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Members]:
    members = Members(tmp_path)
    monkeypatch.setattr(restoring, "restore_in_subprocess", members.backup.read)
    monkeypatch.setattr(restoring, "write_restore_receipt", lambda config: asyncio.sleep(0))
    yield members
    for node in members.nodes.values():
        await node.stop()


@pytest.mark.slow
async def test_rolling_restart_restores_once_and_sets_old_data_aside(members: Members) -> None:
    await members.restart(0, 1, 2)
    await members.put("old")
    (old_id,) = members.cluster_ids()
    for number in (2, 1):
        await members.restart(number, restore_from="backup")
        await members.until_ready(number)
        identity = read_identity(OsFileSystem(), members.configs[number].data_dir)
        assert identity
        assert identity.cluster_id == old_id
    await members.restart(0, restore_from="backup")
    assert [await members.keys(number) for number in range(3)] == [["k000000", "k000002"]] * 3
    (new_id,) = members.cluster_ids()
    kept = read_identity(OsFileSystem(), members.configs[0].data_dir / f"replaced-by-{new_id}")
    assert kept
    assert kept.cluster_id == old_id

    await members.put("new")
    members.backup.is_lost = True
    await members.restart(0, 1, 2, restore_from="backup")
    assert await members.keys(0) == ["new", "k000000", "k000002"]
    await members.restart(0, loses_disk=True, restore_from="backup")
    assert members.cluster_ids() == {new_id}


@pytest.mark.slow
async def test_members_restore_same_relative_time_and_disk_loss_does_not_restore_again(
    members: Members,
) -> None:
    options: dict[str, Any] = {"restore_from": "backup", "restore_at": "10m"}
    await members.restart(0, 1, 2, **options)
    assert [await members.keys(number) for number in range(3)] == [["k000000"]] * 3
    await members.put("new")
    before = members.cluster_ids()
    for number in (1, 2):
        await members.nodes.pop(number).stop()
    await members.restart(0, loses_disk=True, **options)
    await members.until_ready(0)
    await members.restart(1, 2, **options)
    await until(lambda: members.cluster_ids() == before)
    assert await members.keys(1) == ["new", "k000000"]
    assert members.nodes[0].status()["revision"] == 0


@pytest.mark.slow
async def test_failed_or_canceled_restore_leaves_data_unchanged(members: Members) -> None:
    await members.restart(0, 1, 2)
    await members.put("old")
    members.backup.is_lost = True
    await members.restart(2, restore_from="backup")
    with pytest.raises(FatalNodeError, match="no backup"):
        await members.nodes.pop(2).wait()
    members.backup.is_lost = False
    for _ in range(2):
        await members.restart(2, restore_from="backup")
        await members.until_ready(2)
    assert members.backup.reads == 2
    await members.restart(2)
    assert await members.keys(2) == ["old"]
    assert not (members.configs[2].data_dir / STAGING_NAME).exists()


@pytest.mark.slow
async def test_startup_with_options_of_earlier_restore_fails_and_keeps_data(members: Members) -> None:
    await members.restart(0, 1, 2, restore_from="monday")
    await members.put("old")
    await members.restart(0, 1, 2, restore_from="tuesday")
    await members.put("new")
    with pytest.raises(FatalNodeError, match="restored it before"):
        await members.restart(2, restore_from="monday")
    del members.nodes[2]
    await members.restart(2)
    assert "new" in await members.keys(2)


@pytest.mark.slow
async def test_clients_switch_to_new_cluster_after_repeated_restores(members: Members) -> None:
    await members.restart(0, 1, 2, restore_from="backup", restore_at="3m")
    await members.put("old")
    async with members.nodes[1].client() as active, members.nodes[2].client() as idle:
        assert await active.get("old")
        assert await idle.get("old")
        for age in ("4m", "5m"):
            await members.restart(0, 1, 2, restore_from="backup", restore_at=age)
            assert await active.get("old") is None

        # The replaced clusters are part of the replicated state.
        for directory in members.configs[0].data_dir.glob("replaced-by-*"):
            shutil.rmtree(directory)
        await members.restart(0, 1, 2)
        assert await idle.get("old") is None
        assert {active.cluster_id, idle.cluster_id} == members.cluster_ids()

    # ``shards confirm`` uses this list as the ancestors.
    assert members.nodes[0].status()["previous_cluster_ids"] == [OWNER.cluster_id]


@pytest.mark.slow
async def test_restore_warns_to_restart_clients_only_if_node_had_no_old_data(members: Members) -> None:
    for source, warns in (("monday", True), ("tuesday", False)):
        with capture_logs() as lines:
            await members.restart(0, 1, 2, restore_from=source)
            await members.put("new")
        assert ("Restart clients" in str(lines)) == warns


@pytest.mark.slow
async def test_restored_node_keeps_its_data_and_exits_instead_of_joining_cluster(members: Members) -> None:
    await members.restart(0, 1, 2)
    await members.put("old")
    await members.nodes.pop(0).stop()
    config = members.configs[0]
    shutil.rmtree(config.data_dir)
    await members.backup.read(config, config.data_dir, "1")
    await members.restart(0, join=(members.nodes[1].url,))
    with pytest.raises(FatalNodeError, match="exists already"):
        await asyncio.wait_for(members.nodes[0].wait(), 10)
    del members.nodes[0]
    identity = read_identity(OsFileSystem(), config.data_dir)
    assert identity
    assert identity.starting_data


async def test_restore_lets_node_start_despite_earlier_cluster_conflict_marker(members: Members) -> None:
    (config,) = members.configs = make_configs(members.configs[0].data_dir.parent, 1)
    await members.restart(0)
    write_conflict_marker(OsFileSystem(), config.data_dir, ConflictMarker.CLUSTER, "cluster c2")
    await members.restart(0, restore_from="backup")
    await members.until_ready(0)
    await members.restart(0)
    assert await members.keys(0) == ["k000000"]


@pytest.mark.slow
@pytest.mark.parametrize("stays_learner", [True, False])
async def test_restore_warns_about_a_learner_that_is_newer_than_the_backup(
    members: Members, caplog: pytest.LogCaptureFixture, stays_learner: bool
) -> None:
    await members.restart(0, 1, 2)
    address = str(members.configs[0].cluster[members.configs[2].node_id])
    async with members.nodes[0].client(learn=False) as client:
        await client.remove_member("n3")
        await client.add_member("n3", address, promote=not stays_learner)
    await members.restart(0, restore_from="backup")
    await members.until_ready(0)
    assert ("The restore changes a member's role" in caplog.text) == stays_learner


async def test_partly_deleted_staging_data_is_restored_again(members: Members) -> None:
    await members.restart(2, restore_from="backup")
    await members.until_ready(2)
    await members.nodes.pop(2).stop()
    directory = members.configs[2].data_dir
    remove = shutil.rmtree
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shutil, "rmtree", lambda path: remove(path / "restored"))
        discard_staged_data(directory)
    await members.restart(2, restore_from="backup")
    await members.until_ready(2)
    assert members.backup.reads == 2


async def test_mismatched_restore_options_prevent_bootstrap(members: Members) -> None:
    await members.restart(0, 1, restore_from="backup")
    await members.restart(2)
    await asyncio.sleep(5)
    assert members.cluster_ids() == {""}
    assert "--restore options differ" in members.nodes[0].status()["waiting_for"]["n3"]


@pytest.mark.slow
async def test_node_with_cluster_and_join_options_bootstraps_then_rejoins_after_disk_loss(
    members: Members,
) -> None:
    nowhere = ("http://127.0.0.1:1",)
    await members.restart(0, 1, 2, join=nowhere)
    await members.put("old")
    before = members.cluster_ids()
    await members.restart(0, loses_disk=True, join=nowhere)
    await until(lambda: members.cluster_ids() == before)


def test_restore_fingerprint_is_stable_and_depends_on_each_option(tmp_path: Path) -> None:
    config = replace(make_configs(tmp_path, 1)[0], restore_from="s3://backups/prod")
    assert config.restore_mark == replace(config, restore_at="latest").restore_mark == "a3e19aae"
    changes: dict[str, Any] = {"from": "other", "at": "1h", "name": "2", "group": "g2", "bump_revision": 0}
    for name, value in changes.items():
        assert replace(config, **{f"restore_{name}": value}).restore_mark != config.restore_mark


async def test_mismatched_backup_files_prevent_bootstrap(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_file(config: Config, directory: Path, moment: str) -> str:
        await members.backup.read(config, directory, moment)
        return ""

    monkeypatch.setattr(restoring, "restore_in_subprocess", read_file)
    await members.restart(0, 1, 2, restore_from="backup")
    await asyncio.sleep(5)
    assert (members.cluster_ids(), members.backup.reads) == ({""}, 3)
    async with aiohttp.ClientSession() as session, session.get(f"{members.nodes[0].url}/readyz") as response:
        assert response.status == 503
        assert "restored data differs" in await response.text()


@pytest.mark.parametrize("renames", range(8))
def test_interrupted_install_of_staged_data_resumes(tmp_path: Path, renames: int) -> None:
    class Crashing(OsFileSystem):
        left = renames

        def rename(self, old: Path, new: Path) -> None:
            if not self.left:
                raise KeyboardInterrupt
            self.left -= 1
            super().rename(old, new)

    ids = {tmp_path: "a" * 16, tmp_path / STAGING_NAME: "b" * 16}
    for directory, cluster_id in ids.items():
        directory.mkdir(exist_ok=True)
        write_identity(
            OsFileSystem(),
            directory,
            NodeIdentity(make_configs(tmp_path, 1)[0].node_id, "0" * 16, cluster_id),
        )
        (directory / "MANIFEST").write_text(cluster_id)
    for name in ("archive.sqlite", "CUSTOM_STATE", "DISCARDING", "PURGED.7", "tls.key"):
        (tmp_path / name).touch()
    with pytest.raises(KeyboardInterrupt):
        maybe_install_staged_data(Crashing(), tmp_path)
    assert maybe_install_staged_data(OsFileSystem(), tmp_path)
    replaced = tmp_path / f"replaced-by-{'b' * 16}"
    assert OsFileSystem().list_directory(tmp_path) == ["IDENTITY", "MANIFEST", replaced.name, "tls.key"]
    assert [(path / "MANIFEST").read_text() for path in (replaced, tmp_path)] == list(ids.values())


def test_staging_marker_keeps_its_released_format() -> None:
    released = b'{"mark":"abc","moment":{"time":"2026-12-31T12:00:00Z","is_end":true}}'
    marker = msgspec.json.decode(released, type=restoring._StagingCompleteMarker)
    assert marker.restore_point.is_end_of_backup
    assert msgspec.json.encode(marker) == released


@pytest.mark.slow
async def test_invalid_time_stops_only_a_pending_restore(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    options: dict[str, Any] = {"restore_from": "backup", "restore_at": "2025-03-04 09.20"}
    with pytest.raises(FatalNodeError, match=r"--restore-at: .* is not a point in time"):
        await Node(replace(members.configs[0], **options)).start()
    assert members.backup.reads == 0

    # An earlier release accepted the text.
    with monkeypatch.context() as patch:
        patch.setattr(restoring, "_check_restore_time", lambda _: None)
        await members.restart(0, 1, 2, **options)
        await members.put("new")
    await members.restart(0, 1, 2, **options)
    assert "new" in await members.keys(1)
