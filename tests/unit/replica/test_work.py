"""Tests for the work budget per entry and per turn, in the steps of ``state_machine/commands/cost.py``."""

from __future__ import annotations

import pytest

from raftkv.consensus.ready import Ready
from raftkv.consensus.types import Index
from raftkv.errors import NoQuorum, Outcome
from raftkv.replica.pending import Completion, ReplicaLimits
from raftkv.state_machine.commands.cost import PLAIN_OPERATION_COST
from raftkv.state_machine.commands.results import BatchResult, IncrementResult, PutResult
from tests.support.replica.harness import Server
from tests.support.replica.work import INCREMENTS, ask, costly, upgraded
from tests.support.state_machine.encoded import encode_puts


def note_turns(server: Server) -> list[int]:
    """Return a list that records how many entries each later turn applies."""
    replica = server.replica
    apply = server.replica.apply
    applied_counts = []

    def recording_apply(ready: Ready) -> list[Completion]:
        before = replica.last_applied
        answers = apply(ready)
        applied_counts.append(replica.last_applied - before)
        return answers

    pytest.MonkeyPatch().setattr(replica, "apply", recording_apply)
    return applied_counts


def test_expensive_commands_are_split_across_entries_and_applied_once_in_order() -> None:
    cluster = upgraded()
    for server in (cluster.followers[0], cluster.leader):
        before = server.machine.store.revision
        index = server.replica.last_applied
        for ticket in range(5):
            ask(server, (server.name, ticket), costly())
        cluster.advance(200)
        assert server.replica.last_applied - index >= 5
        assert server.machine.store.revision == before + 5 * INCREMENTS
        for ticket in range(5):
            result = server.answer((server.name, ticket))
            assert isinstance(result, BatchResult)
            last = result.results[-1]
            assert isinstance(last, IncrementResult)
            assert last.value == before + (ticket + 1) * INCREMENTS, "in the order in which they came"
    assert len({server.machine.checksum for server in cluster.living}) == 1


def test_large_expensive_commands_are_written_to_log_only_once() -> None:
    cluster = upgraded()
    command = encode_puts((b"key%d" % number, bytes(64)) for number in range(100))
    for server in (cluster.followers[0], cluster.leader):
        ask(server, "first", command)
        cluster.advance(20)
        log = server.replica.node.log
        first = Index(log.last_index + 1)
        for ticket in range(100):
            ask(server, ticket, command)
        cluster.advance(200)
        assert all(isinstance(server.answer(ticket), BatchResult) for ticket in range(100))
        assert sum(len(entry.data) for entry in log.slice(first, 1 << 30)) < 101 * len(command)


def test_small_write_waits_only_for_inflight_expensive_commands() -> None:
    cluster = upgraded()
    follower = cluster.followers[0]
    command = encode_puts((b"%d" % key, bytes(64)) for key in range(500))
    ask(follower, "first", command)
    cluster.advance(20)
    before = follower.machine.store.revision
    for ticket in range(30):
        ask(follower, ticket, command)
    follower.turn()
    follower.put(b"small", ticket="small")
    cluster.advance(200)
    result = follower.answer("small")
    assert isinstance(result, PutResult)
    assert (result.revision - before) // 500 == ReplicaLimits().max_inflight_expensive
    revisions = [follower.answer(ticket).revision for ticket in range(30)]  # type: ignore[union-attr]
    assert revisions == sorted(revisions), "the others keep their order"


def test_plain_puts_still_share_one_entry_after_expensive_command() -> None:
    cluster = upgraded()
    leader = cluster.leader
    ask(leader, "costly", costly())
    cluster.advance(20)
    entries = []
    for _ in range(2):
        before = leader.replica.last_applied
        for number in range(50):
            leader.put(b"%d" % number, bytes(2_000))
        cluster.advance(20)
        entries.append(leader.replica.last_applied - before)
    assert entries == [1, 1]


def test_postponed_command_fails_with_unknown_outcome_when_leader_is_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = upgraded()
    follower = cluster.followers[0]
    for ticket in range(2):
        ask(follower, ticket, costly(), timeout_ms=1_000)
    send = cluster.send

    def send_until_applied(envelope: object) -> None:
        if not follower.answers:
            send(envelope)  # type: ignore[arg-type]

    monkeypatch.setattr(cluster, "send", send_until_applied)
    cluster.advance(3_000, step_ms=10)
    assert isinstance(follower.answer(0), BatchResult)
    late = follower.answer(1)
    assert isinstance(late, NoQuorum)
    assert late.outcome is Outcome.UNKNOWN  # it was resent to the leader
    assert follower.machine.store.revision == INCREMENTS


def test_log_replay_is_spread_over_turns_by_work_budget() -> None:
    """After a restart, a node learns of thousands of committed entries at the same time."""
    cluster = upgraded(1)
    (server,) = cluster.living
    for _ in range(4):
        ask(server, "costly", costly())
        server.turn()
    for number in range(10_000):  # plain puts have no budget, but take time as well
        server.put(b"%d" % number, b"")
    server.turn()
    revision = server.machine.store.revision
    server.start()
    applied_counts = note_turns(server)
    cluster.advance(1_500)
    assert server.machine.store.revision == revision
    expensive_turns = 4
    turns_of_puts = (
        PLAIN_OPERATION_COST * 10_000 // (ReplicaLimits().max_turn_work + PLAIN_OPERATION_COST * 1_000)
    )
    assert sum(count > 0 for count in applied_counts) >= expensive_turns + turns_of_puts, applied_counts
