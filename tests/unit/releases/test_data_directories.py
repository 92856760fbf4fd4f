"""Tests that read the data directories and backups of every release, without starting a node."""

import shutil
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock

import msgpack
import pytest

from raftkv import AsyncClient
from raftkv.backup.errors import BackupError
from raftkv.backup.receipts import check_not_already_restored
from raftkv.consensus.types import EntryKind, Index
from raftkv.protocol.ring import shard_of_key
from raftkv.server.bootstrap import restoring
from raftkv.server.bootstrap.startup import load_startup_state
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from raftkv.state_machine.engine.custom_chunks import CustomStateDecoder
from raftkv.state_machine.engine.etcd.state import ImportPhase
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.sharding.state import ShardStage
from raftkv.state_machine.store.row import FIRST_CLIENT_KEY, Item, unpack_item
from raftkv.storage.backup import check_backup
from raftkv.storage.discard_marker import DiscardedLogError
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.identity import read_identity
from raftkv.storage.purge_marker import keep_only_purge_marker
from raftkv.storage.staging import read_cluster_id_history
from raftkv.storage.startup import open_storage
from tests.support.api.node import FakeService, RestNode
from tests.support.database.sharded import ShardedStore
from tests.support.releases import load_expected, parametrize_stores
from tests.support.server.in_memory import nodes_in_memory  # noqa: F401
from tests.support.server.standalone_node import make_config
from tests.support.virtual_time import MemoryLoop
from tools.release_samples.level_2 import TTL_S
from tools.release_samples.level_3 import IMPORTED_TTL_S
from tools.release_samples.nodes import HOUR_MS, make_restore_config, run_restore


def load_machine(directory: Path, *, replays_log: bool = True, consensus: str = "raft") -> KvMachine:
    """Return the state in a data directory, which this modifies."""
    files = OsFileSystem()
    config = make_config(directory, consensus=consensus)
    state = load_startup_state(config, files, read_identity(files, directory))
    with closing(state.wal):
        if replays_log:
            for entry in state.log.slice(Index(state.last_applied.index + 1), 1 << 30):
                if entry.kind == EntryKind.BATCH:
                    assert state.machine.apply(entry.time_ms, entry.data) is not None
    return state.machine


def load_backup(path: Path, machine: KvMachine) -> KvMachine:
    restorer = machine.create_restorer()
    check_backup(path, path.open("rb"), restorer.feed)
    return restorer.finish()


def list_items(machine: KvMachine) -> dict[bytes, Item]:
    return {key: unpack_item(row) for key, row in machine.store.iter_rows(FIRST_CLIENT_KEY, None)}


def describe_keys(machine: KvMachine) -> dict[str, list[object]]:
    items = list_items(machine).items()
    return {key.decode(): [item.value.hex(), item.mod_revision, item.content_type] for key, item in items}


@pytest.mark.mostly_slow
@parametrize_stores("raft", "paxos")
def test_snapshot_and_log_of_each_release_have_all_keys(store: Path, tmp_path: Path) -> None:
    machine = load_machine(shutil.copytree(store / "n1", tmp_path / "n1"), consensus=store.name)
    assert describe_keys(machine) == load_expected(store)["keys"]


@parametrize_stores("raft")
def test_backup_of_each_release_has_all_keys(store: Path) -> None:
    assert describe_keys(load_backup(store / "backup.snap", KvMachine())) == load_expected(store)["keys"]


@parametrize_stores("level-2", since="0.10.0")
@pytest.mark.parametrize(("prefix", "replays_log"), [(b"snapshot/", False), (b"log/", True)])
def test_snapshot_and_log_of_each_release_keep_key_ttls(
    store: Path, tmp_path: Path, prefix: bytes, replays_log: bool
) -> None:
    machine = load_machine(shutil.copytree(store / "n1", tmp_path / "n1"), replays_log=replays_log)
    items = list_items(machine)
    assert (b"log/stock" in items) == replays_log
    assert items[prefix + b"stock"].value == b"9"
    for name, value in ((b"visits", b"2"), (b"session", b"new")):
        item = items[prefix + name]
        lease = machine.leases.get(item.lease)
        assert (item.value, lease.ttl_ms, lease.is_key_ttl) == (value, TTL_S * 1000, True)


@parametrize_stores("level-2", since="0.10.0")
def test_backup_of_each_release_opens_without_history(store: Path) -> None:
    machine = load_backup(store / "backup.snap", KvMachine())
    assert describe_keys(machine) == load_expected(store)["keys"]
    assert (len(machine.store.history), machine.store.history.compacted_revision) == (
        0,
        machine.store.revision,
    )


@parametrize_stores("level-2", since="0.10.0")
def test_commit_index_and_purge_marker_of_each_release_are_recognized(store: Path, tmp_path: Path) -> None:
    files = OsFileSystem()
    directory = shutil.copytree(store / "n1", tmp_path / "n1")
    state = load_startup_state(make_config(directory), files, read_identity(files, directory))
    state.wal.close()
    committed = state.stored_commit.entry
    assert committed.index > state.last_applied.index
    assert committed == state.log.snapshot_meta_at(committed.index)
    assert keep_only_purge_marker(files, directory, state.machine.timeline.purged_revision)


@parametrize_stores("level-3", since="0.11.0")
def test_snapshot_and_log_of_each_release_count_their_outages(store: Path, tmp_path: Path) -> None:
    before = load_machine(shutil.copytree(store / "n1", tmp_path / "before"), replays_log=False)
    after = load_machine(shutil.copytree(store / "n1", tmp_path / "after"))
    assert 0 < before.last_outage_at_ms < after.last_outage_at_ms
    assert 0 < before.wall_offset_ms < after.wall_offset_ms
    items = list_items(after)
    lease_id = items[b"snapshot/visits"].lease
    assert after.leases.get(lease_id).expires_at_ms < before.leases.get(lease_id).expires_at_ms

    assert after.leases.get(items[b"log/visits"].lease).ttl_ms == TTL_S * 1000
    imported = after.leases.get(items[b"log/login"].lease)
    assert imported.ttl_ms == IMPORTED_TTL_S * 1000
    assert 0 < imported.expires_at_ms - after.time_ms <= TTL_S * 1000


@parametrize_stores("raft", "level-2", "level-3", since="0.11.0")
def test_no_key_of_a_sample_ends_while_releases_still_read_it(store: Path) -> None:
    """Such a key would let the tests pass on the day of the release, and fail later."""
    machine = load_backup(store / "backup.snap", KvMachine())
    leases = {key: machine.leases.get(item.lease) for key, item in list_items(machine).items() if item.lease}
    assert [key for key, lease in leases.items() if lease.is_key_ttl and lease.ttl_ms < TTL_S * 1000] == []


@parametrize_stores("moving", since="0.10.0")
def test_copied_shard_of_each_release_keeps_key_ttl(store: Path, tmp_path: Path) -> None:
    target = load_machine(shutil.copytree(store / "g2", tmp_path / "g2"))
    assert target.leases.get(list_items(target)[b"{moving}/leased"].lease).is_key_ttl


@parametrize_stores("etcd", since="0.9.0")
def test_snapshot_of_each_release_keeps_running_import(store: Path, tmp_path: Path) -> None:
    machine = load_machine(shutil.copytree(store / "n1", tmp_path / "n1"), replays_log=False)
    running = machine.etcd.last_import
    assert (running.id, running.phase, running.last_part_number) == (77, ImportPhase.FOLLOWING, 4)
    assert (running.revision, running.history_change_count) == (3, 2)
    assert machine.etcd.alarms == [(7, 1)]
    assert list_items(machine) == {b"imported": Item(b"imported", 2, 3, 2, None, lease=-5)}


@parametrize_stores("etcd", since="0.9.0")
def test_log_of_each_release_replays_etcd_commands_and_erasures(store: Path, tmp_path: Path) -> None:
    machine = load_machine(shutil.copytree(store / "n1", tmp_path / "n1"))
    assert list_items(machine) == {
        b"imported": Item(b"imported", 2, 3, 2, None, lease=-5),
        b"leased": Item(b"1", 4, 4, 1, None, lease=-6),
        b"then": Item(b"2", 5, 5, 1, None),
    }
    assert [machine.leases.get(lease).ttl_ms for lease in (-5, -6)] == [HOUR_MS, 2 * HOUR_MS]
    assert machine.etcd.last_import.phase == ImportPhase.FINISHED
    assert machine.etcd.alarms == [(7, 1), (8, 2)]
    login = machine.etcd.logins[b"token"]
    assert (login.user, login.password_digest) == ("ada", b"password")
    assert (machine.timeline.compacted_revision, machine.timeline.purged_revision) == (4, 8)
    assert len(machine.store.history) == 0


@pytest.mark.mostly_slow
@parametrize_stores("moving", since="0.9.0")
async def test_interrupted_shard_move_of_each_release_finishes(store: Path, tmp_path: Path) -> None:
    shard = shard_of_key(b"moving")
    groups = ShardedStore(names=())
    for name, stage in (("g1", ShardStage.FROZEN), ("g2", ShardStage.STAGING)):
        directory = shutil.copytree(store / name, tmp_path / name)
        machine = load_machine(directory)
        assert machine.shards.local_shards[shard].stage == stage
        cluster_id = read_identity(OsFileSystem(), directory).cluster_id
        # A leader raises the level once all members have started.
        machine.feature_level = FEATURE_LEVEL
        groups.start(name, FakeService(machine=machine, cluster_id=cluster_id, time_ms=machine.time_ms))
    (url,) = groups.table.groups["g2"].urls
    groups.start(url, groups.stop("g2"))

    await groups.settle()
    assert groups.owners(shard) == [url]
    source, target = (groups.services[address].machine for address in ("g1", url))
    assert {key: item.value for key, item in list_items(source).items()} == {b"staying": b"1"}
    moved = list_items(target)
    assert {key: item.value for key, item in moved.items()} == {
        b"{moving}/once": b"2",
        b"{moving}/leased": b"3",
    }
    assert target.leases.get(moved[b"{moving}/leased"].lease).ttl_ms == HOUR_MS
    assert target.has_stored_result("", "payment 1")


@pytest.mark.mostly_slow
@parametrize_stores("recipes", since="0.9.0")
async def test_recipes_continue_from_keys_of_each_release(store: Path, loop: MemoryLoop) -> None:
    async with RestNode(loop) as node, AsyncClient(node.url) as client:
        node.service.time_ms = load_backup(store / "backup.snap", node.service.machine).time_ms
        assert (await client.lock_info("printers")).holder.value == b"ada"
        async with client.semaphore("printers", 2, wait=0), client.read_write_lock("catalog", wait=0).read():
            assert (await client.lock_info("catalog")).holder.value == b"bob"
        assert (await client.leader("scheduler")).value == b"eve"

        (instance,) = await client.instances("web")
        assert (instance.id, instance.address, instance.meta) == ("web-1", "web.example:80", {"zone": "a"})

        limiter = client.rate_limiter("mail", 3, per="1h")
        assert [await limiter.try_acquire(), await limiter.try_acquire()] == [True, False]

        table = await client.partition_table("orders")
        (worker,) = table.workers
        assert table.assigned == [worker, worker]
        assert {number: owner.value for number, owner in table.owners.items()} == {0: b"joe", 1: b"joe"}

        assert await client.barrier("step", 2).wait(timeout=1) == 2


@parametrize_stores("restoring", since="0.9.0")
async def test_staged_restore_of_each_release_is_finished_without_its_backup(
    store: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restoring, "write_restore_receipt", AsyncMock())
    directory = shutil.copytree(store / "staged", tmp_path / "n1")
    old_id = read_identity(OsFileSystem(), directory).cluster_id
    new_id = (await run_restore(directory)).cluster_id
    assert read_cluster_id_history(OsFileSystem(), directory, limit=3) == (new_id, old_id)
    backup = load_backup(store.parent / "recipes/backup.snap", KvMachine())
    assert list_items(load_machine(directory)) == list_items(backup)


@parametrize_stores("restoring", since="0.9.0")
async def test_finished_restore_of_each_release_is_not_repeated(store: Path, tmp_path: Path) -> None:
    new_id = load_expected(store)["cluster_id"]
    old_id = read_identity(OsFileSystem(), store / "staged").cluster_id
    directory = shutil.copytree(store / "finished", tmp_path / "n1")
    assert (await run_restore(directory)).cluster_id == new_id
    assert read_cluster_id_history(OsFileSystem(), directory, limit=3) == (new_id, old_id)


@parametrize_stores("restoring", since="0.9.0")
def test_restore_receipt_of_each_release_is_recognized(store: Path, tmp_path: Path) -> None:
    backup = shutil.copytree(store, tmp_path / "store") / "backup.snap"
    backup.touch()
    with pytest.raises(BackupError, match="have restored it before"):
        check_not_already_restored(str(backup), restoring._build_receipt_name(make_restore_config(tmp_path)))


@parametrize_stores("discarding", since="0.9.0")
def test_discarded_log_of_each_release_is_not_taken_for_corruption(store: Path, tmp_path: Path) -> None:
    directory = shutil.copytree(store / "n1", tmp_path / "n1")
    owner = read_identity(OsFileSystem(), directory).file_header_ids
    with pytest.raises(DiscardedLogError):
        open_storage(OsFileSystem(), directory, owner.cluster_id, owner.node_id)


def test_custom_state_may_be_text_as_releases_up_to_0_3_0_wrote_it() -> None:
    decoder = CustomStateDecoder()
    assert decoder.decode(msgpack.packb(["guest", 5, 0, "grüße"])) == "grüße".encode()
    assert decoder.is_complete
