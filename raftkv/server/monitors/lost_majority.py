"""Logs recovery instructions when so many voters have lost their data that the rest can't form a quorum.

Voters that are merely unreachable don't count, because they may return. Recovery is never automatic: this
node may lack acknowledged writes, and only the operator knows whether the other voters' data still exists.
"""

from __future__ import annotations

import shlex

from raftkv.base.logs import get_logger
from raftkv.consensus.quorum import majority_size
from raftkv.server.environment import NodeContext
from raftkv.transport.hello import format_data_dir_rejection_prefix

logger = get_logger(__name__)


class LostMajorityMonitor:
    """Detects a lost majority by counting the voters that this node rejects because of their data.

    Such a peer has a voter's id, but a different data directory or an outdated copy of the right one.
    """

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._node = context.replica.node
        self._network = context.network
        self._has_logged = False

    def check(self) -> None:
        """Log the instructions if needed, once per leaderless period. Called several times a second."""
        if self._node.leader is not None:
            self._has_logged = False
            return
        local_id = self._node.node_id
        membership = self._node.membership
        voters = membership.voters
        lost_voters = [
            peer.node
            for peer in self._network.get_peer_views()
            if peer.node in voters
            and peer.rejection_reason.startswith(format_data_dir_rejection_prefix(local_id, peer.node))
        ]
        can_form_quorum = len(voters) - len(lost_voters) >= majority_size(len(voters))
        if self._has_logged or local_id not in voters or can_form_quorum:
            return
        self._has_logged = True
        old_dir = shlex.quote(str(self._config.data_dir))
        new_dir = shlex.quote(str(self._config.data_dir / "recovered"))
        address = self._config.peer_address or membership.get_address(local_id)
        logger.error(
            "Too many members have lost their data to form a quorum. If that data is permanently lost, "
            "restore a backup, or stop all nodes and recover from one survivor. "
            "Writes that it lacks are lost",
            members=lost_voters,
            run=f"raftkv recover --data-dir {old_dir} --new-data-dir {new_dir} --id {local_id} "
            f"--cluster {local_id}={address} --force-new-cluster",
            then=f"start {local_id} with --data-dir {new_dir} from now on, and add the others without data",
        )
