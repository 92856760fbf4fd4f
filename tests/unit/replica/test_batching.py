"""Tests for filling batches by estimated cost, without starving lease renewals or other commands."""

import pytest

from raftkv.replica.pending import ReplicaLimits
from raftkv.state_machine.commands.commands import (
    Command,
    IdempotentCommand,
    KeepAlive,
    SequencedCommand,
    UserCommand,
    encode,
)
from raftkv.state_machine.commands.operations import DeleteRange, Increment, Put, Txn
from raftkv.state_machine.commands.results import LeaseResult
from tests.support.replica.expensive_commands import encode_expensive_command, make_upgraded_cluster, propose
from tools.harness.encoded import encode_grant

# About 800 steps in 50 bytes, so an entry applies three.
SMALL_EXPENSIVE = encode(Txn([], [DeleteRange(b"a", b"b")] * 5, []))
LARGE = encode(Put(b"large", bytes(300_000)))
RENEWALS = {
    "bare": KeepAlive(7),
    "user": UserCommand("alice", KeepAlive(7)),
    "idempotency key": IdempotentCommand("k" * 255, bytes(16), KeepAlive(7)),
    "user and numbered": UserCommand("alice", SequencedCommand("client", 1, 1, bytes(16), KeepAlive(7))),
}


@pytest.mark.parametrize("with_cheap_commands", [False, True])
def test_small_expensive_commands_are_each_proposed_only_once(with_cheap_commands: bool) -> None:
    cluster = make_upgraded_cluster()
    follower = cluster.followers[0]
    commands = [SMALL_EXPENSIVE]
    if with_cheap_commands:
        commands += [encode(Increment(b"n", 1)), encode(Put(b"k", bytes(2_000)))]
    for command in commands:
        propose(follower, command, command)
    cluster.advance(20)
    for ticket, command in enumerate(commands * 60):
        propose(follower, ticket, command)
    follower.run_until_idle()
    assert follower.replica.writes.pending_counts["batches"] >= 15
    cluster.advance(200)
    assert not follower.replica.writes.has_pending_work
    assert sum(count for count, _ in follower.replica.writes.batch_stats) == 61 * len(commands)


@pytest.mark.slow
@pytest.mark.parametrize("renewal", RENEWALS.values(), ids=list(RENEWALS))
@pytest.mark.parametrize(
    ("command", "max_ahead"),
    [(encode_expensive_command(), 4), (LARGE, 16), (SMALL_EXPENSIVE, 3 * 16)],
    ids=["expensive", "large", "small expensive"],
)
def test_lease_renewal_waits_only_for_inflight_batches(
    renewal: Command, command: bytes, max_ahead: int
) -> None:
    cluster = make_upgraded_cluster()
    leader = cluster.leader
    propose(leader, "grant", encode_grant(60_000, 7))
    propose(leader, "first", command)
    cluster.advance(20)
    leader.results.clear()
    for ticket in range(max_ahead + 6):
        propose(leader, ticket, command)
    leader.run_until_idle()
    propose(leader, "renewal", encode(renewal))
    cluster.advance(200)
    assert list(leader.results).index("renewal") <= max_ahead
    assert isinstance(leader.get_result("renewal"), LeaseResult)


def test_lease_renewals_do_not_starve_large_command() -> None:
    cluster = make_upgraded_cluster()
    leader = cluster.leader
    leader.results.clear()
    batch_size = ReplicaLimits().max_batch_commands
    for ticket in range(2 * batch_size):
        propose(leader, ticket, encode(KeepAlive(7)))
    propose(leader, "large", LARGE)
    cluster.advance(200)
    assert list(leader.results).index("large") < batch_size


def test_command_postponed_by_work_budget_is_applied_before_later_command() -> None:
    cluster = make_upgraded_cluster()
    leader = cluster.leader
    for ticket in ("first", "postponed"):
        propose(leader, ticket, encode_expensive_command())
    leader.run_until_idle()
    propose(leader, "underestimated", encode(Txn([], [DeleteRange(b"a", b"b")] * 20, [])))
    cluster.advance(200)
    assert list(leader.results)[-3:] == ["first", "postponed", "underestimated"]
