"""Tests for the staleness bound ``ConsensusNode.up_to_date_at_ms``, which must never be too recent."""

from raftkv.consensus.messages import HeartbeatReply
from tests.support.consensus.harness import ConsensusCluster, entry
from tests.support.consensus.single_node import NodeHarness, make_append_entries


def test_leader_is_up_to_date_as_of_start_of_last_confirmed_heartbeat_round() -> None:
    cluster = ConsensusCluster(["n1", "n2", "n3"])
    cluster.elect("n1")
    cluster.advance(cluster.timing.heartbeat_ms)
    started_ms = cluster.now_ms
    cluster.now_ms += 200  # the replies are delayed
    cluster.settle()
    assert cluster.node("n1").up_to_date_at_ms == started_ms


def test_heartbeat_does_not_mark_follower_up_to_date_if_it_lacks_committed_entries() -> None:
    cluster = ConsensusCluster(["n1", "n2", "n3"])
    cluster.elect("n1")
    up_to_date_ms = cluster.node("n3").up_to_date_at_ms
    cluster.cut("n1", "n3")
    cluster.propose("n1", b"a")
    cluster.settle()
    cluster.heal()
    cluster.servers["n3"].disk.slow = True  # so that it can't acknowledge the entry
    cluster.links.clear()
    cluster.advance(cluster.timing.heartbeat_ms)
    cluster.deliver(("n1", "n3"))
    assert cluster.node("n3").up_to_date_at_ms == up_to_date_ms, "a heartbeat alone doesn't make it fresh"


def test_up_to_date_time_is_minus_infinity_before_contact_with_leader() -> None:
    assert ConsensusCluster(["n1", "n2", "n3"]).node("n1").up_to_date_at_ms == float("-inf")


def test_single_node_leader_is_up_to_date_as_of_current_time() -> None:
    cluster = ConsensusCluster(["n1"])
    cluster.elect("n1")
    cluster.advance(cluster.timing.heartbeat_ms)
    assert cluster.node("n1").up_to_date_at_ms == cluster.now_ms


def test_new_leader_is_up_to_date_as_soon_as_its_no_op_commits() -> None:
    cluster = ConsensusCluster(["n1", "n2", "n3"])
    cluster.campaign("n1")
    cluster.settle()
    assert cluster.node("n1").commit_index == 1
    assert cluster.node("n1").up_to_date_at_ms == cluster.now_ms, "no second round is needed"


def test_follower_is_not_up_to_date_until_first_commit_of_new_term() -> None:
    """After all nodes restart, the new leader's commit index is initially 0."""
    cluster = ConsensusCluster(["n1", "n2", "n3"])
    cluster.elect("n1")
    cluster.propose("n1", b"a")
    cluster.settle()
    for name in cluster.servers:
        cluster.crash(name)
        cluster.restart(name)
    cluster.campaign("n1")
    node = cluster.node("n2")
    while node.leader != "n1":
        for link in (("n1", "n2"), ("n2", "n1")):
            if cluster.links[link]:
                cluster.deliver(link)
    assert node.up_to_date_at_ms == float("-inf")
    cluster.settle()
    cluster.advance(cluster.timing.commit_notice_ms)
    cluster.settle()
    assert node.up_to_date_at_ms == cluster.now_ms


def test_restarted_follower_must_commit_its_log_from_startup_but_only_once() -> None:
    """It may have confirmed any of those entries, and the leader's message may be old."""
    harness = NodeHarness(term=2, log=[1, 2, 2, 2, 2])
    harness.receive("n2", make_append_entries(2, 2, commit=2))
    assert harness.node.up_to_date_at_ms == float("-inf")
    harness.receive("n3", make_append_entries(2, 2, [entry(3, 3)], commit=3), term=3)
    assert harness.node.up_to_date_at_ms == 0
    harness.wait(10)
    harness.receive("n3", make_append_entries(3, 3, [entry(4, 3)], commit=3))
    assert harness.node.up_to_date_at_ms == 10
    harness.wait(10)
    harness.receive("n3", make_append_entries(4, 3, commit=5))
    assert harness.node.up_to_date_at_ms == 10


def test_leader_stays_up_to_date_if_round_trip_exceeds_heartbeat_interval() -> None:
    harness = NodeHarness()
    harness.become_leader()
    harness.acknowledge("n2", 1)
    harness.wait(harness.node.timing.heartbeat_ms)
    number = harness.leader_role.round
    started_ms = harness.now_ms
    harness.wait(harness.node.timing.heartbeat_ms)
    harness.receive("n2", HeartbeatReply(number))
    assert harness.node.up_to_date_at_ms == started_ms
