"""Detects that another cluster treats this node as its member, and warns about risky options.

Without ``--join``, a node whose ``--cluster`` lists only itself has no peer to ask whether its cluster
already exists, so it bootstraps a new one after losing its disk. The only evidence is that the members of the
original cluster keep connecting to it. Such a node stops. Any other node only warns, because it may belong to
the cluster that is meant to stay.

Awaiting handshakes before serving would delay every new single node, and wouldn't help in a partition.
"""

from collections.abc import Callable
from typing import NamedTuple

from raftkv.base.logs import get_logger
from raftkv.errors import FatalNodeError
from raftkv.server.environment import NodeContext
from raftkv.server.warnings import build_other_cluster_warning
from raftkv.storage.conflict_markers import ConflictMarker, write_conflict_marker
from raftkv.storage.files import FileSystem
from raftkv.transport.wire.control_frames import Hello

logger = get_logger(__name__)

# A running node dials about every second, but may try other addresses in between.
_DIAL_TTL_S = 5.0
_MAX_REMEMBERED_DIALS = 8


class _Dial(NamedTuple):
    """The latest handshake of a node of another cluster."""

    client_url: str
    at_s: float


class ClusterConflictMonitor:
    """Stops a newly bootstrapped single-node cluster if another cluster treats the node as its member."""

    def __init__(
        self,
        context: NodeContext,
        files: FileSystem,
        on_conflict: Callable[[FatalNodeError], None],
        *,
        is_first_start: bool,
    ) -> None:
        """Create the monitor. ``on_conflict`` must stop the node, and is called at most once."""
        self._config = context.config
        self._node = context.replica.node
        self._clock = context.clock
        self._files = files
        # By cluster id and node id, oldest first.
        self._dials: dict[tuple[str, str], _Dial] = {}
        self._on_conflict = on_conflict
        self._should_warn_about_join = len(context.config.cluster) == 1 and not context.config.join

        # A recovered or restored cluster is meant to replace its predecessor, whose members may still run.
        # ``cluster_ids`` holds this cluster's id and those of its predecessors.
        has_predecessor = len(self._node.membership.cluster_ids) > 1
        self._stops_on_conflict = is_first_start and self._is_only_member and not has_predecessor

    @property
    def _is_only_member(self) -> bool:
        return self._node.membership.members == (self._node.node_id,)

    def on_membership_changed(self) -> None:
        """Once the cluster has other members, disable conflict detection and warn if ``--join`` is needed.

        Called at startup and after each membership change.
        """
        if self._is_only_member:
            return
        self._stops_on_conflict = False
        if self._should_warn_about_join and self._node.node_id in self._node.membership.members:
            self._should_warn_about_join = False
            logger.warning(
                "This node would bootstrap a second cluster if it lost its data directory, because --cluster "
                "lists no other member. Add --join with the URLs of the other members before its next start",
                members=list(self._node.membership.members),
            )

    def build_warnings(self) -> dict[str, str]:
        """Return a warning for each other cluster that has recently dialed this node as its member."""
        urls_by_cluster: dict[str, dict[str, str]] = {}
        for (cluster_id, node), dial in self._dials.items():
            if self._clock() - dial.at_s < _DIAL_TTL_S:
                urls_by_cluster.setdefault(cluster_id, {})[node] = dial.client_url
        warnings: dict[str, str] = {}
        for cluster_id, urls in sorted(urls_by_cluster.items()):
            warnings |= build_other_cluster_warning(self._node.node_id, cluster_id, urls)
        return warnings

    def on_other_cluster_hello(self, hello: Hello) -> None:
        """Handle a handshake that a member of another cluster has addressed to this node's id."""
        sender = (hello.cluster_id, hello.node_id)
        self._dials.pop(sender, None)
        self._dials[sender] = _Dial(hello.client_url, self._clock())
        if len(self._dials) > _MAX_REMEMBERED_DIALS:
            del self._dials[next(iter(self._dials))]
        if not self._stops_on_conflict:
            return
        self._stops_on_conflict = False
        other_cluster = f"cluster {hello.cluster_id} (according to {hello.node_id} at {hello.client_url})"

        # ``write_conflict_marker`` writes a marker file that prevents restarts, and returns the error to stop
        # with. The write blocks the event loop on purpose: the node must not serve requests meanwhile.
        data_dir = self._config.data_dir
        self._on_conflict(write_conflict_marker(self._files, data_dir, ConflictMarker.CLUSTER, other_cluster))
