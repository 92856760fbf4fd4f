"""Tests for the compacted revision itself, which etcd 3.5.16 and later still serve."""

import json
from base64 import b64decode

import pytest

from raftkv import AsyncClient
from raftkv.features.etcd.formats.snapshot_file import EtcdSnapshotReader
from raftkv.features.etcd.service.operations import ETCD
from raftkv.state_machine.commands.commands import encode
from raftkv.state_machine.commands.etcd import (
    BeginImport,
    CompactImport,
    EtcdImport,
    FinishImport,
    FollowImport,
    ImportChanges,
    ImportPart,
)
from raftkv.state_machine.store.row import pack_row
from tests.support.api.node import RestNode
from tests.support.etcd.servers import GatewayClient


def write(gateway: GatewayClient, operations: str) -> int:
    """Run a transaction such as "+a -b", which puts a and deletes b. Return its revision."""
    requests = [
        {"request_put" if sign == "+" else "request_delete_range": {"key": key.encode()}}
        for sign, key in operations.split()
    ]
    return int(gateway.call("kv/txn", success=requests)["header"]["revision"])


def list_snapshot(gateway: GatewayClient) -> list[tuple[int, int, str]]:
    """Return each version in a snapshot as (revision, sub-revision, operation)."""
    with gateway.open("maintenance/snapshot") as response:
        blobs = [json.loads(line)["result"]["blob"] for line in response.read().splitlines()]
    versions = EtcdSnapshotReader(b"".join(map(b64decode, blobs))).iter_key_versions()
    return [(revision, sub, ("+" if row else "-") + key.decode()) for revision, sub, key, row in versions]


def watch(gateway: GatewayClient, revision: int) -> str:
    """Return the first events of a watch from ``revision``, or the revision to restart from."""
    request = {"key": b"\0", "range_end": b"\0", "start_revision": revision}
    with gateway.open("watch", {"create_request": request}) as response:
        _created, result = (json.loads(response.readline())["result"] for _ in range(2))
    if "compact_revision" in result:
        return f"compacted at {result['compact_revision']}"
    return " ".join(
        ("-" if event.get("type") == "DELETE" else "+") + b64decode(event["kv"]["key"]).decode()
        for event in result["events"]
    )


def test_hash_at_compacted_revision_ignores_later_writes(gateway: GatewayClient) -> None:
    write(gateway, "+a +b")
    revision = write(gateway, "-a +c")
    gateway.call("kv/compaction", revision=revision)
    expected = gateway.call("maintenance/hashkv")["hash"]
    write(gateway, "+b -c")
    assert gateway.call("maintenance/hashkv", revision=revision)["hash"] == expected
    assert "compacted" in gateway.call("maintenance/hashkv", revision=revision - 1)["message"]


@pytest.mark.mostly_slow
@pytest.mark.parametrize("operations", ["+x", "-a", "-b -a", "+y -a +x", "-a +x -\0", "+x -a -b"])
@pytest.mark.parametrize("later", ["", "+a"])
def test_snapshot_has_changes_at_compacted_revision_in_order(
    gateway: GatewayClient, operations: str, later: str
) -> None:
    write(gateway, "+a +b +\0 +e +f")
    write(gateway, "-e")
    revision = write(gateway, operations)
    expected = [(revision, sub, operation) for sub, operation in enumerate(operations.split())]
    if later:
        expected.append((write(gateway, later), 0, later))
    gateway.call("kv/compaction", revision=revision)
    versions = list_snapshot(gateway)
    assert [version for version in versions if version[0] >= revision - 1] == expected
    assert versions == sorted(versions)


@pytest.mark.parametrize("key", ["a", "\0raftkv-revision"])
def test_snapshot_ends_at_the_revision_of_the_store_and_keeps_all_keys(
    node: RestNode, gateway: GatewayClient, key: str
) -> None:
    async def use_revisions() -> int:
        async with AsyncClient(node.url) as client, client.lock("nightly"):
            pass
        return node.store.revision

    assert list_snapshot(gateway) == []
    put = int(gateway.call("kv/put", key=key.encode())["header"]["revision"]), 0, f"+{key}"
    assert list_snapshot(gateway) == [put]

    revision = node.run(use_revisions())
    first, (last_revision, _, deletion) = list_snapshot(gateway)
    assert first == put
    assert last_revision == revision > put[0]
    assert deletion.startswith("-")
    assert deletion != f"-{key}"

    # etcd also takes its revision from a compaction.
    gateway.call("kv/compaction", revision=revision)
    assert list_snapshot(gateway) == [put]


def change(revision: int, operation: str) -> tuple[int, bytes, bytes | None]:
    sign, key = operation
    return revision, key.encode(), pack_row(b"", revision, revision, 1, None, 0, 0) if sign == "+" else None


class Importer:
    def __init__(self, node: RestNode) -> None:
        self._node = node
        self._part_number = 0

    def send(self, *parts: ImportPart) -> None:
        for part in parts:
            self._part_number += 1
            command = encode(EtcdImport(1, self._part_number, part))
            self._node.run(self._post(command))

    async def _post(self, command: bytes) -> None:
        async with AsyncClient(self._node.url) as client:
            await client._imports.send(command)


def test_watch_gets_imported_changes_at_compacted_revision_once_all_have_arrived(
    node: RestNode, gateway: GatewayClient
) -> None:
    importer = Importer(node)
    importer.send(BeginImport(), CompactImport(5), ImportChanges([change(3, "+a"), change(5, "-b")]))
    assert ETCD.open(node.service.database).get_changes_at_compact_revision(b"a", None) is None
    importer.send(ImportChanges([change(5, "+c")]), FollowImport())
    assert (watch(gateway, 4), watch(gateway, 5)) == ("compacted at 5", "-b +c")

    importer.send(ImportChanges([change(6, "-a")]), CompactImport(6), FinishImport())
    assert (watch(gateway, 5), watch(gateway, 6)) == ("compacted at 6", "-a")
    assert (6, 0, "-a") in list_snapshot(gateway)


@pytest.mark.parametrize("deletion_count", [0, 3])
def test_watch_at_imported_compacted_revision_is_cancelled_if_changes_are_lost_or_too_many(
    node: RestNode, gateway: GatewayClient, monkeypatch: pytest.MonkeyPatch, deletion_count: int
) -> None:
    monkeypatch.setattr("raftkv.state_machine.store.history._MAX_LAST_COMPACTED_CHANGES", 2)
    changes = [change(3, "+a"), *(change(5, f"-{number}") for number in range(deletion_count))]
    Importer(node).send(
        BeginImport(), CompactImport(5), ImportChanges(changes), FollowImport(), FinishImport()
    )
    assert watch(gateway, 5) == "compacted at 6"
