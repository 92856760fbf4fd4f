"""Tests that the driver resumes unblocked work immediately, without waiting for a heartbeat or timer."""

from __future__ import annotations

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
from tests.support.server.rig import N1, Heartbeat, Rig, append, outcome
from tests.support.virtual_time import advance, after, settle


async def following() -> Rig:
    rig = Rig("n1", "n2", "n3")
    await rig.hear("n2", append(1, 1, commit=1))
    await rig.complete()
    return rig


@pytest.mark.parametrize("by_lease", [False, True])
async def test_queued_read_is_sent_as_soon_as_previous_read_is_confirmed(by_lease: bool) -> None:
    rig = await following()
    first = rig.driver.read_barrier(after(5000), by_lease=by_lease)
    await settle()
    rig.driver.read_barrier(after(5000), by_lease=by_lease)
    await settle()
    (request,) = rig.sent(ReadIndex, LeaseRead)
    assert isinstance(request, (ReadIndex, LeaseRead))
    await rig.hear("n2", ReadIndexReply(request.context, Index(1)))
    assert first.done()
    assert len(rig.sent(ReadIndex, LeaseRead)) == 2


async def test_queued_write_is_appended_as_soon_as_earlier_batch_is_applied() -> None:
    rig = Rig("n1", "n2", "n3")
    await rig.lead()
    for key in (b"a", b"b", b"c"):
        rig.put(key)
        await settle()
    assert rig.replica.node.log.last_index == 3, "two batches are in flight"
    await rig.complete()
    await rig.hear("n2", AppendEntriesReply(Index(2)))
    assert rig.replica.node.log.last_index == 4


async def test_small_batch_waits_one_heartbeat_for_larger_inflight_batch() -> None:
    rig = await following()
    rig.put(b"a")
    rig.put(b"b")
    await settle()
    rig.put(b"c")
    await advance(49)
    assert len(rig.sent(Propose)) == 1
    await advance(3)
    assert len(rig.sent(Propose)) == 2


async def test_blocked_write_is_replicated_as_soon_as_leader_disk_catches_up() -> None:
    rig = Rig("n1", "n2", "n3", limits=RaftLimits(max_pending_bytes=1))
    await rig.lead()
    first = rig.put(b"a")
    await settle()
    for follower in ("n2", "n3"):
        await rig.hear(follower, AppendEntriesReply(Index(2)))
    assert outcome(first) == PutResult(1, 1)
    rig.events.clear()
    rig.put(b"b")
    await settle()
    assert rig.sent(AppendEntries) == []
    await rig.complete()
    assert len(rig.sent(AppendEntries)) == 2


async def test_write_is_forwarded_as_soon_as_replication_resumes() -> None:
    rig = await following()
    rig.driver.set_replication_paused(True)
    rig.put()
    await settle()
    assert rig.sent(Propose) == []
    rig.driver.set_replication_paused(False)
    await settle()
    assert len(rig.sent(Propose)) == 1


async def test_read_completes_as_soon_as_awaited_member_is_removed() -> None:
    rig = Rig("n1", "n2")
    await rig.lead()
    rig.driver.change_members(RemoveMember(NodeId("n2")), force=False, deadline=after(5000))
    await settle()
    await rig.complete()
    read = rig.driver.read_barrier(after(5000))
    await settle()
    assert rig.sent(Heartbeat)
    assert not read.done()

    # This commits the joint membership, and is the last message of the removed member.
    await rig.hear("n2", AppendEntriesReply(Index(2)))
    assert read.done()


async def test_membership_change_is_sent_as_soon_as_leader_is_known() -> None:
    rig = Rig("n1", "n2", "n3")
    rig.driver.change_members(RemoveMember(NodeId("n3")), force=False, deadline=after(5000))
    await settle()
    await rig.hear("n2", append(1, 1))
    assert len(rig.sent(ChangeMembers)) == 1


@pytest.mark.parametrize("disk_is_last", [False, True])
async def test_write_completes_in_same_loop_iteration_as_its_commit(disk_is_last: bool) -> None:
    rig = Rig("n1", "n2", "n3")
    await rig.lead()
    ticket = rig.put()
    await settle()
    reply = Envelope(NodeId("n2"), N1, Term(1), AppendEntriesReply(Index(2)))
    events = [rig.under_way.popleft()[1], lambda: rig.driver.on_envelopes([reply])]
    for event in reversed(events) if disk_is_last else events:
        event()
    assert outcome(ticket) == PutResult(1, 1)


async def test_message_arriving_between_two_writes_does_not_split_their_batch() -> None:
    rig = Rig("n1", "n2", "n3")
    await rig.lead()
    rig.put(b"a")
    rig.driver.on_envelopes([Envelope(NodeId("n2"), N1, Term(1), HeartbeatReply(1))])
    rig.put(b"b")
    await settle()
    assert rig.replica.node.log.last_index == 2, "both writes are in one entry"


async def test_turn_skips_trackers_without_pending_requests() -> None:
    rig = await following()
    read = rig.driver.read_barrier(after(5000))
    with mock.patch.object(PendingWrites, "before_ready") as writes_visited:
        await settle()
        (request,) = rig.sent(ReadIndex)
        assert isinstance(request, ReadIndex)
        await rig.hear("n2", ReadIndexReply(request.context, Index(1)))
        assert read.done()
        with mock.patch.object(PendingReads, "before_ready") as reads_visited:
            await rig.hear("n2", Heartbeat(Index(1), Index(1), 1))
    writes_visited.assert_not_called()
    reads_visited.assert_not_called()
