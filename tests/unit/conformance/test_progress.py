"""Tests for the leader's per-follower progress: probing, the in-flight window, and late replies."""

from collections.abc import Sequence

import pytest

from raftkv.consensus import Envelope
from raftkv.consensus.messages import (
    AppendEntries,
    AppendEntriesRejection,
    AppendEntriesReply,
    HeartbeatReply,
    Message,
)
from raftkv.consensus.progress import Progress, ReplicationMode
from raftkv.consensus.types import HardState, Index, NodeId, RaftLimits, Term
from tests.support.consensus.harness import ConsensusCluster, entries
from tests.support.consensus.single_node import NodeHarness, filter_messages

N2 = NodeId("n2")


def make_leader(log: Sequence[int] = (), **limits: int) -> tuple[NodeHarness, Progress]:
    """Return n1 as the new leader of three, and its progress for n2, which it is still probing."""
    harness = NodeHarness(log=log, limits=RaftLimits(**limits))
    harness.become_leader()
    return harness, harness.leader_role.progress[N2]


def sent_to_n2(sent: list[Message]) -> list[tuple[int, int]]:
    """(prev, number of entries) of each AppendEntries."""
    return [(m.prev_log_index, len(m.entries)) for m in sent if isinstance(m, AppendEntries)]


@pytest.mark.parametrize(
    ("answer", "mode", "match", "next_index", "probes"),
    [
        # a late rejection, which isn't about the outstanding probe
        (AppendEntriesRejection(Index(2), Index(0), Term(0)), ReplicationMode.PROBE, 0, 4, []),
        # a rejection: probe again where the logs may match
        (AppendEntriesRejection(Index(3), Index(2), Term(1)), ReplicationMode.PROBE, 0, 3, [(2, 2)]),
        # all is there; nothing is left to send
        (AppendEntriesReply(Index(4)), ReplicationMode.REPLICATE, 4, 5, []),
        # what was probed matches, but the no-op isn't there yet: it is sent again
        (AppendEntriesReply(Index(3)), ReplicationMode.REPLICATE, 3, 5, [(3, 1)]),
        # a reply for index 0 confirms and changes nothing
        (AppendEntriesReply(Index(0)), ReplicationMode.PROBE, 0, 4, []),
    ],
)
def test_only_reply_to_outstanding_probe_updates_progress(
    answer: Message, mode: ReplicationMode, match: int, next_index: int, probes: list[tuple[int, int]]
) -> None:
    """n1 probes n2 at index 3, with its no-op, entry 4."""
    harness, progress = make_leader(log=[1, 1, 2])
    sent = harness.receive("n2", answer)
    assert (progress.mode, progress.match_index, progress.next_index) == (mode, match, next_index)
    assert sent_to_n2(filter_messages(sent, AppendEntries, "n2")) == probes


def test_leader_sends_whole_log_to_follower_with_empty_log() -> None:
    harness, progress = make_leader(log=[1, 1])
    sent = harness.receive("n2", AppendEntriesRejection(Index(2), Index(0), Term(0)))
    assert sent_to_n2(filter_messages(sent, AppendEntries, "n2")) == [(0, 3)]
    harness.receive("n2", AppendEntriesReply(Index(0)))
    assert (progress.mode, progress.match_index) == (ReplicationMode.REPLICATE, 0)


@pytest.mark.parametrize("prev", [1, 2, 3])
def test_late_rejection_after_lost_connection_leaves_progress_unchanged(prev: int) -> None:
    """The request predates the lost connection. n2 is known to have entry 2, whatever its reply says."""
    harness, progress = make_leader(log=[1])
    harness.acknowledge("n2", 2)
    harness.node.propose([b"a", b"b"])
    harness.end_turn()
    harness.node.on_peer_lost(N2)
    harness.end_turn()
    assert (progress.mode, progress.match_index, progress.next_index) == (ReplicationMode.PROBE, 2, 3)
    for _ in range(2):
        sent = harness.receive("n2", AppendEntriesRejection(Index(prev), Index(0), Term(0)))
        assert filter_messages(sent, AppendEntries, "n2") == []
        assert (progress.mode, progress.match_index, progress.next_index) == (ReplicationMode.PROBE, 2, 3)


def test_late_rejection_while_pipelining_does_not_rewind_below_match_index() -> None:
    """A later acknowledgement overtook the rejection, so its hint is stale."""
    harness, progress = make_leader(log=[1])
    harness.acknowledge("n2", 2)
    harness.node.propose([b"a", b"b"])
    harness.end_turn()
    assert (progress.mode, progress.match_index, progress.next_index) == (ReplicationMode.REPLICATE, 2, 5)
    sent = harness.receive("n2", AppendEntriesRejection(Index(4), Index(1), Term(1)))
    assert (progress.mode, progress.match_index, progress.next_index) == (ReplicationMode.PROBE, 2, 3)
    assert sent_to_n2(filter_messages(sent, AppendEntries, "n2")) == [(2, 2)]


def full_window() -> tuple[NodeHarness, Progress]:
    """n2 has acknowledged entry 1; entries 2 to 4 fill its window, 5 to 9 wait."""
    harness, progress = make_leader(max_inflight_messages=3)
    harness.acknowledge("n2", 1)
    for i in range(8):
        harness.node.propose([b"%d" % i])
        harness.end_turn()
    assert [last for last, _ in progress.window.inflight] == [2, 3, 4]
    return harness, progress


def test_full_inflight_window_blocks_further_append_entries() -> None:
    harness, progress = full_window()
    assert not progress.has_window_capacity(3, 1 << 20)
    assert filter_messages(harness.end_turn(), AppendEntries, "n2") == []


@pytest.mark.parametrize(("ack", "left"), [(2, 2), (3, 1), (4, 0)])
def test_reply_frees_inflight_window_up_to_acknowledged_index(ack: int, left: int) -> None:
    harness, progress = full_window()
    sent = harness.acknowledge("n2", ack)
    assert sent_to_n2(filter_messages(sent, AppendEntries, "n2")) == [(4, 5)], (
        "all that waited, in one message"
    )
    assert [last for last, _ in progress.window.inflight] == [*[2, 3, 4][3 - left :], 9]
    assert progress.window.inflight_bytes == left + 5


@pytest.mark.parametrize("late", [AppendEntriesReply(Index(1)), AppendEntriesReply(Index(0))])
def test_late_reply_does_not_advance_inflight_window(late: Message) -> None:
    harness, progress = full_window()
    for _ in range(2):
        assert filter_messages(harness.receive("n2", late), AppendEntries, "n2") == []
    assert [last for last, _ in progress.window.inflight] == [2, 3, 4]


def test_stalled_full_window_is_probed_with_empty_append_per_heartbeat() -> None:
    """Probing starts with the second heartbeat, and the probes don't count as in flight."""
    harness, progress = full_window()
    probes = []
    for _ in range(4):
        sent = harness.wait(50)
        probes.append(sent_to_n2(filter_messages(sent, AppendEntries, "n2")))
        for peer in harness.peers:
            harness.receive(peer, HeartbeatReply(harness.leader_role.round))
    assert probes == [[], [(4, 0)], [(4, 0)], [(4, 0)]]
    assert [last for last, _ in progress.window.inflight] == [2, 3, 4]


# A leader's log, a follower's, and where the leader's probes begin until they match. The no-op is not shown.
DIVERGENCES: list[tuple[list[int], list[int], list[int]]] = [
    # the follower's hint is enough: it skips its own later terms
    ([1, 2, 2, 4, 4, 4, 4], [1, 2, 2, 3, 3, 3, 3, 3, 3, 3, 3], [7, 3]),
    ([1, 2, 2, 3, 4, 4, 4, 5], [1, 2, 2, 3, 3, 3, 3, 3, 3, 3, 3], [8, 4]),
    # the leader's own log is enough: both logs match to the end of term 1
    ([1, 1, 1, 1, 5], [1, 1, 1, 1], [5, 4]),
    ([1, 1, 1, 1, 5, 5], [1, 1, 1, 1], [6, 4]),
    # the follower's log ends early, then agrees
    ([1, 2, 3, 4, 4], [1], [5, 1]),
    ([1, 1, 3, 3, 3], [], [5, 0]),
    # both skip
    ([1, 1, 1, 4, 4, 5, 5], [1, 1, 1, 2, 2, 3, 3], [7, 3]),
    ([2, 2, 5, 5, 5], [1, 1, 1, 1, 1], [5, 0]),
    # interleaved terms cost one rejection each, however many entries they have
    ([1, 3, 3, 3, 5, 5], [1, 3, 3, 4, 4, 4], [6, 4, 3]),
    ([1, 3, 5, 7], [1, 2, 4, 6], [4, 3, 2, 1]),
    ([1, 1, 3, 3, 3, 5], [1, 1, 2, 2, 2, 4], [6, 5, 2]),
]


@pytest.mark.parametrize(("leader", "follower", "prevs"), DIVERGENCES)
def test_backtracking_after_rejection_skips_whole_terms(
    leader: list[int], follower: list[int], prevs: list[int]
) -> None:
    """Raft paper, end of 5.3. n3 has an empty log, and provides the vote."""
    logs = {"n1": entries(*leader), "n2": entries(*follower), "n3": []}
    term = HardState(Term(max(leader + follower)), None)
    cluster = ConsensusCluster(logs, logs=logs, hard_states=dict.fromkeys(logs, term))
    probed: list[int] = []

    def watch(envelope: Envelope) -> None:
        if isinstance(envelope.message, AppendEntries) and envelope.receiver == "n2":
            probed.append(envelope.message.prev_log_index)

    cluster.on_send = watch
    cluster.campaign("n1")
    cluster.settle()
    assert cluster.leaders == ["n1"]
    assert probed == prevs
    assert cluster.servers["n2"].disk.entries == cluster.servers["n1"].disk.entries
