"""The disk space that members report to each other, and what it means for the cluster."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from raftkv.consensus.quorum import majority_size
from raftkv.consensus.types import Membership, NodeId
from raftkv.database.status import DiskSpaceReport
from raftkv.replica.interfaces import PeerView
from raftkv.state_machine.store.store import Store

# Field names in a node's status report. ``LocalDiskSpace`` describes their values.
_FREE_BYTES_FIELD: Final = "disk_free_bytes"
IS_LOW_FIELD: Final = "disk_full"
SNAPSHOT_CAPACITY_FIELD: Final = "snapshot_room_bytes"
MIN_SNAPSHOT_BYTES_FIELD: Final = "snapshot_data_bytes"

# A disk counts as infinitely large until its free space is known.
_UNMEASURED_BYTES = float("inf")


@dataclass(frozen=True, slots=True)
class LocalDiskSpace:
    """The free space on this node's disk."""

    # How much more can be written before space is low. Exactly 0 if it is already low.
    bytes_until_low: float = _UNMEASURED_BYTES

    # Whether a snapshot could free a worthwhile amount of space, or an early snapshot has just started. Stays
    # set for ``_FREEING_GRACE_S`` afterwards.
    is_freeing: bool = False

    # The size of the largest snapshot that would fit. None unless the log is blocked.
    snapshot_capacity_bytes: int | None = None

    # The size of a snapshot without the history of recent changes. None unless this node is the leader and a
    # peer's log is blocked.
    min_snapshot_bytes: int | None = None

    # The history must be trimmed up to this revision for a snapshot to fit on a peer's disk. 0 if no trim is
    # needed.
    min_trim_revision: int = 0

    @property
    def is_log_blocked(self) -> bool:
        return self.snapshot_capacity_bytes is not None

    @property
    def is_low(self) -> bool:
        return self.bytes_until_low == 0

    def status_fields(self) -> DiskSpaceReport:
        """Return the disk space fields of this node's status report."""
        if self.bytes_until_low == _UNMEASURED_BYTES:
            return {}
        report: DiskSpaceReport = {_FREE_BYTES_FIELD: int(self.bytes_until_low)}
        if self.is_low:
            report[IS_LOW_FIELD] = True
        if self.snapshot_capacity_bytes is not None:
            report[SNAPSHOT_CAPACITY_FIELD] = self.snapshot_capacity_bytes
        if self.min_snapshot_bytes is not None:
            report[MIN_SNAPSHOT_BYTES_FIELD] = self.min_snapshot_bytes
        return report


@dataclass(frozen=True, slots=True)
class ClusterDiskSpace:
    """The disk space of the voters as a whole.

    If no majority has space, the leader drops the history (``housekeeping.py``), and writes that need space
    are rejected unless some is being freed (``database/database.py``). Other operations continue, using the
    remaining space and the reserve.
    """

    # The free space that a majority of the voters has. See ``majority_free_bytes``.
    free_bytes: float

    # The error message for rejected writes, if the only cause is that some voters are low on space while
    # others are unreachable. Otherwise "".
    write_rejection_reason: str

    # The error message for requests that time out because logs are blocked. "" if no blocked log affects
    # requests to this node.
    disk_full_reason: str


def assess_cluster_space(
    membership: Membership, local_id: NodeId, local_space: LocalDiskSpace, views: Sequence[PeerView]
) -> ClusterDiskSpace:
    """Summarize the voters' disk space. In joint consensus, both voter sets need a majority with space."""
    voter_sets = membership.voter_sets
    tightest_set = min(
        voter_sets, key=lambda voters: majority_free_bytes(voters, local_id, local_space, views)
    )
    free_bytes = majority_free_bytes(tightest_set, local_id, local_space, views)
    write_rejection_reason = (
        "" if free_bytes else describe_low_and_unreachable_voters(tightest_set, local_id, local_space, views)
    )
    disk_full_reasons = [describe_full_disks(voters, local_id, local_space, views) for voters in voter_sets]
    disk_full_reason = next((reason for reason in disk_full_reasons if reason), "")
    return ClusterDiskSpace(free_bytes, write_rejection_reason, disk_full_reason)


def majority_free_bytes(
    voters: Collection[NodeId], local_id: NodeId, local_space: LocalDiskSpace, views: Sequence[PeerView]
) -> float:
    """Return the amount of free space that is available on a majority of ``voters``.

    ``local_space`` is this node's measurement, and ``views`` contain the peers' status reports.

    For example, voters with 900, 600 and 100 MB give 600 MB. On the node that has only 100 MB, the result is
    halved to 300 MB as a precaution.
    """
    free_sizes = sorted(_free_bytes_by_voter(voters, local_id, local_space, views).values(), reverse=True)
    quorum = majority_size(len(voters))
    if len(free_sizes) >= quorum:
        majority_bytes = free_sizes[quorum - 1]
    else:
        # No majority is connected. Report a lack of space only if every connected voter lacks it.
        majority_bytes = max(free_sizes, default=_UNMEASURED_BYTES)

    local_bytes = local_space.bytes_until_low
    if local_bytes <= 0 or local_bytes >= majority_bytes:
        return majority_bytes
    if majority_bytes == _UNMEASURED_BYTES:
        return local_bytes

    # Prefer the lower local value: it is more recent than the reports, and disks usually fill up together.
    # But lower the result by at most half, because this may be the only disk that is filling up.
    return max(local_bytes, majority_bytes / 2)


def describe_low_and_unreachable_voters(
    voters: Collection[NodeId], local_id: NodeId, local_space: LocalDiskSpace, views: Sequence[PeerView]
) -> str:
    """Return a message if only a minority of ``voters`` is low on space, but others are unreachable.

    Return "" in all other cases. The arguments are the same as for ``majority_free_bytes``.
    """
    free_by_voter = _free_bytes_by_voter(voters, local_id, local_space, views)
    low_voters = [node for node in voters if free_by_voter.get(node) == 0]
    unreachable = [node for node in voters if node not in free_by_voter]
    other_voters_are_majority = len(voters) - len(low_voters) >= majority_size(len(voters))
    if not (low_voters and unreachable and other_voters_are_majority):
        return ""
    return (
        f"there is no free disk space on {' and '.join(low_voters)}, which the majority needs while this "
        f"node can't reach {' and '.join(unreachable)}"
    )


def get_status_report(view: PeerView) -> Mapping[str, Any]:
    """Return a peer's latest status report, which is empty until the first one arrives.

    Its values come from the network, and may be missing or have any type.
    """
    return view.status or {}


def _free_bytes_by_voter(
    voters: Collection[NodeId], local_id: NodeId, local_space: LocalDiskSpace, views: Sequence[PeerView]
) -> dict[NodeId, float]:
    """Return the free space of each connected voter, or ``_UNMEASURED_BYTES`` if it hasn't reported yet."""
    free_by_node = {
        view.node: get_status_report(view).get(_FREE_BYTES_FIELD, _UNMEASURED_BYTES)
        for view in views
        if view.connected
    }
    free_by_node[local_id] = local_space.bytes_until_low
    return {node: free_bytes for node, free_bytes in free_by_node.items() if node in voters}


def describe_full_disks(
    voters: Collection[NodeId], local_id: NodeId, local_space: LocalDiskSpace, views: Sequence[PeerView]
) -> str:
    """Return a message naming the full disks that block requests to this node, or "" if none do."""
    if local_space.is_log_blocked:
        return (
            f"The disk of {local_id} is full, so it can't write its log: use another node, or free disk space"
        )
    connected = [view for view in views if view.node in voters and view.connected]
    blocked = [view.node for view in connected if SNAPSHOT_CAPACITY_FIELD in get_status_report(view)]
    writable_count = len(connected) - len(blocked)
    if local_id in voters:
        writable_count += 1
    missing_for_majority = majority_size(len(voters)) - writable_count
    if 0 < missing_for_majority <= len(blocked):
        names = " and ".join(blocked)
        return f"No majority can write its log, because of the full disk of {names}: free space"
    return ""


def estimate_snapshot_bytes(store: Store) -> int:
    """Return the approximate size of a snapshot taken now."""
    return store.size_bytes + store.history.size_bytes
