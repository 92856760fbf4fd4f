"""Reports which members are catching up (``consensus/catch_up.py``), and how far they are.

The leader decides, and the other nodes repeat its status report. Without that report, no member counts as
catching up.

The leader also reports disconnected members, which each node then leaves out. Otherwise, a member that
returns would count as a spare until the next report.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from raftkv.base.logs import get_logger
from raftkv.consensus import catch_up
from raftkv.consensus.progress import Progress
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import NodeId
from raftkv.database.status import CatchUpProgress, CatchUpReport
from raftkv.server.environment import NodeContext
from raftkv.server.snapshots.jobs import SnapshotSubsystem
from raftkv.server.warnings import build_catch_up_warnings, describe_awaited_voters

logger = get_logger(__name__)

# Reports are sent four times a second.
_MAX_REPORT_AGE_MS = 2_000.0


class CatchUpMonitor:
    """Provides the status fields, warnings, events and error texts about members that are catching up."""

    def __init__(self, context: NodeContext, snapshots: SnapshotSubsystem) -> None:
        self._replica = context.replica
        self._node = context.replica.node
        self._network = context.network
        self._events = context.metrics.events
        self._snapshots = snapshots

        # The members whose catch-up this node has seen begin, but not end.
        self._unfinished: set[NodeId] = set()

    def status_fields(self) -> CatchUpReport:
        """Return the fields of the status report for peers."""
        return {
            "catching_up": self._get_leader_report(),
            "receiving_snapshot": self._snapshots.receiver.status(),
        }

    def get_progress(self) -> dict[NodeId, CatchUpProgress]:
        """Return the progress of the connected members that are catching up, which may include this node."""
        report = self._get_leader_report()
        return {
            member: self._correct_progress(member, progress)
            for member, progress in report.items()
            if member in self._get_connected()
        }

    def _correct_progress(self, member: NodeId, progress: CatchUpProgress) -> CatchUpProgress:
        """Add what the member itself knows. Until it hears a reply, a leader assumes that its probe fits."""
        node = self._node
        is_self = member == node.node_id
        last_index = node.log.last_index if is_self else self._get_peer_report(member).get("last_index")
        commit_index = self._get_peer_report(node.leader).get("commit_index", node.commit_index)
        if type(last_index) is not int or type(commit_index) is not int:
            return progress
        return {**progress, "missing_entries": max(progress["missing_entries"], commit_index - last_index)}

    def build_warnings(self) -> dict[str, str]:
        report = self.get_progress()
        progress = {member: report[member] for member in report if member in self._get_following()}
        return build_catch_up_warnings(progress, self._find_awaited_voters(progress))

    def check(self) -> None:
        """Record the catch-ups that began or ended, and update the reason that errors give."""
        progress = self.get_progress()
        self._record_events(progress)
        # Without a leader, errors must report the lost quorum instead.
        is_receiving = self._node.leader is not None and self._snapshots.receiver.status() is not None
        if awaited := self._find_awaited_voters(progress):
            self._replica.catch_up_reason = describe_awaited_voters(awaited)
        elif self._node.node_id in progress or is_receiving:
            self._replica.catch_up_reason = "This node is catching up: use another node"
        else:
            self._replica.catch_up_reason = ""

    def _record_events(self, progress: Mapping[NodeId, CatchUpProgress]) -> None:
        if not isinstance(self._node.role, Leader):
            self._unfinished.clear()
            return
        term = self._node.current_term
        for member in sorted(progress.keys() - self._unfinished):
            self._events.add("catching_up", term, member)
            logger.info("A member is catching up", member=member)
        self._unfinished.update(progress)
        # A member that was removed or has disconnected hasn't caught up.
        self._unfinished.intersection_update(self._node.membership.members)
        for member in sorted((self._unfinished - progress.keys()) & self._get_connected()):
            self._unfinished.remove(member)
            self._events.add("caught_up", term, member)
            logger.info("A member has caught up", member=member)

    def _find_awaited_voters(self, progress: Mapping[NodeId, CatchUpProgress]) -> list[NodeId]:
        if not progress or self._replica.disk_full_reason:
            return []
        # Waiting doesn't help a member whose disk is full, and that has its own warning.
        writable = {
            node for node in self._get_following() if not self._get_peer_report(node).get("disk_full")
        }
        return catch_up.find_awaited_voters(self._node.membership, writable, progress)

    def _get_connected(self) -> set[NodeId]:
        return {self._node.node_id, *(view.node for view in self._network.get_peer_views() if view.connected)}

    def _get_following(self) -> set[NodeId]:
        """Return the nodes that have this node's leader. The others are down or partitioned."""
        peers = (
            view.node
            for view in self._network.get_peer_views()
            if view.connected
            and (view.status_age_ms or 0.0) <= _MAX_REPORT_AGE_MS
            and (view.status or {}).get("leader") == self._node.leader
        )
        return {self._node.node_id, *peers}

    def _get_peer_report(self, peer: NodeId | None) -> Mapping[str, Any]:
        return next((view.status or {} for view in self._network.get_peer_views() if view.node == peer), {})

    def _get_leader_report(self) -> dict[NodeId, CatchUpProgress]:
        node = self._node
        role = node.role
        if isinstance(role, Leader):
            return {
                peer: self._measure_progress(peer, role.progress[peer])
                for peer in node.members_catching_up
                if peer in node.membership.members
            }
        report = self._get_peer_report(node.leader)
        if report.get("term") != node.current_term or not report.get("catching_up"):
            return {}
        try:
            return msgspec.convert(report["catching_up"], dict[NodeId, CatchUpProgress])
        except msgspec.ValidationError:
            # The leader may run another release.
            return {}

    def _measure_progress(self, peer: NodeId, progress: Progress) -> CatchUpProgress:
        transfer = self._snapshots.status()["sending"].get(peer)
        return {
            "missing_entries": max(0, self._node.commit_index - catch_up.estimate_last_index(progress)),
            "needs_snapshot": catch_up.needs_snapshot(progress, self._node.log),
            "snapshot_bytes": transfer["bytes"] if transfer else 0,
            "received_bytes": self._count_received_bytes(peer, transfer) if transfer else 0,
        }

    def _count_received_bytes(self, peer: NodeId, transfer: Mapping[str, int]) -> int:
        # The sender's own count runs ahead by the size of the socket buffers.
        match self._get_peer_report(peer).get("receiving_snapshot"):
            case {"index": index, "received_bytes": int(received_bytes)} if index == transfer["index"]:
                return received_bytes
            case _:
                return 0
