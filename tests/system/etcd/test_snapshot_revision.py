"""Tests that a file from ``etcdctl snapshot save`` restores raftkv's revision, in etcd and in raftkv."""

import subprocess
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from raftkv import Client
from tests.support.etcd.imports import ALL_KEYS, get_revision, run_import
from tests.support.etcd.servers import VERSIONS, GatewayClient, find_etcd_binary, run_etcd, run_raftkv
from tools.harness.waiting import DEADLINE_S


class SavedStore(NamedTuple):
    file: Path
    revision: int
    keys: list[Any]


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> SavedStore:
    """A snapshot whose last revisions went to a lock, which etcd's API doesn't show."""
    directory = tmp_path_factory.mktemp("revision")
    with run_raftkv(directory / "source") as source, Client(source.url, timeout=DEADLINE_S) as client:
        for key in (b"a", b"\0raftkv-revision", b"b"):
            client.put(key, "v")
        with client.lock("nightly"):
            pass
        source.etcdctl("snapshot", "save", str(directory / "saved.db"))
        keys = source.call("kv/range", **ALL_KEYS)["kvs"]
        return SavedStore(directory / "saved.db", get_revision(source), keys)


def check_restored(server: GatewayClient, saved: SavedStore) -> None:
    assert (get_revision(server), server.call("kv/range", **ALL_KEYS)["kvs"]) == (saved.revision, saved.keys)
    # The history is still there.
    old_revision = min(int(key["mod_revision"]) for key in saved.keys)
    assert len(server.call("kv/range", **ALL_KEYS, revision=old_revision)["kvs"]) == 1
    assert int(server.call("kv/put", key=b"c")["header"]["revision"]) == saved.revision + 1


@pytest.mark.parametrize("version", VERSIONS)
def test_restored_etcd_continues_at_the_revision(saved: SavedStore, tmp_path: Path, version: str) -> None:
    directory = tmp_path / "etcd"
    etcdctl = find_etcd_binary("etcdctl", version)
    subprocess.run([etcdctl, "snapshot", "restore", f"--data-dir={directory}", saved.file], check=True)
    with run_etcd(directory, version) as restored:
        check_restored(restored, saved)


def test_import_continues_at_the_revision(saved: SavedStore, tmp_path: Path) -> None:
    with run_raftkv(tmp_path / "target") as target:
        result = run_import(target, "etcd-snapshot", saved.file)
        assert result.returncode == 0, result.stderr
        check_restored(target, saved)
