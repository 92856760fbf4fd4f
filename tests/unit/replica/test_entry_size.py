"""Tests for the entry size limit, which ensures that every appended entry can be replicated."""

import pytest

from raftkv.config import MAX_BODY_BYTES
from raftkv.consensus.messages import AppendEntries, Envelope, Propose
from raftkv.consensus.types import MAX_ENTRY_BYTES, EntryKind, Index, InvariantViolation, Term
from raftkv.errors import Outcome, TooLarge
from raftkv.replica.batching import MAX_COMMAND_BYTES
from raftkv.replica.pending import ReplicaLimits
from raftkv.state_machine.commands.results import PutResult
from raftkv.state_machine.engine.sharding.copying import CHUNK_BYTES
from raftkv.transport.limits import LinkLimits
from raftkv.transport.wire.codec import encode_envelope
from tests.support.replica.harness import ReplicaCluster
from tools.harness.encoded import encode_put

VALUE_BYTES = MAX_COMMAND_BYTES - (len(encode_put(b"k", bytes(1 << 16))) - (1 << 16))  # the largest


@pytest.mark.parametrize("is_leader", [True, False])
def test_oversized_command_is_rejected_without_being_appended(is_leader: bool) -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    server = leader if is_leader else cluster.followers[0]
    last_index = leader.replica.node.log.last_index
    with pytest.raises(TooLarge, match="Split it") as raised:
        server.put(b"k", bytes(VALUE_BYTES + 1))
    cluster.settle()
    assert (raised.value.outcome, leader.replica.node.log.last_index) == (Outcome.NOT_APPLIED, last_index)


def test_leader_ignores_oversized_forwarded_batch() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    follower = cluster.followers[0]
    node = leader.replica.node
    last_index = node.log.last_index
    proposal = Propose((bytes(MAX_ENTRY_BYTES + 1),))
    cluster.send(Envelope(follower.name, leader.name, node.current_term, proposal))
    cluster.settle()
    assert node.log.last_index == last_index


def test_appending_oversized_config_entry_raises_invariant_violation() -> None:
    node = ReplicaCluster().elect().replica.node
    with pytest.raises(InvariantViolation, match="couldn't be replicated"):
        node._replication.append(node._state.role, EntryKind.CONFIG, bytes(MAX_ENTRY_BYTES + 1))


@pytest.mark.slow
def test_largest_command_commits_and_fits_frame_and_send_queue_limits() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    follower = cluster.followers[0]
    follower.put(b"before")
    follower.put(b"k", bytes(VALUE_BYTES))
    cluster.advance(100)
    assert isinstance(follower.get_result(b"k"), PutResult)
    message = AppendEntries(Index(1), Term(1), (leader.entries[-1],), Index(1))
    size_bytes = len(encode_envelope(Envelope(leader.name, follower.name, Term(1), message)))
    assert MAX_COMMAND_BYTES < size_bytes < LinkLimits().max_frame_bytes
    assert size_bytes + ReplicaLimits().max_inflight_bytes < LinkLimits().max_queue_bytes


def test_command_size_limit_exceeds_largest_body_plus_two_chunks() -> None:
    assert MAX_BODY_BYTES + 2 * CHUNK_BYTES < MAX_COMMAND_BYTES
