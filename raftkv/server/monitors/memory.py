"""Keeps the store, its history and the log within the memory of the smallest member (decision 65).

- Each member registers its memory with its start, in the membership (``members.py``). So all nodes know it,
  also while that member is down.
- Without ``--quota-bytes``, the quota is the store's part of that memory.
- The log can only be removed from memory after a snapshot. If it fills its part before the snapshot is
  finished, the node reports that, and all nodes hold back the writes that add data.
"""

from __future__ import annotations

from math import inf
from typing import Final

from raftkv.base.logs import get_logger
from raftkv.consensus.types import Membership, NodeId
from raftkv.database.status import MemoryReport, MemoryStatus
from raftkv.database.types import KEY_BYTES, LEASE_BYTES, Quota
from raftkv.server.environment import NodeCore
from raftkv.server.memory import Budget
from raftkv.server.monitors.housekeeping import Housekeeping
from raftkv.server.snapshots.snapshots import Snapshots

logger = get_logger(__name__)


# This is a field of a node's status report.
_LOG_FULL: Final = "log_full"

# A report that is older than this is from a member that hangs.
_RECENT_MS = 2_000.0


class MemoryMonitor:
    def __init__(self, core: NodeCore, snapshots: Snapshots, housekeeping: Housekeeping) -> None:
        self.quota = Quota(core.config.quota_bytes or inf)
        self._core = core
        self._snapshots = snapshots
        self._housekeeping = housekeeping
        self._smallest: tuple[int, NodeId] | None = None
        self._is_peer_full = False

    def check(self) -> None:
        """Update the limits from the members' memory and reports. Called several times a second."""
        core = self._core
        smallest = smallest_member(core.replica.node.membership, core.config.node_id, core.memory_bytes)
        if smallest != self._smallest and smallest is not None:
            self._smallest = smallest
            self._divide(*smallest)
        self._is_peer_full = any(
            view.connected and (view.status or {}).get(_LOG_FULL) and (view.status_age_ms or 0) <= _RECENT_MS
            for view in core.network.views()
        )
        self.after_turn()

    def _divide(self, memory_bytes: int, member: NodeId) -> None:
        budget = Budget.of(memory_bytes)
        self._snapshots.limit_log(budget.log_bytes)
        self._housekeeping.max_history_bytes = budget.history_bytes
        if not self._core.config.quota_bytes:
            self.quota.limit_bytes, self.quota.member = budget.store_bytes, member
            logger.info("Quota set from the smallest member", quota_bytes=budget.store_bytes, member=member)

    def after_turn(self) -> None:
        """Update the quota's overhead, and whether a log is full. Called when entries were applied."""
        quota, machine = self.quota, self._core.machine
        if quota.member is not None:
            quota.overhead_bytes = KEY_BYTES * len(machine.store) + LEASE_BYTES * len(machine.leases)
        quota.is_log_full = self._is_peer_full or self._snapshots.is_log_full

    def report(self) -> MemoryReport:
        """Return the part of the status report for the other nodes."""
        return {_LOG_FULL: True} if self._snapshots.is_log_full else {}

    def status(self) -> MemoryStatus:
        """Return the use of memory as JSON types. The result is empty if nothing is limited."""
        quota = self.quota
        if quota.limit_bytes == inf:
            return {}
        return {
            "memory_bytes": self._core.memory_bytes,
            "store_bytes": self._core.machine.store.size_bytes + quota.overhead_bytes,
            "quota_bytes": quota.limit_bytes,
            "quota_member": quota.member,
        }


def smallest_member(membership: Membership, me: NodeId, own_bytes: int) -> tuple[int, NodeId] | None:
    """Return the least memory that a member has, and that member. Returns None if no member is known to have
    a limit.
    """
    sizes = {node: run.memory_bytes for node, run in membership.runs} | {me: own_bytes}
    return min(((size_bytes, node) for node, size_bytes in sizes.items() if size_bytes), default=None)
