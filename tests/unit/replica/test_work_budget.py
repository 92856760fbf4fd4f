"""Tests for the work budget per entry and per turn, in the steps of ``state_machine/commands/cost.py``."""

import pytest

from raftkv.consensus.ready import Ready
from raftkv.consensus.types import Index
from raftkv.errors import NoQuorum, Outcome
from raftkv.replica.pending import Completion, ReplicaLimits
from raftkv.state_machine.commands.cost import PLAIN_OPERATION_COST
from raftkv.state_machine.commands.results import BatchResult, IncrementResult, PutResult
from tests.support.replica.expensive_commands import (
    INCREMENTS,
    encode_expensive_command,
    make_upgraded_cluster,
    propose,
)
from tests.support.replica.harness import ReplicaServer
from tools.harness.encoded import encode_puts


def record_entries_per_turn(server: ReplicaServer) -> list[int]:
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


@pytest.mark.slow
def test_expensive_commands_are_split_across_entries_and_applied_once_in_order() -> None:
    cluster = make_upgraded_cluster()
    for server in (cluster.followers[0], cluster.leader):
        before = server.machine.store.revision
        index = server.replica.last_applied
        for ticket in range(5):
            propose(server, (server.name, ticket), encode_expensive_command())
        cluster.advance(200)
        assert server.replica.last_applied - index >= 5
        assert server.machine.store.revision == before + 5 * INCREMENTS
        for ticket in range(5):
            result = server.get_result((server.name, ticket))
            assert isinstance(result, BatchResult)
            last = result.results[-1]
            assert isinstance(last, IncrementResult)
            assert last.value == before + (ticket + 1) * INCREMENTS, "in the order in which they came"
    assert len({server.machine.checksum for server in cluster.live_servers}) == 1


@pytest.mark.slow
def test_large_expensive_commands_are_written_to_log_only_once() -> None:
    cluster = make_upgraded_cluster()
    command = encode_puts((b"key%d" % number, bytes(64)) for number in range(100))
    for server in (cluster.followers[0], cluster.leader):
        propose(server, "first", command)
        cluster.advance(20)
        log = server.replica.node.log
        first = Index(log.last_index + 1)
        for ticket in range(100):
            propose(server, ticket, command)
        cluster.advance(200)
        assert all(isinstance(server.get_result(ticket), BatchResult) for ticket in range(100))
        assert sum(len(entry.data) for entry in log.slice(first, 1 << 30)) < 101 * len(command)


@pytest.mark.slow
def test_small_write_waits_only_for_inflight_expensive_commands() -> None:
    cluster = make_upgraded_cluster()
    follower = cluster.followers[0]
    command = encode_puts((b"%d" % key, bytes(64)) for key in range(500))
    propose(follower, "first", command)
    cluster.advance(20)
    before = follower.machine.store.revision
    for ticket in range(30):
        propose(follower, ticket, command)
    follower.run_until_idle()
    follower.put(b"small", ticket="small")
    cluster.advance(200)
    result = follower.get_result("small")
    assert isinstance(result, PutResult)
    assert (result.revision - before) // 500 == ReplicaLimits().max_inflight_expensive
    revisions = [follower.get_result(ticket).revision for ticket in range(30)]  # type: ignore[union-attr]
    assert revisions == sorted(revisions), "the others keep their order"


def test_plain_puts_still_share_one_entry_after_expensive_command() -> None:
    cluster = make_upgraded_cluster()
    leader = cluster.leader
    propose(leader, "costly", encode_expensive_command())
    cluster.advance(20)
    entries = []
    for _ in range(2):
        before = leader.replica.last_applied
        for number in range(50):
            leader.put(b"%d" % number, bytes(2_000))
        cluster.advance(20)
        entries.append(leader.replica.last_applied - before)
    assert entries == [1, 1]


def test_command_postponed_by_work_budget_fails_with_unknown_outcome_when_leader_is_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = make_upgraded_cluster()
    follower = cluster.followers[0]
    for ticket in range(2):
        propose(follower, ticket, encode_expensive_command(), timeout_ms=1_000)
    send = cluster.send

    def send_until_applied(envelope: object) -> None:
        if not follower.results:
            send(envelope)  # type: ignore[arg-type]

    monkeypatch.setattr(cluster, "send", send_until_applied)
    cluster.advance(3_000, step_ms=10)
    assert isinstance(follower.get_result(0), BatchResult)
    late = follower.get_result(1)
    assert isinstance(late, NoQuorum)
    assert late.outcome is Outcome.UNKNOWN  # it was resent to the leader
    assert follower.machine.store.revision == INCREMENTS


@pytest.mark.slow
def test_log_replay_is_spread_over_loop_iterations_by_work_budget() -> None:
    """After a restart, a node learns of thousands of committed entries at the same time."""
    cluster = make_upgraded_cluster(1)
    (server,) = cluster.live_servers
    for _ in range(4):
        propose(server, "costly", encode_expensive_command())
        server.run_until_idle()
    for number in range(10_000):  # plain puts have no budget, but take time as well
        server.put(b"%d" % number, b"")
    server.run_until_idle()
    revision = server.machine.store.revision
    server.start()
    applied_counts = record_entries_per_turn(server)
    cluster.advance(1_500)
    assert server.machine.store.revision == revision
    expensive_turns = 4
    turns_of_puts = (
        PLAIN_OPERATION_COST * 10_000 // (ReplicaLimits().max_turn_work + PLAIN_OPERATION_COST * 1_000)
    )
    assert sum(count > 0 for count in applied_counts) >= expensive_turns + turns_of_puts, applied_counts
