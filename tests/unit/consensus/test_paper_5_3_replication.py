"""Tests for section 5.3 of the Raft paper: log replication."""

import pytest

from raftkv.consensus import Envelope, InvariantViolation
from raftkv.consensus.messages import (
    AppendEntries,
    AppendEntriesRejection,
    AppendEntriesReply,
    Heartbeat,
    Propose,
    RequestVoteReply,
)
from raftkv.consensus.progress import ReplicationMode
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import HardState, Index, NodeId, RaftLimits, StorageWriteId, Term
from tests.support.consensus.harness import ConsensusCluster, entries, entry
from tests.support.consensus.single_node import NodeHarness, filter_messages, make_append_entries

N2 = NodeId("n2")
N3 = NodeId("n3")


def test_leader_sends_new_entries_to_all_followers_in_parallel() -> None:
    """The leader appends the command to its log, then issues AppendEntries RPCs in parallel."""
    harness = NodeHarness(5, instant_disk=True)
    harness.become_leader()
    for peer in harness.peers:
        harness.acknowledge(peer, 1)
    harness.node.propose([b"a", b"b"])
    sent = harness.end_turn()
    requests = [(each.receiver, each.message) for each in sent if isinstance(each.message, AppendEntries)]
    assert [receiver for receiver, _ in requests] == harness.peers
    for _, request in requests:
        assert (request.prev_log_index, request.prev_log_term) == (1, 1)
        assert [(each.index, each.term, each.data) for each in request.entries] == [
            (2, 1, b"a"),
            (3, 1, b"b"),
        ]


@pytest.mark.parametrize(
    ("size", "acks", "committed"),
    [
        (1, 0, True),
        (3, 0, False),
        (3, 1, True),
        (3, 2, True),
        (5, 1, False),
        (5, 2, True),
        (5, 3, True),
        (5, 4, True),
        (7, 2, False),
        (7, 3, True),
        (7, 6, True),
        (2, 0, False),
        (2, 1, True),
        (4, 1, False),
        (4, 2, True),
    ],
)
def test_entry_is_committed_once_replicated_on_majority(size: int, acks: int, committed: bool) -> None:
    """A log entry is committed once the leader that created it has replicated it on a majority."""
    harness = NodeHarness(size)
    if size == 1:
        harness.time_out()
    else:
        harness.become_leader()
    for peer in harness.peers[:acks]:
        harness.acknowledge(peer, 1)
    assert (harness.node.commit_index == 1) is committed
    assert [each.index for each in harness.applied] == ([1] if committed else [])


def test_leader_counts_toward_majority_only_after_persisting_entry() -> None:
    """Law 3 (L15): two acknowledgements of five and the leader's own unwritten entry are no majority."""
    harness = NodeHarness(5, instant_disk=False)
    harness.become_candidate()
    harness.complete_write()
    for peer in ("n2", "n3"):
        harness.receive(peer, RequestVoteReply(granted=True))
    assert isinstance(harness.node.role, Leader)
    for peer in ("n2", "n3"):
        harness.acknowledge(peer, 1)
    assert harness.node.commit_index == 0
    while harness.node.commit_index == 0:
        harness.complete_write()
    assert harness.node.commit_index == 1


def test_completed_disk_write_of_older_term_does_not_advance_durable_index() -> None:
    """L14, the ABA race: what was written in term 1 says nothing about the same indexes in term 2."""
    harness = NodeHarness(3)
    harness.become_leader()
    assert harness.leader_role.durable_index == 1
    harness.node.on_persisted(StorageWriteId(Term(0), Index(99), 0))
    assert harness.leader_role.durable_index == 1


def test_leader_sends_commit_index_in_appends_and_heartbeats() -> None:
    """The leader keeps track of the highest committed index and includes it in future AppendEntries."""
    harness = NodeHarness()
    harness.become_leader()
    harness.acknowledge("n2", 1)
    harness.node.propose([b"a"])
    requests = filter_messages(harness.end_turn(), AppendEntries, "n2")
    assert [each.leader_commit for each in requests if isinstance(each, AppendEntries)] == [1]
    (notice,) = filter_messages(harness.wait(50), Heartbeat, "n2")[-1:]
    assert notice == Heartbeat(Index(1), Index(1), 2, time_ms=50)


def test_follower_applies_committed_entries_once_in_log_order() -> None:
    """Once a follower learns that an entry is committed, it applies it (in log order)."""
    harness = NodeHarness()
    for commit in (0, 2, 2, 1, 3):
        harness.receive("n2", make_append_entries(0, 0, entries(1, 1, 1), commit=commit), term=1)
    assert [each.index for each in harness.applied] == [1, 2, 3]


def test_follower_commit_index_is_capped_at_last_entry_of_request() -> None:
    """commitIndex = min(leaderCommit, index of last NEW entry) (Figure 2; L3, L4)."""
    harness = NodeHarness(log=[1, 1, 1, 1])
    harness.receive("n2", make_append_entries(1, 1, entries(1, first=2), commit=9), term=2)
    assert harness.node.commit_index == 2
    harness.receive("n2", make_append_entries(1, 1, commit=9), term=2)
    assert harness.node.commit_index == 2


def test_heartbeat_commits_only_up_to_match_index_and_never_backwards() -> None:
    harness = NodeHarness(log=[1, 1, 1, 1])
    harness.receive("n2", Heartbeat(Index(9), Index(2), 1), term=2)
    assert harness.node.commit_index == 2
    harness.receive("n2", Heartbeat(Index(1), Index(1), 2), term=2)
    assert harness.node.commit_index == 2, "it never goes back"


@pytest.mark.parametrize(
    ("log", "prev", "prev_term", "answer"),
    [
        ([1, 1, 2], 0, 0, AppendEntriesReply(Index(0))),
        ([1, 1, 2], 2, 1, AppendEntriesReply(Index(2))),
        ([1, 1, 2], 3, 2, AppendEntriesReply(Index(3))),
        ([1, 1, 2], 4, 2, AppendEntriesRejection(Index(4), Index(3), Term(2))),
        ([1, 1, 2], 9, 3, AppendEntriesRejection(Index(9), Index(3), Term(2))),
        ([1, 1, 2], 3, 1, AppendEntriesRejection(Index(3), Index(2), Term(1))),
        ([1, 1, 2], 2, 2, AppendEntriesRejection(Index(2), Index(2), Term(1))),
        ([2, 2, 2], 2, 1, AppendEntriesRejection(Index(2), Index(0), Term(0))),
        ([], 1, 1, AppendEntriesRejection(Index(1), Index(0), Term(0))),
    ],
)
def test_append_is_rejected_with_hint_unless_previous_entry_matches(
    log: list[int], prev: int, prev_term: int, answer: object
) -> None:
    """If the follower does not find an entry in its log with the same index and term, it refuses."""
    harness = NodeHarness(log=log)
    sent = harness.receive("n2", make_append_entries(prev, prev_term), term=4)
    assert [each.message for each in sent] == [answer]
    assert harness.terms == log


@pytest.mark.parametrize(
    ("log", "prev", "new", "result"),
    [
        ([1, 1, 1], 3, [2], [1, 1, 1, 2]),  # new entries are appended
        ([1, 1, 1], 2, [2], [1, 1, 2]),  # a conflicting one is replaced
        ([1, 1, 1], 1, [2, 2], [1, 2, 2]),  # with all that follow it
        ([1, 1, 1], 0, [2], [2]),
        ([1, 2, 2], 1, [2], [1, 2, 2]),  # L6: what agrees stays, and so does what follows it
        ([1, 2, 2], 0, [1], [1, 2, 2]),
        ([1, 2, 2], 1, [], [1, 2, 2]),
        ([1, 1, 2], 1, [1, 3, 3], [1, 1, 3, 3]),
    ],
)
def test_follower_replaces_conflicting_entries_and_keeps_matching_entries(
    log: list[int], prev: int, new: list[int], result: list[int]
) -> None:
    """If an existing entry conflicts with a new one, delete it and all that follow; append the rest."""
    harness = NodeHarness(log=log)
    sent = harness.receive(
        "n2", make_append_entries(prev, ([0, *log])[prev], entries(*new, first=prev + 1)), term=4
    )
    assert harness.terms == result
    assert filter_messages(sent, AppendEntriesReply) == [AppendEntriesReply(Index(prev + len(new)))]
    changed = [i for i, term in enumerate(result) if i >= len(log) or log[i] != term]
    assert harness.ready.write is not None  # the term, at least
    assert [each.index - 1 for each in harness.ready.write.entries] == (
        list(range(changed[0], len(result))) if changed else []
    )


def test_follower_acknowledges_entries_only_after_persisting_them() -> None:
    harness = NodeHarness(instant_disk=False)
    assert (
        filter_messages(
            harness.receive("n2", make_append_entries(0, 0, entries(1, 1)), term=1), AppendEntriesReply
        )
        == []
    )
    harness.receive("n2", make_append_entries(2, 1, entries(1, first=3)), term=1)
    assert filter_messages(harness.complete_write(), AppendEntriesReply) == [AppendEntriesReply(Index(2))]


def test_acknowledgement_reports_end_of_request_not_end_of_log() -> None:
    """L7: the follower's entries beyond the request may come from another leader."""
    harness = NodeHarness(log=[1, 1, 1, 1])
    sent = harness.receive("n2", make_append_entries(1, 1, entries(1, first=2)), term=2)
    assert filter_messages(sent, AppendEntriesReply) == [AppendEntriesReply(Index(2))]


def test_unsent_acknowledgement_is_dropped_when_new_leader_overwrites_entries() -> None:
    """Both leaders' requests arrive in the same turn."""
    harness = NodeHarness()
    me = NodeId("n1")
    harness.node.step(Envelope(N2, me, Term(1), make_append_entries(0, 0, entries(1, 1))))
    harness.node.step(Envelope(N3, me, Term(2), make_append_entries(0, 0, entries(2))))
    sent = harness.end_turn()
    replies = [each for each in sent if isinstance(each.message, AppendEntriesReply)]
    assert [(each.receiver, each.term, each.message) for each in replies] == [
        (N3, 2, AppendEntriesReply(Index(1)))
    ]


def test_overwriting_committed_entry_raises_invariant_violation() -> None:
    """Rule L13."""
    harness = NodeHarness(log=[1, 1])
    harness.receive("n2", make_append_entries(2, 1, commit=2), term=1)
    with pytest.raises(InvariantViolation, match="committed index 2"):
        harness.receive("n3", make_append_entries(1, 1, entries(2, first=2)), term=2)


def test_new_leader_starts_replicating_after_its_last_entry() -> None:
    """When a leader first comes to power, it initializes all nextIndex values just after its last index."""
    harness = NodeHarness(log=[1, 1, 2])
    sent = harness.become_leader()
    for request in filter_messages(sent, AppendEntries):
        assert isinstance(request, AppendEntries)
        assert (request.prev_log_index, request.prev_log_term) == (3, 2)
        assert [each.term for each in request.entries] == [3]


def test_rejection_lowers_next_index_and_leaves_match_index_unchanged() -> None:
    """After a rejection, the leader decrements nextIndex and retries. L8: it acknowledges nothing."""
    harness = NodeHarness(log=[1, 1, 2, 2, 2])
    harness.become_leader()
    sent = harness.receive("n2", AppendEntriesRejection(Index(5), Index(4), Term(1)))
    (request,) = filter_messages(sent, AppendEntries, "n2")
    assert isinstance(request, AppendEntries)
    assert (request.prev_log_index, request.prev_log_term) == (2, 1)
    progress = harness.leader_role.progress[N2]
    assert (progress.match_index, progress.next_index) == (0, 3)
    assert harness.node.commit_index == 0


def test_stale_replies_do_not_lower_match_index_or_next_index() -> None:
    """L5: matchIndex increases monotonically, and nextIndex stays above it."""
    harness = NodeHarness(log=[1, 1, 1])
    harness.become_leader()
    harness.acknowledge("n2", 4)
    harness.node.propose([b"x"])
    harness.end_turn()
    progress = harness.leader_role.progress[N2]
    assert (progress.mode, progress.match_index, progress.next_index) == (ReplicationMode.REPLICATE, 4, 6)
    for stale in (AppendEntriesReply(Index(1)), AppendEntriesRejection(Index(3), Index(0), Term(0))):
        harness.receive("n2", stale)
        assert (progress.mode, progress.match_index, progress.next_index) == (ReplicationMode.REPLICATE, 4, 6)


def test_duplicate_rejection_is_ignored() -> None:
    harness = NodeHarness(log=[1, 2, 3, 4])
    harness.become_leader()
    rejection = AppendEntriesRejection(Index(4), Index(3), Term(3))
    harness.receive("n2", rejection)
    assert harness.leader_role.progress[N2].next_index == 4
    assert filter_messages(harness.receive("n2", rejection), AppendEntries) == []
    assert harness.leader_role.progress[N2].next_index == 4


def test_acknowledgement_of_unsent_entry_raises_invariant_violation() -> None:
    harness = NodeHarness()
    harness.become_leader()
    with pytest.raises(InvariantViolation, match="never sent"):
        harness.acknowledge("n2", 7)


def test_probing_leader_sends_one_append_at_a_time() -> None:
    """MsgAppRespWaitReset: only the probed follower's own reply releases the next request."""
    harness = NodeHarness()
    harness.become_leader()
    harness.acknowledge("n3", 1)
    harness.node.propose([b"a"])
    sent = harness.end_turn()
    assert filter_messages(sent, AppendEntries, "n2") == []
    assert len(filter_messages(sent, AppendEntries, "n3")) == 1
    harness.node.propose([b"b"])
    assert filter_messages(harness.end_turn(), AppendEntries, "n2") == []
    assert len(filter_messages(harness.acknowledge("n2", 1), AppendEntries, "n2")) == 1


@pytest.mark.parametrize(("lost", "mode", "next_index"), [(False, "replicate", 4), (True, "probe", 2)])
def test_lost_connection_resets_progress_to_probing_after_match_index(
    lost: bool, mode: str, next_index: int
) -> None:
    harness = NodeHarness()
    harness.become_leader()
    harness.acknowledge("n2", 1)
    harness.node.propose([b"a", b"b"])
    harness.end_turn()
    if lost:
        harness.node.on_peer_lost(N2)
    progress = harness.leader_role.progress[N2]
    assert (progress.mode.value, progress.next_index) == (mode, next_index)


def test_follower_forwards_proposals_to_leader_or_rejects_them_if_leader_is_unknown() -> None:
    """If a client contacts a follower, the follower redirects it: here, it forwards the batches."""
    harness = NodeHarness()
    assert not harness.node.propose([b"a"])
    harness.receive("n2", Heartbeat(Index(0), Index(0), 1), term=1)
    assert harness.node.propose([b"a", b"b"])
    assert [(each.receiver, each.message) for each in harness.end_turn()] == [(N2, Propose((b"a", b"b")))]


def test_candidate_rejects_proposals_and_reads() -> None:
    harness = NodeHarness()
    harness.become_candidate()
    assert not harness.node.propose([b"a"])
    assert not harness.node.request_read_index(1)
    assert harness.receive("n2", Propose((b"a",))) == []
    assert harness.terms == []


def test_leader_rejects_proposals_while_uncommitted_bytes_exceed_limit() -> None:
    harness = NodeHarness(limits=RaftLimits(max_pending_bytes=10))
    harness.become_leader()
    harness.acknowledge("n2", 1)
    assert harness.node.propose([b"x" * 50])
    assert not harness.node.propose([b""])
    harness.end_turn()
    harness.acknowledge("n2", 2)
    assert harness.node.propose([b"y"])


def test_committed_entries_are_applied_once_in_batches_of_max_apply_bytes() -> None:
    harness = NodeHarness(limits=RaftLimits(max_apply_bytes=2), instant_disk=False)
    five = [entry(i, 1, b"x") for i in range(1, 6)]
    harness.receive("n2", make_append_entries(0, 0, five, commit=5), term=1)
    sizes = [len(harness.applied)]
    while harness.node.has_more_entries_to_apply:
        harness.end_turn()
        sizes.append(len(harness.applied))
    assert [each.index for each in harness.applied] == [1, 2, 3, 4, 5]
    assert sizes == [2, 4, 5]


FIGURE_7 = {
    "a": [1, 1, 1, 4, 4, 5, 5, 6, 6],
    "b": [1, 1, 1, 4],
    "c": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
    "d": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
    "e": [1, 1, 1, 4, 4, 4, 4],
    "f": [1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
}


@pytest.mark.parametrize("scenario", sorted(FIGURE_7))
def test_divergent_follower_logs_of_figure_7_converge_to_leaders_log(scenario: str) -> None:
    """The leader forces the followers' logs to duplicate its own; with n3's vote, whose log is short."""
    leader_log = [1, 1, 1, 4, 4, 5, 5, 6, 6, 6]
    logs = {"n1": entries(*leader_log), "n2": entries(*FIGURE_7[scenario]), "n3": entries(1)}
    term_7 = HardState(Term(7), None)
    cluster = ConsensusCluster(logs, logs=logs, hard_states=dict.fromkeys(logs, term_7))
    cluster.cut("n1", "n2")
    cluster.campaign("n1")
    cluster.settle()
    assert cluster.leaders == ["n1"]
    assert cluster.node("n1").current_term == 8
    cluster.heal()
    cluster.peer_lost("n1", "n2")
    assert cluster.run(500, lambda: cluster.node("n2").commit_index == 11)
    assert cluster.servers["n1"].disk.entries == cluster.servers["n2"].disk.entries
    assert cluster.servers["n2"].disk.entries == cluster.servers["n3"].disk.entries
    assert [each.term for each in cluster.servers["n2"].disk.entries][:10] == leader_log


def test_follower_appends_new_entries_of_request_that_begins_in_its_snapshot() -> None:
    harness = NodeHarness(log=[1, 1])
    harness.receive("n2", make_append_entries(2, 1, commit=2))
    harness.node.compact(Index(2))
    harness.receive("n2", make_append_entries(1, 1, entries(1, 1, 1, 1)[1:]))
    assert harness.node.log.slice(Index(3)) == tuple(entries(1, 1, 1, 1)[2:])
