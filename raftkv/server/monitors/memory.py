"""Keeps the store, its history and the log within the memory of the smallest member (decision 65).

- Each member registers its memory with its start, in the membership (``members.py``). So all nodes know it,
  also while that member is down.
- Without ``--quota-bytes``, the quota is the store's part of that memory.
- The log can only be removed from memory after a snapshot. If it fills its part before the snapshot is
  finished, it is *full*, and the node reports that (decision 65).
- Writes that add data wait while the log of the leader is full, or no majority has room. A member that is
  catching up has none. They also wait on a node whose own log is full. Other writes continue, such as deletes
  and renewals of leases.
- A follower whose full log keeps growing pauses replication until its snapshot is finished. That depends
  only on its own disk, so members never wait for each other.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from math import inf
from typing import Any, Final

from raftkv.base.logs import get_logger
from raftkv.consensus.quorum import joint_majority_value
from raftkv.consensus.types import Index, Membership, NodeId
from raftkv.database.status import MemoryReport, MemoryStatus
from raftkv.database.types import KEY_OVERHEAD_BYTES, LEASE_OVERHEAD_BYTES, Quota
from raftkv.replica.interfaces import PeerView
from raftkv.server.environment import NodeContext
from raftkv.server.memory import MemoryBudget
from raftkv.server.monitors.housekeeping import LeaderHousekeeper
from raftkv.server.snapshots.coordinator import SnapshotCoordinator

logger = get_logger(__name__)


# This is a field of a node's status report (``MemoryReport``).
_AT_LIMIT_FIELD: Final = "log_at_limit"

# A report that is older than this is from a member that hangs.
_MAX_REPORT_AGE_MS = 2_000.0

# A member is catching up if it lacks entries that were committed so many checks ago, which is two seconds.
_BEHIND_CHECKS = 8


class MemoryMonitor:
    def __init__(
        self, core: NodeContext, snapshots: SnapshotCoordinator, housekeeping: LeaderHousekeeper
    ) -> None:
        self.quota = Quota(core.config.quota_bytes or inf)
        self._core = core
        self._snapshots = snapshots
        self._housekeeping = housekeeping
        self._smallest_member: tuple[int, NodeId] | None = None

        # Whether this node's log was full when the logs were last judged.
        self._is_log_full = False

        # Whether the writes on all nodes wait for this node.
        self._blocks_writes = False

        # This has the commit index at each of the last checks.
        self._commit_indexes = deque([Index(0)], _BEHIND_CHECKS + 1)

    def check(self) -> None:
        """Update the limits from the members' memory and reports. Called several times a second."""
        core = self._core
        smallest = member_with_least_memory(
            core.replica.node.membership, core.config.node_id, core.memory_bytes
        )
        if smallest != self._smallest_member and smallest is not None:
            self._smallest_member = smallest
            self._apply_budget(*smallest)
        self._commit_indexes.append(core.replica.node.commit_index)
        self._update_backpressure()
        self.after_turn()

    def _apply_budget(self, memory_bytes: int, member: NodeId) -> None:
        budget = MemoryBudget.from_total(memory_bytes)
        self._snapshots.set_log_budget(budget.log_bytes)
        self._housekeeping.max_history_bytes = budget.history_bytes
        if not self._core.config.quota_bytes:
            self.quota.limit_bytes, self.quota.limiting_member = budget.store_bytes, member
            logger.info("Quota set from the smallest member", quota_bytes=budget.store_bytes, member=member)

    def after_turn(self) -> None:
        """Update the quota's overhead, and whether a log is full. Called when entries were applied."""
        quota = self.quota
        machine = self._core.machine
        if quota.limiting_member is not None:
            quota.overhead_bytes = KEY_OVERHEAD_BYTES * len(machine.store) + LEASE_OVERHEAD_BYTES * len(
                machine.leases
            )
        if self._is_log_full or self._snapshots.is_log_full:
            self._update_backpressure()

    def _update_backpressure(self) -> None:
        """Decide which member the writes wait for, and whether this node takes entries and should lead."""
        node = self._core.replica.node
        snapshots = self._snapshots
        me = node.node_id
        self._is_log_full = snapshots.is_log_full
        reports = {
            **_recent_reports(self._core.network.get_peer_views()),
            me: {_AT_LIMIT_FIELD: self._is_log_full},
        }
        awaited = members_blocking_writes(node.membership, node.leader, reports, self._commit_indexes[0])
        self._blocks_writes = me in awaited
        if awaited:
            self.quota.full_log_members = " and ".join(f"{member} ({why})" for member, why in awaited.items())
        else:
            self.quota.full_log_members = f"this node ({me})" if self._is_log_full else ""

        # Under heavy load, all logs are full at times. So a leader only resigns if its snapshot is stalled.
        leads = node.leader == me
        is_unfit = self._is_log_full and (snapshots.is_stalled or not leads)
        node.avoid_leadership("memory", "its log is full" if is_unfit else None)
        self._set_replication_paused(snapshots.is_log_overfull and not leads)

    def _set_replication_paused(self, is_paused: bool) -> None:
        if is_paused == self._core.replica.node.is_paused:
            return
        self._core.driver.pause_replication(is_paused)
        if is_paused:
            logger.warning("Replication paused until the snapshot is finished: the log is full")
        else:
            logger.info("Replication resumed")

    def status_fields(self) -> MemoryReport:
        """Return the part of the status report for the other nodes."""
        report: MemoryReport = {}
        if self._is_log_full:
            report[_AT_LIMIT_FIELD] = True
        if self._blocks_writes:
            report["log_full"] = True
        return report

    def status(self) -> MemoryStatus:
        """Return the use of memory as JSON types. The result is empty if nothing is limited."""
        quota = self.quota
        if quota.limit_bytes == inf:
            return {}
        return {
            "memory_bytes": self._core.memory_bytes,
            "store_bytes": self._core.machine.store.size_bytes + quota.overhead_bytes,
            "quota_bytes": quota.limit_bytes,
            "quota_member": quota.limiting_member,
        }


def members_blocking_writes(
    membership: Membership, leader: NodeId | None, reports: Mapping[NodeId, Mapping[str, Any]], due: Index
) -> dict[NodeId, str]:
    """Return the members whose full logs all writes wait for, each with the reason. ``reports`` has the
    status report of each member that responds. A member whose log ends before ``due`` is catching up.
    """
    full = [node for node in membership.members if reports.get(node, {}).get(_AT_LIMIT_FIELD)]
    awaited: dict[NodeId, str] = {}

    # NB: a member that is catching up can't take the place of a full one. If that one paused, nothing could
    # be committed.
    is_current = {node: report.get("last_index", due) >= due for node, report in reports.items()}
    with_room = [node for node in reports if node not in full and is_current[node]]

    # If no majority responds at all, the logs aren't the problem.
    if full and _is_quorum(membership, list(reports)) and not _is_quorum(membership, with_room):
        awaited |= {node: "needed for a majority" for node in full if node in membership.all_voters}
    if leader is not None and reports.get(leader, {}).get(_AT_LIMIT_FIELD):
        awaited[leader] = "the leader"
    return awaited


def _is_quorum(membership: Membership, nodes: Sequence[NodeId]) -> bool:
    return joint_majority_value(
        membership.voter_sets, {voter: voter in nodes for voter in membership.all_voters}
    )


def _recent_reports(views: Sequence[PeerView]) -> dict[NodeId, Mapping[str, Any]]:
    return {
        view.node: view.status or {}
        for view in views
        if view.connected and (view.status_age_ms or 0) <= _MAX_REPORT_AGE_MS
    }


def member_with_least_memory(membership: Membership, me: NodeId, own_bytes: int) -> tuple[int, NodeId] | None:
    """Return the least memory that a member has, and that member. Returns None if no member is known to have
    a limit.
    """
    sizes = {node: run.memory_bytes for node, run in membership.incarnations} | {me: own_bytes}
    return min(((size_bytes, node) for node, size_bytes in sizes.items() if size_bytes), default=None)
