"""A replica's work per entry and per turn is bounded, in the steps of ``state_machine/commands/cost.py``."""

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
    """How many entries each turn applies, from now on."""
    replica = server.replica
    apply = server.replica.apply
    taken = []

    def noting(ready: Ready) -> list[Completion]:
        before = replica.last_applied
        answers = apply(ready)
        taken.append(replica.last_applied - before)
        return answers

    pytest.MonkeyPatch().setattr(replica, "apply", noting)
    return taken


def test_costly_commands_that_came_together_are_each_done_once_in_entries_of_their_own() -> None:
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


def test_large_costly_commands_are_not_written_to_the_log_again_and_again() -> None:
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


def test_a_small_command_does_not_wait_for_all_large_costly_ones() -> None:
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


def test_plain_puts_fill_their_batches_after_costly_commands() -> None:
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


def test_a_postponed_command_is_answered_at_its_deadline_when_no_leader_takes_it(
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
    assert late.outcome is Outcome.UNKNOWN  # it was handed to the leader again
    assert follower.machine.store.revision == INCREMENTS


def test_a_turn_applies_a_bounded_amount_of_work() -> None:
    """After a restart, thousands of entries are known to be committed at once."""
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
    taken = note_turns(server)
    cluster.advance(1_500)
    assert server.machine.store.revision == revision
    costly_turns = 4
    turns_of_puts = (
        PLAIN_OPERATION_COST * 10_000 // (ReplicaLimits().max_turn_work + PLAIN_OPERATION_COST * 1_000)
    )
    assert sum(each > 0 for each in taken) >= costly_turns + turns_of_puts, taken
