"""Type definitions for ``NodeStatus``, the response of ``GET /v1/status``. All values are JSON types.

Fields are grouped by the component that produces them. To add a field, declare it here, and mypy shows where
it must be produced. The field names can't change, because clients and other nodes read them.

Read fields as ``status["name"]``, because mypy may miss a misspelled name in ``get``.
"""

from collections.abc import Sequence
from typing import Any, TypedDict

from raftkv.archive.status import ArchiveStatus
from raftkv.consensus.types import NodeId

# -- reports sent to peers -----------------------------------------------------------------------------------


class DiskSpaceReport(TypedDict, total=False):
    """Free disk space. All fields are omitted if it is unknown, and ``disk_full`` is omitted if false."""

    disk_free_bytes: int
    disk_full: bool

    # The largest snapshot that would fit. Present only while a lack of disk space blocks this node's log.
    snapshot_room_bytes: int

    # The data size without history. Present only on the leader, while a lack of space blocks a member's log.
    snapshot_data_bytes: int


class ChecksumReport(TypedDict):
    revision: int
    checksum: int
    # ``[revision, checksum]`` at the latest checkpoint in the history. Checkpoints are at the same revisions
    # on all nodes, so nodes can compare them even if their current revisions differ.
    mark: list[int] | None


class LogStallReport(TypedDict):
    # Whether the leader has had pending entries for seconds, and none was applied.
    log_stuck: bool


class CatchUpProgress(TypedDict):
    # The number of committed entries that the member lacks.
    missing_entries: int
    needs_snapshot: bool
    # The size of the snapshot, and how much of it has arrived. Both are 0 unless one is being sent.
    snapshot_bytes: int
    received_bytes: int


class CatchUpReport(TypedDict):
    # The members that are catching up, as the leader says. Only a report for peers has disconnected ones.
    catching_up: dict[NodeId, CatchUpProgress]
    # See ``SnapshotReceiver.status``.
    receiving_snapshot: dict[str, Any] | None


class LogMemoryReport(TypedDict, total=False):
    """Memory pressure caused by the log. Fields are omitted if false."""

    # The node's log has reached its memory limit, and a snapshot is in progress.
    log_at_limit: bool
    # Writes on all nodes must wait for that snapshot.
    log_full: bool


class VersionReport(TypedDict):
    version: str
    protocol: int
    # The highest feature level (version of the command set) that this node supports.
    supported_level: int


class MembershipReport(TypedDict):
    # The log index of the committed membership.
    members_index: int
    # The committed members in a report for peers, but the latest membership's members in a full status.
    members: Sequence[NodeId]
    # The ids of the voters' data directories.
    directories: dict[NodeId, str]


class InternalUrlReport(TypedDict, total=False):
    """The node's ``Config.internal_url``, omitted if it isn't set."""

    internal_url: str


class LeadershipReport(TypedDict):
    """Why the node lets the others lead."""

    # It runs with ``--avoid-leadership``.
    avoids_leadership: bool
    # In the last five minutes, it has stepped down as the leader because its commits were overdue.
    has_resigned: bool
    # Its disk or its log is nearly full, or its disk hangs.
    unfit_to_lead: bool
    # One of its recent writes has taken longer than ``--disk-timeout``.
    recent_disk_timeout: bool
    # It is shutting down.
    stopping: bool


class RepairReport(TypedDict):
    # Whether this node lost log entries to corruption, and has yet to receive them again.
    repairing: bool


class StatusReportForPeers(
    RepairReport,
    DiskSpaceReport,
    ChecksumReport,
    LogStallReport,
    CatchUpReport,
    LogMemoryReport,
    VersionReport,
    MembershipReport,
    InternalUrlReport,
    LeadershipReport,
):
    """The part of the status that is sent to the other nodes.

    The receiver (``PeerView.status``) doesn't use this type, because the sender may run another release.
    """

    node: NodeId
    role: str
    term: int
    leader: NodeId | None
    commit_index: int
    last_applied: int
    last_index: int
    last_term: int
    # The cluster's current feature level.
    level: int
    warnings: dict[str, str]


# -- inputs for health warnings ------------------------------------------------------------------------------


class ScrubStatus(TypedDict):
    """The results of scrubbing (checking files for corruption) since this node started."""

    # The number of corruptions found, and a description of the latest.
    found: int
    last_found: str | None
    # The names of the corrupt files.
    files: list[str]
    scrubs: int
    scrubbed_bytes: int


class MemoryStatus(TypedDict, total=False):
    """Memory and quota usage. All fields are omitted if the store has no quota."""

    memory_bytes: int
    store_bytes: int
    quota_bytes: float
    # The member whose memory determines the quota, or None if ``--quota-bytes`` sets it.
    quota_member: str | None


class HealthIndicators(DiskSpaceReport, MemoryStatus, RepairReport):
    """The part of the status from which health warnings are derived."""

    node: NodeId
    # A description of the problem if the members' data has diverged.
    alarm: str | None
    # A description of each active alarm of etcd's API, by name.
    etcd_alarms: dict[str, str]
    # Whether this node has been added to the cluster.
    knows_members: bool
    # Whether this node currently ignores the leader's entries.
    replication_paused: bool
    damage: ScrubStatus
    # The peers that reject this node, with their reasons.
    rejected_by: dict[str, str]
    # The state of the on-disk history, or None if this node keeps none.
    archive: ArchiveStatus | None


# -- the whole status ----------------------------------------------------------------------------------------


class PeerConnectionStatus(TypedDict):
    connected: bool
    url: str | None


class DashboardStatus(StatusReportForPeers, HealthIndicators):
    """The part of the status that the dashboard shows."""

    # "raft", "paxos" or "zab".
    consensus: str
    cluster_id: str
    voters: Sequence[NodeId]
    # The old voters during a membership change (joint consensus).
    outgoing: Sequence[NodeId]
    links: dict[NodeId, PeerConnectionStatus]
    # The peers whose data this node rejects, each with the fields of ``protocol.diagnosis.RejectedData``.
    rejected_peers: dict[NodeId, dict[str, Any]]
    fsync_ms: float
    disk_slow: bool
    # ``[index, term]`` of the first known entry of each of the log's latest terms, oldest first.
    term_starts: list[list[int]]


class GroupStatus(TypedDict, total=False):
    """The cluster's place in a sharded store. Omitted until the node has applied enough entries to know."""

    # Both are None if the cluster isn't a group of such a store.
    store_id: str | None
    group: str | None


class LogStatus(TypedDict):
    """The size of the log in memory."""

    # The index just before the first entry.
    begins_after: int
    entries: int
    applied_bytes: int


class DiskStatus(TypedDict):
    """Disk write statistics. See ``storage.disk.WalWriterStatistics`` for the fields."""

    writes: int
    waiting: int
    fsyncs: int
    bytes: int
    last_fsync_s: float
    slowest_fsync_s: float
    total_fsync_s: float
    failed: bool
    is_full: bool


class FollowerStatus(TypedDict):
    """How far the leader has replicated its log to another member."""

    match_index: int
    next_index: int
    # The value of a ``ReplicationMode``.
    mode: str
    inflight_messages: int
    # How many of the leader's entries the member lacks. None if it has neither replied nor reported.
    lag_entries: int | None


class LeaderStatus(TypedDict, total=False):
    """The replication progress of the followers. Present only on the leader."""

    peers: dict[NodeId, FollowerStatus]


class ClockStatus(TypedDict, total=False):
    """The Unix time on which the voters agree, or None until a majority has reported.

    Simulated nodes that have no wall clock report the host's time, and no offset.
    """

    wall_ms: int | None
    # How far this node's own clock is ahead of the voters' clocks, or None if that is unknown.
    clock_offset_ms: int | None


class NodeStatus(DashboardStatus, ClockStatus, GroupStatus, LeaderStatus):
    """The state of a node that belongs to a cluster."""

    # A Unix time, or None without certificates.
    certificate_expires_s: float | None
    # Whether the new files are unusable, for each of "certificates" and "root tokens" that the node has.
    reload_failed: dict[str, bool]
    client_cert_auth: bool
    previous_cluster_ids: list[str]
    url: str
    peer_address: str
    # If the node is fenced, the peer address of the recovered node.
    fenced_by: str | None
    leader_url: str | None
    learners: Sequence[NodeId]
    keys: int
    staleness_ms: int | None
    uptime_s: float
    # The number of pending requests, by kind.
    waiting: dict[str, int]
    dropped_messages: dict[NodeId, int]
    log: LogStatus
    # Untyped, because the node itself reads none of its fields.
    snapshot: dict[str, Any]
    disk: DiskStatus
