"""Tests for lease expiry across leader changes: every lease expires, and none expires early."""

import pytest

from raftkv.consensus.roles import Leader
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from raftkv.state_machine.commands.results import EmptyResult, LeaseResult, PutResult
from tests.support.replica.harness import ReplicaCluster, ReplicaServer
from tests.support.scale import scaled
from tools.harness.encoded import (
    encode_grant,
    encode_keep_alive,
    encode_level,
    encode_put,
    encode_tick,
)

TTL_MS = 3_000
STEP_MS = 10.0
KEY = b"attached"


def propose_and_wait(cluster: ReplicaCluster, server: ReplicaServer, command: bytes, ticket: str) -> object:
    server.replica.writes.enqueue(command, ticket, cluster.now_ms + 5000)
    cluster.advance(100, STEP_MS)
    return server.get_result(ticket)


def propose_due_ticks(cluster: ReplicaCluster) -> None:
    """Make the leader propose a tick when a lease is due, like ``server/housekeeping.py``."""
    for server in cluster.live_servers:
        now_ms = server.replica.node.cluster_time_ms
        if now_ms is not None and server.machine.next_expiry_ms <= now_ms:
            server.replica.writes.enqueue(encode_tick(), f"tick {cluster.now_ms}", cluster.now_ms + 5000)


def has_key(server: ReplicaServer) -> bool:
    return server.machine.store.get(KEY) is not None


@pytest.mark.parametrize("seed", range(scaled(4)))
def test_lease_expires_but_never_early_across_leader_crashes(seed: int) -> None:
    cluster = ReplicaCluster(seed=seed)
    leader = cluster.elect()
    assert isinstance(propose_and_wait(cluster, leader, encode_level(FEATURE_LEVEL), "level"), EmptyResult)
    granted_ms = cluster.now_ms
    assert propose_and_wait(cluster, cluster.followers[0], encode_grant(TTL_MS, 7), "grant") == LeaseResult(
        7, TTL_MS, dict(leader.machine.leases.iter_snapshot())[7].expires_at_ms
    )
    assert isinstance(propose_and_wait(cluster, leader, encode_put(KEY, b"v", lease=7), "put"), PutResult)
    changes = 0
    lost_at_ms = [granted_ms + TTL_MS * share for share in (0.2, 0.5, 0.8)]
    renews_at_ms = granted_ms + TTL_MS * 0.35 if seed % 2 else float("inf")
    dead: ReplicaServer | None = None
    while any(map(has_key, cluster.live_servers)):
        if lost_at_ms and cluster.now_ms >= lost_at_ms[0] and any(map(_is_leader, cluster.live_servers)):
            del lost_at_ms[0]
            if dead is not None:
                dead.start()
            dead = cluster.leader
            cluster.kill(dead)
            changes += 1
        if cluster.now_ms >= renews_at_ms and any(map(_is_leader, cluster.live_servers)):
            renewed_ms = cluster.now_ms
            renews_at_ms = float("inf")
            if isinstance(
                propose_and_wait(cluster, cluster.leader, encode_keep_alive(7), "renewed"), LeaseResult
            ):
                granted_ms = renewed_ms
        propose_due_ticks(cluster)
        cluster.advance(STEP_MS, STEP_MS)
        assert cluster.now_ms < granted_ms + TTL_MS + 200 + changes * 1000, "it doesn't end"
    assert cluster.now_ms >= granted_ms + TTL_MS
    if dead is not None:
        dead.start()
    cluster.advance(500, STEP_MS)
    assert not any(map(has_key, cluster.live_servers))
    assert len({server.machine.checksum for server in cluster.live_servers}) == 1


def test_ttl_key_expires_in_idle_cluster_despite_frequent_leader_changes() -> None:
    """The key is the only one ever written, and no leader lasts as long as its TTL."""
    cluster = ReplicaCluster()
    leader = cluster.elect()
    assert isinstance(propose_and_wait(cluster, leader, encode_level(FEATURE_LEVEL), "level"), EmptyResult)
    put_ms = cluster.now_ms
    assert isinstance(
        propose_and_wait(cluster, leader, encode_put(KEY, b"v", ttl_ms=TTL_MS), "put"), PutResult
    )
    leaders = set()
    while any(map(has_key, cluster.live_servers)):
        leader = cluster.leader
        leaders.add((leader.name, leader.replica.node.current_term))
        leader.replica.transfer_leadership(None, cluster.now_ms, cluster.now_ms + 1000)
        for _ in range(50):
            propose_due_ticks(cluster)
            cluster.advance(STEP_MS, STEP_MS)
        assert cluster.now_ms < put_ms + TTL_MS * 1.5, "it doesn't end"
    assert len(leaders) >= 5
    assert cluster.now_ms >= put_ms + TTL_MS


def _is_leader(server: ReplicaServer) -> bool:
    return isinstance(server.replica.node.role, Leader)
