"""Tests that the election's rules work with the paper's timer, and are safe with any timer."""

from functools import partial
from random import Random

import pytest

from raftkv.consensus import Envelope, InvariantViolation
from raftkv.consensus.election import RaftElection
from raftkv.consensus.messages import PreVoteReply, RequestVote
from raftkv.consensus.roles import Follower, PreCandidate
from raftkv.consensus.timer import ElectionTimer, RestartReason, TimeoutAdvice
from raftkv.consensus.types import NodeId, RaftTiming, Term
from tests.support.consensus.harness import ConsensusCluster
from tools.mutants.mutant import Mutant, edit

NAMES = ["n1", "n2", "n3"]
SEEDS = range(4)

# Each safety rule of ``election.py`` that can matter here: its method, its source, and what replaces that.
RULES = {
    "one vote per term": ("on_request_vote", "state.voted_for in (None, sender)", "True"),
    "no vote for a stale log": (
        "on_request_vote",
        "self._is_candidate_log_acceptable(sender, request)",
        "True",
    ),
    "no vote during a lease": ("on_request_vote", "if state.is_bound_by_vote_lease", "if False"),
    "no campaign during a lease": ("on_timeout", "if state.is_bound_by_vote_lease", "if False"),
    "votes are durable": ("_send_vote", "send_when_durable", "send"),
    "only a new term clears the vote": ("become_follower", "if is_new_term:", "if True:"),
    "a winner needs a majority": ("_conclude_election_if_decided", "if result is VoteResult.WON", "if True"),
}


class RandomTimer(ElectionTimer):
    """Expires early, and gives random advice."""

    def _is_drawn(self, probability: float) -> bool:
        return self._state.uniform(0, 1) < probability

    def restart(self, reason: RestartReason) -> None:
        self._postpone()

    def _postpone(self) -> None:
        self.due_at_ms = self._state.now_ms + self._state.uniform(1, 40)

    def advise(self) -> TimeoutAdvice:
        self._postpone()
        return next((advice for advice in TimeoutAdvice if self._is_drawn(0.5)), TimeoutAdvice.CAMPAIGN)

    def should_yield(self) -> bool:
        return self._is_drawn(0.2)

    def should_support(self, candidate: NodeId) -> bool:
        return self._is_drawn(0.9)

    def give_head_start(self) -> bool:
        return self._is_drawn(0.5)


def encourage_election(cluster: ConsensusCluster, name: NodeId) -> None:
    """Defeat PreVote and leader stickiness. They aren't safety rules, but prevent most risky elections."""
    node = cluster.node(name)
    if isinstance(node.role, PreCandidate):
        grant = PreVoteReply(Term(node.current_term + 1), granted=True)
        for voter in node.membership.voters:
            node.step(Envelope(voter, name, node.current_term, grant))
    elif isinstance(node.role, Follower) and node.leader is not None:
        cluster.peer_lost(name, node.leader)
    cluster.turn(cluster.servers[name])


def run_with_random_timers(
    seed: int, *, has_leases: bool, paxos: str = "", zab: str = ""
) -> ConsensusCluster:
    """Run a cluster whose links are often cut, and deliver messages late, twice and in any order.

    The harness checks the properties of Figure 3 and the leases after every step.
    """
    random = Random(seed)
    timing = RaftTiming(heartbeat_ms=10, election_timeout_min_ms=40, lease_ms=40 if has_leases else 0)
    cluster = ConsensusCluster(NAMES, seed=seed, timing=timing, timer=RandomTimer, paxos=[paxos], zab=[zab])
    vote_requests: dict[str, list[Envelope]] = {name: [] for name in NAMES}

    def record_vote_request(envelope: Envelope) -> None:
        if isinstance(envelope.message, RequestVote):
            vote_requests[envelope.receiver].append(envelope)

    cluster.on_send = record_vote_request
    for _ in range(8_000):
        name, other = random.sample(NAMES, 2)
        draw = random.random()
        if draw < 0.002:
            cluster.crash(name)
            cluster.restart(name)
        elif draw < 0.02:
            cluster.heal()
            cluster.cut(name, other)
        elif draw < 0.025:
            cluster.isolate(name)
        elif draw < 0.035:
            cluster.propose(name, b"write")
        elif draw < 0.06:
            cluster.node(name).step_down()
        elif draw < 0.3:
            for duplicate in vote_requests[name][-3:]:
                cluster.receive(duplicate)
        for server in cluster.live_servers:
            encourage_election(cluster, server.node_id)
        cluster.advance(2)
        for link, queue in sorted(cluster.links.items()):
            while queue and link not in cluster.cuts and random.random() < 0.8:
                queue.rotate(random.randrange(len(queue)))
                cluster.deliver(link)
    return cluster


def test_cluster_fails_over_with_timer_of_paper() -> None:
    cluster = ConsensusCluster(NAMES, timer=ElectionTimer)
    assert cluster.run(2_000, until=lambda: bool(cluster.leaders))
    (leader,) = cluster.leaders
    cluster.crash(leader)
    for name in sorted(set(NAMES) - {leader}):
        cluster.peer_lost(name, leader)
    assert not cluster.run(200, until=lambda: bool(cluster.leaders)), "the paper has no fast election"
    assert cluster.run(2_000, until=lambda: bool(cluster.leaders))


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("variants", [{}, {"paxos": "n2", "zab": "n3"}], ids=["raft", "mixed"])
@pytest.mark.parametrize("has_leases", [False, True])
def test_no_timer_breaks_safety(seed: int, variants: dict[str, str], has_leases: bool) -> None:
    checks = run_with_random_timers(seed, has_leases=has_leases, **variants).checks
    assert len(checks.leaders) > 10
    assert len(checks.committed) > 10


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_runs_with_random_timers_notice_a_removed_rule(rule: str) -> None:
    """A single run notices each of these at least nine times in ten."""
    with Mutant(rule, (edit(RaftElection, *RULES[rule]),)).applied(), pytest.raises(InvariantViolation):
        list(map(partial(run_with_random_timers, has_leases="lease" in rule), SEEDS))
