"""Tests for elections with slow disks: a leader is elected quickly, and in few terms."""

import pytest

from tests.support.consensus.harness import ConsensusCluster
from tests.support.scale import scaled


def run_with_disks(
    cluster: ConsensusCluster, fsync_ms: float, deadline_ms: float, commit_index: int = 2
) -> None:
    """Let time pass, every write taking ``fsync_ms``, until a leader has its no-op committed."""
    step_ms = max(0.5, fsync_ms / 100)
    started: dict[str, float] = {}
    end_ms = cluster.now_ms + deadline_ms
    while not any(cluster.node(name).commit_index >= commit_index for name in cluster.leaders):
        assert cluster.now_ms < end_ms, "no leader in time"
        cluster.advance(step_ms)
        for link in sorted(cluster.links):
            for _ in range(len(cluster.links[link])):
                cluster.deliver(link)
        for server in cluster.live_servers:
            name = server.node_id
            if not server.disk.queue:
                started.pop(name, None)
            elif cluster.now_ms - started.setdefault(name, cluster.now_ms) >= fsync_ms:
                del started[name]
                cluster.complete_write(name)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("seed", range(scaled(5)))
@pytest.mark.parametrize("fsync_ms", [450.0, 700.0, 1000.0])
@pytest.mark.parametrize("size", [1, 3])
def test_leader_is_elected_when_fsync_is_slower_than_election_timeout(
    size: int, fsync_ms: float, seed: int
) -> None:
    cluster = ConsensusCluster([f"n{i}" for i in range(1, size + 1)], seed=seed)
    for server in cluster.live_servers:
        server.disk.slow = True
    run_with_disks(cluster, fsync_ms, deadline_ms=30_000, commit_index=1)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("seed", range(scaled(10)))
@pytest.mark.parametrize("fsync_ms", [0.5, 5.0, 20.0, 40.0])
@pytest.mark.parametrize("size", [3, 5])
def test_failover_with_slow_disks_finishes_quickly_and_within_few_terms(
    size: int, fsync_ms: float, seed: int
) -> None:
    """Two fsyncs make a leader and one more commits its no-op; a lost round costs about as much again."""
    cluster = ConsensusCluster([f"n{i}" for i in range(1, size + 1)], seed=seed)
    cluster.elect("n1")
    cluster.crash("n1")
    for server in cluster.live_servers:
        server.disk.slow = True
    for server in cluster.live_servers:
        cluster.peer_lost(server.node_id, "n1")
    run_with_disks(cluster, fsync_ms, deadline_ms=80 + 15 * fsync_ms)
    (leader,) = cluster.leaders
    assert cluster.node(leader).current_term <= 4
