"""Tests that the driver processes each ``Ready`` in order, and acknowledges nothing before it is durable."""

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
    harness = DriverHarness("n1", "n2", "n3")
    await harness.receive("n2", make_append_entries(1, 3))
    assert harness.events == ["write"]
    await advance(100)
    assert harness.get_sent_messages(AppendEntriesReply) == []
    await harness.complete_writes()
    assert harness.get_sent_messages(AppendEntriesReply) == [AppendEntriesReply(Index(3))]


async def test_heartbeat_reply_does_not_wait_for_disk() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.receive("n2", make_append_entries(1, 3))
    await harness.receive("n2", Heartbeat(Index(0), Index(0), 7))
    assert harness.events == ["write", HeartbeatReply(7)]


async def test_append_replies_are_sent_in_order_as_their_writes_complete() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    for index in (1, 2, 3):
        await harness.receive("n2", make_append_entries(index, index))
    assert harness.events == ["write"] * 3
    for index in (1, 2, 3):
        await harness.complete_writes()
        assert harness.get_sent_messages(AppendEntriesReply) == [
            AppendEntriesReply(Index(i)) for i in range(1, index + 1)
        ]


async def test_reply_to_duplicate_append_waits_for_earlier_writes() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.receive("n2", make_append_entries(1, 1))
    await harness.receive("n2", make_append_entries(2, 2))
    # duplicate: nothing to write, but the entries aren't durable yet
    await harness.receive("n2", make_append_entries(1, 2))
    assert harness.events == ["write", "write"]
    await harness.complete_writes()
    assert harness.get_sent_messages(AppendEntriesReply) == [AppendEntriesReply(Index(1))]
    await harness.complete_writes()
    assert harness.get_sent_messages(AppendEntriesReply) == [
        AppendEntriesReply(Index(index)) for index in (1, 2, 2)
    ]
    await harness.receive("n2", make_append_entries(1, 2))
    assert len(harness.get_sent_messages(AppendEntriesReply)) == 4, (
        "with no write under way it leaves at once"
    )


async def test_vote_reply_is_sent_only_after_vote_is_durable() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.receive("n2", RequestVote(Index(0), Term(0)), term=5)
    assert harness.events == ["write"]
    hard_state = harness.pending_writes[0][0].hard_state
    assert hard_state is not None
    assert (hard_state.current_term, hard_state.voted_for) == (5, "n2")
    await harness.complete_writes()
    assert harness.get_sent_messages(RequestVoteReply) == [RequestVoteReply(granted=True)]


async def test_candidate_requests_votes_only_after_own_vote_is_durable() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await advance(301)
    assert [type(event) for event in harness.events] == [PreVote, PreVote]
    await harness.receive("n2", PreVoteReply(Term(1), granted=True), term=0)
    assert harness.get_sent_messages(RequestVote) == []
    await harness.complete_writes()
    assert len(harness.get_sent_messages(RequestVote)) == 2


async def test_leader_replicates_and_commits_before_own_write_is_durable() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.become_leader()
    ticket = harness.put()
    await settle()
    assert [type(event) for event in harness.events] == [AppendEntries, AppendEntries, str]
    assert len(harness.pending_writes) == 1
    await harness.receive("n2", AppendEntriesReply(Index(2)))
    assert get_outcome(ticket) is None, "one disk of three has it"
    await harness.receive("n3", AppendEntriesReply(Index(2)))
    assert get_outcome(ticket) == PutResult(1, 1), "two others have it: our own disk may take its time"
    assert len(harness.pending_writes) == 1


async def test_leader_counts_toward_quorum_only_after_own_write_is_durable() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.become_leader()
    tickets = [harness.put(b"a")]
    await settle()
    tickets.append(harness.put(b"b"))
    await settle()
    await harness.receive("n2", AppendEntriesReply(Index(3)))
    assert [get_outcome(ticket) for ticket in tickets] == [None, None]
    await harness.complete_writes()
    assert [get_outcome(ticket) for ticket in tickets] == [PutResult(1, 1), None]
    await harness.complete_writes()
    assert [get_outcome(ticket) for ticket in tickets] == [PutResult(1, 1), PutResult(2, 1)]


async def test_single_node_acknowledges_write_only_once_durable() -> None:
    harness = DriverHarness("n1")
    await settle()
    await harness.complete_writes()  # its vote
    await harness.complete_writes()  # its no-op
    ticket = harness.put()
    await advance(200)
    assert get_outcome(ticket) is None
    await harness.complete_writes()
    assert get_outcome(ticket) == PutResult(1, 1)


async def test_concurrent_writes_share_one_driver_iteration_and_one_log_entry() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.become_leader()
    before = harness.replica.turns
    tickets = [harness.put(b"%d" % i) for i in range(100)]
    await settle()
    assert harness.replica.turns == before + 1
    ((write, _),) = harness.pending_writes
    assert len(write.entries) == 1
    await harness.complete_writes()
    await harness.receive("n2", AppendEntriesReply(Index(2)))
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
    harness = DriverHarness("n1", "n2", "n3")
    await harness.receive("n2", make_append_entries(1, 1))
    await harness.complete_writes()
    harness.driver.on_peer_lost(NodeId("n2"))
    await advance(10)
    await harness.receive("n3", PreVoteReply(Term(2), granted=True))
    await advance(20)  # only the election timer is left
    await harness.complete_writes()
    assert harness.get_sent_messages(RequestVote) != []
    harness.events.clear()
    await advance(100)
    assert harness.get_sent_messages(PreVote) != [], (
        "long before an election timeout: its leader's link broke"
    )


async def test_read_barrier_waits_for_heartbeat_quorum() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.become_leader()
    ticket = harness.driver.read_barrier(deadline_after(5000))
    await settle()
    assert not ticket.done()
    (heartbeat, _) = harness.get_sent_messages(Heartbeat)
    assert isinstance(heartbeat, Heartbeat)
    await harness.receive("n3", HeartbeatReply(heartbeat.round))
    assert ticket.done()
    assert ticket.result() is None


async def test_requests_without_leader_fail_with_no_quorum_at_deadline() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    loop = asyncio.get_running_loop()
    start = loop.time()
    tickets = [harness.put(timeout_ms=50), harness.driver.read_barrier(deadline_after(120))]
    for ticket, deadline_ms in zip(tickets, (50, 120), strict=True):
        error = (await asyncio.gather(ticket, return_exceptions=True))[0]
        assert isinstance(error, NoQuorum)
        assert error.outcome is Outcome.NOT_APPLIED
        waited_ms = round((loop.time() - start) * 1000, 3)
        assert deadline_ms <= waited_ms < deadline_ms + 2


async def test_canceled_requests_do_not_affect_other_requests() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.become_leader()
    tickets = [harness.put(b"%d" % i) for i in range(4)]
    barriers = [harness.driver.read_barrier(deadline_after(5000)) for _ in range(2)]
    tickets[0].cancel()
    barriers[0].cancel()
    await settle()
    tickets[2].cancel()
    (heartbeat, *_) = harness.get_sent_messages(Heartbeat)
    assert isinstance(heartbeat, Heartbeat)
    await harness.complete_writes()
    await harness.receive("n2", AppendEntriesReply(Index(2)), HeartbeatReply(heartbeat.round))
    assert [get_outcome(tickets[i]) for i in (1, 3)] == [PutResult(2, 1), PutResult(4, 1)]
    assert barriers[1].done()
    late = harness.put(b"late", timeout_ms=30)
    late.cancel()
    await advance(100)  # the deadline of the canceled request passes
    assert harness.fatal_errors == []


async def test_staleness_is_unknown_until_first_commit_then_grows_with_time() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await settle()
    assert harness.driver.staleness_ms() is None
    await harness.receive("n2", Heartbeat(Index(0), Index(0), 1))
    assert harness.driver.staleness_ms() is None, "this leader doesn't know yet what is committed"
    await harness.receive("n2", make_append_entries(1, 1, commit=1))
    await harness.complete_writes()
    assert harness.driver.staleness_ms() == pytest.approx(0, abs=0.5)
    await advance(40)
    assert harness.driver.staleness_ms() == pytest.approx(40, abs=0.5)
