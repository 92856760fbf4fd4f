"""Tests for section 5.4 of the Raft paper: safety, including Figures 3 and 8."""

import pytest

from raftkv.consensus.messages import AppendEntries, RequestVote
from raftkv.consensus.types import HardState, Index, RaftLimits, Term
from tests.support.consensus.harness import ConsensusCluster, entries
from tests.support.consensus.single_node import NodeHarness, extract_votes, filter_messages


@pytest.mark.parametrize(
    ("log", "last_index", "last_term", "granted"),
    [
        # the later last term wins, whatever the lengths
        ([1, 1, 2], 1, 3, True),
        ([1, 1, 2], 9, 1, False),
        ([1, 1, 2], 3, 1, False),
        ([2], 1, 3, True),
        # with the same last term the longer log wins
        ([1, 1, 2], 3, 2, True),
        ([1, 1, 2], 4, 2, True),
        ([1, 1, 2], 2, 2, False),
        # empty logs
        ([], 0, 0, True),
        ([], 1, 1, True),
        ([1], 0, 0, False),
    ],
)
def test_voter_denies_vote_if_its_log_is_more_up_to_date(
    log: list[int], last_index: int, last_term: int, granted: bool
) -> None:
    """5.4.1: the voter denies its vote if its own log is more up-to-date than that of the candidate."""
    harness = NodeHarness(log=log)
    sent = harness.receive("n2", RequestVote(Index(last_index), Term(last_term)), term=5)
    assert extract_votes(sent) == [granted]
    assert harness.node.voted_for == ("n2" if granted else None)


@pytest.mark.parametrize(
    ("voted_for", "last_index", "last_term", "granted"),
    [
        (None, 0, 0, False),
        (None, 1, 1, False),
        (None, 2, 1, False),
        (None, 3, 1, False),
        (None, 0, 2, False),
        (None, 1, 2, False),
        (None, 2, 2, True),
        (None, 3, 2, True),
        (None, 0, 3, True),
        (None, 1, 3, True),
        (None, 2, 3, True),
        (None, 3, 3, True),
        ("n2", 2, 2, True),
        ("n2", 3, 3, True),
        ("n2", 1, 2, False),
        ("n2", 3, 1, False),
        ("n3", 2, 2, False),
        ("n3", 3, 2, False),
        ("n3", 3, 3, False),
        ("n1", 3, 3, False),
    ],
)
def test_vote_requires_up_to_date_log_and_no_vote_for_another_candidate(
    voted_for: str | None, last_index: int, last_term: int, granted: bool
) -> None:
    """Figure 2, RequestVote 2: votedFor is null or the candidate, and its log is at least as up-to-date."""
    harness = NodeHarness(log=[1, 2], term=4, vote=voted_for)
    sent = harness.receive("n2", RequestVote(Index(last_index), Term(last_term)), term=4)
    assert extract_votes(sent) == [granted]


def test_vote_request_carries_index_and_term_of_last_log_entry() -> None:
    """5.4.1: the RPC includes information about the candidate's log."""
    sent = NodeHarness(log=[1, 1, 3]).become_candidate()
    assert set(filter_messages(sent, RequestVote)) == {RequestVote(Index(3), Term(3))}


@pytest.mark.parametrize(
    ("log", "acks", "commit"),
    [
        # the leader's no-op is the entry after these, in the term after the last one
        ([1], {"n2": 2}, 2),
        ([1], {"n2": 1, "n3": 1}, 0),
        ([1, 2], {"n2": 1, "n3": 2}, 0),
        ([1, 2], {"n2": 2, "n3": 2}, 0),
        ([1, 2], {"n3": 3}, 3),
        ([1, 2], {"n2": 1, "n3": 3}, 3),
    ],
)
def test_only_current_term_entries_are_committed_by_counting_replicas(
    log: list[int], acks: dict[str, int], commit: int
) -> None:
    """5.4.2: Raft never commits log entries from previous terms by counting replicas."""
    harness = NodeHarness(log=log)
    harness.become_leader()
    for peer, match in acks.items():
        harness.acknowledge(peer, match)
    assert harness.node.commit_index == commit


def test_committing_entry_also_commits_all_earlier_entries() -> None:
    """5.3/5.4.2: once an entry from the current term has been committed, all prior entries are, in order."""
    harness = NodeHarness(log=[1, 2, 2])
    harness.become_leader()
    harness.acknowledge("n2", 4)
    assert [(each.index, each.term) for each in harness.applied] == [(1, 1), (2, 2), (3, 2), (4, 3)]


def test_new_leader_starts_term_with_no_op_entry() -> None:
    """Section 8: each leader commits a blank no-op entry at the start of its term."""
    harness = NodeHarness(log=[1, 1])
    sent = harness.become_leader()
    for request in filter_messages(sent, AppendEntries):
        assert isinstance(request, AppendEntries)
        assert [(each.index, each.term, each.data) for each in request.entries] == [(3, 2, b"")]


def figure_8(*, s3_logs: list[int]) -> ConsensusCluster:
    """Figure 8 at time (c), before s1 leads again: s1 has 1,2; s2 1,2; s3 as given; s4 1; s5 1,3."""
    logs = {
        "n1": entries(1, 2),
        "n2": entries(1, 2),
        "n3": entries(*s3_logs),
        "n4": entries(1),
        "n5": entries(1, 3),
    }
    return ConsensusCluster(logs, logs=logs, limits=RaftLimits(max_append_bytes=1))


def test_figure_8_old_term_entry_on_majority_can_be_overwritten() -> None:
    """(c) to (d): index 2 of term 2 is on three of five and not committed; s5 may replace it."""
    cluster = figure_8(s3_logs=[1, 2])
    for server in cluster.servers.values():
        assert server.node is not None
        assert server.node.commit_index == 0
    cluster.isolate("n1")
    cluster.campaign("n5")
    cluster.settle()
    while cluster.leaders != ["n5"]:
        cluster.campaign("n5")
        cluster.settle()
    cluster.heal()
    assert cluster.run(3000, lambda: all(s.node and s.node.commit_index >= 3 for s in cluster.live_servers))
    assert cluster.checks.committed[1].term == 3


def test_figure_8_old_term_entry_survives_once_current_term_entry_commits() -> None:
    """(e): if s1 replicates an entry of its current term on a majority, s5 cannot win an election."""
    cluster = figure_8(s3_logs=[1])
    cluster.isolate("n5")
    cluster.campaign("n1")
    cluster.settle()
    while cluster.node("n1").commit_index < 3:
        cluster.campaign("n1")
        cluster.settle()
    assert [each.term for each in cluster.checks.committed][:2] == [1, 2]
    cluster.heal()
    cluster.isolate("n1")
    for _ in range(4):
        cluster.now_ms += 700
        cluster.campaign("n5")
        cluster.settle()
        assert "n5" not in cluster.leaders
    cluster.heal()
    assert cluster.run(3000, lambda: cluster.node("n5").commit_index >= 3)
    assert [each.term for each in cluster.servers["n5"].disk.entries][:2] == [1, 2]


def test_leader_overwrites_uncommitted_entries_with_higher_term_than_its_last_entry() -> None:
    """A leader whose log misses an uncommitted tail of a higher term may win by the votes of others."""
    logs = {"n1": entries(1), "n2": entries(1), "n3": entries(2, 2)}
    cluster = ConsensusCluster(logs, logs=logs, hard_states=dict.fromkeys(logs, HardState(Term(2), None)))
    cluster.isolate("n3")
    cluster.campaign("n1")
    cluster.settle()
    assert cluster.leaders == ["n1"]
    cluster.heal()
    assert cluster.run(3000, lambda: all(s.node and s.node.commit_index >= 2 for s in cluster.live_servers))
    assert [each.term for each in cluster.servers["n3"].disk.entries] == [1, 3]
