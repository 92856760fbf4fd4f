"""Tests for the driver's timers: few turns while idle, and no spurious timeouts after a process pause."""

import asyncio
import itertools
from typing import Any
from unittest import mock

from raftkv.consensus.messages import (
    AppendEntriesReply,
    ChangeMembers,
    ChangeMembersReply,
    Heartbeat,
    HeartbeatReply,
    PreVote,
)
from raftkv.consensus.types import Index, MembershipChangeStatus, NodeId, RemoveMember
from tests.support.consensus.resignation import start_resignation_backoff
from tests.support.server.driver_harness import DriverHarness, make_append_entries
from tests.support.virtual_time import advance, deadline_after, settle, simulate_process_pause

TEN_S = 10_000
HEARTBEAT_MS = 50


async def keep_leading(harness: DriverHarness) -> None:
    """Reply to heartbeats as two followers would, for ten seconds."""
    for round_number in range(1, TEN_S // HEARTBEAT_MS + 1):
        await advance(HEARTBEAT_MS)
        for follower in ("n2", "n3"):
            await harness.receive(follower, HeartbeatReply(round_number))


async def test_idle_leader_runs_bounded_number_of_driver_iterations_per_heartbeat() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.become_leader()
    before = harness.replica.turns
    await keep_leading(harness)
    assert harness.is_leader
    heartbeats = len(harness.get_sent_messages(Heartbeat)) // 2
    assert 180 <= heartbeats <= 210
    replies = heartbeats * 2
    assert harness.replica.turns - before <= 2 * heartbeats + replies + 10


async def test_idle_single_node_runs_at_most_two_driver_iterations_per_heartbeat_interval() -> None:
    harness = DriverHarness("n1")
    await settle()
    await harness.complete_writes()
    await harness.complete_writes()
    before = harness.replica.turns
    await advance(TEN_S)
    assert harness.is_leader
    assert harness.replica.turns - before <= 2 * TEN_S / HEARTBEAT_MS + 10


async def test_idle_follower_runs_at_most_one_driver_iteration_per_heartbeat() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    before = harness.replica.turns
    for round_number in range(TEN_S // HEARTBEAT_MS):
        await harness.receive("n2", Heartbeat(Index(0), Index(0), round_number))
        await advance(HEARTBEAT_MS)
    assert harness.get_sent_messages(PreVote) == []
    assert harness.replica.turns - before <= TEN_S / HEARTBEAT_MS + 2, "no turn for a timer that was put off"


async def test_isolated_node_keeps_sending_pre_votes_without_spinning() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    before = harness.replica.turns
    await advance(TEN_S)
    assert 10 <= len(harness.get_sent_messages(PreVote)) // 2 <= 40, "it goes on asking"
    assert harness.replica.turns - before <= 3 * TEN_S / 300 + 10


async def test_uncommitted_writes_do_not_make_driver_spin() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.become_leader()
    start_resignation_backoff(harness.replica.node)
    tickets: list[asyncio.Future[object]] = [harness.put(b"%d" % i, timeout_ms=2 * TEN_S) for i in range(100)]
    await settle()
    await harness.complete_writes()  # its own disk works; the followers' don't
    before = harness.replica.turns
    await keep_leading(harness)
    assert not any(ticket.done() for ticket in tickets)
    heartbeats = TEN_S / HEARTBEAT_MS
    resends = TEN_S / harness.replica._limits.resend_ms
    assert harness.replica.turns - before <= 4 * heartbeats + 2 * resends + 10
    await harness.receive("n2", AppendEntriesReply(Index(2)))
    assert all(ticket.done() for ticket in tickets)


async def test_immediate_membership_change_retry_leaves_timers_running() -> None:
    """A change is retried immediately if the index at which the leader accepted it holds another entry."""
    harness = DriverHarness("n1", "n2", "n3")
    await harness.receive("n2", make_append_entries(1, 1, commit=1))
    await harness.complete_writes()
    change = harness.driver.change_members(
        RemoveMember(NodeId("n3")), force=False, deadline=deadline_after(TEN_S)
    )
    await advance(1)
    (request,) = harness.get_sent_messages(ChangeMembers)
    assert isinstance(request, ChangeMembers)
    await harness.receive(
        "n2", ChangeMembersReply(request.context, MembershipChangeStatus.ACCEPTED, Index(1), "")
    )
    await advance(1)
    assert len(harness.get_sent_messages(ChangeMembers)) == 2
    await advance(TEN_S)
    assert harness.get_sent_messages(PreVote), "it still notices that its leader is silent"
    assert change.done()
    change.exception()


async def test_process_pause_during_disk_write_adds_at_most_election_timeout_to_cluster_time() -> None:
    """The driver must use the time at which the write completes, not the time of its last turn."""
    harness = DriverHarness("n1")
    await settle()
    await harness.complete_writes()
    await harness.complete_writes()
    write = harness.put(timeout_ms=TEN_S * 10)
    await settle()
    before_ms = harness.replica.node.cluster_time_ms
    assert before_ms is not None
    await advance(200)
    simulate_process_pause(60_000)
    await harness.complete_writes()
    after_ms = harness.replica.node.cluster_time_ms
    assert after_ms is not None
    assert after_ms - before_ms <= 301
    assert write.done()


async def test_follower_does_not_campaign_right_after_process_pause() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.receive("n2", Heartbeat(Index(0), Index(0), 1))
    await harness.complete_writes()
    for _ in range(5):
        await advance(HEARTBEAT_MS)
        simulate_process_pause(1_000)  # the process gets no CPU time
        await settle()  # timers run now, before it has read what the leader sent
        await advance(10)
        assert harness.get_sent_messages(PreVote) == []
        await harness.receive("n2", Heartbeat(Index(0), Index(0), 2))
    await advance(400)
    assert len(harness.get_sent_messages(PreVote)) == 2, "the leader's silence counts while this node runs"


async def test_leader_does_not_step_down_right_after_process_pause() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.become_leader()
    simulate_process_pause(1_000)
    await settle()
    await advance(10)
    assert harness.is_leader
    await keep_leading(harness)
    assert harness.is_leader
    await advance(400)
    assert not harness.is_leader, "no follower answers"


async def test_timer_firing_early_does_not_make_driver_spin() -> None:
    """uvloop rounds timers to milliseconds, so a timer under half a millisecond fires immediately."""
    loop = asyncio.get_running_loop()
    timers = itertools.count()
    max_timers = 100
    call_at = loop.call_at

    def early(when: float, *arguments: Any, **options: Any) -> asyncio.TimerHandle:
        return call_at(when - 0.0004 * (next(timers) < max_timers), *arguments, **options)

    with mock.patch.object(loop, "call_at", early):
        harness = DriverHarness("n1")
        await advance(1)
        await harness.complete_writes()
        await advance(10 * HEARTBEAT_MS)
    assert 10 < next(timers) < max_timers
