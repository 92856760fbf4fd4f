"""A node's backup: its contents, how many can run at a time, and their share of the event loop."""

from __future__ import annotations

import io
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftkv.consensus.types import EntryKind, Index, NodeId
from raftkv.errors import BadRequest, NoQuorum, RevisionCompacted, TooManyRequests
from raftkv.server.snapshots import backup as backup_module
from raftkv.server.snapshots.backup import BackupStream, create_backup_stream, read_log_excerpt
from raftkv.server.snapshots.retention import BACKUP_PEER_ID, STALL_TIMEOUT_S, LogRetention
from raftkv.server.snapshots.throttle import EventLoopThrottle
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.store import MAX_OPEN_SNAPSHOTS
from raftkv.storage.backup import BackupSummary, check_backup
from raftkv.storage.segment import OwningNode
from tests.support.server.lone import Lone, lone

OWNER = OwningNode("0123456789abcdef", NodeId("n1"))


def backup(node: Lone) -> BackupStream:
    return create_backup_stream(OWNER, node.replica, node.machine)


def read_back(pieces: BackupStream) -> tuple[BackupSummary, KvMachine]:
    restore = KvMachine().create_restorer()
    summary = check_backup(Path("backup"), io.BytesIO(b"".join(pieces)), restore.feed)
    return summary, restore.finish()


async def test_it_says_which_entry_it_covers_last(tmp_path: Path) -> None:
    """With what the log holds after that entry it becomes the machine that the node has now."""
    async with lone(tmp_path) as node:
        await node.fill(1, 20)
        taken = backup(node)
        applied = node.replica.last_applied
        await node.fill(11, 40)
        summary, machine = read_back(taken)
        log = node.replica.node.log
        assert summary.source == OWNER
        assert summary.meta == log.snapshot_meta_at(applied)
        assert machine.store.revision == taken.revision == taken.keys == 20
        for entry in log.slice(Index(summary.meta.index + 1), 1 << 30):
            if entry.kind is EntryKind.BATCH:
                machine.apply(entry.time_ms, entry.data)
        assert list(machine.export()) == node.chunks()


async def test_there_are_not_too_many(tmp_path: Path) -> None:
    async with lone(tmp_path) as node:
        await node.fill(1, 3)
        held = [backup(node) for _ in range(MAX_OPEN_SNAPSHOTS)]
        with pytest.raises(TooManyRequests):
            backup(node)
        for one in held:
            one.close()
        assert next(backup(node))


def test_a_node_that_has_applied_nothing_has_none() -> None:
    replica: Any = SimpleNamespace(last_applied=Index(0))
    with pytest.raises(NoQuorum):
        create_backup_stream(OWNER, replica, KvMachine())


async def test_it_has_its_share_of_the_loop_and_no_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A piece that took a second has to rest for four."""
    rests: list[float] = []

    async def sleep(seconds: float) -> None:
        rests.append(seconds)

    async with lone(tmp_path) as node:
        await node.fill(1, 3)
        pieces = backup(node)
        ticks = count()
        with monkeypatch.context() as patch:
            patch.setattr(
                pieces,
                "_throttle",
                EventLoopThrottle(backup_module._LOOP_SHARE, clock=lambda: float(next(ticks))),
            )
            patch.setattr("raftkv.server.snapshots.throttle.asyncio", SimpleNamespace(sleep=sleep))
            for _ in range(3):
                next(pieces)
                await pieces.throttle()
        assert rests == [pytest.approx(1 / backup_module._LOOP_SHARE - 1)] * 3
        pieces.close()


# -- the log, for continuous backups -----------------------------------------------------------------------


async def test_the_log_comes_in_parts_until_it_is_compacted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_module, "EXCERPT_ENTRIES", 3)
    async with lone(tmp_path, snapshot_margin_bytes=0) as node:
        monkeypatch.setattr(node.machine, "wall_clock", lambda: 500)
        for key in "abcde":
            await node.put(key)
        log = node.replica.node.log
        last = node.replica.last_applied
        part, rest, none = (
            read_log_excerpt(node.replica, node.machine, Index(last - n), 900) for n in (5, 2, 0)
        )
        assert part.entries + rest.entries == log.slice(Index(last - 4), 1 << 30)
        assert [(each.has_more, each.until_ms) for each in (part, rest)] == [(True, 499), (False, 900)]
        assert (none.entries, none.previous_position, rest.previous_position) == (
            (),
            rest.last_position,
            part.last_position,
        )
        with pytest.raises(BadRequest, match="doesn't exist"):
            read_log_excerpt(node.replica, node.machine, Index(last + 1), 900)

        node.snapshots.log_retention.record_backup_progress(part.last_position.index)
        await node.snapshots.take_snapshot()
        assert read_log_excerpt(node.replica, node.machine, part.last_position.index, 900) == rest
        with pytest.raises(RevisionCompacted):
            read_log_excerpt(node.replica, node.machine, part.previous_position.index, 900)


def test_no_log_is_kept_for_a_backup_that_stands_still() -> None:
    now_s, follower = 0.0, cast(Any, None)
    retention = LogRetention(lambda: now_s)
    retention.record_backup_progress(Index(5))
    assert retention.refresh_retention_indexes(follower, Index(0)) == {BACKUP_PEER_ID: 5}
    now_s = STALL_TIMEOUT_S
    retention.record_backup_progress(Index(5))
    assert retention.refresh_retention_indexes(follower, Index(0)) == {}
