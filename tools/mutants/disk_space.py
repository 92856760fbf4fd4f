"""Mutants of the recovery from a full disk, and their scenarios, for ``table.py``."""

from typing import Any

from raftkv.consensus.health import LocalHealthTracker
from raftkv.consensus.types import RaftLimits
from raftkv.server.monitors import disk_space as disk_space_module
from raftkv.server.monitors import log_discard
from raftkv.server.monitors.blocked_peers import BlockedPeerHelper
from raftkv.server.monitors.disk_space import DiskSpaceMonitor
from raftkv.server.monitors.log_discard import LogDiscarder
from raftkv.server.snapshots.coordinator import SnapshotCoordinator
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.files import TornWriteMode
from raftkv.state_machine.commands.commands import RequestCommand
from raftkv.state_machine.commands.operations import DeleteRange, Put
from raftkv.storage.discard_marker import LogDiscardMarker
from raftkv.storage.files import DiskUsage
from tools.mutants.cluster import ScriptedCluster, checked_scenario
from tools.mutants.mutant import Mutant, Patch

DISK_BYTES = 1_000_000
VALUE_BYTES = 20_000

# A member recovers within this time: it discards its files after 20 s, and the history is trimmed after 10 s.
_RECOVERY_TIMEOUT_MS = 35_000

# Two copies of this many values fit on the disk, but not two copies of twice as many.
_FITTING_KEY_COUNT = 15

# A follower's disk may lag behind its memory by this much.
_SMALL_INFLIGHT_LIMITS = RaftLimits(max_inflight_bytes=2 * VALUE_BYTES)


def execute(cluster: ScriptedCluster, command: RequestCommand) -> Any:
    return cluster.call(cluster.leader, lambda db, deadline: db.execute(command, deadline=deadline))


def _put(cluster: ScriptedCluster, number: int) -> None:
    key = b"%03d" % number
    execute(cluster, Put(key, key.ljust(VALUE_BYTES)))


def overfill_follower(cluster: ScriptedCluster) -> SimServer:
    """Give a follower a small disk, write more keys than fit on it, and return that follower."""
    small = cluster.follower
    small.kill()
    small.files.shrink_disk(DISK_BYTES)
    small.start()
    cluster.run_until_converged(cluster.nodes)
    for number in range(DISK_BYTES // VALUE_BYTES + 10):
        _put(cluster, number)
        cluster.wait(50)
    cluster.wait(1_000)
    assert small.node is not None
    assert small.node.service.disk_full_reason, f"the log of {small.name} doesn't wait for space"
    return small


def overfill_quorum_follower(cluster: ScriptedCluster) -> tuple[SimServer, SimServer]:
    """Grow a follower's log to its limit while the other follower is down. Return both, in that order."""
    small = overfill_follower(cluster)
    [other] = (server for server in cluster.nodes if server is not small and not server.is_leader)
    other.kill()
    cluster.wait(5_000)
    assert small.files.free_bytes < 4 * VALUE_BYTES, f"{small.name} is needed, but leaves its disk half empty"
    other.start()
    return small, other


def _delete_excess_keys(cluster: ScriptedCluster, kept_keys: int) -> None:
    execute(cluster, DeleteRange(b"%03d" % kept_keys, None))


def _wait_for_recovery(cluster: ScriptedCluster) -> None:
    cluster.wait(_RECOVERY_TIMEOUT_MS)
    cluster.run_until_healthy(lambda: cluster.nodes)


def _run_until_log_discarded(cluster: ScriptedCluster) -> tuple[SimServer, SimServer]:
    """Run ``overfill_quorum_follower``, delete keys, and wait until the follower discards its log."""
    small, other = overfill_quorum_follower(cluster)
    _delete_excess_keys(cluster, _FITTING_KEY_COUNT)
    cluster.run_until(
        _RECOVERY_TIMEOUT_MS,
        lambda: small.expected_disk.is_log_discarded,
        cluster.nodes,
        "no log is discarded",
    )
    return small, other


@checked_scenario(limits=_SMALL_INFLIGHT_LIMITS, repairs_corruption=True)
def keys_of_a_full_member_are_deleted(cluster: ScriptedCluster) -> None:
    """Fill a member's disk with its log, then delete keys. It must recover with 20% of the disk in use."""
    small = overfill_follower(cluster)
    for _ in range(2):
        small.kill()
        small.start()
        cluster.wait(1_000)
    _delete_excess_keys(cluster, kept_keys=10)
    _wait_for_recovery(cluster)
    assert not small.expected_disk.discarded_through_index, f"{small.name} has discarded its log needlessly"


@checked_scenario(limits=_SMALL_INFLIGHT_LIMITS, repairs_corruption=True)
def full_member_is_needed(cluster: ScriptedCluster) -> None:
    """Grow a member's log to its limit while another member is down.

    The member must still restart, and recover once its disk can hold two copies of the remaining keys.
    """
    small, _ = overfill_quorum_follower(cluster)
    small.kill()
    small.start()
    cluster.wait(1_000)
    _delete_excess_keys(cluster, _FITTING_KEY_COUNT)
    _wait_for_recovery(cluster)


@checked_scenario(repairs_corruption=True, segment_bytes=VALUE_BYTES)
def writes_continue_beside_a_full_member(cluster: ScriptedCluster) -> None:
    """Keep writing, so that a full member's in-memory log is ahead of the leader's reports.

    The member must still recover.
    """
    small = cluster.follower
    for number in range(3 * _FITTING_KEY_COUNT):
        _put(cluster, number)
    cluster.run_until_converged(cluster.nodes)
    small.files.shrink_disk(VALUE_BYTES // 2)
    cluster.wait(500)
    _put(cluster, 3 * _FITTING_KEY_COUNT)
    _delete_excess_keys(cluster, _FITTING_KEY_COUNT)
    for number in range(_RECOVERY_TIMEOUT_MS // 200):
        cluster.leader.put(b"-", b"%d" % number, 1_000)
        cluster.wait(200)
    assert small.expected_disk.discarded_through_index, f"{small.name} still has its log"
    _wait_for_recovery(cluster)


@checked_scenario(limits=_SMALL_INFLIGHT_LIMITS, repairs_corruption=True)
def power_fails_after_the_log_was_discarded(cluster: ScriptedCluster) -> None:
    """Check that the member restarts with its acknowledged state intact, and recovers."""
    small, _ = _run_until_log_discarded(cluster)
    cluster.wait(cluster.world.random.uniform(300, 3_000))
    small.cut_power(cluster.world.random.choice(list(TornWriteMode)))
    small.start()
    _wait_for_recovery(cluster)
    _wait_for_recovery(cluster)


def _restart_behind_the_leaders_log(cluster: ScriptedCluster, small: SimServer) -> None:
    """Restart ``small`` when the leader can only send it a snapshot, which is too large for its disk."""
    small.kill()
    others = [server for server in cluster.nodes if server is not small]
    for server in others:
        server.take_snapshot()
        cluster.wait(2_000)

        # A restart makes the node forget which entries the other members need.
        server.kill()
        server.start()
        cluster.run_until_converged(others)
    leader = cluster.leader.consensus
    assert leader is not None
    assert leader.log.boundary.index > len(small.expected_disk.entries), "the leader still has the entries"
    small.start()


@checked_scenario(limits=_SMALL_INFLIGHT_LIMITS, repairs_corruption=True)
def full_member_needs_a_snapshot(cluster: ScriptedCluster) -> None:
    """Restart a full member so far behind that it gets no entries to block on. It must still recover."""
    small, _ = overfill_quorum_follower(cluster)
    _restart_behind_the_leaders_log(cluster, small)
    cluster.wait(3_000)
    assert small.node is not None
    assert small.node.service.disk_full_reason, f"{small.name} doesn't name its full disk"
    _delete_excess_keys(cluster, _FITTING_KEY_COUNT)
    _wait_for_recovery(cluster)


@checked_scenario(limits=_SMALL_INFLIGHT_LIMITS, repairs_corruption=True)
def repair_needs_a_smaller_snapshot(cluster: ScriptedCluster) -> None:
    """Restart a member without its log, when only the history keeps the leader's snapshot from fitting."""
    small, _ = _run_until_log_discarded(cluster)
    cluster.wait(300)
    _restart_behind_the_leaders_log(cluster, small)
    _wait_for_recovery(cluster)


@checked_scenario(limits=_SMALL_INFLIGHT_LIMITS, repairs_corruption=True)
def power_fails_while_the_log_is_discarded(cluster: ScriptedCluster) -> None:
    """Cut the power while most of the discarded segments still exist.

    The member must recover, and report no corruption.
    """
    small, _ = _run_until_log_discarded(cluster)
    small.files.calls_until_power_cut = cluster.world.random.randint(2, 8)
    cluster.run_until(_RECOVERY_TIMEOUT_MS, lambda: not small.is_up, cluster.nodes, "the power doesn't fail")
    _restart_behind_the_leaders_log(cluster, small)
    _wait_for_recovery(cluster)
    assert small.node is not None
    assert not small.node._monitors.corruption.status()["found"], f"{small.name} reports damage"


@checked_scenario(limits=_SMALL_INFLIGHT_LIMITS, repairs_corruption=True)
def leader_fails_after_the_log_was_discarded(cluster: ScriptedCluster) -> None:
    """Make the quorum depend on a member that has discarded its log.

    The member must acknowledge nothing until it has a snapshot.
    """
    _run_until_log_discarded(cluster)
    leader = cluster.leader
    leader.kill()
    cluster.wait(10_000)
    leader.start()
    _wait_for_recovery(cluster)
    _wait_for_recovery(cluster)


@checked_scenario(limits=_SMALL_INFLIGHT_LIMITS, repairs_corruption=True)
def too_many_keys_remain(cluster: ScriptedCluster) -> None:
    """Check that the member keeps its log, and the others their history, if the data wouldn't fit anyway."""
    small, _ = overfill_quorum_follower(cluster)
    _delete_excess_keys(cluster, kept_keys=2 * _FITTING_KEY_COUNT)
    cluster.wait(_RECOVERY_TIMEOUT_MS)
    assert not small.expected_disk.discarded_through_index, f"{small.name} has discarded its log in vain"
    assert cluster.leader.machine.store.history.size_bytes > DISK_BYTES, "the history was trimmed in vain"


@checked_scenario(limits=_SMALL_INFLIGHT_LIMITS, repairs_corruption=True, segment_bytes=VALUE_BYTES)
def majority_counts_on_a_full_member(cluster: ScriptedCluster) -> None:
    """Hang the other follower's disk, so only the leader and the full member have the last commits.

    The full member must keep its log, although the data would fit without the log.
    """
    leader = cluster.leader
    small, other = (server for server in cluster.nodes if server is not leader)
    for number in range(2 * _FITTING_KEY_COUNT):
        _put(cluster, number)
    cluster.run_until_converged(cluster.nodes)
    other.fsync_gate.hang()
    _delete_excess_keys(cluster, kept_keys=5)
    small.files.shrink_disk(VALUE_BYTES // 2)
    cluster.wait(500)
    leader.put(b"waits", bytes(VALUE_BYTES), _RECOVERY_TIMEOUT_MS)
    cluster.wait(_RECOVERY_TIMEOUT_MS)
    assert small.node is not None
    assert small.node.service.local_space.is_log_blocked, f"the log of {small.name} doesn't wait for space"


@checked_scenario()
def disk_is_briefly_full(cluster: ScriptedCluster) -> None:
    """Fill the leader's disk as another program would, then free the space again."""
    full = cluster.leader
    full.files.fill_disk(0)
    cluster.wait_until(lambda: not full.is_leader, f"{full.name} leads with a full disk")
    full.files.restore_free_space()
    cluster.run_until_healthy(lambda: cluster.nodes)


def _reserve_no_space(self: DiskSpaceMonitor, space: DiskUsage, reserve_bytes: int) -> int:
    return space.free_bytes + reserve_bytes


def _allow_writes_after_discard() -> Patch:
    original = DiskSpaceMonitor._max_log_growth_bytes

    def max_log_growth_bytes(self: DiskSpaceMonitor, space: DiskUsage, reserve_bytes: int) -> int:
        return space.free_bytes if self._snapshots.is_wal_discarded else original(self, space, reserve_bytes)

    return DiskSpaceMonitor, "_max_log_growth_bytes", max_log_growth_bytes


def _discard_only_applied_entries() -> Patch:
    original = SnapshotCoordinator.discard_wal
    return SnapshotCoordinator, "discard_wal", lambda self, index: original(self, self._replica.last_applied)


def _never_clear_unhealthy_reasons() -> Patch:
    original = LocalHealthTracker.set_unhealthy_reason

    def set_unhealthy_reason(self: LocalHealthTracker, source: str, reason: str | None) -> None:
        if reason is not None:
            original(self, source, reason)

    return LocalHealthTracker, "set_unhealthy_reason", set_unhealthy_reason


ALL = (
    Mutant(
        "no disk space reserved for a snapshot",
        ((DiskSpaceMonitor, "_max_log_growth_bytes", _reserve_no_space),),
        scenario=keys_of_a_full_member_are_deleted,
    ),
    Mutant(
        "a member with a full disk gets no snapshot",
        ((BlockedPeerHelper, "_would_snapshot_unblock", lambda self, view: False),),
        scenario=keys_of_a_full_member_are_deleted,
    ),
    Mutant(
        "member needed for quorum withholds disk space",
        ((DiskSpaceMonitor, "_poll_needed_for_quorum", lambda self: False),),
        scenario=full_member_is_needed,
    ),
    Mutant(
        "full disk: history not trimmed",
        ((BlockedPeerHelper, "maybe_request_history_trim", lambda self: None),),
        scenario=keys_of_a_full_member_are_deleted,
    ),
    Mutant(
        "full disk: recovery waits for writes to stop",
        (
            (
                LogDiscarder,
                "_was_committed_by_others",
                lambda self, index: index >= self._node.max_possibly_acked_index,
            ),
        ),
        scenario=writes_continue_beside_a_full_member,
    ),
    Mutant(
        "full disk: log never discarded",
        ((SnapshotCoordinator, "discard_wal", lambda self, index: None),),
        scenario=power_fails_after_the_log_was_discarded,
    ),
    Mutant(
        "full disk: entries needed for quorum discarded",
        ((LogDiscarder, "_was_committed_by_others", lambda self, commit_index: True),),
        scenario=majority_counts_on_a_full_member,
    ),
    Mutant(
        "full disk: log discarded though snapshots won't fit",
        ((log_discard, "_COEXISTING_SNAPSHOTS", 1),),
        scenario=too_many_keys_remain,
    ),
    Mutant(
        "full disk: entries acknowledged after log discard",
        (_allow_writes_after_discard(),),
        scenario=leader_fails_after_the_log_was_discarded,
    ),
    Mutant(
        "full disk: rejected snapshot not reported",
        ((SnapshotCoordinator, "record_disk_full_rejection", lambda self: None),),
        scenario=repair_needs_a_smaller_snapshot,
    ),
    Mutant(
        "full disk: only applied entries discarded",
        (_discard_only_applied_entries(),),
        scenario=full_member_needs_a_snapshot,
    ),
    Mutant(
        "startup keeps segments of a discarded log",
        ((LogDiscardMarker, "remove_all_but_last_segment", lambda self: None),),
        scenario=power_fails_while_the_log_is_discarded,
    ),
    Mutant(
        "discarded log mistaken for corruption",
        ((LogDiscardMarker, "create", lambda self: None),),
        scenario=power_fails_while_the_log_is_discarded,
    ),
    Mutant(
        "low disk space state never clears",
        ((disk_space_module, "_RECOVERY_FACTOR", float("inf")),),
        scenario=disk_is_briefly_full,
    ),
    Mutant(
        "node stays unhealthy after space is freed",
        (_never_clear_unhealthy_reasons(),),
        scenario=disk_is_briefly_full,
    ),
)
