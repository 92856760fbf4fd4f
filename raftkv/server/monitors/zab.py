"""The warnings of a node that uses Zab: about Zab itself, and about peers that are too old for it."""

from __future__ import annotations

from raftkv.base.logs import get_logger
from raftkv.consensus.types import NodeId
from raftkv.server.environment import NodeContext
from raftkv.transport.wire.frames import ZAB_VERSION

logger = get_logger(__name__)


class ZabMonitor:
    """Finds the members that can't vote for this node. Does nothing unless this node uses Zab."""

    def __init__(self, context: NodeContext) -> None:
        self._uses_zab = context.config.consensus == "zab"
        self._network = context.network
        # The members whose latest status report names a protocol version without Zab's messages.
        self.outdated_peers: list[NodeId] = []

    def warn_at_startup(self) -> None:
        if self._uses_zab:
            logger.warning(
                "Zab is for study and comparison: it elects more slowly than Raft, and fails in some partial "
                "partitions. In production, use --consensus raft"
            )

    def check(self) -> None:
        """Update ``outdated_peers``, and log each addition. Called several times a second."""
        if not self._uses_zab:
            return
        already_logged = self.outdated_peers
        self.outdated_peers = []
        for peer in self._network.get_peer_views():
            version = (peer.status or {}).get("protocol")
            if type(version) is not int or version >= ZAB_VERSION:
                continue
            self.outdated_peers.append(peer.node)
            if peer.node not in already_logged:
                logger.warning(
                    "Peer is too old for Zab, so elections may fail: upgrade it, or use --consensus raft",
                    peer=peer.node,
                    protocol=version,
                )
