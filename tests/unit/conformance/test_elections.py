"""Tests for cluster-wide elections: dead or more up-to-date peers, random timeouts, partial partitions."""

from collections.abc import Collection, Iterator

import pytest

from raftkv.consensus import Envelope
from raftkv.consensus.messages import RequestVote, RequestVoteReply
from raftkv.consensus.roles import Candidate, Follower, Leader, PreCandidate
from raftkv.consensus.types import RaftTiming
from tests.support.consensus.harness import ConsensusCluster, entries
from tests.support.scale import scaled

ROUNDS = 600


@pytest.mark.parametrize(
    ("size", "dead", "better", "role", "term"),
    [
        (1, 0, 0, Leader, 1),
        (2, 0, 0, Leader, 1),
        (2, 1, 0, PreCandidate, 0),
        (3, 0, 0, Leader, 1),
        (3, 1, 0, Leader, 1),
        (3, 2, 0, PreCandidate, 0),
        (4, 1, 0, Leader, 1),
        (4, 2, 0, PreCandidate, 0),
        (5, 2, 0, Leader, 1),
        (5, 3, 0, PreCandidate, 0),
        # peers with a more up-to-date log reject the request, and report their higher term
        (3, 0, 1, Leader, 3),
        (3, 0, 2, Follower, 2),
        (3, 1, 1, Follower, 2),
        (5, 0, 2, Leader, 3),
        (5, 1, 2, Follower, 2),
        (5, 0, 3, Follower, 2),
    ],
)
def test_candidate_wins_only_if_majority_is_alive_and_has_no_newer_log_than_candidate(
    size: int, dead: int, better: int, role: type, term: int
) -> None:
    """n1 campaigns. The last ``dead`` peers are down; the first ``better`` have an entry of term 2.

    A rejection may carry a higher term. Then n1 adopts it, waits for another timeout, and campaigns again.
    """
    names = [f"n{i}" for i in range(1, size + 1)]
    cluster = ConsensusCluster(names, logs={name: entries(2) for name in names[1 : 1 + better]})
    for name in names[size - dead :]:
        cluster.crash(name)
    cluster.campaign("n1")
    cluster.settle()
    if role is Leader and not isinstance(cluster.node("n1").role, Leader):
        cluster.campaign("n1")
        cluster.settle()
    assert isinstance(cluster.node("n1").role, role)
    assert cluster.node("n1").current_term == term
    assert cluster.leaders == (["n1"] if role is Leader else [])


def candidate_timeouts(size: int) -> Iterator[list[float]]:
    """Yield the election timeouts (ms) of ``size`` simultaneous candidates, ``ROUNDS`` times."""
    for seed in range(ROUNDS):
        cluster = ConsensusCluster([f"n{i}" for i in range(1, size + 1)], seed=seed)
        cluster.now_ms = RaftTiming().election_timeout_max_ms
        drop_votes(cluster)
        for server in cluster.live_servers:
            cluster.tick(server.node_id)
        cluster.settle()
        nodes = [server.node for server in cluster.live_servers if server.node]
        assert all(isinstance(node.role, Candidate) for node in nodes)
        yield [node.tick_due_at_ms - cluster.now_ms for node in nodes]


def drop_votes(cluster: ConsensusCluster) -> None:
    send = cluster.send

    def send_but_votes(envelope: Envelope) -> None:
        if not isinstance(envelope.message, RequestVote | RequestVoteReply):
            send(envelope)

    pytest.MonkeyPatch().setattr(cluster, "send", send_but_votes)


@pytest.mark.slow
def test_candidate_election_timeouts_are_spread_over_whole_interval() -> None:
    """5.2: each candidate restarts its randomized election timeout at the start of an election."""
    timing = RaftTiming()
    low = timing.election_timeout_min_ms
    high = timing.election_timeout_max_ms
    draws = [timeout for waits in candidate_timeouts(3) for timeout in waits]
    assert all(low <= timeout <= high for timeout in draws)
    tenth = (high - low) / 10
    assert {int((timeout - low) // tenth) for timeout in draws} >= set(range(10))


@pytest.mark.deep
def test_candidates_rarely_time_out_within_one_millisecond_of_each_other() -> None:
    close = 0
    for waits in candidate_timeouts(5):
        first, second, *_ = sorted(waits)
        close += second - first < 1
    assert close < ROUNDS / 10


def keep_only_links(cluster: ConsensusCluster, *pairs: tuple[str, str]) -> None:
    """Cut all links except those in ``pairs``."""
    names = list(cluster.servers)
    for one in names:
        for other in names:
            if one < other and (one, other) not in pairs and (other, one) not in pairs:
                cluster.cut(one, other)
                for name, peer in ((one, other), (other, one)):
                    cluster.peer_lost(name, peer)


def make_star_topology(behind: tuple[str, ...], seed: int, paxos: Collection[str] = ()) -> ConsensusCluster:
    """Isolate the leader n3, and connect the others only to n1. ``behind`` lack the last committed entry."""
    cluster = ConsensusCluster([f"n{i}" for i in range(1, 6)], seed=seed, paxos=paxos)
    cluster.elect("n3")
    for name in behind:
        cluster.isolate(name)
    cluster.propose("n3", b"a")
    cluster.settle()
    assert cluster.node("n3").commit_index == 2
    cluster.heal()
    cluster.links.clear()
    keep_only_links(cluster, ("n1", "n2"), ("n1", "n4"), ("n1", "n5"))
    return cluster


@pytest.mark.parametrize("seed", range(scaled(5)))
def test_node_that_alone_reaches_majority_is_elected_if_its_log_is_up_to_date(seed: int) -> None:
    """E10, constrained election: only n1 reaches a majority, and it has all committed entries."""
    cluster = make_star_topology(("n4", "n5"), seed)
    assert cluster.run(10_000, lambda: cluster.leaders == ["n1"])
    assert cluster.propose("n1", b"b")
    logs = [cluster.servers[name].applied for name in ("n1", "n2", "n4", "n5")]
    assert cluster.run(1000, lambda: all(applied and applied[-1].data == b"b" for applied in logs))


@pytest.mark.parametrize("seed", range(scaled(5)))
def test_raft_elects_no_leader_while_only_node_with_stale_log_reaches_majority(seed: int) -> None:
    """E10, constrained election: only n1 reaches a majority, and it lacks an entry of n2, n3 and n4.

    Raft can't make progress in this topology (docs/reference/guarantees.md). But nothing may be lost, and one
    more link must end the outage.
    """
    cluster = make_star_topology(("n1", "n5"), seed)
    cluster.run(5_000)
    assert cluster.leaders == []
    assert max(server.node.current_term for server in cluster.live_servers if server.node) < 20, (
        "no storm of terms"
    )
    cluster.cuts -= {("n2", "n4"), ("n4", "n2")}
    assert cluster.run(10_000, lambda: bool(cluster.leaders))
    assert cluster.leaders in (["n2"], ["n4"])
    cluster.heal()
    applied = [server.applied for server in cluster.servers.values()]
    assert cluster.run(10_000, lambda: all(len(log) >= 3 for log in applied))
    assert {log[1].data for log in applied} == {b"a"}


@pytest.mark.parametrize("paxos", [("n1", "n2", "n3", "n4", "n5"), ("n1",)], ids=["all", "mixed"])
@pytest.mark.parametrize("seed", range(scaled(5)))
def test_paxos_elects_node_with_stale_log_that_alone_reaches_majority(
    seed: int, paxos: tuple[str, ...]
) -> None:
    """n2 or n4 sends the missing entry with its vote, so nothing is lost."""
    cluster = make_star_topology(("n1", "n5"), seed, paxos)
    assert cluster.run(2 * cluster.timing.election_timeout_max_ms, lambda: cluster.leaders == ["n1"])
    assert cluster.propose("n1", b"b")
    logs = [cluster.servers[name].applied for name in ("n1", "n2", "n4", "n5")]
    assert cluster.run(1000, lambda: all(applied and applied[-1].data == b"b" for applied in logs))
    assert {applied[1].data for applied in logs} == {b"a"}


@pytest.mark.parametrize("seed", range(scaled(5)))
def test_followers_partitioned_only_from_leader_do_not_depose_leader(seed: int) -> None:
    """E10, chained: n4 and n5 reach all but the leader n1. n2 and n3 reach all, and deny their votes."""
    cluster = ConsensusCluster([f"n{i}" for i in range(1, 6)], seed=seed)
    cluster.elect("n1")
    for name in ("n4", "n5"):
        cluster.cut("n1", name)
        cluster.peer_lost(name, "n1")
        cluster.peer_lost("n1", name)
    cluster.run(5_000)
    assert cluster.leaders == ["n1"]
    assert {server.node.current_term for server in cluster.live_servers if server.node} == {1}
    assert cluster.propose("n1", b"a")
    assert cluster.run(1000, lambda: cluster.node("n1").commit_index == 2)
