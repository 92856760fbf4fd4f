"""Stops this node if the other members reject it, have removed it in its absence, or run on older copies.

Peers reject a node that returns with a different data directory, or with an outdated copy of its own. A node
that was down or partitioned learns from its peers' status reports which members were removed or replaced.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from raftkv.base.exit_codes import EXIT_CORRUPT
from raftkv.base.logs import get_logger
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.quorum import majority_size
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import CommittedEntryConflict, Incarnation, Index, NodeId
from raftkv.database.status import MembershipReport
from raftkv.errors import FatalNodeError
from raftkv.protocol.diagnosis import format_member_replacement_advice, parse_report
from raftkv.replica.interfaces import PeerView
from raftkv.server.environment import NodeContext
from raftkv.transport.hello import CloseCode

logger = get_logger(__name__)

# A node stops once it has had no leader, and has been missing from the reported membership, for this long. If
# it had been added back, the leader would have contacted it by then.
_REMOVAL_GRACE_S = 3.0

# The index for a report without a membership. It is lower than every real index.
_NO_MEMBERSHIP_INDEX = -1


def build_membership_report(node: ConsensusNode) -> MembershipReport:
    """Return the status report fields that describe the committed membership."""
    index, membership = node.committed_membership
    # Omit the learners' directory ids, or an outdated node could win an election. Suppose that the voter n3
    # is replaced by an empty learner while n1 is down. If n1 accepted the new directory id, it could get n3's
    # vote and count it, believing that n3 is still a voter. Once promoted, n3 has a newer log than n1, and
    # denies that vote.
    directory_ids = {
        member: incarnation.directory_id
        for member, incarnation in membership.incarnations
        if member in membership.all_voters
    }
    return {"members_index": index, "members": list(membership.members), "directories": directory_ids}


def find_replaced_members(node: ConsensusNode, peers: Sequence[PeerView]) -> dict[NodeId, Incarnation]:
    """Return the members whose data directory has changed in a committed membership newer than this node's.

    Without this, a node that was down during the replacement would reject those members forever, and one of
    them may be the leader.
    """
    report = _find_report_with_newest_membership(peers)
    directory_ids = report.get("directories")
    is_report_newer = _reported_membership_index(report) > node.membership_index
    if not is_report_newer or not isinstance(directory_ids, dict):
        return {}
    replaced_members = {}
    for member, incarnation in node.membership.incarnations:
        reported_id = directory_ids.get(member)
        if type(reported_id) is str and reported_id != incarnation.directory_id:
            # Reports don't say which startup of the member this is, so ``number`` and ``id`` are unset.
            replaced_members[member] = Incarnation(directory_id=reported_id, number=0, id="")
    return replaced_members


class NodeRejectionMonitor:
    """Detects that this node was rejected or removed.

    It also records the log index that each peer has acknowledged. The transport uses that index to reject a
    peer that returns with a shorter log, and therefore has lost data.
    """

    def __init__(
        self,
        context: NodeContext,
        on_rejected: Callable[[Exception], None],
        on_removed: Callable[[], None],
    ) -> None:
        """At most one of the callbacks is called, and only once.

        Args:
            on_rejected: Called if a majority of the voters rejects this node, or this node rejects them.
            on_removed: Called if this node was removed while it was down or partitioned.
        """
        self._replica = context.replica
        self._node = context.replica.node
        self._network = context.network
        self._on_rejected = on_rejected
        self._on_removed = on_removed

        # For each data directory id, the highest committed index that its node has acknowledged.
        self._acked_index_by_directory_id: dict[str, int] = {}

        # The event loop time since which peers have reported a membership without this node, or None.
        self._removal_first_reported_at_s: float | None = None
        self._has_triggered_stop = False
        self._was_added = self._node.join_index is not None

    def acknowledged_index(self, peer: NodeId) -> int:
        """Return the highest committed index that ``peer`` is known to have acknowledged, or 0 if none.

        Acknowledgements are sampled while this node is the leader, and forgotten on restart.
        """
        self._record_acknowledgements()
        incarnation = self._node.membership.get_incarnation(peer)
        return (
            0 if incarnation is None else self._acked_index_by_directory_id.get(incarnation.directory_id, 0)
        )

    @property
    def rejected_by(self) -> dict[str, str]:
        """The peers that reject this node, each mapped to its reason."""
        return {str(peer): reason for peer, (_, reason) in sorted(self._network.get_rejections().items())}

    def check(self) -> None:
        """Check whether this node is rejected or removed. Called several times a second."""
        self._record_acknowledgements()
        is_added = self._node.join_index is not None
        if is_added and not self._was_added:
            # Peers reject a node with a former member's id until it has replaced that member.
            self._network.forget_rejections()
        self._was_added = is_added
        if not self._has_triggered_stop:
            self._has_triggered_stop = (
                self._stop_if_rejected() or self._stop_if_others_rolled_back() or self._stop_if_removed()
            )

    def _record_acknowledgements(self) -> None:
        """On the leader, record the highest committed index that each follower has acknowledged.

        Only committed entries count, because a follower never truncates them.
        """
        node = self._node
        if not isinstance(node.role, Leader):
            return
        incarnations = dict(node.membership.incarnations)
        for peer, progress in node.role.progress.items():
            if peer in incarnations:
                directory_id = incarnations[peer].directory_id
                acked_index = min(progress.match_index, node.commit_index)
                previous_index = self._acked_index_by_directory_id.get(directory_id, 0)
                self._acked_index_by_directory_id[directory_id] = max(previous_index, acked_index)

    def _stop_if_rejected(self) -> bool:
        """Stop this node if a majority of the voters rejects its data. Return whether it is stopping."""
        # A node that is catching up may not have reached the entry that added it.
        if not self._was_added:
            return False
        local_id = self._node.node_id
        voters = self._node.membership.voters
        reasons = {
            peer: reason
            for peer, (code, reason) in sorted(self._network.get_rejections().items())
            if code is CloseCode.DATA_DIR_CONFLICT and peer in voters
        }
        # A single peer may be wrong, so it takes a majority.
        if not voters or len(reasons) < majority_size(len(voters)):
            return False
        problem = f"a majority of the members rejects this node's data: {'; '.join(reasons.values())}"
        advice = format_member_replacement_advice(local_id)
        # Peers give this reason if another process was started from a copy of this node's data directory.
        if any("another process" in reason for reason in reasons.values()):
            advice = (
                "If that process is running, it is the member: don't start this one again. "
                f"Otherwise: {advice}"
            )
        self._on_rejected(FatalNodeError(f"{problem}. {advice}", EXIT_CORRUPT))
        return True

    def _stop_if_others_rolled_back(self) -> bool:
        """Stop this node if copies that lack acknowledged entries can lead. Return whether it is stopping.

        A former leader rejects such copies, so it never sees their entries conflict with its own.
        """
        node = self._node
        if node.leader is not None:
            return False
        peers = self._network.get_peer_views()
        # A member may run beside a rejected copy that has its id.
        copies = {
            peer.node
            for peer in peers
            if not peer.connected
            and (data := peer.rejected_data) is not None
            and data.is_copy
            and data.last_index < self.acknowledged_index(peer.node)
        }
        if not copies:
            return False
        voters = node.membership.voters
        reports = [parse_report(peer.status) for peer in peers if peer.connected and peer.status]
        does_copy_lead = any(
            report.leader in copies and report.term > node.log.last_term for report in reports
        )
        if not does_copy_lead and len(copies.intersection(voters)) < majority_size(len(voters)):
            return False
        self._on_rejected(
            CommittedEntryConflict(f"acknowledged entries are gone on {', '.join(sorted(copies))}")
        )
        return True

    def _stop_if_removed(self) -> bool:
        """Stop this node if peers keep reporting its removal. Return whether it is stopping."""
        node = self._node
        has_leader = node.leader is not None
        report = None if has_leader else _find_report_with_newest_membership(self._network.get_peer_views())
        now_s = asyncio.get_running_loop().time()
        if report is None or not _report_shows_removal(report, node):
            self._removal_first_reported_at_s = None
            return False
        # Reject requests for stale reads right away, without waiting for the grace period.
        self._replica.on_removal_reported(Index(_reported_membership_index(report)))
        if self._removal_first_reported_at_s is None:
            self._removal_first_reported_at_s = now_s
        if now_s - self._removal_first_reported_at_s < _REMOVAL_GRACE_S:
            return False
        logger.warning("This node was removed from the cluster earlier, stopping")
        self._on_removed()
        return True


def _find_report_with_newest_membership(peers: Sequence[PeerView]) -> Mapping[str, Any]:
    """Return the report with the newest membership, because a lagging peer may miss recent additions."""
    reports = [peer.status for peer in peers if peer.connected and peer.status]
    return max(reports, key=_reported_membership_index, default={})


def _reported_membership_index(report: Mapping[str, Any]) -> int:
    """Return the log index of the membership in a status report."""
    index = report.get("members_index")
    return index if type(index) is int else _NO_MEMBERSHIP_INDEX


def _report_shows_removal(report: Mapping[str, Any], node: ConsensusNode) -> bool:
    """Return whether the reported membership omits this node, and is newer than the entry that added it.

    The end of the local log is deliberately ignored. The log may contain the removal without this node
    knowing that it is committed, or contain membership changes that will never be committed.
    """
    members = report.get("members")
    join_index = node.join_index
    return (
        join_index is not None
        and _reported_membership_index(report) > join_index
        and isinstance(members, list)
        and node.node_id not in members
    )
