"""Tests for backup streams (contents, concurrency limit, throttling) and log excerpts."""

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
from raftkv.server.snapshots.retention import MAX_TRACKED_BACKUPS, STALL_TIMEOUT_S, LogRetention
from raftkv.server.snapshots.throttle import EventLoopThrottle
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.store import MAX_OPEN_SNAPSHOTS
from raftkv.storage.backup import BackupSummary, check_backup
from raftkv.storage.segment import OwningNode
from tests.support.server.standalone_node import StandaloneNode, standalone_node

OWNER = OwningNode("0123456789abcdef", NodeId("n1"))


def backup(node: StandaloneNode) -> BackupStream:
    return create_backup_stream(OWNER, node.replica, node.machine)


def read_back(stream: BackupStream) -> tuple[BackupSummary, KvMachine]:
    restore = KvMachine().create_restorer()
    summary = check_backup(Path("backup"), io.BytesIO(b"".join(stream)), restore.feed)
    return summary, restore.finish()


async def test_backup_plus_later_log_entries_reproduces_current_state(tmp_path: Path) -> None:
    async with standalone_node(tmp_path) as node:
        await node.put_keys(1, 20)
        stream = backup(node)
        applied = node.replica.last_applied
        await node.put_keys(11, 40)
        summary, machine = read_back(stream)
        log = node.replica.node.log
        assert summary.source == OWNER
        assert summary.meta == log.snapshot_meta_at(applied)
        assert machine.store.revision == stream.revision == stream.keys == 20
        for entry in log.slice(Index(summary.meta.index + 1), 1 << 30):
            if entry.kind is EntryKind.BATCH:
                machine.apply(entry.time_ms, entry.data)
        assert list(machine.export()) == node.export_chunks()


async def test_backup_beyond_concurrency_limit_is_rejected_until_others_close(tmp_path: Path) -> None:
    async with standalone_node(tmp_path) as node:
        await node.put_keys(1, 3)
        held = [backup(node) for _ in range(MAX_OPEN_SNAPSHOTS)]
        with pytest.raises(TooManyRequests):
            backup(node)
        for stream in held:
            stream.close()
        assert next(backup(node))


def test_backup_before_any_entry_is_applied_raises_no_quorum() -> None:
    replica: Any = SimpleNamespace(last_applied=Index(0))
    with pytest.raises(NoQuorum):
        create_backup_stream(OWNER, replica, KvMachine())


async def test_backup_is_throttled_to_fixed_fraction_of_event_loop_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A chunk that took one second is followed by a sleep of four."""
    sleeps: list[float] = []

    async def sleep(seconds: float) -> None:
        sleeps.append(seconds)

    async with standalone_node(tmp_path) as node:
        await node.put_keys(1, 3)
        stream = backup(node)
        ticks = count()
        with monkeypatch.context() as patch:
            patch.setattr(
                stream,
                "_throttle",
                EventLoopThrottle(backup_module._LOOP_SHARE, clock=lambda: float(next(ticks))),
            )
            patch.setattr("raftkv.server.snapshots.throttle.asyncio", SimpleNamespace(sleep=sleep))
            for _ in range(3):
                next(stream)
                await stream.throttle()
        assert sleeps == [pytest.approx(1 / backup_module._LOOP_SHARE - 1)] * 3
        stream.close()


# -- the log, for continuous backups -----------------------------------------------------------------------


async def test_log_is_read_in_pages_and_compacted_only_up_to_backup_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_module, "EXCERPT_ENTRIES", 3)
    async with standalone_node(tmp_path, snapshot_margin_bytes=0) as node:
        monkeypatch.setattr(node.machine, "wall_clock", lambda: 500)
        for key in "abcde":
            await node.put(key)
        log = node.replica.node.log
        last = node.replica.last_applied
        part, rest, none = (
            read_log_excerpt(node.replica, node.machine, Index(last - n), 900) for n in (5, 2, 0)
        )
        assert part.entries + rest.entries == log.slice(Index(last - 4), 1 << 30)
        assert [(excerpt.has_more, excerpt.until_ms) for excerpt in (part, rest)] == [
            (True, 499),
            (False, 900),
        ]
        assert (none.entries, none.previous_position, rest.previous_position) == (
            (),
            rest.last_position,
            part.last_position,
        )
        with pytest.raises(BadRequest, match="doesn't exist"):
            read_log_excerpt(node.replica, node.machine, Index(last + 1), 900)

        node.snapshots.log_retention.record_backup_progress("slow", part.last_position.index)
        node.snapshots.log_retention.record_backup_progress("fast", rest.last_position.index)
        await node.snapshots.take_snapshot()
        assert read_log_excerpt(node.replica, node.machine, part.last_position.index, 900) == rest
        with pytest.raises(RevisionCompacted):
            read_log_excerpt(node.replica, node.machine, part.previous_position.index, 900)


def test_log_is_not_retained_for_stalled_backup() -> None:
    now_s = 0.0
    follower = cast(Any, None)
    retention = LogRetention(lambda: now_s)
    retention.record_backup_progress("a", Index(5))
    assert retention.refresh_retention_indexes(follower, Index(0)) == {"(backup a)": 5}
    now_s = STALL_TIMEOUT_S
    retention.record_backup_progress("a", Index(5))
    assert retention.refresh_retention_indexes(follower, Index(0)) == {}


def test_log_is_retained_for_a_limited_number_of_backups() -> None:
    retention = LogRetention(lambda: 0.0)
    for number in range(100):
        retention.record_backup_progress("steady", Index(5))
        retention.record_backup_progress(str(number), Index(9))
    needed_after = retention.refresh_retention_indexes(cast(Any, None), Index(0))
    assert (len(needed_after), min(needed_after.values())) == (MAX_TRACKED_BACKUPS, 5)
