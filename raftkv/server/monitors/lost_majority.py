"""Logs how to recover if so many voters have lost their data that the rest can't form a quorum.

Voters that are only unreachable don't count, because they may return. The node never recovers by itself: it
may lack acknowledged writes, and only the operator knows whether the others' data still exists.
"""

from __future__ import annotations

import shlex

from raftkv.base.logs import get_logger
from raftkv.consensus.quorum import majority
from raftkv.server.environment import NodeContext
from raftkv.transport.hello import format_wrong_data_prefix

logger = get_logger(__name__)


class LostMajorityMonitor:
    def __init__(self, core: NodeContext) -> None:
        self._config = core.config
        self._node = core.replica.node
        self._network = core.network
        self._has_logged = False

    def check(self) -> None:
        """Log the advice, at most once for each time without a leader. Called several times a second."""
        if self._node.leader is not None:
            self._has_logged = False
            return
        me = self._node.node_id
        membership = self._node.membership
        voters = membership.voters
        lost = [
            peer.node
            for peer in self._network.get_peer_views()
            if peer.node in voters
            and peer.rejection_reason.startswith(format_wrong_data_prefix(me, peer.node))
        ]
        if self._has_logged or me not in voters or len(voters) - len(lost) >= majority(len(voters)):
            return
        self._has_logged = True
        old_dir = shlex.quote(str(self._config.data_dir))
        new_dir = shlex.quote(str(self._config.data_dir / "recovered"))
        logger.error(
            "Too many members have lost their data to form a quorum. If that data is gone for good, restore "
            "a backup, or stop all nodes and recover from one survivor. Writes that it lacks are lost",
            members=lost,
            run=f"raftkv recover --data-dir {old_dir} --new-data-dir {new_dir} --id {me} "
            f"--cluster {me}={self._config.peer_address or membership.get_address(me)} --force-new-cluster",
            then=f"start {me} with --data-dir {new_dir} from now on, and add the others without data",
        )
