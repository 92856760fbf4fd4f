"""Tests that heartbeats and replies change nothing if later ones have overtaken them."""

from __future__ import annotations

from raftkv.consensus.messages import Heartbeat, HeartbeatReply
from raftkv.consensus.types import Index, NodeId
from tests.support.consensus.single_node import NodeHarness

N2 = NodeId("n2")


def test_overtaken_heartbeat_does_not_make_lagging_follower_up_to_date() -> None:
    follower = NodeHarness(log=[1])
    earlier = Heartbeat(Index(1), Index(1), round=1)
    follower.node.set_time(10)
    follower.receive(N2, earlier, 1)
    follower.node.set_time(60)
    follower.receive(N2, Heartbeat(Index(5), Index(1), round=2), 1)
    follower.receive(N2, earlier, 1)
    assert follower.node.up_to_date_at_ms == 10


def test_overtaken_reply_does_not_replace_health_report() -> None:
    leader = NodeHarness()
    leader.become_leader()
    leader.node.tick(leader.leader_role.heartbeat_due_at_ms)
    latest_round = leader.leader_role.round
    leader.receive(N2, HeartbeatReply(latest_round, "its disk is nearly full"))
    leader.receive(N2, HeartbeatReply(latest_round - 1))
    assert leader.leader_role.progress[N2].health.unhealthy_reason == "its disk is nearly full"
