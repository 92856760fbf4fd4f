"""Tests for cluster time, which advances while any leader is available, and never faster than real time."""

import random
from collections.abc import Iterator

import pytest

from raftkv.consensus import Ready
from raftkv.consensus.clock import LeaderClusterClock
from raftkv.consensus.messages import Heartbeat, HeartbeatReply, RequestVote, RequestVoteReply
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import Index, Term
from tests.support.consensus.harness import ConsensusCluster, ConsensusServer
from tests.support.consensus.single_node import NodeHarness, filter_messages
from tests.support.scale import sample_case_rows

TIMEOUT_MS = 300  # the shortest election timeout
HEARTBEAT_MS = 50
NAMES = ("n1", "n2", "n3")


def time_ms(cluster: ConsensusCluster) -> int:
    """Return the latest leader's cluster time."""
    now_ms = cluster.node(cluster.leaders[-1]).cluster_time_ms
    assert now_ms is not None
    return now_ms


def start_cluster(names: tuple[str, ...] = NAMES) -> ConsensusCluster:
    cluster = ConsensusCluster(names)
    cluster.elect("n1")
    return cluster


def test_cluster_time_advance_is_capped_since_leader_was_last_known_available() -> None:
    clock = LeaderClusterClock(1000, max_unconfirmed_advance_ms=300)
    assert clock.cluster_time_at(5000) == 1000  # it hasn't served yet
    clock.record_availability(5000)
    assert clock.cluster_time_at(5200) == 1200
    assert clock.cluster_time_at(9000) == 1300
    clock.record_availability(9000)
    assert clock.cluster_time_at(9000) == 1300
    assert clock.cluster_time_at(9001) == 1301


def test_cluster_time_accumulates_fractions_of_milliseconds() -> None:
    clock = LeaderClusterClock(0, max_unconfirmed_advance_ms=300)
    for tenths in range(10_000):
        clock.record_availability(tenths / 10)
    assert clock.cluster_time_at(1000) == pytest.approx(1000, abs=1)


@pytest.mark.slow
def test_cluster_time_keeps_advancing_across_leader_changes_in_idle_cluster() -> None:
    cluster = start_cluster()
    started_ms = cluster.now_ms
    at_ms = time_ms(cluster)
    for _ in range(20):
        cluster.run(2000)
        (leader,) = cluster.leaders
        assert not cluster.transfer_leadership(leader, None)  # returns the reason for a rejection
        assert cluster.run(100, until=lambda former=leader: cluster.leaders not in ([], [former]))
    passed_ms = cluster.now_ms - started_ms
    assert passed_ms - 20 * 2 * HEARTBEAT_MS <= time_ms(cluster) - at_ms <= passed_ms


def test_restarted_node_elected_leader_resumes_cluster_time_from_its_voters() -> None:
    cluster = start_cluster()
    cluster.run(5000)
    at_ms = time_ms(cluster)
    cluster.crash("n2")
    cluster.restart("n2")
    cluster.crash("n1")
    cluster.campaign("n2")
    cluster.settle()
    assert cluster.leaders == ["n2"]
    assert at_ms - HEARTBEAT_MS <= time_ms(cluster) <= at_ms


def test_cluster_time_resumes_from_last_entry_after_full_outage() -> None:
    cluster = start_cluster()
    cluster.run(1000)
    cluster.propose("n1", b"a")
    cluster.run(100)
    written_ms = cluster.node("n1").log.last_time_ms
    cluster.run(700)
    for name in NAMES:
        cluster.crash(name)
    cluster.now_ms += 60_000
    for name in NAMES:
        cluster.restart(name)
    cluster.campaign("n3")
    cluster.settle()
    assert time_ms(cluster) == written_ms


@pytest.mark.slow
@pytest.mark.parametrize("names", [("n1",), NAMES])
def test_commit_stall_advances_cluster_time_by_only_one_election_timeout(names: tuple[str, ...]) -> None:
    """No owner can renew its lease while the disks are stalled, but leases must still expire eventually."""
    cluster = start_cluster(names)
    cluster.run(1000)
    at_ms = time_ms(cluster)
    for round_number in range(1, 4):
        for server in cluster.live_servers:
            server.disk.slow = True
        cluster.propose("n1", b"renew")
        cluster.run(10_000)
        assert time_ms(cluster) == pytest.approx(at_ms + round_number * TIMEOUT_MS, abs=5)
        for server in cluster.live_servers:
            server.disk.slow = False
            while server.disk.queue:
                cluster.complete_write(server.node_id)
        cluster.settle()
    at_ms = time_ms(cluster)
    cluster.run(5000)
    assert time_ms(cluster) == pytest.approx(at_ms + 5000, abs=5)


def test_suspended_leader_advances_cluster_time_by_only_one_election_timeout() -> None:
    cluster = start_cluster(("n1",))
    cluster.run(1000)
    cluster.tick("n1")
    at_ms = time_ms(cluster)
    cluster.now_ms += 60_000  # suspended: no timer of its own has run
    cluster.tick("n1")
    assert time_ms(cluster) == pytest.approx(at_ms + TIMEOUT_MS, abs=HEARTBEAT_MS)


def test_vote_reports_cluster_time_of_newest_term_not_of_deposed_leader() -> None:
    """A deposed leader's clock runs on for an election timeout.

    If the third leader resumed from that time, a lease granted by the second leader would expire too early.
    """
    voter = NodeHarness(size=5)
    voter.receive("n2", Heartbeat(Index(0), Index(0), 1, time_ms=9300), term=1)
    voter.receive("n3", Heartbeat(Index(0), Index(0), 1, time_ms=9010), term=2)
    voter.receive("n2", Heartbeat(Index(0), Index(0), 2, time_ms=9320), term=1)
    (vote,) = filter_messages(
        voter.receive("n4", RequestVote(Index(0), Term(0), transfer=True), term=3), RequestVoteReply
    )
    assert vote == RequestVoteReply(True, Term(2), 9010)


# -- any history -------------------------------------------------------------------------------------------


class History:
    """Random faults, and when each entry was appended in real time."""

    def __init__(self, seed: int, size: int) -> None:
        self.random = random.Random(seed)
        self.cluster = ConsensusCluster([f"n{i}" for i in range(1, size + 1)], seed=seed)
        self.cluster.on_ready = self._observe
        self.appended_ms: dict[tuple[int, int], float] = {}

    def _observe(self, server: ConsensusServer, ready: Ready) -> None:
        node = server.node
        if node is not None and isinstance(node.role, Leader) and ready.write is not None:
            for entry in ready.write.entries:
                self.appended_ms.setdefault((entry.index, entry.term), self.cluster.now_ms)

    def play(self, steps: int) -> None:
        for _ in range(steps):
            self._fault()
            ms = self.random.choice((3, 20, 100, 400, 1000))
            if self.cluster.live_servers:
                self.cluster.run(ms)
            else:
                self.cluster.now_ms += ms
            for name in self.cluster.leaders:
                self.cluster.tick(name)
                self.cluster.propose(name, b"a")

    def _fault(self) -> None:
        cluster = self.cluster
        name = self.random.choice(list(self.cluster.servers))
        server = cluster.servers[name]
        match self.random.randrange(8):
            case 0 if server.node is not None:
                cluster.crash(name)
            case 1 | 2:
                for each in cluster.servers.values():
                    if each.node is None:
                        cluster.restart(each.node_id)
            case 3:
                for other in cluster.servers:
                    if other != name and self.random.random() < 0.6:
                        cluster.cut(name, other)
            case 4:
                cluster.heal()
            case 5 if cluster.leaders:
                cluster.transfer_leadership(cluster.leaders[-1], None)
            case 6:
                server.disk.slow = True
            case 7:
                for each in cluster.servers.values():
                    each.disk.slow = False
                    while each.disk.queue:
                        cluster.complete_write(each.node_id)

    def committed(self) -> Iterator[tuple[float, int]]:
        """When each committed entry was appended, and its cluster time."""
        for entry in max((server.applied for server in self.cluster.servers.values()), key=len):
            yield self.appended_ms[entry.index, entry.term], entry.time_ms


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "size"), sample_case_rows([(0, 1), (1, 1), (2, 3), (24, 3), (26, 3), (13, 5)], 3)
)
def test_cluster_time_is_monotonic_and_never_outruns_real_time_under_faults(seed: int, size: int) -> None:
    """This ensures that no lease expires before its TTL has passed since its renewal.

    The last three seeds fail if received times are compared without their terms.
    """
    history = History(seed, size)
    history.play(150)
    least_ms = float("inf")
    last_ms = 0
    for real_ms, time_ms in history.committed():
        assert time_ms >= last_ms
        assert time_ms - real_ms < least_ms + 1.001  # the times in the log are whole milliseconds
        least_ms = min(least_ms, time_ms - real_ms)
        last_ms = time_ms


def test_stopped_clock_neither_runs_backwards_nor_jumps_ahead() -> None:
    clock = LeaderClusterClock(0, max_unconfirmed_advance_ms=1000, last_available_at_ms=0)
    clock.set_stop_time(10, 30)
    assert [clock.cluster_time_at(now_ms) for now_ms in (20, 100)] == [20, 30]
    clock.set_stop_time(100, None)
    clock.set_stop_time(100, 500)
    assert clock.cluster_time_at(110) == 40
    clock.set_stop_time(110, 5)
    assert clock.cluster_time_at(200) == 40
    clock.set_stop_time(200, None)
    assert clock.cluster_time_at(210) == 50


def test_heartbeat_replies_do_not_keep_clock_running_while_entry_cannot_commit() -> None:
    """Otherwise leases would expire while no client can renew them."""
    harness = NodeHarness()
    harness.become_leader()
    harness.acknowledge("n2", 1)
    assert harness.node.propose([b"never acknowledged"])
    for _ in range(3 * TIMEOUT_MS // HEARTBEAT_MS):
        harness.wait(HEARTBEAT_MS)
        harness.receive("n2", HeartbeatReply(harness.leader_role.round))
    assert harness.node.cluster_time_ms == TIMEOUT_MS
