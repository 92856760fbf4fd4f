"""Samples that nodes write in this process: etcd's commands, the recipes' keys, and interrupted work."""

import asyncio
import shutil
from collections.abc import Sequence
from contextlib import AsyncExitStack, chdir, closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

from raftkv import AsyncClient, BarrierBroken, Node, node_config
from raftkv.config import Config
from raftkv.database.sharding import mover
from raftkv.database.sharding.group_status import apply_sharding_steps
from raftkv.protocol.ring import shard_of_key
from raftkv.server.bootstrap import joining
from raftkv.server.bootstrap.discovery import open_http_discovery
from raftkv.server.bootstrap.restoring import restore_or_join
from raftkv.state_machine.commands import commands, etcd
from raftkv.state_machine.commands.operations import Compare, CompareOperator, CompareTarget
from raftkv.state_machine.commands.steps import ActivateShard, ShardingStep
from raftkv.state_machine.store.row import pack_row
from raftkv.storage.discard_marker import LogDiscardMarker
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.identity import NodeIdentity
from tools.harness.embedded import add_group, make_configs
from tools.harness.waiting import DEADLINE_S, until
from tools.release_samples.files import SEGMENT_BYTES, copy_data_directory, write_expected

HOUR_MS = 3_600_000
# Other samples have an archive.
_ARCHIVE_FILES = "archive.sqlite*"


async def write_etcd_node(directory: Path, scratch: Path) -> None:
    """Save a node whose snapshot has a running import. Its log has etcd's other commands, and a purge."""
    old_row = pack_row(b"old", 2, 2, 1, None)
    row = pack_row(b"imported", 2, 3, 2, None, lease=-5, sub_revision=1)
    parts: list[etcd.ImportPart] = [
        etcd.BeginImport(),
        etcd.ImportLeases([(-5, HOUR_MS)]),
        etcd.CompactImport(1),
        etcd.ImportChanges([(2, b"imported", old_row), (3, b"imported", row)]),
        etcd.FollowImport(),
        etcd.FinishImport(),
    ]
    *running_import, finish = (etcd.EtcdImport(77, number, part) for number, part in enumerate(parts))
    is_created = Compare(b"leased", CompareTarget.CREATE_REVISION, CompareOperator.EQUAL, 4)
    branch: list[etcd.EtcdPut | etcd.EtcdRange] = [etcd.EtcdPut(b"then", b"2"), etcd.EtcdRange(b"a", b"z")]
    logged: list[etcd.EtcdCommand] = [
        finish,
        etcd.EtcdStart(),
        etcd.EtcdGrant(-6, 2 * HOUR_MS),
        etcd.EtcdPut(b"leased", b"1", lease=-6),
        etcd.EtcdTxn([is_created], branch, [etcd.EtcdPut(b"otherwise", b"2")]),
        etcd.EtcdPut(b"secret", b"3"),
        etcd.EtcdDelete(b"s", b"t"),
        etcd.EtcdAlarm(8, 2, is_raised=True),
        etcd.EtcdLogin(b"token", "ada", b"password"),
    ]
    (config,) = make_configs(scratch, 1, segment_bytes=SEGMENT_BYTES)
    async with Node(config) as node, node.client(learn=False, timeout=DEADLINE_S) as client:
        await node.barrier(timeout=DEADLINE_S)
        await _propose(node, *map(commands.EtcdEnvelope, running_import))
        await _propose(node, commands.EtcdEnvelope(etcd.EtcdAlarm(7, 1, is_raised=True)))
        await client.take_snapshot()
        await _propose(node, *map(commands.EtcdEnvelope, logged))
        await _propose(node, commands.Compact(4), commands.TrimHistory(5))
        await _propose(node, commands.PurgeKeyHistory(b"secret"))
        # Copy at once, before the node can compact the log that has the purged value.
        copy_data_directory(config.data_dir, directory / "n1", _ARCHIVE_FILES, "*.tmp")


async def _propose(node: Node, *proposals: commands.Command) -> None:
    deadline = asyncio.get_running_loop().time() + DEADLINE_S
    for command in proposals:
        await node._started_runtime.database.node_interface.propose(commands.encode(command), deadline)


async def write_recipes(directory: Path, scratch: Path) -> None:
    """Save a backup that was taken while each coordination recipe was in use."""
    await asyncio.to_thread(directory.mkdir)
    (config,) = make_configs(scratch, 1)
    async with (
        Node(config) as node,
        node.client(learn=False, timeout=DEADLINE_S) as client,
        AsyncExitStack() as held,
    ):
        enter = held.enter_async_context
        await enter(client.semaphore("printers", 2, ttl="1h", value="ada"))
        await enter(client.read_write_lock("catalog", ttl="1h", value="bob").read())
        await enter(client.campaign("scheduler", "eve", ttl="1h"))
        await client.add_instance("web", "web.example:80", id="web-1", meta={"zone": "a"}, ttl="1h")
        for _ in range(2):
            await client.rate_limiter("mail", 3, per="1h").acquire()
        partitions = await enter(client.partitions("orders", 2, ttl="1h", value="joe"))
        await partitions.changed()

        # The first round breaks, and one party waits in the second.
        with suppress(BarrierBroken, TimeoutError):
            await client.barrier("step", 2, ttl="1h").wait(timeout=0.01)
        party = asyncio.create_task(client.barrier("step", 2, ttl="1h").wait())
        async with client.view("barriers/{step}/parties/") as parties:
            await until(lambda: len(parties))
        with closing(await node.database.backup()) as stream:
            (directory / "backup.snap").write_bytes(b"".join(stream))
        await client.barrier("step", 2).wait()
        await party


async def write_moving_shard(directory: Path, scratch: Path) -> None:
    """Save two groups during a move. g1 has frozen the shard, and g2 doesn't serve its copy yet."""
    is_copied = asyncio.Event()

    async def stall_at_activation(
        group: Any, home: str, steps: Sequence[ShardingStep], **options: Any
    ) -> Any:
        if not any(isinstance(step, ActivateShard) for step in steps):
            return await apply_sharding_steps(group, home, steps, **options)
        other_steps = [step for step in steps if not isinstance(step, ActivateShard)]
        await apply_sharding_steps(group, home, other_steps, **options)
        is_copied.set()
        return await asyncio.Event().wait()

    (home_config,) = make_configs(scratch / "g1", 1, segment_bytes=SEGMENT_BYTES)
    (other_config,) = make_configs(scratch / "g2", 1, segment_bytes=SEGMENT_BYTES)
    with patch.object(mover, "apply_sharding_steps", stall_at_activation):
        async with (
            Node(other_config) as other,
            Node(home_config) as home,
            home.client(learn=False, timeout=DEADLINE_S) as client,
        ):
            await add_group(other, client)
            await _write_keys_and_move_them(client)
            await until(is_copied.is_set)
    copy_data_directory(home_config.data_dir, directory / "g1", _ARCHIVE_FILES)
    copy_data_directory(other_config.data_dir, directory / "g2", _ARCHIVE_FILES)


async def _write_keys_and_move_them(client: AsyncClient) -> None:
    await client.put("staying", "1")
    await client.put("{moving}/once", "2", idempotency_key="payment 1")
    await client.put("{moving}/leased", "3", ttl="1h")
    await client.shards.move(shard_of_key(b"moving"), "g2")


def make_restore_config(data_dir: Path) -> Config:
    """Return the options of the restore in ``write_restore_stages``. They determine its receipt's name."""
    addresses = {"listen": "127.0.0.1:8001", "peer_listen": "127.0.0.1:9001", "cluster": "n1=127.0.0.1:9001"}
    return node_config("n1", data_dir, restore_from="backup.snap", **addresses)


async def run_restore(data_dir: Path) -> NodeIdentity:
    """Restore ``backup.snap`` of the working directory, as a node does before it opens its ports."""
    config = make_restore_config(data_dir)
    return await restore_or_join(config, OsFileSystem(), open_http_discovery(config))


async def write_restore_stages(directory: Path, scratch: Path, backup: Path, old_data: Path) -> None:
    """Save a node that has staged ``backup`` to replace ``old_data``, and the finished restore's files."""
    data_dir = shutil.copytree(old_data, scratch / "n1")
    shutil.copy(backup, scratch / "backup.snap")
    with chdir(scratch):
        with (
            patch.object(joining, "bootstrap_cluster", side_effect=InterruptedError),
            suppress(InterruptedError),
        ):
            await run_restore(data_dir)
        copy_data_directory(data_dir, directory / "staged")
        identity = await run_restore(data_dir)
    # Other samples have the log and the snapshot of a restored node.
    shutil.copytree(
        data_dir, directory / "finished", ignore=shutil.ignore_patterns("wal-*", "*.snap", "MANIFEST", "LOCK")
    )
    _copy_restore_receipt(scratch, directory)
    write_expected(directory, {"cluster_id": identity.cluster_id})


def _copy_restore_receipt(source: Path, target: Path) -> None:
    (receipt,) = source.glob("backup.snap.*")
    shutil.copy(receipt, target)


def write_discarded_log(directory: Path, source: Path) -> None:
    """Save the data directory ``source`` as a node leaves it that has discarded its log on a full disk."""
    copy_data_directory(source, directory / "n1", _ARCHIVE_FILES, "*.snap")
    marker = LogDiscardMarker(OsFileSystem(), directory / "n1")
    marker.create()
    marker.remove_all_but_last_segment()
