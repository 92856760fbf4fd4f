"""Tests for the leader's backlog of proposed batches.

A large batch is resent only after seconds, so a healthy cluster must not drop it.
"""

import pytest

from raftkv.config import MAX_BODY_BYTES
from raftkv.consensus.messages import AppendEntries, Envelope, Propose, TimeoutNow
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import RaftLimits, StorageWriteId
from raftkv.errors import Outcome, TimedOut
from raftkv.state_machine.commands.results import PutResult
from raftkv.transport.limits import LinkLimits
from raftkv.transport.wire.codec import encode_envelope
from tests.support.replica.harness import ReplicaCluster, ReplicaServer

LARGE = b"x" * (1 << 20)  # a follower sends it again after 8 s


def full_leader(max_backlog_batches: int = 16) -> tuple[ReplicaCluster, ReplicaServer]:
    """Fill a leader's pending bytes. Nothing is committed until ``cluster.dropped_types`` is cleared."""
    cluster = ReplicaCluster(
        node_limits=RaftLimits(max_pending_bytes=100, max_backlog_batches=max_backlog_batches)
    )
    leader = cluster.elect()
    cluster.dropped_types = {AppendEntries}
    leader.put(b"first", b"x" * 200)
    cluster.settle()
    return cluster, leader


def backlog(leader: ReplicaServer) -> list[str]:
    role = leader.replica.node.role
    assert isinstance(role, Leader)
    return [sender for sender, _ in role.backlog]


def test_backlogged_large_write_commits_once_leader_has_capacity() -> None:
    """Seed 719879 of the simulator."""
    cluster, _ = full_leader()
    follower = cluster.followers[0]
    follower.put(b"large", LARGE)
    cluster.advance(100)
    cluster.dropped_types = set()
    cluster.advance(1000)
    assert isinstance(follower.get_result(b"large"), PutResult)


def test_backlogged_large_write_commits_after_failed_leadership_transfer() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    target, follower = cluster.followers
    cluster.dropped_types = {TimeoutNow}
    leader.replica.transfer_leadership(target.replica.node.node_id, "transfer", cluster.now_ms + 100)
    cluster.settle()
    follower.put(b"large", LARGE)
    cluster.settle()
    assert backlog(leader) == [follower.name]
    cluster.advance(2000)
    assert cluster.leader is leader
    assert isinstance(follower.get_result(b"large"), PutResult)


def test_backlog_keeps_arrival_order_of_leader_and_follower_writes() -> None:
    cluster, leader = full_leader()
    writers = [cluster.followers[1], leader, cluster.followers[0]]
    for writer in writers:
        writer.put(writer.name.encode(), b"x" * 200)
        cluster.settle()
    cluster.dropped_types = set()
    cluster.advance(1000)
    assert [writer.get_result(writer.name.encode()) for writer in writers] == [
        PutResult(n, 1) for n in (2, 3, 4)
    ]


def test_resent_batch_is_not_duplicated_in_backlog() -> None:
    cluster, leader = full_leader()
    follower = cluster.followers[0]
    follower.put(b"small")
    cluster.advance(2000)
    assert backlog(leader) == [follower.name]


def test_backlog_limit_applies_per_member() -> None:
    """Members abandon batches when their requests time out, and then send new ones."""
    cluster, leader = full_leader(max_backlog_batches=2)
    busy, other = cluster.followers
    for number in range(5):
        for writer in (busy, leader):
            writer.put(b"%d" % number, timeout_ms=10)
        cluster.advance(20)
    other.put(b"other")
    cluster.settle()
    assert sorted(backlog(leader)) == sorted([busy.name, leader.name] * 2 + [other.name])


def test_timed_out_batches_do_not_keep_new_batch_out_of_backlog() -> None:
    cluster, _ = full_leader(max_backlog_batches=2)
    follower = cluster.followers[0]
    for number in range(2):
        follower.put(b"%d" % number, timeout_ms=10)
        cluster.advance(20)
    follower.put(b"large", LARGE)
    cluster.settle()
    cluster.dropped_types = set()
    cluster.advance(1000)
    assert isinstance(follower.get_result(b"large"), PutResult)


def test_on_persisted_requests_loop_iteration_when_backlog_can_be_appended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = ReplicaCluster(node_limits=RaftLimits(max_pending_bytes=100))
    leader = cluster.elect()
    persisted = leader.replica.node.on_persisted
    write_ids = list[StorageWriteId]()
    monkeypatch.setattr(leader.replica.node, "on_persisted", write_ids.append)
    leader.put(b"first", b"x" * 200)
    cluster.settle()
    cluster.followers[0].put(b"second")
    cluster.settle()
    assert backlog(leader)
    assert persisted(write_ids[-1])


@pytest.mark.slow
@pytest.mark.parametrize("value_bytes", [4 << 20, (8 << 20) - 1000, MAX_BODY_BYTES])
def test_follower_forwards_no_more_than_send_queue_holds(
    value_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = ReplicaCluster()
    sent = list[Envelope]()
    cluster.elect()
    follower = cluster.followers[0]
    monkeypatch.setattr(cluster, "send", sent.append)
    for number in range((48 << 20) // value_bytes):
        follower.put(b"%d" % number, bytes(value_bytes))
        follower.run_until_idle()
    sizes = [len(encode_envelope(envelope)) for envelope in sent if isinstance(envelope.message, Propose)]
    assert value_bytes < sum(sizes) < LinkLimits().max_queue_bytes


def test_large_write_covered_by_snapshot_fails_before_deadline_with_unknown_outcome() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    follower = cluster.followers[0]
    follower.put(b"large", LARGE, timeout_ms=30_000)
    follower.run_until_idle()
    cluster.partitioned = {follower.name}
    cluster.advance(10)
    leader.take_snapshot()
    cluster.partitioned = set()
    cluster.advance(120)
    follower.receive_snapshot(leader)
    cluster.advance(1000)
    answer = follower.get_result(b"large")
    assert isinstance(answer, TimedOut)
    assert (answer.outcome, "snapshot" in answer.detail) == (Outcome.UNKNOWN, True)
