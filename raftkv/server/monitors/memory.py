"""Keeps a node within its memory, by setting limits and delaying writes (docs/internals/design.md#memory).

The store, its history and the log must fit on the member with the least memory, so each gets a share of that
memory (``MemoryBudget``). Without ``--quota-bytes``, the quota is the store's share.

Log entries can be freed only after a snapshot. If a node's log reaches its limit before then, writes that add
data wait on that node, while deletes and lease renewals continue. If the node is the leader or is needed for
a majority, they wait on all nodes.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from math import inf
from typing import Any, Final, NamedTuple

from raftkv.base.logs import get_logger
from raftkv.consensus.quorum import majority_size
from raftkv.consensus.types import Index, Membership, NodeId
from raftkv.database.status import LogMemoryReport, MemoryStatus
from raftkv.database.types import Quota
from raftkv.replica.interfaces import PeerView
from raftkv.server.environment import NodeContext
from raftkv.server.host.memory import MemoryBudget
from raftkv.server.housekeeping import LeaderHousekeeper
from raftkv.server.snapshots.coordinator import SnapshotCoordinator

logger = get_logger(__name__)


# Fields of the ``LogMemoryReport`` that is sent to peers.
_AT_LIMIT_FIELD: Final = "log_at_limit"
_BLOCKS_CLUSTER_WRITES_FIELD: Final = "log_full"

# A member whose last report is older than this is considered hung.
_MAX_REPORT_AGE_MS = 2_000.0

# The commit index is sampled four times a second. A member is catching up if it lags by more than this many
# samples (two seconds).
_MAX_LAG_SAMPLES = 8


class _MemberMemorySize(NamedTuple):
    """A member's memory size. Sorts by size."""

    size_bytes: int
    member: NodeId


class MemoryMonitor:
    """Derives the memory limits from the membership, and applies backpressure when logs reach theirs."""

    def __init__(
        self, context: NodeContext, snapshots: SnapshotCoordinator, housekeeper: LeaderHousekeeper
    ) -> None:
        self.quota = Quota(context.config.quota_bytes or inf)
        self._context = context
        self._snapshots = snapshots
        self._housekeeper = housekeeper

        # None until a memory size is known.
        self._smallest_memory: _MemberMemorySize | None = None

        # The state of the local log, as of the last call to ``_update_backpressure``.
        self._is_log_at_limit = False
        self._blocks_cluster_writes = False

        # One sample per call to ``update_limits``, oldest first.
        self._commit_index_samples = deque([Index(0)], maxlen=_MAX_LAG_SAMPLES + 1)

    def update_limits(self) -> None:
        """Update the limits from the members' memory and reports. Called several times a second."""
        context = self._context
        consensus = context.replica.node
        smallest = member_with_least_memory(
            consensus.membership, context.config.node_id, context.memory_bytes
        )
        if smallest != self._smallest_memory and smallest is not None:
            self._smallest_memory = smallest
            self._apply_budget(smallest.size_bytes, smallest.member)
        self._commit_index_samples.append(consensus.commit_index)
        self._update_backpressure()
        self.refresh_usage()

    def _apply_budget(self, memory_bytes: int, member: NodeId) -> None:
        """Divide ``memory_bytes``, the memory of ``member``, among the log, the history and the store."""
        budget = MemoryBudget.from_total(memory_bytes)
        self._snapshots.set_log_budget(budget.log_bytes, member)
        self._housekeeper.max_history_bytes = budget.history_bytes
        self._context.machine.store.max_range_cache_bytes = budget.range_cache_bytes
        if not self._context.config.quota_bytes:
            self.quota.limit_bytes = budget.store_bytes
            self.quota.limiting_member = member
            logger.info("Quota set from the smallest member", quota_bytes=budget.store_bytes, member=member)

    def refresh_usage(self) -> None:
        """Update the quota's overhead estimate and the backpressure, after entries have been applied."""
        machine = self._context.machine
        self.quota.update_overhead(len(machine.store), len(machine.leases), machine.leases.key_ttl_count)
        if self._is_log_at_limit or self._snapshots.is_log_over_soft_limit:
            self._update_backpressure()

    def _update_backpressure(self) -> None:
        """Decide which members block writes, and whether to avoid leadership or pause replication."""
        consensus = self._context.replica.node
        snapshots = self._snapshots
        local_id = consensus.node_id
        self._is_log_at_limit = snapshots.is_log_over_soft_limit
        reports = {
            **_get_recent_peer_reports(self._context.network.get_peer_views()),
            local_id: {_AT_LIMIT_FIELD: self._is_log_at_limit},
        }
        # A member counts as caught up if it has the entries that were committed at the oldest sample.
        required_index = self._commit_index_samples[0]
        cluster_blockers = members_blocking_writes(
            consensus.membership, consensus.leader, reports, required_index
        )
        self._blocks_cluster_writes = local_id in cluster_blockers
        self._set_members_blocking_writes(cluster_blockers)

        # Under heavy load, every log reaches its limit at times, so a leader steps down only if its snapshot
        # is stalled.
        is_leader = consensus.leader == local_id
        should_avoid_leadership = self._is_log_at_limit and (snapshots.is_stalled or not is_leader)
        consensus.set_unhealthy_reason("memory", "its log is full" if should_avoid_leadership else None)
        # Pausing can't deadlock: the snapshot that ends it depends only on this follower's own disk.
        self._set_replication_paused(snapshots.is_log_over_hard_limit and not is_leader)

    def _set_members_blocking_writes(self, cluster_blockers: Mapping[NodeId, str]) -> None:
        """Tell the quota which members, if any, the writes on this node must wait for."""
        local_id = self._context.replica.node.node_id
        descriptions = [f"{member} ({reason})" for member, reason in cluster_blockers.items()]
        if not descriptions and self._is_log_at_limit:
            descriptions = [f"this node ({local_id})"]
        self.quota.blocking_members_text = " and ".join(descriptions)

    def _set_replication_paused(self, is_paused: bool) -> None:
        if is_paused == self._context.replica.node.is_replication_paused:
            return
        self._context.driver.set_replication_paused(is_paused)
        if is_paused:
            logger.warning("Replication paused until the snapshot is finished: the log is full")
        else:
            logger.info("Replication resumed")

    def status_fields(self) -> LogMemoryReport:
        """Return the fields about the local log for the status report sent to peers."""
        report: LogMemoryReport = {}
        if self._is_log_at_limit:
            report[_AT_LIMIT_FIELD] = True
        if self._blocks_cluster_writes:
            report[_BLOCKS_CLUSTER_WRITES_FIELD] = True
        return report

    def get_usage_and_limits(self) -> MemoryStatus:
        """Return the memory usage and limits as JSON types, or an empty dict if there is no quota."""
        quota = self.quota
        if quota.limit_bytes == inf:
            return {}
        return {
            "memory_bytes": self._context.memory_bytes,
            "store_bytes": self._context.machine.store.size_bytes + quota.overhead_bytes,
            "quota_bytes": quota.limit_bytes,
            "quota_member": quota.limiting_member,
        }


def members_blocking_writes(
    membership: Membership,
    leader: NodeId | None,
    reports: Mapping[NodeId, Mapping[str, Any]],
    required_index: Index,
) -> dict[NodeId, str]:
    """Return the members whose logs block writes on all nodes, each mapped to the reason.

    ``reports`` has the status report of each responsive member. A member whose log ends before
    ``required_index`` counts as catching up.

    For example, n1 leads three voters, and the log of n2 is at its limit. Normally nothing is blocked,
    because n1 and n3 are a majority. If n3 is down or catching up, n2 blocks writes.
    """
    members_at_limit = [
        member for member in membership.members if reports.get(member, {}).get(_AT_LIMIT_FIELD)
    ]

    # A member that is catching up can't substitute for one at its limit: if the latter paused replication,
    # nothing could be committed.
    members_with_capacity = [
        member
        for member, report in reports.items()
        if not _is_catching_up(report, required_index) and member not in members_at_limit
    ]

    reasons: dict[NodeId, str] = {}
    # If no majority responds at all, the logs aren't the problem.
    if (
        members_at_limit
        and _is_quorum(membership, list(reports))
        and not _is_quorum(membership, members_with_capacity)
    ):
        reasons = {
            member: "needed for a majority" for member in members_at_limit if member in membership.all_voters
        }
    if leader is not None and reports.get(leader, {}).get(_AT_LIMIT_FIELD):
        reasons[leader] = "the leader"
    return reasons


def _is_catching_up(report: Mapping[str, Any], required_index: Index) -> bool:
    """Return whether ``report`` shows a log that ends before ``required_index``."""
    return "last_index" in report and report["last_index"] < required_index


def _is_quorum(membership: Membership, members: Sequence[NodeId]) -> bool:
    """Return whether ``members`` include a majority of every voter set (two during joint consensus)."""
    included = set(members)
    return all(
        len(included.intersection(voters)) >= majority_size(len(voters)) for voters in membership.voter_sets
    )


def _get_recent_peer_reports(views: Sequence[PeerView]) -> dict[NodeId, Mapping[str, Any]]:
    return {
        view.node: view.status or {}
        for view in views
        if view.connected and (view.status_age_ms or 0) <= _MAX_REPORT_AGE_MS
    }


def member_with_least_memory(
    membership: Membership, local_id: NodeId, local_bytes: int
) -> _MemberMemorySize | None:
    """Return the member with the least memory, or None if no member has a known limit."""
    # Members register their sizes at startup (``members.py``), so this includes members that are down.
    sizes = {node: incarnation.memory_bytes for node, incarnation in membership.incarnations}
    sizes[local_id] = local_bytes
    known_sizes = (_MemberMemorySize(size_bytes, node) for node, size_bytes in sizes.items() if size_bytes)
    return min(known_sizes, default=None)
