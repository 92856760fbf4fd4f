"""Fuzz tests for a replica that receives arbitrary well-formed peer messages.

Byzantine peers are outside the fault model: they may crash the leader, or commit entries that no majority
has. But they must not cause an unexpected exception or a memory leak. If a node can detect an invariant
violation locally, it stops (``consensus/invariants.py``). ``FATAL`` lists all such cases.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any, get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.consensus import messages as m
from raftkv.consensus.election import RaftElection
from raftkv.consensus.membership import encode_membership
from raftkv.consensus.types import (
    MAX_NUMBER,
    AddLearner,
    Entry,
    EntryKind,
    Index,
    InvariantViolation,
    MembershipChange,
    MembershipChangeStatus,
    NodeId,
    PromoteLearner,
    RemoveMember,
    SnapshotMeta,
    Term,
    UpdateAddress,
)
from raftkv.consensus.variants.paxos import PaxosElection
from raftkv.consensus.variants.zab import ZabElection
from raftkv.errors import Outcome, RaftkvError, TooManyRequests
from tests.support.fuzz.replica_harness import LOCAL_NODE, ReplicaHarness, encode_put_batch, make_entry
from tests.support.scale import examples
from tests.support.transport.wire.strategies import memberships

# -- invariant violations --------------------------------------------------------------------------------

FATAL: dict[str, tuple[Callable[[ReplicaHarness], None], m.Message, str]] = {
    "another leader of our term, by a heartbeat": (
        ReplicaHarness.become_leader,
        m.Heartbeat(Index(0), Index(0), 1),
        r"both n2 and n1 lead term 4",
    ),
    "another leader of our term, by entries": (
        ReplicaHarness.become_leader,
        m.AppendEntries(Index(0), Term(0), (), Index(0)),
        r"both n2 and n1 lead term 4",
    ),
    "an acknowledgement of what was never sent": (
        ReplicaHarness.become_leader,
        m.AppendEntriesReply(Index(6)),
        r"n2 acknowledged entry 6, which was never sent",
    ),
    "an acknowledgement of ours that we never gave": (
        ReplicaHarness.become_follower,
        m.Heartbeat(Index(0), Index(5), 2),
        r"n2 says that this node acknowledged entry 5, but its log ends at 4: its data directory was lost",
    ),
    "another entry where one is committed": (
        ReplicaHarness.become_follower,
        m.AppendEntries(Index(1), Term(1), (make_entry(2, 2),), Index(0)),
        r"a leader of term 2 sent another entry for committed index 2",
    ),
}
FATAL_PATTERN = re.compile(
    r"both n[239] and n1 lead term \d+"
    r"|n[239] acknowledged entry \d+, which was never sent"
    r"|n[239] says that this node acknowledged entry \d+, but its log ends at \d+: its data directory was .*"
    r"|a leader of term \d+ sent another entry for committed index \d+"
    r"|term \d+ has two different entries at index \d+"
)


@pytest.mark.parametrize("name", FATAL)
def test_impossible_peer_message_raises_invariant_violation_and_keeps_log(name: str) -> None:
    prepare, message, pattern = FATAL[name]
    harness = ReplicaHarness()
    prepare(harness)
    before = [entry.data for entry in harness.node.log.slice(Index(1), 1 << 30)]
    with pytest.raises(InvariantViolation, match=pattern) as violation:
        harness.receive(message)
    assert FATAL_PATTERN.fullmatch(str(violation.value))
    assert [entry.data for entry in harness.node.log.slice(Index(1), 1 << 30)] == before, (
        "and nothing was cut"
    )


# -- arbitrary messages ----------------------------------------------------------------------------------

near = st.integers(0, 8)
numbers = near | st.sampled_from([2**31, 2**32, 2**62, MAX_NUMBER]) | st.integers(0, MAX_NUMBER)
terms = st.integers(0, 6) | st.sampled_from([2**32, MAX_NUMBER - 2000])
blobs = (
    st.binary(max_size=20)
    | st.just(b"")
    | st.builds(
        encode_put_batch,
        st.sampled_from(["n1", "n2"]),
        st.integers(4, 6),
        st.integers(1, 4),
        st.integers(0, 3),
    )
)


NAMES = st.sampled_from(["n1", "n2", "n3", "n9"])
CHANGES: list[MembershipChange] = [
    AddLearner(NodeId("n9"), "h:1"),
    AddLearner(NodeId("n9"), "h:1", True, NodeId("n1")),
    PromoteLearner(NodeId("n9")),
    RemoveMember(NodeId("n1")),
    RemoveMember(NodeId("n2")),
    UpdateAddress(NodeId("n3"), "h:2"),
]
configs = memberships(NAMES).map(encode_membership)


@st.composite
def appends(draw: st.DrawFn, term: int) -> m.AppendEntries:
    """Draw a message that the codec accepts: consecutive indexes, and terms ascending up to ``term``."""
    prev = draw(near | st.just(MAX_NUMBER - 9))
    prev_term, *rest = sorted(
        draw(st.lists(st.integers(0, min(term, 6)) | st.just(term), min_size=1, max_size=5))
    )
    times = st.sampled_from([0, 5, MAX_NUMBER])
    entries = []
    for n, at in enumerate(rest, 1):
        kind = draw(st.sampled_from(EntryKind))
        data = draw(configs if kind is EntryKind.CONFIG else blobs)
        entries.append(Entry(Index(prev + n), Term(at), kind, draw(times), data))
    return m.AppendEntries(Index(prev), Term(prev_term), tuple(entries), Index(draw(numbers)))


def promise(append: m.AppendEntries) -> m.Promise:
    """Build a ``Promise`` with the entries of ``append``."""
    return m.Promise(True, Term(0), 0, append.prev_log_index, append.prev_log_term, append.entries)


READ_IDS = numbers | st.integers(5 << 32, (5 << 32) + 20)  # local IDs derive from the incarnation
MESSAGES: dict[type, st.SearchStrategy[Any]] = {
    m.PreVote: st.builds(m.PreVote, numbers, numbers, numbers),
    m.PreVoteReply: st.builds(m.PreVoteReply, terms | numbers, st.booleans()),
    m.RequestVote: st.builds(m.RequestVote, numbers, numbers, st.booleans()),
    m.RequestVoteReply: st.builds(m.RequestVoteReply, st.booleans()),
    m.PaxosPreVote: st.builds(m.PaxosPreVote, numbers, numbers, numbers, numbers, numbers),
    m.Prepare: st.builds(m.Prepare, numbers, numbers, st.booleans(), numbers, numbers),
    m.Notification: st.builds(
        m.Notification, terms, st.builds(m.Vote, numbers, numbers, st.sampled_from([None, "n1", "n2", "n9"]))
    ),
    m.FollowerInfo: st.builds(m.FollowerInfo, terms, terms),
    m.LeaderInfo: st.builds(m.LeaderInfo, numbers, numbers, st.booleans()),
    m.AckEpoch: st.builds(m.AckEpoch, st.booleans(), last_log_index=near | numbers, last_log_term=numbers),
    m.Promise: st.nothing(),  # like AppendEntries, depends on the term: see ``messages``
    m.AppendEntries: st.nothing(),
    m.AppendEntriesReply: st.builds(m.AppendEntriesReply, near | near | numbers),
    m.AppendEntriesRejection: st.builds(m.AppendEntriesRejection, numbers, numbers, numbers),
    m.Heartbeat: st.builds(m.Heartbeat, numbers, near | near | numbers, numbers),
    m.HeartbeatReply: st.builds(m.HeartbeatReply, numbers, st.sampled_from(["", "ill"]), st.booleans()),
    m.LeaseGrant: st.builds(m.LeaseGrant, numbers, numbers),
    m.LeaseRead: st.builds(m.LeaseRead, numbers),
    m.ReadIndex: st.builds(m.ReadIndex, numbers),
    m.ReadIndexReply: st.builds(m.ReadIndexReply, READ_IDS, numbers),
    m.Propose: st.builds(m.Propose, st.lists(blobs, max_size=4).map(tuple)),
    m.AppliedIndexRequest: st.builds(m.AppliedIndexRequest, numbers, numbers),
    m.AppliedIndexReply: st.builds(m.AppliedIndexReply, numbers),
    m.TransferRejected: st.builds(m.TransferRejected, numbers, st.just("no")),
    m.TransferLeadership: st.builds(
        m.TransferLeadership, st.sampled_from([None, NodeId("n1"), NodeId("n2"), NodeId("n9")])
    ),
    m.TimeoutNow: st.builds(m.TimeoutNow),
    m.InstallSnapshot: st.builds(
        m.InstallSnapshot, st.builds(SnapshotMeta, numbers, terms, numbers), memberships(NAMES)
    ),
    m.ChangeMembers: st.builds(m.ChangeMembers, numbers, st.sampled_from(CHANGES), st.booleans()),
    m.ChangeMembersReply: st.builds(
        m.ChangeMembersReply,
        READ_IDS,
        st.sampled_from(MembershipChangeStatus),
        near | numbers,
        st.sampled_from(["", "no"]),
    ),
}


@cache
def messages(term: int) -> st.SearchStrategy[Any]:
    """Return a strategy for messages of ``term``. It is cached, because building costs more than drawing."""
    return st.one_of(appends(term), appends(term), appends(term).map(promise), *MESSAGES.values())


def test_fuzz_strategies_cover_every_message_type() -> None:
    assert set(MESSAGES) == set(get_args(m.Message))


STEPS = st.integers(0, 12)
WAITS = st.sampled_from([0.0, 1.0, 60.0, 400.0, 10_000.0])
TIMEOUTS = st.sampled_from([0.0, 100.0, 5000.0])
LOST = st.sampled_from(["n2", "n3", "n9"])
SENDERS = st.sampled_from(["n2", "n2", "n3", "n1", "n9"])
RECEIVERS = st.sampled_from([LOCAL_NODE] * 9 + [NodeId("n2")])
OTHER_TERMS = st.sampled_from(["ours", "ours", "ours", "next", "any"])


def draw_envelope(harness: ReplicaHarness, data: st.DataObject) -> m.Envelope:
    term: int = harness.node.current_term
    match data.draw(OTHER_TERMS):
        case "next":
            term = min(term + 1, MAX_NUMBER - 2000)
        case "any":
            term = data.draw(terms)
    message = data.draw(messages(term))
    sender = data.draw(SENDERS)
    receiver = data.draw(RECEIVERS)
    return m.Envelope(NodeId(sender), receiver, Term(term), message)


def run_random_step(harness: ReplicaHarness, data: st.DataObject) -> None:
    match data.draw(STEPS):
        case 0:
            harness.advance(data.draw(WAITS))
        case 1:
            with suppress(TooManyRequests):
                harness.put(data.draw(TIMEOUTS))
        case 2:
            with suppress(TooManyRequests):
                harness.add_read_barrier(data.draw(TIMEOUTS))
        case 3:
            change = data.draw(st.sampled_from(CHANGES))
            force = data.draw(st.booleans())
            harness.change_members(change, force, data.draw(TIMEOUTS))
        case 4:
            harness.replica.on_peer_lost(NodeId(data.draw(LOST)))
            harness.run_until_idle()
        case _:
            harness.replica.set_time(harness.now_ms)
            harness.replica.step(draw_envelope(harness, data))
            harness.run_until_idle()


@pytest.mark.deep
@given(
    st.sampled_from(
        [None, ReplicaHarness.become_follower, ReplicaHarness.become_candidate, ReplicaHarness.become_leader]
    ),
    st.sampled_from([PaxosElection, ZabElection]),
    st.data(),
)
@examples(300)
def test_fuzzed_replica_raises_known_invariant_violation_or_completes_all_requests(
    prepare: Callable[[ReplicaHarness], None] | None, election: type[RaftElection], data: st.DataObject
) -> None:
    harness = ReplicaHarness(election)
    if prepare is not None:
        prepare(harness)
    try:
        for _ in range(data.draw(st.integers(1, 15), label="steps")):
            run_random_step(harness, data)
    except InvariantViolation as violation:
        if FATAL_PATTERN.fullmatch(str(violation)) is None:
            raise
        return
    # Regardless of the messages, every request completes by its deadline and leaves no state behind.
    harness.advance(20_000)
    assert set(harness.results) == set(range(1, harness.last_ticket + 1))
    assert harness.replica.pending_counts == {
        "commands": 0,
        "command_bytes": 0,
        "batches": 0,
        "barriers": 0,
        "transfers": 0,
        "changes": 0,
    }
    assert harness.replica._reads.granted == []


# -- regressions found by fuzzing ------------------------------------------------------------------------


def test_forged_batch_with_local_id_leaves_pending_write_with_unknown_outcome() -> None:
    """The forged batch's results must not be returned for the real write."""
    for commands in (1, 3):
        harness = ReplicaHarness()
        harness.become_follower()
        ticket = harness.put()
        forged = make_entry(5, 3, encode_put_batch("n1", 5, 1, commands))
        harness.receive(m.AppendEntries(Index(4), Term(3), (forged,), Index(5)))
        assert harness.replica.last_applied == 5
        assert harness.results == {}
        for _ in range(50):
            harness.advance(40)
            harness.receive(m.Heartbeat(Index(5), Index(5), 1))
        harness.advance(4000)
        (result,) = harness.results[ticket]
        assert isinstance(result, RaftkvError)
        assert result.outcome is Outcome.UNKNOWN


def test_unreachable_read_index_is_discarded_when_barrier_times_out() -> None:
    harness = ReplicaHarness()
    harness.become_follower()
    for _ in range(30):
        harness.add_read_barrier(timeout_ms=50)
        reads = harness.replica._reads
        harness.receive(m.ReadIndexReply(reads.inflight_group.first_read_id, Index(MAX_NUMBER)))
        assert reads.granted
        harness.receive(m.Heartbeat(Index(0), Index(0), 1))
        harness.advance(51)
    assert len(harness.results) == 30
    assert harness.replica._reads.granted == []
