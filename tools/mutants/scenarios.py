"""Scenarios that random runs never reach. The seed only varies the timing and the leader."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from unittest.mock import patch

from raftkv.consensus.types import RaftLimits, RaftTiming
from raftkv.database.consistency import Consistency
from raftkv.database.reads import read_key
from raftkv.errors import NoSuccessor, RevisionCompacted, TooManyIdempotencyKeys, WorkBudgetExceeded
from raftkv.server.environment import TaskIntervals
from raftkv.sim.node.bootstrap import DATA_DIRECTORY
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.durable import ExpectedDiskState
from raftkv.sim.world.files import SimFileSystem
from raftkv.state_machine.commands.commands import GrantLease, KeepAlive, RevokeLease
from raftkv.state_machine.commands.cost import SHORT_COMMAND_COST, max_keys_per_lease
from raftkv.state_machine.commands.operations import Put, Txn
from raftkv.state_machine.engine.restore import convert_for_new_cluster
from raftkv.state_machine.idempotency import keys as idempotency_keys
from raftkv.storage.bootstrap import write_restored_data
from tools.mutants.cluster import PLAN, ScriptedCluster, checked_scenario, scenario

MINUTE_MS = 60_000


@scenario(snapshots=replace(PLAN.snapshots, trigger_bytes=2_000), limits=RaftLimits(max_inflight_bytes=1_000))
def slow_follower(cluster: ScriptedCluster) -> None:
    """Briefly write more than a follower's link can carry. The follower must catch up from the log."""
    leader = cluster.leader
    follower = cluster.follower
    cluster.network.limit_bandwidth(cluster.network.node_links(follower.name), bytes_per_ms=10.0)
    for _ in range(50):
        cluster.put(leader, bytes(200))
    cluster.wait_until(lambda: cluster.has_converged(cluster.nodes), f"{follower.name} doesn't catch up")
    assert not follower.expected_disk.has_installed_snapshot, (
        f"{follower.name} made progress, but needed a snapshot"
    )


@scenario(snapshots=replace(PLAN.snapshots, trigger_bytes=300, chunk_delay_ms=300.0))
def slow_snapshot(cluster: ScriptedCluster) -> None:
    """Make the leader take several snapshots while it sends one. The follower must still catch up."""
    leader, follower = _leave_follower_behind(cluster)
    follower.start()
    for _ in range(150):
        revision = cluster.put(leader, b"more")
        cluster.wait(50)
        if follower.machine.store.revision == revision:
            assert follower.expected_disk.has_installed_snapshot, "the follower needed no snapshot"
            return
    raise AssertionError(f"{follower.name} never catches up")


def _leave_follower_behind(cluster: ScriptedCluster) -> tuple[SimServer, SimServer]:
    """Stop a follower until it needs a snapshot, and return the leader and that follower."""
    leader = cluster.leader
    follower = cluster.follower
    follower.kill()
    cluster.network.disconnect(leader.name, follower.name, notified=[leader.name])
    for number in range(20):
        cluster.put(leader, b"missed %d" % number)
    return leader, follower


def _renew_lease_repeatedly(cluster: ScriptedCluster, leader: SimServer) -> None:
    """Cause snapshots that differ, but have the same revision."""
    for _ in range(20):
        cluster.call(leader, lambda db, until: db.execute(KeepAlive(1), deadline=until))


def _get_received_bytes(server: SimServer) -> int:
    receiving = None if server.node is None else server.node._snapshots.receiver.status()
    return 0 if receiving is None else int(receiving["received_bytes"])


@checked_scenario(snapshots=replace(PLAN.snapshots, trigger_bytes=300, chunk_delay_ms=20.0, timeout_ms=500.0))
def snapshot_on_breaking_link(cluster: ScriptedCluster) -> None:
    """Break the connection after every chunk, under writes. The follower must still catch up."""
    leader, follower = _leave_follower_behind(cluster)
    follower.start()
    received_bytes = 0

    def has_advanced() -> bool:
        return (
            follower.expected_disk.has_installed_snapshot or _get_received_bytes(follower) != received_bytes
        )

    for _ in range(10):
        cluster.wait_until(has_advanced, "the transfer doesn't advance")
        if follower.expected_disk.has_installed_snapshot:
            cluster.wait_until(lambda: cluster.has_converged(cluster.nodes), "the follower doesn't catch up")
            return
        received_bytes = _get_received_bytes(follower)
        cluster.network.disconnect(leader.name, follower.name, notified=[leader.name])
        for _ in range(5):
            cluster.put(leader, b"after %d" % leader.machine.store.revision)
    raise AssertionError(f"{follower.name} never gets a whole snapshot")


@checked_scenario(snapshots=replace(PLAN.snapshots, trigger_bytes=300, chunk_delay_ms=20.0, timeout_ms=500.0))
def new_snapshot_after_partial_one(cluster: ScriptedCluster) -> None:
    """Make the leader give up a transfer before the follower does, and send another snapshot in that term.

    Both snapshots have the same revision, so the state machine would load a mixture of them.
    """
    leader, follower = _leave_follower_behind(cluster)
    cluster.call(leader, lambda db, until: db.execute(GrantLease(1, 10 * MINUTE_MS), deadline=until))
    _renew_lease_repeatedly(cluster, leader)
    follower.start()
    # Small steps interrupt the transfer right after its first chunk.
    while _get_received_bytes(follower) == 0:
        assert cluster.world.now_ms < MINUTE_MS, "the transfer doesn't start"
        cluster.wait(0.5)
    with patch("raftkv.server.snapshots.sending.RESUME_TIMEOUT_S", 1.0):
        cluster.network.cut_links(cluster.network.node_links(follower.name))
        cluster.network.disconnect(leader.name, follower.name, notified=[leader.name])
        _renew_lease_repeatedly(cluster, leader)
        cluster.wait(5_000)
    assert _get_received_bytes(follower) > 0, "the follower has discarded its part"
    cluster.network.heal_all()
    cluster.wait_until(lambda: cluster.has_converged(cluster.nodes), "the follower doesn't catch up")


@scenario(limits=RaftLimits(max_pending_bytes=1_000))
def large_values_for_a_full_leader(cluster: ScriptedCluster) -> None:
    """Write a large value on all nodes concurrently, while the leader only has capacity for one.

    No write may wait for seconds.
    """
    value = bytes(1 << 20)
    started_ms = cluster.world.now_ms
    puts = [
        cluster.send(server, lambda db, until: db.execute(Put(b"k", value), deadline=until))
        for server in cluster.nodes
    ]
    cluster.wait_until(lambda: all(put.done() for put in puts), "a put doesn't end")
    took_ms = cluster.world.now_ms - started_ms
    assert took_ms < 1_000, f"three puts took {took_ms:.0f} ms"
    assert [put.exception() for put in puts] == [None] * 3


@scenario()
def transfer_to_unreachable_member(cluster: ScriptedCluster) -> None:
    """Check that a transfer to an unreachable member is rejected, and doesn't delay writes."""
    leader = cluster.leader
    target = cluster.follower.name
    timing = cluster.plan.timing
    cluster.network.cut_links(cluster.network.node_links(target))
    cluster.wait(timing.election_timeout_max_ms)
    started_ms = cluster.world.now_ms
    transfer = cluster.send(
        leader, lambda db, deadline: db.node_interface.transfer_leadership(target, deadline)
    )
    cluster.wait(1)
    cluster.put(leader, b"meanwhile")
    cluster.wait_until(transfer.done, "the transfer doesn't end")
    error = transfer.exception()
    took_ms = cluster.world.now_ms - started_ms
    assert took_ms < timing.heartbeat_ms, f"a transfer to {target} delayed a write by {took_ms:.0f} ms"
    assert isinstance(error, NoSuccessor), f"a transfer to {target} ended with {error!r}"


# NB: with the usual intervals, an hour would take too many events.
@scenario(timing=RaftTiming(20_000.0, 60_000.0, 120_000.0), intervals=TaskIntervals(60.0, 60.0, 60.0))
def too_many_idempotency_keys(cluster: ScriptedCluster) -> None:
    """Fill the idempotency table. A key must stay valid for its full hour, and then be evicted."""
    with patch.object(idempotency_keys, "MAX_BYTES", 2_000):
        first_revision = cluster.put(cluster.leader, b"once", "first")
        accepted = 0
        with suppress(TooManyIdempotencyKeys):
            while accepted < 20:
                cluster.put(cluster.leader, b"other", f"other-{accepted}")
                accepted += 1
        cluster.wait(59 * MINUTE_MS)
        retry_revision = cluster.put(cluster.follower, b"once", "first")
        assert retry_revision == first_revision, (
            f"a write was applied at revision {first_revision}, and its retry at {retry_revision}"
        )
        assert accepted < 20, "a full table accepts new idempotency keys"
        cluster.wait(2 * MINUTE_MS)
        cluster.put(cluster.leader, b"later", "later")


@scenario()
def too_many_keys_of_a_lease(cluster: ScriptedCluster) -> None:
    """Attach keys to a lease until that is rejected. Revoking it must delete no more keys than the limit."""
    leader = cluster.leader
    max_keys = max_keys_per_lease(SHORT_COMMAND_COST)
    leader.machine.work_limit = SHORT_COMMAND_COST
    step = max_keys // 10
    lease = cluster.call(
        leader, lambda db, deadline: db.execute(GrantLease(0, MINUTE_MS), deadline=deadline)
    ).lease

    def attach(keys: range) -> None:
        command = Txn((), [Put(b"%d" % key, b"", lease=lease) for key in keys], ())
        cluster.call(leader, lambda db, deadline: db.execute(command, deadline=deadline))

    with suppress(WorkBudgetExceeded):
        for first in range(0, 2 * max_keys, step):
            attach(range(first, first + step))
    revoked = cluster.call(leader, lambda db, deadline: db.execute(RevokeLease(lease), deadline=deadline))
    assert revoked.deleted == max_keys, f"a lease ends with {revoked.deleted} keys at one revision"


@scenario()
def second_process_on_a_copy(cluster: ScriptedCluster) -> None:
    """Start a copy of a paused member at its address. The copy must exit, and the member must continue."""
    member = cluster.follower
    name = cluster.follower.name
    member.kill()
    copy = SimServer(name, member.context, member.simulation, member.servers, ExpectedDiskState([]))
    copy.files.replace_all_files(member.files.copy_durable_files())
    cluster.start()
    cluster.wait(1_000)  # until the incarnation is registered
    member.pause()
    for other in cluster.nodes:
        if other is not member:
            cluster.network.disconnect(name, other.name, notified=[other.name])
    with patch.dict(cluster.servers, {name: copy}):
        try:
            copy.start()
            cluster.wait_until(lambda: not copy.is_up, f"a second process of {name} doesn't exit")
        finally:
            copy.loop.kill()
    last_message = [step.text for step in cluster.world.timeline_events if step.node == name][-1]
    assert "another process was started from a copy" in last_message, last_message
    cluster.start()
    cluster.put(member, b"still a member")


# -- restored clusters -------------------------------------------------------------------------------------


def _back_up(cluster: ScriptedCluster) -> Callable[[SimServer], None]:
    """Take a backup, and return a function that kills a node and restores the backup to a new disk for it."""
    leader = cluster.leader
    assert leader.node is not None
    last_entry = leader.node.replica.node.log.snapshot_meta_at(leader.node.replica.last_applied)
    chunks = list(convert_for_new_cluster(leader.machine.export(), leader.machine.store.revision + 1_000))
    write = partial(write_restored_data, last_entry=last_entry, cluster_ids=(leader.node.service.cluster_id,))

    def restore(server: SimServer) -> None:
        disk = SimFileSystem(cluster.world.random)
        write(disk, DATA_DIRECTORY, server.name, chunks=chunks)
        server.kill()
        server.files.replace_all_files(disk.copy_durable_files())
        server.expected_disk.record_disk_replacement(ExpectedDiskState([]))

    return restore


@scenario()
def restore_of_different_backups(cluster: ScriptedCluster) -> None:
    """Check that the initial members wait, and report why, until all have restored the same backup."""
    cluster.put(cluster.leader, b"older")
    restore_older = _back_up(cluster)
    cluster.put(cluster.leader, b"newer")
    restore_newer = _back_up(cluster)
    mismatched = cluster.world.random.choice(cluster.nodes)
    for server in cluster.nodes:
        (restore_older if server is mismatched else restore_newer)(server)
    cluster.heal_servers(cluster.nodes)
    for _ in range(500):
        cluster.wait(10)
        assert not any(node.is_listening for node in cluster.nodes), (
            "a cluster is created from different backups"
        )
    assert mismatched.bootstrap is not None
    assert all("restored data differs" in reason for reason in mismatched.bootstrap.waiting_for.values())
    restore_newer(mismatched)
    cluster.start()
    cluster.put(mismatched, b"restored")


@scenario()
def revision_from_before_a_restore(cluster: ScriptedCluster) -> None:
    """Read at the revision of a write that the restored backup lacks. The read must not return older data."""
    cluster.put(cluster.leader, b"in the backup")
    restore = _back_up(cluster)
    consistency = Consistency(min_revision=cluster.put(cluster.leader, b"lost"))
    for server in cluster.nodes:
        restore(server)
    cluster.start()
    with suppress(RevisionCompacted):
        item = cluster.call(
            cluster.follower, lambda db, until: read_key(db, b"k", deadline=until, consistency=consistency)
        )
        raise AssertionError(f"a client that has seen revision {consistency.min_revision} reads {item}")
