"""Tests that a single backup has no deleted or replaced values, however it is made."""

import asyncio
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from raftkv import AsyncClient, Client
from raftkv.testing import LocalCluster
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.groups import KEY, GroupPair
from tests.support.backup.commands import run_backup, run_cli, run_restore
from tests.support.backup.files import load_restored_state
from tests.support.loop_thread import LoopThread
from tools.harness.waiting import DEADLINE_S

OLD = b"an old secret"
CURRENT = b"the current secret"


def save_with_command(endpoints: str, path: Path) -> None:
    assert run_backup(path, endpoints=endpoints).exit_code == 0


def save_with_client(endpoints: str, path: Path) -> None:
    with Client(endpoints, timeout=DEADLINE_S) as client:
        path.write_bytes(b"".join(client.backup()))


def save_with_async_client(endpoints: str, path: Path) -> None:
    async def download() -> bytes:
        async with AsyncClient(endpoints, timeout=DEADLINE_S) as client:
            return b"".join([chunk async for chunk in client.backup()])

    path.write_bytes(asyncio.run(download()))


@pytest.mark.parametrize("save", [save_with_command, save_with_client, save_with_async_client])
def test_backup_has_only_current_values_and_restores_them(
    raftkv_cluster: LocalCluster, save: Callable[[str, Path], None], tmp_path: Path
) -> None:
    with raftkv_cluster.client(timeout=DEADLINE_S) as client:
        client.put("deleted", OLD)
        client.delete("deleted")
        client.put("replaced", OLD)
        client.put("replaced", CURRENT)
        save(raftkv_cluster.endpoints, path := tmp_path / "backup.snap")

        # A continuous backup replays its log on this download, which therefore stays whole.
        with closing(client.snapshots.download()) as download:
            assert OLD in download.read(1 << 30)
    assert OLD not in path.read_bytes()
    assert run_restore(path, tmp_path / "n1").exit_code == 0
    store = load_restored_state(tmp_path / "n1").machine.store
    assert (store.get(b"deleted"), store.get(b"replaced").value) == (None, CURRENT)


def test_backup_of_secured_sharded_store_has_only_current_values(
    loop_thread: LoopThread, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTKV_TOKEN", ROOT_TOKEN)
    path = tmp_path / "backup.snap"
    with closing(GroupPair(loop_thread, ROOT_TOKEN)) as groups:
        for key in (KEY, "stays"):
            assert groups.request(groups.home, "PUT", f"/v1/kv/{key}", OLD).status == 201
        groups.move("g2")
        for key in (KEY, "stays"):
            assert groups.request(groups.home, "PUT", f"/v1/kv/{key}", CURRENT).status == 200
        result = run_backup(path, endpoints=groups.home.url)
    assert result.exit_code == 0, result.output
    assert (path.read_bytes().count(OLD), path.read_bytes().count(CURRENT)) == (0, 2)
    assert run_cli("snapshot", "verify", path, "--restore").exit_code == 0
