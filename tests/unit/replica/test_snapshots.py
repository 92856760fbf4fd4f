"""Tests for a replica's handling of local snapshots and of snapshots from the leader."""

import pytest

from raftkv.consensus import ConsensusNode, Log
from raftkv.consensus.messages import Envelope, InstallSnapshot
from raftkv.consensus.types import Index, InvariantViolation, Membership, NodeId, SnapshotMeta
from raftkv.errors import Outcome, RaftkvError
from tests.support.replica.harness import ReplicaCluster, ReplicaServer, feed_chunks


def cluster_with_lagging_follower() -> tuple[ReplicaCluster, ReplicaServer, ReplicaServer]:
    """Return a cluster, its leader with a compacted log, and a follower partitioned since the election."""
    cluster = ReplicaCluster()
    leader = cluster.elect()
    behind = cluster.followers[0]
    cluster.partitioned.add(behind.name)
    for number in range(5):
        leader.put(b"key%d" % number)
        cluster.settle()
    cluster.advance(200)  # all is settled
    leader.take_snapshot()
    assert leader.replica.node.log.boundary.index == leader.replica.last_applied
    return cluster, leader, behind


def test_install_snapshot_message_without_data_is_ignored() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    follower = next(server for server in cluster.live_servers if server is not leader)
    term = leader.replica.node.current_term
    before = follower.replica.node.log.last_index
    message = InstallSnapshot(SnapshotMeta(Index(100), term, 5), cluster.membership)
    follower.replica.step(Envelope(leader.name, follower.name, term, message))
    assert follower.replica.take_ready().installed_snapshot is None
    assert follower.replica.node.log.last_index == before


def test_lagging_follower_catches_up_from_snapshot_then_entries() -> None:
    cluster, leader, behind = cluster_with_lagging_follower()
    cluster.partitioned.clear()
    cluster.advance(200)
    assert cluster.snapshots_due == [(leader.name, behind.name)]
    behind.receive_snapshot(leader)
    leader.put(b"after")
    cluster.advance(200)
    assert behind.replica.last_applied == leader.replica.last_applied
    assert list(behind.machine.export()) == list(leader.machine.export())
    assert len(behind.machine.store) == 6


def test_duplicate_snapshot_does_not_roll_back_follower() -> None:
    cluster, leader, behind = cluster_with_lagging_follower()
    cluster.partitioned.clear()
    cluster.advance(200)
    behind.receive_snapshot(leader)
    leader.put(b"after")
    cluster.advance(200)
    behind.receive_snapshot(leader)  # a duplicate, with the same index
    assert behind.replica.last_applied == leader.replica.last_applied
    assert list(behind.machine.export()) == list(leader.machine.export())


def test_pending_write_covered_by_snapshot_fails_with_unknown_outcome() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    writer = cluster.followers[0]
    writer.put(b"mine")
    writer.run_until_idle()
    cluster.partitioned.add(writer.name)  # its proposal is in flight, but it receives nothing
    cluster.settle()
    cluster.advance(200)
    assert leader.machine.store.get_mod_revision(b"mine") > 0
    leader.take_snapshot()
    cluster.partitioned.clear()
    cluster.advance(200)
    writer.receive_snapshot(leader)
    cluster.advance(2000)
    answer = writer.get_result(b"mine")
    assert isinstance(answer, RaftkvError)
    assert answer.outcome is Outcome.UNKNOWN
    assert not any(writer.replica.pending_counts.values())
    assert writer.machine.store.get(b"mine").version == 1  # type: ignore[union-attr]


def test_restart_loads_snapshot_then_applies_later_entries() -> None:
    cluster, leader, _ = cluster_with_lagging_follower()
    leader.put(b"after")
    cluster.advance(200)
    cluster.kill(leader)
    covered = leader.snapshot[0].index
    leader.start()
    assert leader.replica.last_applied == covered
    assert len(leader.machine.store) == 5
    cluster.partitioned.clear()
    cluster.advance(3000)
    assert len(leader.machine.store) == 6


def test_restart_does_not_reapply_retained_entries_covered_by_snapshot() -> None:
    cluster = ReplicaCluster(1)
    leader = cluster.elect()
    for _ in range(5):
        leader.put(b"key", ticket=object())
        cluster.settle()
    meta, chunks = leader.replica.capture_snapshot()
    leader.snapshot = meta, tuple(chunks)  # without compacting the log
    cluster.kill(leader)
    leader.start()
    cluster.advance(2000)
    assert leader.machine.store.get(b"key").version == 5  # type: ignore[union-attr]


def test_last_applied_outside_log_range_raises_invariant_violation() -> None:
    with pytest.raises(InvariantViolation, match="outside the log's range"):
        ConsensusNode(
            NodeId("n1"),
            Membership.from_voters("n1"),
            uniform=lambda a, b: a,
            now_ms=0,
            log=Log(),
            last_applied=Index(3),
        )


def test_installing_received_snapshot_twice_raises_invariant_violation() -> None:
    _, leader, behind = cluster_with_lagging_follower()
    meta, chunks = leader.snapshot
    restoring = feed_chunks(behind.replica.create_snapshot_restorer(), chunks)
    term = leader.replica.node.current_term
    membership = behind.cluster.membership
    behind.replica.install_snapshot(leader.name, term, meta, membership, restoring)
    ready = behind.replica.take_ready()
    assert ready.installed_snapshot == meta
    behind.replica.apply(ready)
    assert behind.replica.last_applied == meta.index
    with pytest.raises(InvariantViolation, match="not received"):
        behind.replica.apply(ready)


def test_older_or_duplicate_snapshot_in_same_loop_iteration_does_not_replace_first() -> None:
    _, leader, behind = cluster_with_lagging_follower()
    meta, chunks = leader.snapshot
    term = leader.replica.node.current_term
    members = leader.replica.node.membership
    behind.replica.install_snapshot(
        leader.name, term, meta, members, feed_chunks(behind.replica.create_snapshot_restorer(), chunks)
    )
    earlier = SnapshotMeta(Index(meta.index - 1), meta.term, meta.time_ms)
    behind.replica.install_snapshot(
        leader.name, term, earlier, members, behind.replica.create_snapshot_restorer()
    )
    behind.replica.install_snapshot(
        leader.name, term, meta, members, behind.replica.create_snapshot_restorer()
    )
    behind.replica.apply(behind.replica.take_ready())
    assert behind.replica.last_applied == meta.index
    assert list(behind.machine.export()) == list(leader.machine.export())
