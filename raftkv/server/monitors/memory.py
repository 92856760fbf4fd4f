"""Memory limits and write backpressure (decision 65).

The store, its history and the log must fit on the member with the least memory. Each of the three gets a
share of that memory (``MemoryBudget``).

- Each member registers its memory size in the membership at startup (``members.py``), so all nodes know the
  size even while that member is down.
- Without ``--quota-bytes``, the quota is the store's share.
- Log entries can be freed only after a snapshot. If the log uses up its share before the snapshot finishes,
  the log is *full*, which the node announces in its status report.
- Writes that add data wait while the leader's log is full, or while no majority has log capacity. A member
  that is catching up counts as having no capacity. Such writes also wait on a node whose local log is full.
  Other writes, such as deletes and lease renewals, continue.
- A follower whose full log keeps growing pauses replication until its snapshot finishes. The snapshot depends
  only on the follower's own disk, so members never wait for each other.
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


# The status report field that is set while the node's log is full (``MemoryReport``). The report's other
# field, "log_full", is set only if this full log also blocks writes on all nodes.
_AT_LIMIT_FIELD: Final = "log_at_limit"

# A member whose last report is older than this is considered hung.
_MAX_REPORT_AGE_MS = 2_000.0

# A member is catching up if it lacks entries that were committed this many calls to ``check`` (two seconds)
# ago.
_BEHIND_CHECKS = 8


class MemoryMonitor:
    """Derives the memory limits from the membership, and applies backpressure when logs are full."""

    def __init__(
        self, core: NodeContext, snapshots: SnapshotCoordinator, housekeeping: LeaderHousekeeper
    ) -> None:
        self.quota = Quota(core.config.quota_bytes or inf)
        self._core = core
        self._snapshots = snapshots
        self._housekeeping = housekeeping

        # (memory size in bytes, id) of the member with the least memory, or None until a size is known.
        self._smallest_member: tuple[int, NodeId] | None = None

        # Whether the local log was full at the last call to ``_update_backpressure``.
        self._is_log_full = False

        # Whether this node's full log is blocking writes on all nodes.
        self._blocks_writes = False

        # The commit index at each recent check, oldest first.
        self._commit_indexes = deque([Index(0)], maxlen=_BEHIND_CHECKS + 1)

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
        """Divide the memory of ``member``, the smallest member, among the log, the history and the store."""
        budget = MemoryBudget.from_total(memory_bytes)
        self._snapshots.set_log_budget(budget.log_bytes)
        self._housekeeping.max_history_bytes = budget.history_bytes
        if not self._core.config.quota_bytes:
            self.quota.limit_bytes = budget.store_bytes
            self.quota.limiting_member = member
            logger.info("Quota set from the smallest member", quota_bytes=budget.store_bytes, member=member)

    def after_turn(self) -> None:
        """Update the quota's overhead estimate and the backpressure. Called after entries are applied."""
        quota = self.quota
        machine = self._core.machine
        # Overhead counts only towards a quota that is derived from memory, not towards ``--quota-bytes``.
        if quota.limiting_member is not None:
            key_overhead = KEY_OVERHEAD_BYTES * len(machine.store)
            lease_overhead = LEASE_OVERHEAD_BYTES * len(machine.leases)
            quota.overhead_bytes = key_overhead + lease_overhead
        if self._is_log_full or self._snapshots.is_log_full:
            self._update_backpressure()

    def _update_backpressure(self) -> None:
        """Decide which members block writes, and whether to avoid leadership or pause replication."""
        node = self._core.replica.node
        snapshots = self._snapshots
        local_id = node.node_id
        self._is_log_full = snapshots.is_log_full
        reports = {
            **_recent_reports(self._core.network.get_peer_views()),
            local_id: {_AT_LIMIT_FIELD: self._is_log_full},
        }
        required_index = self._commit_indexes[0]
        blocking = members_blocking_writes(node.membership, node.leader, reports, required_index)
        self._blocks_writes = local_id in blocking
        # Writes that add data wait as long as ``full_log_members`` isn't empty.
        if blocking:
            self.quota.full_log_members = " and ".join(
                f"{member} ({reason})" for member, reason in blocking.items()
            )
        else:
            self.quota.full_log_members = f"this node ({local_id})" if self._is_log_full else ""

        # Under heavy load, every log is full at times, so a leader steps down only if its snapshot is
        # stalled.
        is_leader = node.leader == local_id
        is_unhealthy = self._is_log_full and (snapshots.is_stalled or not is_leader)
        node.avoid_leadership("memory", "its log is full" if is_unhealthy else None)
        # An overfull log has grown past its share, and past the hard limit above that share.
        self._set_replication_paused(snapshots.is_log_overfull and not is_leader)

    def _set_replication_paused(self, is_paused: bool) -> None:
        if is_paused == self._core.replica.node.is_paused:
            return
        self._core.driver.pause_replication(is_paused)
        if is_paused:
            logger.warning("Replication paused until the snapshot is finished: the log is full")
        else:
            logger.info("Replication resumed")

    def status_fields(self) -> MemoryReport:
        """Return the status report fields: whether the local log is full, and whether it blocks writes."""
        report: MemoryReport = {}
        if self._is_log_full:
            report[_AT_LIMIT_FIELD] = True
        if self._blocks_writes:
            report["log_full"] = True
        return report

    def status(self) -> MemoryStatus:
        """Return the memory usage and limits as JSON types, or an empty dict if there is no quota."""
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
    membership: Membership,
    leader: NodeId | None,
    reports: Mapping[NodeId, Mapping[str, Any]],
    required_index: Index,
) -> dict[NodeId, str]:
    """Return the members whose full logs block writes on all nodes, each mapped to the reason.

    ``reports`` has the status report of each responsive member. A member whose log ends before
    ``required_index`` counts as catching up.
    """
    full = [node for node in membership.members if reports.get(node, {}).get(_AT_LIMIT_FIELD)]
    blocking: dict[NodeId, str] = {}

    # A member that is catching up can't substitute for a member with a full log: if the latter paused
    # replication, nothing could be committed.
    is_caught_up = {
        node: report.get("last_index", required_index) >= required_index for node, report in reports.items()
    }
    with_capacity = [node for node in reports if node not in full and is_caught_up[node]]

    # If no majority responds at all, the logs aren't the problem.
    if full and _is_quorum(membership, list(reports)) and not _is_quorum(membership, with_capacity):
        blocking |= {node: "needed for a majority" for node in full if node in membership.all_voters}
    if leader is not None and reports.get(leader, {}).get(_AT_LIMIT_FIELD):
        blocking[leader] = "the leader"
    return blocking


def _is_quorum(membership: Membership, nodes: Sequence[NodeId]) -> bool:
    """Return whether ``nodes`` include a majority of every voter set (two during joint consensus)."""
    return joint_majority_value(
        membership.voter_sets, {voter: voter in nodes for voter in membership.all_voters}
    )


def _recent_reports(views: Sequence[PeerView]) -> dict[NodeId, Mapping[str, Any]]:
    return {
        view.node: view.status or {}
        for view in views
        if view.connected and (view.status_age_ms or 0) <= _MAX_REPORT_AGE_MS
    }


def member_with_least_memory(
    membership: Membership, local_id: NodeId, local_bytes: int
) -> tuple[int, NodeId] | None:
    """Return ``(memory size, id)`` of the member with the least memory, or None if none has a known limit."""
    sizes = {node: incarnation.memory_bytes for node, incarnation in membership.incarnations}
    sizes[local_id] = local_bytes
    return min(((size_bytes, node) for node, size_bytes in sizes.items() if size_bytes), default=None)
