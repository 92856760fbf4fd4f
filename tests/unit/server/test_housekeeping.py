"""Tests for housekeeping: feature level upgrades, lease expiry and history trimming."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from raftkv.consensus.roles import Leader
from raftkv.consensus.types import Membership, NodeId
from raftkv.errors import NoQuorum
from raftkv.replica.interfaces import PeerView
from raftkv.server.environment import TaskIntervals
from raftkv.server.housekeeping import LeaderHousekeeper
from raftkv.state_machine.commands.commands import RaiseFeatureLevel, Tick, TrimHistory
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from tests.support.database.lock_node import FakeLockNode
from tests.support.state_machine.next_release import NEXT_LEVEL, next_release
from tests.support.virtual_time import advance
from tools.harness.encoded import encode_compact, encode_put, encode_tick

CONFIG = SimpleNamespace(history_changes=10, history_ms=1000)


def housekeeping(table: FakeLockNode, *peers: PeerView, leads: bool = True) -> LeaderHousekeeper:
    """Return the housekeeper of n1, in a cluster of n1 and n2. It proposes to ``table``."""
    role = Mock(spec=Leader, cluster_time_at=round) if leads else None
    node = SimpleNamespace(node_id=NodeId("n1"), role=role, membership=Membership.from_voters("n1", "n2"))
    core: Any = SimpleNamespace(
        config=CONFIG,
        clock=asyncio.get_running_loop().time,
        replica=SimpleNamespace(node=node),
        machine=table.machine,
        driver=table,
        network=SimpleNamespace(get_peer_views=lambda: peers),
    )
    return LeaderHousekeeper(core)


@pytest.mark.parametrize(("level", "raised"), [(NEXT_LEVEL, True), (FEATURE_LEVEL, False), (None, False)])
async def test_feature_level_is_raised_only_when_all_members_support_it(
    level: int | None, raised: bool
) -> None:
    table = FakeLockNode()
    status = None if level is None else {"supported_level": level}
    peer = PeerView(NodeId("n2"), "a:1", True, None, status, 1.0)
    with next_release():
        command = housekeeping(table, peer)._next_command()
    assert command == (RaiseFeatureLevel(NEXT_LEVEL) if raised else None)


async def test_expired_lease_triggers_clock_tick_command_during_rolling_upgrade() -> None:
    table = FakeLockNode()
    table.grant(1000)
    await advance(1001)
    with next_release():
        assert housekeeping(table)._next_command() == Tick()


async def test_idle_leader_ticks_without_waiting_for_its_next_heartbeat() -> None:
    table = FakeLockNode()
    table.grant(1000)
    housekeeper = housekeeping(table)
    assert housekeeper._next_command() is None
    await advance(1001)
    assert housekeeper._next_command() == Tick()


async def test_restored_history_gets_start_time_before_first_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the first write couldn't be undone by a rollback to a point in time."""
    table = FakeLockNode()
    table.machine.timeline.start_history_at(0)
    monkeypatch.setattr(table.machine, "wall_clock", lambda: 1_000_000)
    running = asyncio.create_task(housekeeping(table).run(TaskIntervals().housekeeping_s))
    await advance(TaskIntervals().housekeeping_s * 1000 + 1)
    running.cancel()
    assert (table.machine.timeline.history_start_ms, housekeeping(table)._next_command()) == (1_000_000, None)


async def test_leader_expires_due_lease_after_failed_proposals() -> None:
    table = FakeLockNode()
    table.grant(1000)
    assert housekeeping(table)._next_command() is None
    await advance(1001)
    assert housekeeping(table, leads=False)._next_command() is None
    running = asyncio.create_task(housekeeping(table).run(TaskIntervals().housekeeping_s))
    table.failure = NoQuorum("no leader")
    await advance(500)
    table.failure = None
    await advance(150)
    assert table.commands[:1] == [encode_tick()]
    assert dict(table.machine.leases.iter_snapshot()) == {}
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_idle_follower_frees_compacted_history() -> None:
    table = FakeLockNode()
    for command in (encode_put(b"key", b"old"), encode_put(b"key", b"new"), encode_compact(2)):
        await table.propose(command, float("inf"))
    history = table.machine.store.history
    assert history is not None
    assert history._blocks_to_free
    running = asyncio.create_task(housekeeping(table, leads=False).run(TaskIntervals().housekeeping_s))
    await advance(150)
    assert not history._blocks_to_free
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_mass_lease_expiry_uses_several_log_entries_within_one_housekeeping_interval() -> None:
    table = FakeLockNode()
    for _ in range(2_000):
        table.grant(1000)
    await advance(6_000)
    running = asyncio.create_task(housekeeping(table).run(TaskIntervals().housekeeping_s))
    await advance(1000 * TaskIntervals().housekeeping_s + 1)
    assert dict(table.machine.leases.iter_snapshot()) == {}
    assert len(table.commands) > 2
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_history_is_trimmed_while_leases_are_overdue() -> None:
    table = FakeLockNode()
    await table.propose(encode_put(b"key", b"", ttl_ms=1000), float("inf"))
    await advance(1001)
    housekeeper = housekeeping(table)
    assert housekeeper._next_command() == Tick()
    housekeeper.min_trim_revision = 1
    assert housekeeper._next_command() == TrimHistory(1)


@pytest.mark.parametrize(("ttl_ms", "due_ms"), [(4_000, 1_000), (3_600_000, 10_000), (None, None)])
async def test_periodic_clock_tick_command_is_due_only_while_leases_exist(
    ttl_ms: int | None, due_ms: int | None
) -> None:
    """An outage of all nodes loses the cluster time since the last entry."""

    table = FakeLockNode()
    if ttl_ms is None or due_ms is None:
        await advance(60_000)
        assert housekeeping(table)._next_command() is None
        return
    table.grant(ttl_ms)
    await advance(due_ms - 1)
    assert housekeeping(table)._next_command() is None
    await advance(1)
    assert housekeeping(table)._next_command() == Tick()


@pytest.mark.parametrize(("others_disk", "forgotten_after_ms"), [("there", 0), ("away", 30_000)])
async def test_low_disk_space_trims_history_immediately_or_after_grace_period_if_peer_is_down(
    others_disk: str, forgotten_after_ms: int
) -> None:
    table = FakeLockNode()
    table.apply(encode_put(b"key", b"value"))
    housekeeper = housekeeping(table, PeerView(NodeId("n2"), "a:1", others_disk == "there", None, None, 1.0))
    housekeeper.on_disk_space_measured(is_cluster_out_of_space=True)
    if forgotten_after_ms:
        assert housekeeper._next_command() is None
        await advance(forgotten_after_ms - 1)
        housekeeper.on_disk_space_measured(is_cluster_out_of_space=True)
        assert housekeeper._next_command() is None
        await advance(1)
        housekeeper.on_disk_space_measured(is_cluster_out_of_space=True)
    assert housekeeper._next_command() == TrimHistory(1)
    housekeeper.on_disk_space_measured(is_cluster_out_of_space=False)
    assert housekeeper._next_command() is None
    housekeeper.on_disk_space_measured(is_cluster_out_of_space=True)
    assert (housekeeper._next_command() is None) == bool(forgotten_after_ms)
