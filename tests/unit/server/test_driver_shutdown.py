"""Tests for driver shutdown after a disk error, an invariant violation, a bug or ``stop``."""

import asyncio
from typing import Any

import pytest

from raftkv.consensus.messages import AppendEntriesReply, HeartbeatReply, ReadIndex, ReadIndexReply
from raftkv.consensus.types import Index, InvariantViolation, NodeId
from raftkv.errors import NoQuorum, Outcome, ShuttingDown
from tests.support.server.driver_harness import DriverHarness, Heartbeat, get_outcome, make_append_entries
from tests.support.virtual_time import advance, deadline_after, settle


async def leader_with_pending_requests() -> tuple[DriverHarness, dict[str, asyncio.Future[Any]]]:
    """Return a leader and its requests: an in-flight write, a write that isn't batched yet, and a read."""
    harness = DriverHarness("n1", "n2", "n3")
    await harness.become_leader()
    waiters: dict[str, asyncio.Future[Any]] = {
        "under way": harness.put(b"a"),
        "read": harness.driver.read_barrier(deadline_after(5000)),
    }
    await settle()
    waiters["pending"] = harness.put(b"b")  # and no turn since
    return harness, waiters


async def test_requests_failing_together_get_separate_error_objects() -> None:
    """A multi-part batch mutates its error if some of its operations were applied."""
    harness = DriverHarness("n1", "n2", "n3")
    tickets = [harness.put(b"a", 100), harness.put(b"b", 100)]
    await advance(101)
    first, second = map(get_outcome, tickets)
    first.outcome = Outcome.UNKNOWN
    assert (type(second), second.outcome, second.retry_after_ms) == (NoQuorum, Outcome.NOT_APPLIED, 1000)


def assert_failed_with_shutting_down(waiters: dict[str, asyncio.Future[Any]]) -> None:
    errors = {name: get_outcome(ticket) for name, ticket in waiters.items()}
    assert all(isinstance(error, ShuttingDown) for error in errors.values()), errors
    assert {name: error.outcome for name, error in errors.items()} == {
        "under way": Outcome.UNKNOWN,
        "read": Outcome.NOT_APPLIED,
        "pending": Outcome.NOT_APPLIED,
    }


async def assert_stopped(harness: DriverHarness) -> None:
    """Assert that the stopped driver sends nothing, writes nothing and rejects requests."""
    harness.events.clear()
    await harness.complete_writes(len(harness.pending_writes))
    await harness.receive("n2", AppendEntriesReply(Index(2)), HeartbeatReply(99))
    await harness.receive("n3", make_append_entries(1, 1), term=9)
    harness.driver.on_peer_lost(NodeId("n2"))
    turns = harness.replica.turns
    await advance(5000)
    assert harness.events == []
    assert harness.replica.turns == turns
    assert harness.machine.store.revision == 0
    for submit in (harness.put, lambda: harness.driver.read_barrier(deadline_after(100))):
        with pytest.raises(ShuttingDown) as raised:
            submit()
        assert raised.value.outcome is Outcome.NOT_APPLIED


async def test_disk_error_fails_pending_requests_and_stops_driver() -> None:
    harness, waiters = await leader_with_pending_requests()
    error = OSError(5, "Input/output error")
    harness.driver.fail(error)
    assert harness.fatal_errors == [error]
    assert_failed_with_shutting_down(waiters)
    await assert_stopped(harness)
    assert harness.fatal_errors == [error]


async def test_append_reply_is_not_sent_after_disk_error() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.receive("n2", make_append_entries(1, 1))
    await harness.receive("n2", make_append_entries(2, 2))
    await harness.complete_writes()
    harness.driver.fail(OSError())
    await harness.complete_writes()
    assert harness.get_sent_messages(AppendEntriesReply) == [AppendEntriesReply(Index(1))]


async def test_invariant_violation_stops_driver_and_is_reported_once() -> None:
    harness, waiters = await leader_with_pending_requests()
    await harness.receive("n2", Heartbeat(Index(0), Index(0), 1))  # another leader of our own term
    assert [type(error) for error in harness.fatal_errors] == [InvariantViolation]
    assert_failed_with_shutting_down(waiters)
    await assert_stopped(harness)
    assert len(harness.fatal_errors) == 1


def broken(*_: Any) -> Any:
    raise RuntimeError("a bug")


@pytest.mark.parametrize("method", ["tick", "step", "on_peer_lost", "on_persisted", "take_ready", "apply"])
async def test_replica_exception_stops_driver_and_is_reported_once(method: str) -> None:
    harness, waiters = await leader_with_pending_requests()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(harness.replica.node if method == "on_persisted" else harness.replica, method, broken)
        harness.driver.on_peer_lost(NodeId("n2"))
        await harness.receive("n2", HeartbeatReply(1))
        await harness.complete_writes(len(harness.pending_writes))
    assert [str(error) for error in harness.fatal_errors] == ["a bug"]
    assert all(isinstance(get_outcome(ticket), ShuttingDown) for ticket in waiters.values())
    await assert_stopped(harness)


@pytest.mark.parametrize("method", ["write", "send"])
async def test_disk_or_transport_exception_fails_requests_and_is_reported_once(method: str) -> None:
    harness, waiters = await leader_with_pending_requests()
    setattr(harness, method, broken)
    await settle()
    assert [str(error) for error in harness.fatal_errors] == ["a bug"]
    assert all(isinstance(get_outcome(ticket), ShuttingDown) for ticket in waiters.values())


async def test_stop_fails_pending_requests_without_fatal_error() -> None:
    harness, waiters = await leader_with_pending_requests()
    waiters["gone"] = harness.put(b"c")
    waiters.pop("gone").cancel()
    harness.driver.stop("this node is stopping")
    assert_failed_with_shutting_down(waiters)
    harness.driver.stop("again")
    await assert_stopped(harness)
    assert harness.fatal_errors == [], "a stop is no failure"


async def test_driver_stopped_before_first_iteration_does_no_io_and_rejects_requests() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    harness.driver.stop("before the first turn")
    await assert_stopped(harness)


async def test_confirmed_read_stays_pending_until_read_index_is_applied() -> None:
    harness = DriverHarness("n1", "n2", "n3")
    await harness.receive("n2", make_append_entries(1, 1), Heartbeat(Index(0), Index(0), 1))
    await harness.complete_writes()
    read = harness.driver.read_barrier(deadline_after(5000))
    await settle()
    (request,) = harness.get_sent_messages(ReadIndex)
    assert isinstance(request, ReadIndex)
    await harness.receive("n2", ReadIndexReply(request.context, Index(1)))
    assert harness.replica.pending_counts["barriers"] == 1
    await harness.receive("n2", Heartbeat(Index(1), Index(1), 2))
    assert read.done()
    assert harness.replica.pending_counts["barriers"] == 0
