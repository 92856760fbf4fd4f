"""Tests for ``CommandQueue``, whose limits must neither leak nor allow an entry that is too large."""

from raftkv.consensus.types import MAX_ENTRY_BYTES
from raftkv.replica.batching import MAX_COMMAND_BYTES, CommandQueue
from raftkv.replica.pending import ReplicaLimits
from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.engine.machine import KvMachine
from tools.harness.encoded import encode_keep_alive, encode_put

PUT = encode_put(b"k", b"v")
RENEWAL = encode_keep_alive(1)


def test_commands_occupy_queue_only_until_they_are_batched_or_removed() -> None:
    """A size that drifts would eventually reject all writes, or none."""
    queue = CommandQueue(ReplicaLimits())
    for ticket in ("failed", "kept", "failed"):
        queue.add(PUT, ticket, 0)
        queue.add(RENEWAL, ticket, 0)
    queue.requeue_postponed(queue.pop_batch())
    assert queue.size_bytes == 3 * len(PUT + RENEWAL)
    assert len(queue.remove_matching(lambda waiter: waiter.ticket == "failed")) == 4
    assert [(command.ticket, command.data) for command in queue.pop_batch()] == [
        ("kept", RENEWAL),
        ("kept", PUT),
    ]
    assert queue.size_bytes == 0


def test_batch_of_several_commands_stays_within_byte_limit() -> None:
    queue = CommandQueue(ReplicaLimits(max_batch_bytes=3 * len(PUT)))
    for ticket in range(5):
        queue.add(PUT, ticket, 0)
    assert len(queue.pop_batch()) == 3


def test_renewals_join_huge_command_only_while_batch_fits_in_entry() -> None:
    queue = CommandQueue(ReplicaLimits(max_batch_commands=10_000))
    queue.add(encode_put(b"k", bytes(MAX_COMMAND_BYTES - 5_000)), "huge", 0)
    for ticket in range(5_000):
        queue.add(RENEWAL, ticket, 0)
    commands = [command.data for command in queue.pop_batch()]
    assert len(commands) > 1
    assert len(KvMachine().encode_batch(BatchId("n1", 1, 1, 1), commands)) <= MAX_ENTRY_BYTES
