"""Tests for the time from a leader's failure to its successor's first commit, on a LAN and between sites.

The time is virtual, so the results depend only on the seeds.
"""

import itertools
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from statistics import median
from typing import NamedTuple

import pytest
from _pytest.mark.structures import ParameterSet

from raftkv.consensus.roles import Candidate, PreCandidate
from raftkv.consensus.types import RaftTiming
from tests.support.consensus.harness import ConsensusCluster, Link
from tests.support.consensus.timed import TimedCluster
from tests.support.scale import sample_case_rows

pytestmark = pytest.mark.slow

ALGORITHMS = ["raft", "paxos"]

# The defaults, and the settings of docs/operations/sites.md.
LONG_TIMEOUTS = RaftTiming(election_timeout_min_ms=500, election_timeout_max_ms=1000)
SETTINGS = {
    "default": RaftTiming(),
    "lease": RaftTiming(lease_ms=200),
    "long-timeouts": LONG_TIMEOUTS,
    "long-lease": replace(LONG_TIMEOUTS, lease_ms=300),
}

# Pairs of settings and the longest round-trip time in milliseconds.
NETWORKS = [
    *itertools.product(["default"], [1, 4, 10, 30, 80, 150]),
    *itertools.product(["lease"], [1, 30, 80]),
    ("long-timeouts", 150),
    ("long-lease", 150),
]

# Draws a link's round-trip time, given the longest.
LINKS: dict[str, Callable[[random.Random, float], float]] = {
    "equal": lambda rng, longest_ms: longest_ms,
    "any-length": lambda rng, longest_ms: rng.uniform(1, longest_ms),
    "short-or-long": lambda rng, longest_ms: rng.choice([1, longest_ms]),
}

SecondFault = Callable[[TimedCluster, list[str]], None]
"""Happens together with the leader's failure. It gets the leader's successors, in the order of their ids."""


class Failover(NamedTuple):
    duration_ms: float
    terms: int


@dataclass(frozen=True)
class Scenario:
    algorithm: str
    size: int
    round_trip_ms: float
    links: str = "equal"
    settings: str = "default"
    second_fault: SecondFault | None = None

    @property
    def timing(self) -> RaftTiming:
        return SETTINGS[self.settings]

    def start_cluster(self, seed: int) -> TimedCluster:
        """Return a cluster whose nodes all follow a leader. The seed decides which node that is."""
        rng = random.Random(seed)
        names = [f"n{number}" for number in range(1, self.size + 1)]
        round_trips_ms: dict[Link, float] = {}
        for one, other in itertools.combinations(names, 2):
            round_trips_ms[one, other] = LINKS[self.links](rng, self.round_trip_ms)
            round_trips_ms[other, one] = round_trips_ms[one, other]
        paxos = names if self.algorithm == "paxos" else []
        cluster = TimedCluster(round_trips_ms, seed=seed, timing=self.timing, paxos=paxos)
        cluster.start_with_leader(names[seed % self.size])
        return cluster

    def fail_over(self, seed: int, *, is_silent: bool) -> Failover:
        cluster = self.start_cluster(seed)
        (leader,) = cluster.leaders
        old_term = cluster.node(leader).current_term
        failed_at_ms = cluster.now_ms
        if is_silent:
            cluster.crash(leader)
        else:
            cluster.kill(leader)
        if self.second_fault:
            self.second_fault(cluster, [server.node_id for server in cluster.live_servers])

        def newest_committed_term() -> int:
            return max(server.applied[-1].term for server in cluster.live_servers)

        assert cluster.run_until(lambda: newest_committed_term() > old_term, limit_ms=60_000)
        return Failover(cluster.now_ms - failed_at_ms, newest_committed_term() - old_term)

    def measure(self, *, is_silent: bool = False, runs: int = 20) -> list[Failover]:
        return [self.fail_over(seed, is_silent=is_silent) for seed in range(runs)]


def on_all_networks(*parameters: Iterable[object], every: int) -> list[ParameterSet]:
    """Return all combinations of ``parameters`` and ``NETWORKS``, as ``sample_case_rows`` does."""
    rows = [(*values, *network) for values in itertools.product(*parameters) for network in NETWORKS]
    return sample_case_rows(rows, every)


def median_ms(failovers: list[Failover]) -> float:
    return median(failover.duration_ms for failover in failovers)


def single_term_fraction(failovers: list[Failover]) -> float:
    return sum(failover.terms == 1 for failover in failovers) / len(failovers)


@pytest.mark.parametrize(
    ("algorithm", "size", "settings", "round_trip_ms"), on_all_networks(ALGORITHMS, [3, 5], every=3)
)
def test_killed_leader_is_replaced_within_four_round_trips(
    algorithm: str, size: int, settings: str, round_trip_ms: float
) -> None:
    scenario = Scenario(algorithm, size, round_trip_ms, settings=settings)
    failovers = scenario.measure()
    assert median_ms(failovers) <= 4 * round_trip_ms + 20 + scenario.timing.lease_ms
    assert single_term_fraction(failovers) >= 0.9

    # The lease began with the last heartbeat. The harness also checks that no two leases overlap.
    lease_left_ms = scenario.timing.lease_ms - scenario.timing.heartbeat_ms
    assert min(failover.duration_ms for failover in failovers) > lease_left_ms + 3 * round_trip_ms


@pytest.mark.parametrize(("settings", "round_trip_ms"), [("lease", 80), ("long-lease", 150)])
def test_recommended_lease_is_renewed_before_it_lapses(settings: str, round_trip_ms: float) -> None:
    cluster = Scenario("raft", 3, round_trip_ms, settings=settings).start_cluster(seed=0)
    leader = cluster.node(cluster.leaders[0])

    def holds_lease() -> bool:
        return leader.leader_lease_expires_at_ms > cluster.now_ms

    assert cluster.run_until(holds_lease, limit_ms=1_000)
    assert not cluster.run_until(lambda: not holds_lease(), limit_ms=5_000)


@pytest.mark.parametrize(
    ("algorithm", "size", "links", "settings", "round_trip_ms"),
    on_all_networks(ALGORITHMS, [3, 5], ["any-length", "short-or-long"], every=13),
)
def test_kill_with_unequal_links_takes_one_term_and_no_longer_than_silent_failure(
    algorithm: str, size: int, settings: str, links: str, round_trip_ms: float
) -> None:
    scenario = Scenario(algorithm, size, round_trip_ms, links, settings)

    # Each seed draws other links, so a fraction needs more runs.
    failovers = scenario.measure(runs=50)
    assert median_ms(failovers) <= median_ms(scenario.measure(is_silent=True))
    assert single_term_fraction(failovers) >= 0.9


def draw_time_in_election_ms(cluster: TimedCluster) -> float:
    """Return a delay that ends between the leader's failure and the first successor's victory."""
    round_trip_ms = max(cluster.round_trips_ms.values())
    return cluster.timing.lease_ms + cluster.random.uniform(0, 2.5 * round_trip_ms + 5)


def first_dies(cluster: TimedCluster, successors: list[str]) -> None:
    cluster.call_later(draw_time_in_election_ms(cluster), lambda: cluster.kill(successors[0]))


def first_is_isolated(cluster: TimedCluster, successors: list[str]) -> None:
    cluster.call_later(draw_time_in_election_ms(cluster), lambda: cluster.isolate(successors[0]))


def first_receives_nothing(cluster: TimedCluster, successors: list[str]) -> None:
    for other in successors[1:]:
        cluster.cut(other, successors[0], both=False)


def first_reaches_only_second(cluster: TimedCluster, successors: list[str]) -> None:
    for other in successors[2:]:
        cluster.cut(successors[0], other)


def only_second_reaches_majority(cluster: TimedCluster, successors: list[str]) -> None:
    for one, other in itertools.combinations([successors[0], *successors[2:]], 2):
        cluster.cut(one, other)


def first_has_slow_links(cluster: TimedCluster, successors: list[str]) -> None:
    for other in successors[1:]:
        cluster.round_trips_ms[successors[0], other] += 200
        cluster.round_trips_ms[other, successors[0]] += 200


def first_has_slow_disk(cluster: TimedCluster, successors: list[str]) -> None:
    cluster.write_ms[successors[0]] = 100


def first_has_hung_disk(cluster: TimedCluster, successors: list[str]) -> None:
    cluster.write_ms[successors[0]] = float("inf")


SECOND_FAULTS: dict[str, SecondFault] = {
    fault.__name__: fault
    for fault in (
        first_dies,
        first_is_isolated,
        first_receives_nothing,
        first_reaches_only_second,
        only_second_reaches_majority,
        first_has_slow_links,
        first_has_slow_disk,
        first_has_hung_disk,
    )
}


@pytest.mark.parametrize(
    ("algorithm", "fault", "settings", "round_trip_ms"), on_all_networks(ALGORITHMS, SECOND_FAULTS, every=19)
)
def test_kill_with_faulty_first_successor_takes_no_longer_than_silent_failure(
    algorithm: str, settings: str, fault: str, round_trip_ms: float
) -> None:
    scenario = Scenario(algorithm, 5, round_trip_ms, settings=settings, second_fault=SECOND_FAULTS[fault])
    assert median_ms(scenario.measure()) <= median_ms(scenario.measure(is_silent=True))


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_voters_start_fast_election_if_their_candidate_is_killed(algorithm: str) -> None:
    cluster = Scenario(algorithm, 5, round_trip_ms=30).start_cluster(seed=0)
    cluster.kill("n1")
    assert cluster.run_until(lambda: cluster.node("n5").voted_for == "n2", limit_ms=100)
    cluster.kill("n2")
    assert cluster.run_until(lambda: cluster.leaders == ["n3"], limit_ms=4 * 30)


def test_lower_id_gets_no_head_start_after_silent_failure() -> None:
    cluster = ConsensusCluster(["n1", "n2", "n3"])
    cluster.elect("n1")

    # This fast election is over with the next heartbeat.
    cluster.peer_lost("n3", "n1")
    cluster.run(2 * cluster.timing.heartbeat_ms)
    cluster.crash("n1")
    cluster.now_ms += cluster.timing.election_timeout_max_ms
    cluster.tick("n2")
    cluster.tick("n3")
    cluster.deliver(("n2", "n3"))
    cluster.deliver(("n3", "n2"))
    cluster.deliver(("n2", "n3"))
    assert isinstance(cluster.node("n3").role, Candidate)


def test_process_pause_during_pre_vote_does_not_prolong_head_start() -> None:
    cluster = ConsensusCluster(["n1", "n2", "n3"])
    cluster.elect("n1")
    cluster.crash("n1")
    cluster.peer_lost("n2", "n1")
    cluster.peer_lost("n3", "n1")
    cluster.advance(10)
    cluster.deliver(("n2", "n3"))
    cluster.deliver(("n3", "n2"))
    cluster.now_ms += 3_600_000
    cluster.deliver(("n2", "n3"))
    role = cluster.node("n3").role
    assert isinstance(role, PreCandidate)
    assert role.has_won
    assert cluster.node("n3").tick_due_at_ms < cluster.now_ms + cluster.timing.election_timeout_max_ms
