"""Tests for filling batches by estimated cost, without starving lease renewals or other commands."""

from __future__ import annotations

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
from tests.support.replica.work import ask, costly, upgraded
from tests.support.state_machine.encoded import encode_grant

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
    cluster = upgraded()
    follower = cluster.followers[0]
    commands = [SMALL_EXPENSIVE]
    if with_cheap_commands:
        commands += [encode(Increment(b"n", 1)), encode(Put(b"k", bytes(2_000)))]
    for command in commands:
        ask(follower, command, command)
    cluster.advance(20)
    for ticket, command in enumerate(commands * 60):
        ask(follower, ticket, command)
    follower.turn()
    assert follower.replica.writes.pending_counts["batches"] >= 15
    cluster.advance(200)
    assert not follower.replica.writes.has_pending_work
    assert sum(count for count, _ in follower.replica.writes.batch_stats) == 61 * len(commands)


@pytest.mark.parametrize("renewal", RENEWALS.values(), ids=list(RENEWALS))
@pytest.mark.parametrize(
    ("command", "max_ahead"),
    [(costly(), 4), (LARGE, 16), (SMALL_EXPENSIVE, 3 * 16)],
    ids=["expensive", "large", "small expensive"],
)
def test_lease_renewal_waits_only_for_inflight_batches(
    renewal: Command, command: bytes, max_ahead: int
) -> None:
    cluster = upgraded()
    leader = cluster.leader
    ask(leader, "grant", encode_grant(60_000, 7))
    ask(leader, "first", command)
    cluster.advance(20)
    leader.answers.clear()
    for ticket in range(max_ahead + 6):
        ask(leader, ticket, command)
    leader.turn()
    ask(leader, "renewal", encode(renewal))
    cluster.advance(200)
    assert list(leader.answers).index("renewal") <= max_ahead
    assert isinstance(leader.answer("renewal"), LeaseResult)


def test_lease_renewals_do_not_starve_large_command() -> None:
    cluster = upgraded()
    leader = cluster.leader
    leader.answers.clear()
    batch_size = ReplicaLimits().max_batch_commands
    for ticket in range(2 * batch_size):
        ask(leader, ticket, encode(KeepAlive(7)))
    ask(leader, "large", LARGE)
    cluster.advance(200)
    assert list(leader.answers).index("large") < batch_size


def test_postponed_command_is_applied_before_later_command() -> None:
    cluster = upgraded()
    leader = cluster.leader
    for ticket in ("first", "postponed"):
        ask(leader, ticket, costly())
    leader.turn()
    ask(leader, "underestimated", encode(Txn([], [DeleteRange(b"a", b"b")] * 20, [])))
    cluster.advance(200)
    assert list(leader.answers)[-3:] == ["first", "postponed", "underestimated"]
