"""Tests that the driver processes each ``Ready`` in order, and acknowledges nothing before it is durable."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.consensus.messages import (
    AppendEntries,
    AppendEntriesReply,
    HeartbeatReply,
    PreVote,
    PreVoteReply,
    RequestVote,
    RequestVoteReply,
)
from raftkv.consensus.types import Index, NodeId, Term
from raftkv.errors import NoQuorum, Outcome
from raftkv.state_machine.commands.results import PutResult
from tests.support.server.driver_harness import DriverHarness, Heartbeat, get_outcome, make_append_entries
from tests.support.virtual_time import advance, deadline_after, settle


async def test_append_reply_is_sent_only_after_write_is_durable() -> None:
    rig = DriverHarness("n1", "n2", "n3")
    await rig.receive("n2", make_append_entries(1, 3))
    assert rig.events == ["write"]
    await advance(100)
    assert rig.get_sent_messages(AppendEntriesReply) == []
    await rig.complete_writes()
    assert rig.get_sent_messages(AppendEntriesReply) == [AppendEntriesReply(Index(3))]


async def test_heartbeat_reply_does_not_wait_for_disk() -> None:
    rig = DriverHarness("n1", "n2", "n3")
    await rig.receive("n2", make_append_entries(1, 3))
    await rig.receive("n2", Heartbeat(Index(0), Index(0), 7))
    assert rig.events == ["write", HeartbeatReply(7)]


async def test_append_replies_are_sent_in_order_as_their_writes_complete() -> None:
    rig = DriverHarness("n1", "n2", "n3")
    for index in (1, 2, 3):
        await rig.receive("n2", make_append_entries(index, index))
    assert rig.events == ["write"] * 3
    for index in (1, 2, 3):
        await rig.complete_writes()
        assert rig.get_sent_messages(AppendEntriesReply) == [
            AppendEntriesReply(Index(i)) for i in range(1, index + 1)
        ]


async def test_reply_to_duplicate_append_waits_for_earlier_writes() -> None:
    rig = DriverHarness("n1", "n2", "n3")
    await rig.receive("n2", make_append_entries(1, 1))
    await rig.receive("n2", make_append_entries(2, 2))
    # duplicate: nothing to write, but the entries aren't durable yet
    await rig.receive("n2", make_append_entries(1, 2))
    assert rig.events == ["write", "write"]
    await rig.complete_writes()
    assert rig.get_sent_messages(AppendEntriesReply) == [AppendEntriesReply(Index(1))]
    await rig.complete_writes()
    assert rig.get_sent_messages(AppendEntriesReply) == [
        AppendEntriesReply(Index(index)) for index in (1, 2, 2)
    ]
    await rig.receive("n2", make_append_entries(1, 2))
    assert len(rig.get_sent_messages(AppendEntriesReply)) == 4, "with no write under way it leaves at once"


async def test_vote_reply_is_sent_only_after_vote_is_durable() -> None:
    rig = DriverHarness("n1", "n2", "n3")
    await rig.receive("n2", RequestVote(Index(0), Term(0)), term=5)
    assert rig.events == ["write"]
    hard_state = rig.pending_writes[0][0].hard_state
    assert hard_state is not None
    assert (hard_state.current_term, hard_state.voted_for) == (5, "n2")
    await rig.complete_writes()
    assert rig.get_sent_messages(RequestVoteReply) == [RequestVoteReply(granted=True)]


async def test_candidate_requests_votes_only_after_own_vote_is_durable() -> None:
    rig = DriverHarness("n1", "n2", "n3")
    await advance(301)
    assert [type(event) for event in rig.events] == [PreVote, PreVote]
    await rig.receive("n2", PreVoteReply(Term(1), granted=True), term=0)
    assert rig.get_sent_messages(RequestVote) == []
    await rig.complete_writes()
    assert len(rig.get_sent_messages(RequestVote)) == 2


async def test_leader_replicates_and_commits_before_own_write_is_durable() -> None:
    rig = DriverHarness("n1", "n2", "n3")
    await rig.become_leader()
    ticket = rig.put()
    await settle()
    assert [type(event) for event in rig.events] == [AppendEntries, AppendEntries, str]
    assert len(rig.pending_writes) == 1
    await rig.receive("n2", AppendEntriesReply(Index(2)))
    assert get_outcome(ticket) is None, "one disk of three has it"
    await rig.receive("n3", AppendEntriesReply(Index(2)))
    assert get_outcome(ticket) == PutResult(1, 1), "two others have it: our own disk may take its time"
    assert len(rig.pending_writes) == 1


async def test_leader_counts_toward_quorum_only_after_own_write_is_durable() -> None:
    rig = DriverHarness("n1", "n2", "n3")
    await rig.become_leader()
    tickets = [rig.put(b"a")]
    await settle()
    tickets.append(rig.put(b"b"))
    await settle()
    await rig.receive("n2", AppendEntriesReply(Index(3)))
    assert [get_outcome(ticket) for ticket in tickets] == [None, None]
    await rig.complete_writes()
    assert [get_outcome(ticket) for ticket in tickets] == [PutResult(1, 1), None]
    await rig.complete_writes()
    assert [get_outcome(ticket) for ticket in tickets] == [PutResult(1, 1), PutResult(2, 1)]


async def test_single_node_acknowledges_write_only_once_durable() -> None:
    rig = DriverHarness("n1")
    await settle()
    await rig.complete_writes()  # its vote
    await rig.complete_writes()  # its no-op
    ticket = rig.put()
    await advance(200)
    assert get_outcome(ticket) is None
    await rig.complete_writes()
    assert get_outcome(ticket) == PutResult(1, 1)


async def test_concurrent_writes_share_one_driver_iteration_and_one_log_entry() -> None:
    rig = DriverHarness("n1", "n2", "n3")
    await rig.become_leader()
    before = rig.replica.turns
    tickets = [rig.put(b"%d" % i) for i in range(100)]
    await settle()
    assert rig.replica.turns == before + 1
    ((write, _),) = rig.pending_writes
    assert len(write.entries) == 1
    await rig.complete_writes()
    await rig.receive("n2", AppendEntriesReply(Index(2)))
    assert [get_outcome(ticket) for ticket in tickets] == [PutResult(i, 1) for i in range(1, 101)]


async def test_completed_disk_write_that_commits_nothing_triggers_no_driver_iteration() -> None:
    follower = DriverHarness("n1", "n2", "n3")
    leader = DriverHarness("n1", "n2", "n3")
    await follower.receive("n2", make_append_entries(1, 3))
    before = follower.replica.turns
    await follower.complete_writes()
    assert follower.get_sent_messages(AppendEntriesReply) == [AppendEntriesReply(Index(3))]
    assert follower.replica.turns == before
    await leader.become_leader()
    leader.put()
    await settle()
    before = leader.replica.turns
    await leader.complete_writes()
    assert leader.replica.turns == before, "a majority is still to come"
    await leader.receive("n2", AppendEntriesReply(Index(2)))
    assert leader.replica.turns == before + 1


async def test_candidate_retries_election_early_after_leader_connection_loss() -> None:
    rig = DriverHarness("n1", "n2", "n3")
    await rig.receive("n2", make_append_entries(1, 1))
    await rig.complete_writes()
    rig.driver.on_peer_lost(NodeId("n2"))
    await advance(10)
    await rig.receive("n3", PreVoteReply(Term(2), granted=True))
    await advance(20)  # only the election timer is left
    await rig.complete_writes()
    assert rig.get_sent_messages(RequestVote) != []
    rig.events.clear()
    await advance(100)
    assert rig.get_sent_messages(PreVote) != [], "long before an election timeout: its leader's link broke"


async def test_read_barrier_waits_for_heartbeat_quorum() -> None:
    rig = DriverHarness("n1", "n2", "n3")
    await rig.become_leader()
    ticket = rig.driver.read_barrier(deadline_after(5000))
    await settle()
    assert not ticket.done()
    (heartbeat, _) = rig.get_sent_messages(Heartbeat)
    assert isinstance(heartbeat, Heartbeat)
    await rig.receive("n3", HeartbeatReply(heartbeat.round))
    assert ticket.done()
    assert ticket.result() is None


async def test_requests_without_leader_fail_with_no_quorum_at_deadline() -> None:
    rig = DriverHarness("n1", "n2", "n3")
    loop = asyncio.get_running_loop()
    start = loop.time()
    tickets = [rig.put(timeout_ms=50), rig.driver.read_barrier(deadline_after(120))]
    for ticket, deadline_ms in zip(tickets, (50, 120), strict=True):
        error = (await asyncio.gather(ticket, return_exceptions=True))[0]
        assert isinstance(error, NoQuorum)
        assert error.outcome is Outcome.NOT_APPLIED
        waited_ms = round((loop.time() - start) * 1000, 3)
        assert deadline_ms <= waited_ms < deadline_ms + 2


async def test_canceled_requests_do_not_affect_other_requests() -> None:
    rig = DriverHarness("n1", "n2", "n3")
    await rig.become_leader()
    tickets = [rig.put(b"%d" % i) for i in range(4)]
    barriers = [rig.driver.read_barrier(deadline_after(5000)) for _ in range(2)]
    tickets[0].cancel()
    barriers[0].cancel()
    await settle()
    tickets[2].cancel()
    (heartbeat, *_) = rig.get_sent_messages(Heartbeat)
    assert isinstance(heartbeat, Heartbeat)
    await rig.complete_writes()
    await rig.receive("n2", AppendEntriesReply(Index(2)), HeartbeatReply(heartbeat.round))
    assert [get_outcome(tickets[i]) for i in (1, 3)] == [PutResult(2, 1), PutResult(4, 1)]
    assert barriers[1].done()
    late = rig.put(b"late", timeout_ms=30)
    late.cancel()
    await advance(100)  # the deadline of the canceled request passes
    assert rig.fatal_errors == []


async def test_staleness_is_unknown_until_first_commit_then_grows_with_time() -> None:
    rig = DriverHarness("n1", "n2", "n3")
    await settle()
    assert rig.driver.staleness_ms() is None
    await rig.receive("n2", Heartbeat(Index(0), Index(0), 1))
    assert rig.driver.staleness_ms() is None, "this leader doesn't know yet what is committed"
    await rig.receive("n2", make_append_entries(1, 1, commit=1))
    await rig.complete_writes()
    assert rig.driver.staleness_ms() == pytest.approx(0, abs=0.5)
    await advance(40)
    assert rig.driver.staleness_ms() == pytest.approx(40, abs=0.5)
