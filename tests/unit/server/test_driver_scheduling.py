"""Tests that the driver resumes unblocked work immediately, without waiting for a heartbeat or timer."""

from unittest import mock

import pytest

from raftkv.consensus.messages import (
    AppendEntries,
    AppendEntriesReply,
    ChangeMembers,
    Envelope,
    HeartbeatReply,
    LeaseRead,
    Propose,
    ReadIndex,
    ReadIndexReply,
)
from raftkv.consensus.types import Index, NodeId, RaftLimits, RemoveMember, Term
from raftkv.replica.reads import PendingReads
from raftkv.replica.writes import PendingWrites
from raftkv.state_machine.commands.results import PutResult
from tests.support.server.driver_harness import N1, DriverHarness, Heartbeat, get_outcome, make_append_entries
from tests.support.virtual_time import advance, deadline_after, settle


async def start_follower() -> DriverHarness:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.receive("n2", make_append_entries(1, 1, commit=1))
    await harness.complete_writes()
    return harness


@pytest.mark.parametrize("by_lease", [False, True])
async def test_queued_read_is_sent_as_soon_as_previous_read_is_confirmed(by_lease: bool) -> None:
    harness = await start_follower()
    first = harness.driver.read_barrier(deadline_after(5000), by_lease=by_lease)
    await settle()
    harness.driver.read_barrier(deadline_after(5000), by_lease=by_lease)
    await settle()
    (request,) = harness.get_sent_messages(ReadIndex, LeaseRead)
    assert isinstance(request, (ReadIndex, LeaseRead))
    await harness.receive("n2", ReadIndexReply(request.context, Index(1)))
    assert first.done()
    assert len(harness.get_sent_messages(ReadIndex, LeaseRead)) == 2


async def test_queued_write_is_appended_as_soon_as_earlier_batch_is_applied() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.become_leader()
    for key in (b"a", b"b", b"c"):
        harness.put(key)
        await settle()
    assert harness.replica.node.log.last_index == 3, "two batches are in flight"
    await harness.complete_writes()
    await harness.receive("n2", AppendEntriesReply(Index(2)))
    assert harness.replica.node.log.last_index == 4


async def test_small_batch_waits_one_heartbeat_interval_for_larger_inflight_batch() -> None:
    harness = await start_follower()
    harness.put(b"a")
    harness.put(b"b")
    await settle()
    harness.put(b"c")
    await advance(49)
    assert len(harness.get_sent_messages(Propose)) == 1
    await advance(3)
    assert len(harness.get_sent_messages(Propose)) == 2


async def test_write_held_by_pending_bytes_limit_is_replicated_as_soon_as_leader_disk_catches_up() -> None:
    harness = DriverHarness("n1", "n2", "n3", limits=RaftLimits(max_pending_bytes=1))
    await harness.become_leader()
    first = harness.put(b"a")
    await settle()
    for follower in ("n2", "n3"):
        await harness.receive(follower, AppendEntriesReply(Index(2)))
    assert get_outcome(first) == PutResult(1, 1)
    harness.events.clear()
    harness.put(b"b")
    await settle()
    assert harness.get_sent_messages(AppendEntries) == []
    await harness.complete_writes()
    assert len(harness.get_sent_messages(AppendEntries)) == 2


async def test_write_is_forwarded_as_soon_as_replication_resumes() -> None:
    harness = await start_follower()
    harness.driver.set_replication_paused(True)
    harness.put()
    await settle()
    assert harness.get_sent_messages(Propose) == []
    harness.driver.set_replication_paused(False)
    await settle()
    assert len(harness.get_sent_messages(Propose)) == 1


async def test_read_completes_as_soon_as_member_needed_to_confirm_it_is_removed() -> None:
    harness = DriverHarness("n1", "n2")
    await harness.become_leader()
    harness.driver.change_members(RemoveMember(NodeId("n2")), force=False, deadline=deadline_after(5000))
    await settle()
    await harness.complete_writes()
    read = harness.driver.read_barrier(deadline_after(5000))
    await settle()
    assert harness.get_sent_messages(Heartbeat)
    assert not read.done()

    # This commits the joint membership, and is the last message of the removed member.
    await harness.receive("n2", AppendEntriesReply(Index(2)))
    assert read.done()


async def test_membership_change_is_sent_as_soon_as_leader_is_known() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    harness.driver.change_members(RemoveMember(NodeId("n3")), force=False, deadline=deadline_after(5000))
    await settle()
    await harness.receive("n2", make_append_entries(1, 1))
    assert len(harness.get_sent_messages(ChangeMembers)) == 1


@pytest.mark.parametrize("disk_is_last", [False, True])
async def test_write_completes_in_same_loop_iteration_as_its_commit(disk_is_last: bool) -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.become_leader()
    ticket = harness.put()
    await settle()
    reply = Envelope(NodeId("n2"), N1, Term(1), AppendEntriesReply(Index(2)))
    events = [harness.pending_writes.popleft()[1], lambda: harness.driver.on_envelopes([reply])]
    for event in reversed(events) if disk_is_last else events:
        event()
    assert get_outcome(ticket) == PutResult(1, 1)


async def test_message_arriving_between_two_writes_does_not_split_their_batch() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.become_leader()
    harness.put(b"a")
    harness.driver.on_envelopes([Envelope(NodeId("n2"), N1, Term(1), HeartbeatReply(1))])
    harness.put(b"b")
    await settle()
    assert harness.replica.node.log.last_index == 2, "both writes are in one entry"


async def test_driver_iteration_skips_read_or_write_processing_when_none_is_pending() -> None:
    harness = await start_follower()
    read = harness.driver.read_barrier(deadline_after(5000))
    with mock.patch.object(PendingWrites, "before_ready") as writes_visited:
        await settle()
        (request,) = harness.get_sent_messages(ReadIndex)
        assert isinstance(request, ReadIndex)
        await harness.receive("n2", ReadIndexReply(request.context, Index(1)))
        assert read.done()
        with mock.patch.object(PendingReads, "before_ready") as reads_visited:
            await harness.receive("n2", Heartbeat(Index(1), Index(1), 1))
    writes_visited.assert_not_called()
    reads_visited.assert_not_called()
