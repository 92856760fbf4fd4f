"""Tests for the consensus core from MIT 6.5840's Raft labs 3A and 3B: elections and agreement."""

import pytest

from raftkv.consensus import Envelope
from raftkv.consensus.messages import (
    AppendEntries,
    AppendEntriesRejection,
    Heartbeat,
    PreVote,
    ReadIndex,
    RequestVote,
)
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import Index
from tests.support.conformance.lab import ELECTION_MS, LabCluster
from tests.support.scale import scaled

REQUESTS = (AppendEntries, Heartbeat, PreVote, RequestVote, ReadIndex)

seeds = pytest.mark.parametrize("seed", range(scaled(5)))


def count_requests(lab: LabCluster) -> list[Envelope]:
    """Return a list that collects all requests sent from now on."""
    requests: list[Envelope] = []
    lab.on_send = lambda sent: requests.append(sent) if isinstance(sent.message, REQUESTS) else None
    return requests


# -- 3A ----------------------------------------------------------------------------------------------------


@seeds
def test_initial_election_yields_stable_leader_and_term(seed: int) -> None:
    """TestInitialElection3A."""
    lab = LabCluster(3, seed=seed)
    leader = lab.leader()
    lab.run(50)
    (term,) = lab.terms
    assert term >= 1
    lab.run(2 * ELECTION_MS)
    assert lab.leaders == [leader]
    assert lab.terms == {term}


@seeds
def test_reelection_needs_majority_and_rejoining_node_does_not_disrupt_leader(seed: int) -> None:
    """TestReElection3A."""
    lab = LabCluster(3, seed=seed)
    first = lab.leader()
    lab.disconnect(first)
    second = lab.leader()
    (term,) = lab.terms
    lab.connect()
    lab.run(2 * ELECTION_MS)
    assert lab.leaders == [second], "who comes back disturbs nobody"
    assert lab.terms == {term}
    (third,) = lab.others(first, second)
    lab.disconnect(second, third)
    lab.run(2 * ELECTION_MS)
    assert lab.leaders == [], "neither the lone node, nor who led before"
    lab.connect(third)
    fourth = lab.leader()
    assert fourth in (first, third)
    (term,) = lab.terms
    lab.connect()
    lab.run(2 * ELECTION_MS)
    assert lab.leaders == [fourth]
    assert lab.terms == {term}


@seeds
def test_seven_nodes_have_leader_whenever_three_random_nodes_are_disconnected(seed: int) -> None:
    """TestManyElections3A."""
    lab = LabCluster(7, seed=seed)
    lab.leader()
    for _ in range(10):
        lab.disconnect(*lab.random.sample(lab.names, 3))
        assert lab.run(5 * ELECTION_MS, lambda: lab.find_connected_leader() is not None)
        lab.connect()
        assert lab.run(5 * ELECTION_MS, lambda: lab.find_connected_leader() is not None)
    lab.run(2 * ELECTION_MS)
    assert len(lab.leaders) == 1


# -- 3B ----------------------------------------------------------------------------------------------------


@seeds
def test_sequential_proposals_commit_at_consecutive_indexes(seed: int) -> None:
    """TestBasicAgree3B. Index 1 is the leader's no-op."""
    lab = LabCluster(5, seed=seed)
    lab.leader()
    lab.run(100)
    for number in range(3):
        data = b"%d" % number
        assert lab.count_applied(data) == 0
        assert lab.commit_one(data, 5) == number + 2


@seeds
def test_each_command_is_sent_to_each_peer_once(seed: int) -> None:
    """TestRPCBytes3B."""
    lab = LabCluster(3, seed=seed)
    lab.commit_one(b"first", 3)
    requests = count_requests(lab)
    for number in range(10):
        lab.commit_one(b"%d" % number * 5000, 3)
    appends = [request.message for request in requests if isinstance(request.message, AppendEntries)]
    assert sum(len(entry.data) for append in appends for entry in append.entries) == 2 * 10 * 5000


@seeds
def test_three_nodes_commit_with_one_follower_disconnected_but_not_both(seed: int) -> None:
    """TestFollowerFailure3B."""
    lab = LabCluster(3, seed=seed)
    lab.commit_one(b"101", 3)
    leader = lab.leader()
    one, other = lab.others(leader)
    lab.disconnect(one)
    lab.commit_one(b"102", 2)
    lab.run(ELECTION_MS)
    lab.commit_one(b"103", 2)
    assert lab.leader() == leader
    lab.disconnect(other)
    assert lab.propose(leader, b"104")
    lab.run(2 * ELECTION_MS)
    assert lab.count_applied(b"104") == 0
    assert lab.leaders == []


@seeds
def test_three_nodes_commit_after_losing_first_leader_but_not_second(seed: int) -> None:
    """TestLeaderFailure3B."""
    lab = LabCluster(3, seed=seed)
    lab.commit_one(b"101", 3)
    first = lab.leader()
    lab.disconnect(first)
    lab.commit_one(b"102", 2)
    lab.run(ELECTION_MS)
    lab.commit_one(b"103", 2)
    lab.disconnect(lab.leader())
    for name in lab.names:
        lab.propose(name, b"104")
    lab.run(2 * ELECTION_MS)
    assert lab.count_applied(b"104") == 0


@seeds
def test_reconnected_follower_applies_missed_entries(seed: int) -> None:
    """TestFailAgree3B."""
    lab = LabCluster(3, seed=seed)
    lab.commit_one(b"101", 3)
    follower = lab.others(lab.leader())[0]
    lab.disconnect(follower)
    for data in (b"102", b"103"):
        lab.commit_one(data, 2)
    lab.run(ELECTION_MS)
    for data in (b"104", b"105"):
        lab.commit_one(data, 2)
    lab.connect()
    lab.commit_one(b"106", 3)
    lab.run(ELECTION_MS)
    lab.commit_one(b"107", 3)
    assert [entry.data for entry in lab.servers[follower].applied if entry.data] == [
        b"101", b"102", b"103", b"104", b"105", b"106", b"107",
    ]  # fmt: skip


@seeds
def test_entry_is_not_committed_while_majority_is_disconnected(seed: int) -> None:
    """TestFailNoAgree3B: afterwards, the entry is either overwritten or applied everywhere."""
    lab = LabCluster(5, seed=seed)
    assert lab.commit_one(b"10", 5) == 2
    leader = lab.leader()
    lab.disconnect(*lab.others(leader)[:3])
    assert lab.propose(leader, b"20")
    assert lab.node(leader).log.last_index == 3
    lab.run(2 * ELECTION_MS)
    assert lab.count_applied(b"20") == 0
    lab.connect()
    # The new leader's no-op precedes "30". So does "20", if the new leader had it.
    assert lab.commit_one(b"30", 5) in (4, 5)
    lab.commit_one(b"1000", 5)
    assert lab.count_applied(b"20") in (0, 5)


@seeds
def test_concurrent_proposals_commit_at_consecutive_indexes_in_same_term(seed: int) -> None:
    """TestConcurrentStarts3B."""
    lab = LabCluster(3, seed=seed)
    leader = lab.leader()
    (term,) = lab.terms
    batches = [b"%d" % number for number in range(5)]
    assert all(lab.propose(leader, batch) for batch in batches)
    assert lab.run(100, lambda: all(lab.count_applied(batch) == 3 for batch in batches))
    assert [lab.applied_indexes[batch][leader] for batch in batches] == [2, 3, 4, 5, 6]
    assert lab.terms == {term}


@seeds
def test_uncommitted_entries_of_rejoining_leader_are_discarded(seed: int) -> None:
    """TestRejoin3B."""
    lab = LabCluster(3, seed=seed)
    lab.commit_one(b"101", 3)
    first = lab.leader()
    lab.disconnect(first)
    for data in (b"lost 1", b"lost 2", b"lost 3"):
        assert lab.propose(first, data)
    lab.commit_one(b"103", 2)
    second = lab.leader()
    lab.disconnect(second)
    lab.connect(first)
    lab.commit_one(b"104", 2)
    lab.connect()
    lab.commit_one(b"105", 3)
    for server in lab.live_servers:
        assert [entry.data for entry in server.applied if entry.data] == [b"101", b"103", b"104", b"105"]


@pytest.mark.slow
@seeds
def test_long_divergent_logs_are_repaired_with_few_rejections(seed: int) -> None:
    """TestBackup3B: two partitions leave fifty uncommitted entries each. Backtracking skips whole terms."""
    lab = LabCluster(5, seed=seed)
    lab.commit_one(b"first", 5)
    first = lab.leader()
    ally, *rest = lab.others(first)
    lab.disconnect(*rest)
    assert all(lab.propose(first, b"wrong 1 %d" % i) for i in range(50))
    lab.run(100)
    lab.disconnect(first, ally)
    lab.connect(*rest)
    lab.commit_all([b"right 1 %d" % i for i in range(50)], 3)
    second = lab.leader()
    away = next(name for name in rest if name != second)
    lab.disconnect(away)
    assert all(lab.propose(second, b"wrong 2 %d" % i) for i in range(50))
    lab.run(100)
    lab.disconnect(*lab.names)
    rejections: list[Envelope] = []
    lab.on_send = lambda sent: (
        rejections.append(sent) if isinstance(sent.message, AppendEntriesRejection) else None
    )
    lab.connect(first, ally, away)
    lab.commit_all([b"right 2 %d" % i for i in range(50)], 3)
    lab.connect()
    lab.commit_one(b"last", 5)
    for server in lab.live_servers:
        applied = [entry.data for entry in server.applied if entry.data]
        assert len(applied) == 102
        assert not any(data.startswith(b"wrong") for data in applied)
    assert len(rejections) <= 20


@seeds
def test_request_count_is_bounded_for_election_replication_and_idle_cluster(seed: int) -> None:
    """TestCount3B."""
    lab = LabCluster(3, seed=seed)
    requests = count_requests(lab)
    leader = lab.leader()
    assert len(requests) <= 30
    lab.run(100)
    requests.clear()
    assert all(lab.propose(leader, b"%d" % number) for number in range(10))
    assert lab.run(100, lambda: all(lab.count_applied(b"%d" % number) == 3 for number in range(10)))
    assert len(requests) <= (10 + 1 + 3) * 3
    lab.run(100)
    requests.clear()
    lab.run(1000)
    assert lab.leaders == [leader]
    assert len(requests) <= 60
    assert isinstance(lab.node(leader).role, Leader)
    assert lab.node(leader).commit_index == Index(11)
