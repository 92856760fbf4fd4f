"""Tests for how long a node lets the others campaign first."""

from collections.abc import Callable

import pytest

from raftkv.consensus.leadership.priority import NodeCondition, PeerReport
from raftkv.consensus.messages import HeartbeatReply
from raftkv.consensus.roles import Leader, PreCandidate
from raftkv.consensus.types import NodeId
from tests.support.consensus.harness import ConsensusCluster
from tests.support.consensus.single_node import NodeHarness, make_append_entries

LEADER = NodeId("n2")
TIMEOUT_MS = 600

NORMAL = PeerReport()
AVOIDING = PeerReport(NodeCondition(avoids_leadership=True))
RESIGNED = PeerReport(NodeCondition(has_resigned=True))
FULL = PeerReport(NodeCondition(is_unhealthy=True))
STOPPING = PeerReport(NodeCondition(is_stopping=True))
DOWN = PeerReport(is_down=True)


def make_follower(local: PeerReport, *others: PeerReport | None) -> NodeHarness:
    """Return n1, which follows a normal n2. ``others`` are the reports of n3 and so on; None if unknown."""
    follower = NodeHarness(2 + len(others), term=1, avoids_leadership=local is AVOIDING)
    node = follower.node
    if local is RESIGNED:
        node._priorities.resigned_at_ms = 0.0
    elif local is FULL:
        node.set_unhealthy_reason("disk space", "its disk is nearly full")
    elif local is STOPPING:
        node.begin_shutdown()
    reports = zip(follower.peers, (NORMAL, *others), strict=True)
    node.set_peer_reports({NodeId(peer): report for peer, report in reports if report is not None})
    hear_from_leader(follower)
    return follower


def hear_from_leader(follower: NodeHarness) -> None:
    follower.receive(LEADER, make_append_entries(0, 0))


def measure_delay_ms(node: NodeHarness) -> float:
    """Return the time from the timer's next expiry to the node's campaign."""
    node.time_out()
    expired_at_ms = node.now_ms
    while not isinstance(node.node.role, PreCandidate):
        node.time_out()
    return node.now_ms - expired_at_ms


def kill_leader(follower: NodeHarness) -> None:
    follower.node.on_peer_lost(LEADER)


def hang_leader(follower: NodeHarness) -> None:
    pass


@pytest.mark.parametrize("fail", [kill_leader, hang_leader])
@pytest.mark.parametrize(
    ("local", "others", "timeouts"),
    [
        (NORMAL, [None], 0),
        (AVOIDING, [NORMAL], 1),
        (AVOIDING, [None], 1),
        (AVOIDING, [AVOIDING], 0),
        (AVOIDING, [RESIGNED], 0),
        (AVOIDING, [FULL], 0),
        (AVOIDING, [AVOIDING, AVOIDING, DOWN], 0),
        (RESIGNED, [RESIGNED], 0),
        (RESIGNED, [AVOIDING], 1),
        (RESIGNED, [AVOIDING, NORMAL, NORMAL], 2),
        (FULL, [FULL], 0),
        (FULL, [STOPPING], 0),
        (FULL, [NORMAL], 1),
        (STOPPING, [FULL], 1),
    ],
)
def test_node_waits_one_timeout_for_each_higher_priority_that_may_win(
    local: PeerReport, others: list[PeerReport | None], timeouts: int, fail: Callable[[NodeHarness], None]
) -> None:
    follower = make_follower(local, *others)
    fail(follower)
    assert measure_delay_ms(follower) == pytest.approx(timeouts * TIMEOUT_MS)


def test_leader_that_another_node_has_deposed_may_win_again() -> None:
    follower = make_follower(AVOIDING, AVOIDING)
    follower.receive("n3", HeartbeatReply(0), term=2)
    assert measure_delay_ms(follower) == TIMEOUT_MS


def test_leader_whose_connection_has_returned_may_win_again() -> None:
    follower = make_follower(AVOIDING, AVOIDING)
    kill_leader(follower)
    hear_from_leader(follower)
    follower.node.step_down()
    assert measure_delay_ms(follower) == TIMEOUT_MS


def test_node_yields_once_in_each_election() -> None:
    node = make_follower(AVOIDING, NORMAL)
    assert measure_delay_ms(node) == TIMEOUT_MS
    assert measure_delay_ms(node) == 0
    hear_from_leader(node)
    assert measure_delay_ms(node) == TIMEOUT_MS
    node.become_leader()
    node.node.step_down()
    assert measure_delay_ms(node) == TIMEOUT_MS


def test_node_that_has_just_resigned_lets_even_lower_priorities_go_first() -> None:
    node = make_follower(NORMAL, STOPPING)
    node.node.set_peer_reports(dict.fromkeys(map(NodeId, node.peers), STOPPING))
    node.become_leader()
    while isinstance(role := node.node.role, Leader):
        for peer in node.peers:
            node.receive(peer, HeartbeatReply(role.round))
        node.time_out()
    assert node.node.condition.has_resigned
    assert measure_delay_ms(node) > 9 * TIMEOUT_MS


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("algorithm", ["raft", "zab"])
def test_node_does_not_wait_for_voters_that_lack_its_entries(algorithm: str, size: int) -> None:
    names = [f"n{number}" for number in range(1, size + 1)]
    cluster = ConsensusCluster(names, zab=names if algorithm == "zab" else (), avoiding=["n2"])
    assert cluster.run(2_000, until=lambda: bool(cluster.leaders))
    cluster.transfer_leadership(cluster.leaders[0], "n1")
    cluster.run(1_000)
    for name in names[2:]:
        cluster.cut("n1", name)
    cluster.propose("n1", b"write")
    cluster.settle()
    # Without the last voter, the others need n2's vote.
    for name in ("n1", *names[4:]):
        cluster.crash(name)
    for name in names[1:4]:
        cluster.node(name).set_peer_reports({NodeId("n5"): DOWN})
        cluster.peer_lost(name, "n1")
    assert cluster.run(100, until=lambda: cluster.leaders == ["n2"])
