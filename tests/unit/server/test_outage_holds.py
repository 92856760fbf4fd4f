"""Tests for what ends a leader's hold after an outage, and for what puts it in touch."""

from math import inf
from types import SimpleNamespace
from typing import cast

import pytest

from raftkv.consensus.messages import AppendEntriesReply, HeartbeatReply
from raftkv.consensus.types import RaftTiming
from raftkv.server.environment import NodeContext
from raftkv.server.outages.counter import OutageCounter
from raftkv.server.outages.missed_time import MissedTime
from raftkv.server.outages.wall_offset import OffsetMeter, WallOffset
from tests.support.replica.harness import ReplicaCluster

AGREEING_CLOCKS = WallOffset(own_ms=5_000, min_ms=5_000, max_ms=5_000)
DISAGREEING_CLOCKS = WallOffset(own_ms=60_000, min_ms=5_000, max_ms=5_000)


class HoldingLeader:
    """The leader of three replicas. It has just lost touch, and has no reports of clocks."""

    def __init__(self) -> None:
        self.cluster = ReplicaCluster()
        self.server = self.cluster.elect()
        self.node = self.server.replica.node
        self.offset: WallOffset | None = None
        self.suspended_s = 0.0
        context = cast(NodeContext, SimpleNamespace(replica=self.server.replica, machine=self.server.machine))
        meter = cast(OffsetMeter, SimpleNamespace(measure=lambda: self.offset))
        self.missed_time = MissedTime(context, lambda: self.suspended_s)
        self.server.replica.before_requests = OutageCounter(context, self.missed_time, meter).update
        self._last_index = self.node.log.last_index
        self.cluster.advance(100)

    @property
    def appended_count(self) -> int:
        return self.node.log.last_index - self._last_index


def test_hold_lasts_until_a_majority_has_reported_its_clocks() -> None:
    leader = HoldingLeader()
    leader.server.add_read_barrier("read")
    leader.cluster.advance(3_000, step_ms=25)
    assert (leader.appended_count, leader.server.results) == (0, {})
    leader.offset = AGREEING_CLOCKS
    leader.cluster.settle()
    assert (leader.appended_count, leader.server.results) == (1, {"read": [None]})


def test_hold_waits_a_second_for_clocks_that_disagree() -> None:
    leader = HoldingLeader()
    leader.offset = DISAGREEING_CLOCKS
    leader.cluster.advance(900, step_ms=25)
    assert leader.appended_count == 0
    leader.cluster.advance(200, step_ms=25)
    assert leader.appended_count == 1


def test_hold_lasts_until_a_majority_has_confirmed_a_later_heartbeat() -> None:
    leader = HoldingLeader()
    leader.offset = AGREEING_CLOCKS
    leader.cluster.advance(100)
    leader.cluster.dropped_types = {HeartbeatReply}
    leader.suspended_s = 60
    leader.cluster.advance(200)
    assert leader.appended_count == 1
    leader.cluster.dropped_types = set()
    leader.cluster.advance(100)
    assert leader.appended_count == 2


@pytest.mark.parametrize("is_committed", [False, True])
def test_former_leader_is_in_touch_only_if_its_count_was_committed(is_committed: bool) -> None:
    leader = HoldingLeader()
    leader.cluster.dropped_types = set() if is_committed else {AppendEntriesReply}
    leader.offset = AGREEING_CLOCKS
    leader.cluster.advance(100)
    assert leader.appended_count == 1
    leader.node.step_down()
    leader.cluster.settle()
    assert leader.missed_time.is_in_touch == is_committed


@pytest.mark.parametrize(("key_due_at_ms", "is_in_touch"), [(inf, True), (8_000, True), (5_000, False)])
def test_cluster_time_keeps_a_node_in_touch_only_if_due_keys_have_ended(
    key_due_at_ms: float, is_in_touch: bool
) -> None:
    """With long election timeouts, a leader without a majority keeps cluster time running."""
    node = SimpleNamespace(timing=RaftTiming(), cluster_time_ms=None, latest_cluster_time_ms=0)
    machine = SimpleNamespace(time_ms=0, leases=SimpleNamespace(next_key_ttl_expiry_at_ms=key_due_at_ms))
    context = cast(NodeContext, SimpleNamespace(replica=SimpleNamespace(node=node), machine=machine))
    missed_time = MissedTime(context, lambda: 0.0)
    missed_time.update(0)
    missed_time.record_evidence(at_ms=0)
    node.latest_cluster_time_ms = 9_000
    missed_time.update(9_000)
    assert missed_time.is_in_touch == is_in_touch
