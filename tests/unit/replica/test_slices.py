"""Tests that a replica keeps running consensus between the slices of a large command."""

from raftkv.state_machine.commands.results import LeaseResult
from tests.support.replica.expensive_commands import encode_expensive_command, make_upgraded_cluster, propose
from tests.support.replica.harness import ReplicaCluster
from tests.support.state_machine.harness import export_chunks
from tools.harness.encoded import (
    encode_delete_range,
    encode_grant,
    encode_keep_alive,
    encode_puts,
    encode_tick,
)

KEYS = 300
TTL_MS = 1_000
SLICE_MS = 10


def start_sliced_delete() -> ReplicaCluster:
    """Return a cluster whose servers are applying a range delete, one slice every ``SLICE_MS``."""
    cluster = make_upgraded_cluster()
    propose(cluster.leader, "fill", encode_puts([(b"k%d" % number, b"") for number in range(KEYS)]))
    propose(cluster.leader, "grant", encode_grant(TTL_MS, 7))
    cluster.advance(50)
    for server in cluster.live_servers:
        server.machine.store.rows_per_slice = 1
        server.stops_after_a_slice = True
    propose(cluster.leader, "delete", encode_delete_range(b"k", b"l"), 60_000)
    cluster.advance(100, SLICE_MS)
    assert all(server.replica.has_partly_applied_entry for server in cluster.live_servers)
    return cluster


def test_long_incrementally_applied_delete_causes_no_election_or_lease_expiry() -> None:
    cluster = start_sliced_delete()
    leader = cluster.leader
    term = cluster.leader.replica.node.current_term
    started_ms = cluster.now_ms
    while "delete" not in leader.results:
        cluster.advance(SLICE_MS, SLICE_MS)
    assert cluster.now_ms - started_ms > 2 * TTL_MS
    assert (leader.get_result("delete").deleted, cluster.leader.replica.node.current_term) == (KEYS, term)
    propose(leader, "renew", encode_keep_alive(7))
    cluster.advance(TTL_MS + 100, SLICE_MS)
    assert isinstance(leader.get_result("renew"), LeaseResult)
    propose(leader, "tick", encode_tick())
    cluster.advance(100, SLICE_MS)
    assert leader.machine.leases.get(7) is None, "cluster time runs again"


def test_leader_snapshot_replaces_partly_applied_entry() -> None:
    cluster = start_sliced_delete()
    leader = cluster.leader
    slow, other = cluster.followers
    leader.stops_after_a_slice = other.stops_after_a_slice = False
    cluster.partitioned.add(slow.name)
    leader.put(b"k1")
    cluster.advance(100, SLICE_MS)
    leader.take_snapshot()
    assert slow.replica.has_partly_applied_entry
    slow.receive_snapshot(leader)
    cluster.partitioned.clear()
    leader.put(b"k2")
    cluster.advance(1_000, SLICE_MS)
    assert export_chunks(slow.machine) == export_chunks(leader.machine)
    assert len(slow.machine.store) == 2


def test_lease_renewal_overtakes_queued_expensive_commands() -> None:
    cluster = make_upgraded_cluster()
    leader = cluster.leader
    propose(leader, "grant", encode_grant(TTL_MS, 7))
    cluster.settle()
    for ticket in ("first", "second"):
        propose(leader, ticket, encode_expensive_command())
    propose(leader, "renew", encode_keep_alive(7))
    cluster.advance(100)
    assert list(leader.results)[-3:] == ["renew", "first", "second"]
