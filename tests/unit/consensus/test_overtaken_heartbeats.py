"""Tests that messages change nothing if later ones have overtaken them."""

from raftkv.consensus.messages import Heartbeat, HeartbeatReply
from raftkv.consensus.types import Entry, EntryKind, Index, NodeId, Term
from tests.support.consensus.single_node import NodeHarness, make_append_entries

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


def append(follower: NodeHarness, index: int, commit: int) -> None:
    entry = Entry(Index(index), Term(1), EntryKind.BATCH, 0, b"write")
    follower.receive(N2, make_append_entries(index - 1, 1, [entry], commit), 1)


def test_overtaken_entries_do_not_make_lagging_follower_up_to_date() -> None:
    follower = NodeHarness(log=[1])
    follower.node.set_time(10)
    follower.receive(N2, Heartbeat(Index(1), Index(1), round=1), 1)
    follower.node.set_time(6_000)
    follower.receive(N2, Heartbeat(Index(5), Index(1), round=2), 1)
    append(follower, 2, commit=1)
    assert follower.node.up_to_date_at_ms == 10


def test_follower_that_is_always_overtaken_is_as_fresh_as_its_lag() -> None:
    """Under a steady load of large entries, each heartbeat reports a commit that the follower lacks."""
    follower = NodeHarness(log=[1])
    for index in range(2, 50):
        follower.node.set_time(100 * index)
        follower.receive(N2, Heartbeat(Index(index + 2), Index(index - 1), round=index), 1)
        append(follower, index, commit=index - 1)
    assert follower.node.up_to_date_at_ms == 4_900 - 300


def test_overtaken_reply_does_not_replace_health_report() -> None:
    leader = NodeHarness()
    leader.become_leader()
    leader.node.tick(leader.leader_role.heartbeat_due_at_ms)
    latest_round = leader.leader_role.round
    leader.receive(N2, HeartbeatReply(latest_round, "its disk is nearly full"))
    leader.receive(N2, HeartbeatReply(latest_round - 1))
    assert leader.leader_role.progress[N2].health.unhealthy_reason == "its disk is nearly full"
