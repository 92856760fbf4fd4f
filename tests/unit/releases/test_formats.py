"""Every release can read the files of all releases since 0.1.

Each directory here has the data directory of a node, and a backup, from the release it is named after. Never
change them. When a release changes a format, add what it writes. ``older`` is from a build before 0.1.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from raftkv import Node, node_config
from raftkv.kv.store.row import Item
from raftkv.launcher import free_ports
from raftkv.storage.segment import StartError
from tests.support.backup.commands import run
from tests.support.backup.files import started
from tests.support.kv.dump import seen

RELEASES = sorted((Path(__file__).parents[2] / "releases").glob("[0-9]*"))
OLDER = Path(__file__).parents[2] / "releases" / "older"
REVISION = 10
ITEMS = {
    b"a/2": Item(b"2", 9, 9, 1, None),
    b"b": Item(b"3", 9, 9, 1, None),
    b"count": Item(b"3", 6, 8, 3, None),
    b"leased": Item(b"\x00\xff", 2, 2, 1, None, 1),
    b"once": Item(b"1", 3, 3, 1, None),
    b"text": Item("grüße".encode(), 1, 1, 1, "text/plain"),
}
releases = pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)


@releases
async def test_a_node_starts_with_its_data(release: Path, tmp_path: Path) -> None:
    shutil.copytree(release / "n1", tmp_path / "n1")
    port, peer_port = free_ports(2)
    config = node_config(
        "n1",
        tmp_path / "n1",
        listen=f"127.0.0.1:{port}",
        peer_listen=f"127.0.0.1:{peer_port}",
        cluster=f"n1=127.0.0.1:{peer_port}",
    )
    async with Node(config) as node, node.client() as client:
        found = {item.key.encode(): item async for item in client.scan()}
        assert {key: (item.value, item.mod_revision) for key, item in found.items()} == {
            key: (item.value, item.mod_revision) for key, item in ITEMS.items()
        }
        again = await client.put("once", "1", idempotency_key="payment 1")
        assert again.revision == ITEMS[b"once"].mod_revision, "the idempotency key is known"


@releases
def test_a_backup_can_be_restored(release: Path, tmp_path: Path) -> None:
    options = ("--id", "n1", "--cluster", "n1=127.0.0.1:9001", "--bump-revision", 0)
    result = run("restore", release / "backup.snap", "--data-dir", tmp_path / "n1", *options)
    assert result.exit_code == 0, result.output
    revision, items = seen(started(tmp_path / "n1").machine)
    assert (revision, dict(items)) == (REVISION, ITEMS)


def test_the_data_of_an_older_build_is_refused_and_left_untouched(tmp_path: Path) -> None:
    data = shutil.copytree(OLDER / "n1", tmp_path / "n1")
    before = {path.name: path.read_bytes() for path in data.iterdir()}
    with pytest.raises(StartError, match="older build"):
        started(data)
    assert {path.name: path.read_bytes() for path in data.iterdir() if path.name != "LOCK"} == before


def test_the_backup_of_an_older_build_is_refused(tmp_path: Path) -> None:
    options = ("--id", "n1", "--cluster", "n1=127.0.0.1:9001")
    result = run("restore", OLDER / "backup.snap", "--data-dir", tmp_path / "n1", *options)
    assert result.exit_code != 0
    assert "older build" in result.output
    assert not (tmp_path / "n1").exists()
