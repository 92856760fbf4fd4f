"""Stops this node if the other members no longer accept it.

- If one peer rejects this node, the node continues and reports it: the peer may be wrong. The node stops
  (exit code 65) only if a majority of the members rejects its data directory.
- A member that was down or cut off while it was removed learns it from a peer's later committed membership,
  and stops like any removed node. It serves no stale reads meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from raftkv.base.logs import get_logger
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.quorum import majority
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import Incarnation, Index, NodeId
from raftkv.database.status import MembershipReport
from raftkv.errors import FatalNodeError
from raftkv.replica.interfaces import PeerView
from raftkv.server.environment import NodeContext
from raftkv.storage.identity import replace_member_advice
from raftkv.storage.segment import EXIT_CORRUPT
from raftkv.transport.hello import CloseCode

logger = get_logger(__name__)

# A node stops after it has been omitted from the membership, without a leader, for this long. If it had been
# added again, the leader would have contacted it.
_REMOVAL_GRACE_S = 3.0


def build_members_report(node: ConsensusNode) -> MembershipReport:
    """Return the part of the status report from which members that were down learn of removals and
    replacements.

    NB: the report has only the data directories of *voters*. A voter knows of its own addition, so it doesn't
    vote for a node that lacks that entry. A learner that is still behind might, and its vote would count as
    that of the previous voter with its id.
    """
    since, membership = node.committed_membership
    directories = {
        member: run.directory for member, run in membership.incarnations if member in membership.all_voters
    }
    return {"members_index": since, "members": list(membership.members), "directories": directories}


def find_replaced_members(node: ConsensusNode, peers: Sequence[PeerView]) -> dict[NodeId, Incarnation]:
    """Return the members that have another data directory in a later committed membership than in this
    node's.

    Without this, a member that was down would reject them forever, and one of them may be the leader.
    """
    latest = _latest_membership_report(peers)
    directories = latest.get("directories")
    if _members_index(latest) <= node.membership_index or not isinstance(directories, dict):
        return {}
    return {
        member: Incarnation(directories[member], 0, "")
        for member, run in node.membership.incarnations
        if type(directories.get(member)) is str and directories[member] != run.directory
    }


class RejectionMonitor:
    def __init__(
        self, core: NodeContext, on_rejected: Callable[[FatalNodeError], None], on_removed: Callable[[], None]
    ) -> None:
        """At most one callback is called, once: ``on_rejected`` if a majority rejects this node, or
        ``on_removed`` if it was removed while it was down.
        """
        self._replica = core.replica
        self._node = core.replica.node
        self._network = core.network
        self._on_rejected = on_rejected
        self._on_removed = on_removed

        # The highest acknowledged and committed index of each data directory.
        self._acknowledged: dict[str, int] = {}

        self._omitted_since_s: float | None = None
        self._has_triggered_stop = False

    def acknowledged_index(self, node: NodeId) -> int:
        """Return the highest committed index that ``node`` has acknowledged to this process."""
        self._record_acknowledgements()
        run = self._node.membership.get_incarnation(node)
        return 0 if run is None else self._acknowledged.get(run.directory, 0)

    @property
    def rejected_by(self) -> dict[str, str]:
        """For each peer that rejects this node, the reason."""
        return {str(node): reason for node, (_, reason) in sorted(self._network.get_rejections().items())}

    def check(self) -> None:
        """Check whether this node is rejected or removed. Called several times a second."""
        self._record_acknowledgements()
        if not self._has_triggered_stop and (self._stop_if_rejected() or self._stop_if_removed()):
            self._has_triggered_stop = True

    def _record_acknowledgements(self) -> None:
        """On the leader, record what followers have acknowledged and is committed. They can't
        truncate that.
        """
        node = self._node
        if not isinstance(node.role, Leader):
            return
        runs = dict(node.membership.incarnations)
        for peer, progress in node.role.progress.items():
            if peer in runs:
                directory = runs[peer].directory
                index = min(progress.match_index, node.commit_index)
                self._acknowledged[directory] = max(self._acknowledged.get(directory, 0), index)

    def _stop_if_rejected(self) -> bool:
        me = self._node.node_id
        voters = self._node.membership.voters
        reasons = {
            node: reason
            for node, (code, reason) in sorted(self._network.get_rejections().items())
            if code is CloseCode.WRONG_DATA and node in voters
        }
        if not voters or len(reasons) < majority(len(voters)):
            return False
        text = f"a majority of the members rejects this node's data: {'; '.join(reasons.values())}"
        then = replace_member_advice(me)
        if any("another process" in reason for reason in reasons.values()):
            then = (
                f"If that process is running, it is the member: don't start this one again. Otherwise: {then}"
            )
        self._on_rejected(FatalNodeError(f"{text}. {then}", EXIT_CORRUPT))
        return True

    def _stop_if_removed(self) -> bool:
        node = self._node
        report = _latest_membership_report(self._network.get_peer_views()) if node.leader is None else {}
        now_s = asyncio.get_running_loop().time()
        if not _report_shows_removal(report, node):
            self._omitted_since_s = None
            return False
        self._replica.on_removal_reported(Index(_members_index(report)))
        if self._omitted_since_s is None:
            self._omitted_since_s = now_s
        if now_s - self._omitted_since_s < _REMOVAL_GRACE_S:
            return False
        logger.warning("This node was removed from the cluster earlier, stopping")
        self._on_removed()
        return True


def _latest_membership_report(peers: Sequence[PeerView]) -> Mapping[str, Any]:
    """Return the report with the latest membership. A peer that is behind may not know of later additions."""
    reports = [peer.status for peer in peers if peer.connected and peer.status]
    return max(reports, key=_members_index, default={})


def _members_index(status: Mapping[str, Any]) -> int:
    index = status.get("members_index")
    return index if type(index) is int else -1


def _report_shows_removal(status: Mapping[str, Any], node: ConsensusNode) -> bool:
    """Whether a peer's report has a committed membership without this node, from after its addition.

    NB: the end of this node's log doesn't matter. It may have the removal without knowing that it is
    committed, or have changes that will never be committed.
    """
    members = status.get("members")
    added_at = node.join_index
    return (
        added_at is not None
        and _members_index(status) > added_at
        and isinstance(members, list)
        and node.node_id not in members
    )
