"""Scenarios in which heartbeats, reads or lease grants must not wait behind entries."""

from raftkv.consensus.types import RaftLimits, RaftTiming
from raftkv.database.reads import read_key
from tools.mutants.cluster import ScriptedCluster, checked_scenario
from tools.mutants.races import SETTLE_MS

_STALL_MS = 1_500
_POLL_INTERVAL_MS = 10


@checked_scenario(timing=RaftTiming(lease_ms=200))
def entries_stall(cluster: ScriptedCluster) -> None:
    """Stall a write and a forwarded write for several election timeouts. The leader must keep its lease."""
    cluster.wait(SETTLE_MS)
    leader = cluster.leader
    assert leader.consensus is not None
    store = leader.machine.store
    revision = store.revision
    until_ms = cluster.world.now_ms + _STALL_MS
    cluster.network.stall_entries(cluster.network.links, until_ms)
    for server in (leader, cluster.follower):
        server.put(b"k", server.name.encode(), 5_000)
    while cluster.world.now_ms < until_ms:
        assert leader.is_leader, "stalled entries deposed the leader"
        has_lease = leader.consensus.leader_lease_expires_at_ms > 1000 * leader.loop.time()
        assert has_lease, "stalled entries ended the leader's lease"
        assert store.revision == revision, "the entries aren't stalled"
        cluster.wait(_POLL_INTERVAL_MS)
    cluster.wait_until(lambda: store.revision == revision + 2, "the writes aren't committed")


@checked_scenario(limits=RaftLimits(max_urgent_bytes=1_000))
def follower_read_behind_a_large_entry(cluster: ScriptedCluster) -> None:
    """Read at a follower while an entry takes a second to reach it."""
    cluster.wait(SETTLE_MS)
    cluster.network.limit_bandwidth(cluster.network.links, bytes_per_ms=10.0)
    cluster.leader.put(b"k", bytes(10_000), 5_000)
    cluster.wait(10)
    read = cluster.send(cluster.follower, lambda db, until: read_key(db, b"k", deadline=until))
    cluster.wait(200)
    assert read.done(), "a read waits behind a large entry"
    assert read.result() is None
