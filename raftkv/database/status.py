"""The type of a node's status: ``NodeStatus``, which ``GET /v1/status`` returns. All values are JSON types.

Each field is declared once, in the part that one monitor contributes. To add a field, declare it here, and
mypy shows where it must be produced.

Rules:

- The names are a released format. Clients read them, and other nodes read those of ``StatusSummary``.
- Read a field as ``status["name"]``. mypy accepts ``get`` with any name, and only notices a wrong one if the
  result is used where a certain type is required.
- A peer's report (``PeerView.status``) doesn't have these types, because it may come from another release.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypedDict

from raftkv.archive.archive import ArchiveStatus
from raftkv.consensus.types import NodeId

# -- what a node sends to its peers --------------------------------------------------------------------------


class DiskSpaceReport(TypedDict, total=False):
    """All fields are missing if the free space isn't known, and ``disk_full`` also if it is false."""

    disk_free_bytes: int
    disk_full: bool

    # Only a node whose log waits for space has this field. A snapshot of this size would fit on its disk.
    snapshot_room_bytes: int

    # Only the leader has this field, while a member's log waits. It is the size of the data, without history.
    snapshot_data_bytes: int


class ChecksumReport(TypedDict):
    revision: int
    checksum: int
    # This has the revision and the checksum at the end of the history's last full block.
    mark: list[int] | None


class LogStallReport(TypedDict):
    log_stuck: bool


class MemoryReport(TypedDict, total=False):
    """A field is missing if it is false."""

    # The node's log has filled its memory, and a snapshot is being taken.
    log_at_limit: bool
    # The writes on all nodes wait for that snapshot.
    log_full: bool


class VersionReport(TypedDict):
    version: str
    protocol: int
    supported_level: int


class MembershipReport(TypedDict):
    # This is the index of the committed membership.
    members_index: int
    # A summary has the committed members. A status has those of the latest membership instead.
    members: Sequence[NodeId]
    # These are the ids of the voters' data directories.
    directories: dict[NodeId, str]


class AddressReport(TypedDict, total=False):
    """The field is missing unless the node has a ``Config.internal_url``."""

    internal_url: str


class StatusSummary(
    DiskSpaceReport,
    ChecksumReport,
    LogStallReport,
    MemoryReport,
    VersionReport,
    MembershipReport,
    AddressReport,
):
    """The part of the status that is sent to the other nodes."""

    node: NodeId
    role: str
    term: int
    leader: NodeId | None
    commit_index: int
    last_applied: int
    last_index: int
    level: int
    warnings: dict[str, str]


# -- what warnings follow from -------------------------------------------------------------------------------


class ScrubStatus(TypedDict):
    """The results of scrubbing. The numbers count from the start of the node."""

    found: int
    last_found: str | None
    files: list[str]
    scrubs: int
    scrubbed_bytes: int


class MemoryStatus(TypedDict, total=False):
    """All fields are missing if the store has no quota."""

    memory_bytes: int
    store_bytes: int
    quota_bytes: float
    quota_member: str | None


class HealthIndicators(DiskSpaceReport, MemoryStatus):
    """The part of the status from which warnings follow."""

    node: NodeId
    alarm: str | None
    etcd_alarms: dict[str, str]
    knows_members: bool
    repairing: bool
    replication_paused: bool
    damage: ScrubStatus
    rejected_by: dict[str, str]
    archive: ArchiveStatus | None


# -- the whole status ----------------------------------------------------------------------------------------


class BriefStatus(StatusSummary, HealthIndicators):
    """The part of the status that the dashboard shows."""

    consensus: str
    cluster_id: str
    voters: Sequence[NodeId]
    outgoing: Sequence[NodeId]
    fsync_ms: float
    disk_slow: bool


class LinkStatus(TypedDict):
    connected: bool
    url: str | None


class LogStatus(TypedDict):
    """The size of the log in memory."""

    begins_after: int
    entries: int
    applied_bytes: int


class DiskStatus(TypedDict):
    """``storage.disk.DiskStatistics`` describes the fields."""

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
    mode: str
    inflight_messages: int


class LeaderStatus(TypedDict, total=False):
    """Only a leader has the field."""

    peers: dict[NodeId, FollowerStatus]


class ClockStatus(TypedDict, total=False):
    """The field is missing if the node keeps no history, and None if no majority agrees on the time."""

    wall_ms: int | None


class NodeStatus(BriefStatus, ClockStatus, LeaderStatus):
    """The state of a node that belongs to a cluster."""

    certificate_expires_s: float | None
    client_cert_auth: bool
    previous_cluster_ids: list[str]
    url: str
    peer_address: str
    leader_url: str | None
    learners: Sequence[NodeId]
    keys: int
    staleness_ms: int | None
    uptime_s: float
    # These are the numbers of pending requests, by kind.
    waiting: dict[str, int]
    links: dict[NodeId, LinkStatus]
    dropped_messages: dict[NodeId, int]
    log: LogStatus
    # The node itself reads no field of this one.
    snapshot: dict[str, Any]
    disk: DiskStatus
