"""Work that can go on does so at once: it waits for no heartbeat, and for no other timer."""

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
async def test_a_read_is_sent_when_the_one_before_it_is_granted(by_lease: bool) -> None:
    rig = await following()
    first = rig.driver.read_barrier(after(5000), by_lease=by_lease)
    await settle()
    rig.driver.read_barrier(after(5000), by_lease=by_lease)
    await settle()
    (asked,) = rig.sent(ReadIndex, LeaseRead)
    assert isinstance(asked, (ReadIndex, LeaseRead))
    await rig.hear("n2", ReadIndexReply(asked.context, Index(1)))
    assert first.done()
    assert len(rig.sent(ReadIndex, LeaseRead)) == 2


async def test_a_write_is_sent_when_the_one_before_it_is_applied() -> None:
    rig = Rig("n1", "n2", "n3")
    await rig.lead()
    for key in (b"a", b"b", b"c"):
        rig.put(key)
        await settle()
    assert rig.replica.node.log.last_index == 3, "two batches are in flight"
    await rig.complete()
    await rig.hear("n2", AppendEntriesReply(Index(2)))
    assert rig.replica.node.log.last_index == 4


async def test_a_small_batch_waits_for_a_larger_one_only_until_that_may_be_lost() -> None:
    rig = await following()
    rig.put(b"a")
    rig.put(b"b")
    await settle()
    rig.put(b"c")
    await advance(49)
    assert len(rig.sent(Propose)) == 1
    await advance(3)
    assert len(rig.sent(Propose)) == 2


async def test_a_write_is_appended_when_the_disk_of_the_leader_makes_room() -> None:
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


async def test_a_write_is_sent_when_a_pause_ends() -> None:
    rig = await following()
    rig.driver.set_replication_paused(True)
    rig.put()
    await settle()
    assert rig.sent(Propose) == []
    rig.driver.set_replication_paused(False)
    await settle()
    assert len(rig.sent(Propose)) == 1


async def test_a_read_is_confirmed_when_the_member_that_it_waits_for_is_removed() -> None:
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


async def test_a_change_of_members_is_sent_when_a_leader_is_known() -> None:
    rig = Rig("n1", "n2", "n3")
    rig.driver.change_members(RemoveMember(NodeId("n3")), force=False, deadline=after(5000))
    await settle()
    await rig.hear("n2", append(1, 1))
    assert len(rig.sent(ChangeMembers)) == 1


@pytest.mark.parametrize("disk_is_last", [False, True])
async def test_a_write_is_answered_in_the_pass_that_commits_it(disk_is_last: bool) -> None:
    rig = Rig("n1", "n2", "n3")
    await rig.lead()
    ticket = rig.put()
    await settle()
    reply = Envelope(NodeId("n2"), N1, Term(1), AppendEntriesReply(Index(2)))
    events = [rig.under_way.popleft()[1], lambda: rig.driver.on_envelopes([reply])]
    for event in reversed(events) if disk_is_last else events:
        event()
    assert outcome(ticket) == PutResult(1, 1)


async def test_a_message_joins_the_turn_that_requests_have_scheduled() -> None:
    rig = Rig("n1", "n2", "n3")
    await rig.lead()
    rig.put(b"a")
    rig.driver.on_envelopes([Envelope(NodeId("n2"), N1, Term(1), HeartbeatReply(1))])
    rig.put(b"b")
    await settle()
    assert rig.replica.node.log.last_index == 2, "both writes are in one entry"


async def test_a_turn_visits_only_the_parts_that_have_requests() -> None:
    rig = await following()
    read = rig.driver.read_barrier(after(5000))
    with mock.patch.object(PendingWrites, "before_ready") as writes_visited:
        await settle()
        (asked,) = rig.sent(ReadIndex)
        assert isinstance(asked, ReadIndex)
        await rig.hear("n2", ReadIndexReply(asked.context, Index(1)))
        assert read.done()
        with mock.patch.object(PendingReads, "before_ready") as reads_visited:
            await rig.hear("n2", Heartbeat(Index(1), Index(1), 1))
    writes_visited.assert_not_called()
    reads_visited.assert_not_called()
