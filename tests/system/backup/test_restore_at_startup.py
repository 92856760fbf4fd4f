"""Tests for automatic restore at startup, which runs ``raftkv restore`` as a child process."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from raftkv import Node
from raftkv.errors import FatalNodeError
from tests.support.backup.files import encode_backup, make_sample_machine
from tests.support.cluster.disks import FILLER_FILE, fill_filesystem, small_filesystem
from tools.harness.embedded import make_configs
from tools.harness.waiting import until


async def test_startup_restore_fails_while_backup_is_missing_and_succeeds_once_file_exists(
    tmp_path: Path,
) -> None:
    file = tmp_path / "monday.snap"
    (config,) = make_configs(tmp_path, 1, restore_from=str(file), restore_bump_revision=100)
    with pytest.raises(FatalNodeError, match=r"can't be restored.*monday\.snap") as failed:
        async with Node(config) as node:
            await node.wait()
    assert failed.value.exit_code == 66
    file.write_bytes(encode_backup(make_sample_machine(3)))
    async with Node(config) as node:
        await until(lambda: node.leader)
        assert node.status()["revision"] == 103


@pytest.mark.parametrize("variable", ["RAFTKV_DRY_RUN", "RAFTKV_CHECK"])
async def test_startup_restore_ignores_safety_settings_of_commands(
    variable: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(variable, "true")
    (file := tmp_path / "monday.snap").write_bytes(encode_backup(make_sample_machine(3)))
    (config,) = make_configs(tmp_path, 1, restore_from=str(file), restore_bump_revision=100)
    async with Node(config) as node:
        await until(lambda: node.leader)
        assert node.status()["revision"] == 103


async def test_restore_on_full_disk_exits_73_and_succeeds_after_space_is_freed(tmp_path: Path) -> None:
    file = tmp_path / "monday.snap"
    file.write_bytes(encode_backup(make_sample_machine(3)))
    (config,) = make_configs(tmp_path, 1, restore_from=str(file))
    with small_filesystem(config.data_dir, "8m"):
        fill_filesystem(config.data_dir)
        with pytest.raises(FatalNodeError, match="free some space") as failed:
            async with Node(config) as node:
                await node.wait()
        assert failed.value.exit_code == 73
        (config.data_dir / FILLER_FILE).unlink()
        async with Node(config) as node:
            await until(lambda: node.leader)


async def test_repeated_restore_after_data_loss_requires_new_restore_name(
    tmp_path: Path,
) -> None:
    (file := tmp_path / "monday.snap").write_bytes(encode_backup(make_sample_machine(3)))
    (config,) = make_configs(tmp_path, 1, restore_from=str(file))
    async with Node(config) as node:
        await until(lambda: node.leader)
    shutil.rmtree(config.data_dir)
    with pytest.raises(FatalNodeError, match=r"restored it before.*newer backup.*RAFTKV_RESTORE_NAME"):
        async with Node(config) as node:
            await node.wait()
    async with Node(replace(config, restore_name="again")) as node:
        await until(lambda: node.leader)
