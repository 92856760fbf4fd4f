"""Detects state machine divergence by comparing checksums: the same log must produce the same state.

Members exchange checksums in their status reports. Checksums are only comparable at the same revision, and
busy nodes rarely report the same revision. Each report therefore also includes the latest checksum checkpoint
(the ``mark`` field), which all nodes record at the same revisions (``state_machine/store/history.py``).

This node stops if a majority agrees on a checksum that differs from its own. Any other mismatch is only
reported.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from raftkv.base.exit_codes import EXIT_DIVERGED
from raftkv.base.logs import get_logger
from raftkv.consensus.quorum import majority_size
from raftkv.consensus.types import NodeId
from raftkv.database.status import ChecksumReport
from raftkv.errors import FatalNodeError
from raftkv.replica.interfaces import PeerView
from raftkv.server.environment import NodeContext

logger = get_logger(__name__)


# The number of checksums retained per node.
_RETAINED_CHECKSUMS = 64

ChecksumsByRevision = dict[int, int]
"""Checksums by revision, in arrival order."""


@dataclass(frozen=True, slots=True)
class ChecksumMismatch:
    """The members whose checksum at ``revision`` differs from this node's."""

    revision: int
    differing_members: tuple[NodeId, ...]

    # The size of the largest set of members that agree on a different checksum.
    opposing_count: int

    # The number of members with this node's checksum, including this node.
    agreeing_count: int


def find_worst_checksum_mismatch(
    local_checksums: ChecksumsByRevision,
    peer_checksums: Mapping[NodeId, ChecksumsByRevision],
    members: Collection[NodeId],
) -> ChecksumMismatch | None:
    """Return the mismatch with the highest ``opposing_count``, or None if no member's checksum differs."""
    worst: ChecksumMismatch | None = None
    for revision, local_checksum in local_checksums.items():
        checksum_by_peer = {
            node: checksums.get(revision) for node, checksums in peer_checksums.items() if node in members
        }
        differing = sorted(
            node for node, checksum in checksum_by_peer.items() if checksum not in {None, local_checksum}
        )
        if differing:
            opposing_count = max(Counter(checksum_by_peer[node] for node in differing).values())
            agreeing_count = 1 + list(checksum_by_peer.values()).count(local_checksum)
            if worst is None or worst.opposing_count < opposing_count:
                worst = ChecksumMismatch(revision, tuple(differing), opposing_count, agreeing_count)
    return worst


class DivergenceMonitor:
    """Compares this node's checksums with its peers' checksums.

    ``alarm_message`` describes the detected mismatch, or is None if there is none. It stays set until one of
    the nodes that differ from this node leaves the cluster. It is unrelated to the etcd API's alarms.
    """

    def __init__(self, context: NodeContext, on_diverged: Callable[[FatalNodeError], None]) -> None:
        self._node = context.replica.node
        self._machine = context.machine
        self._on_diverged = on_diverged
        self._checksums_by_node: dict[NodeId, ChecksumsByRevision] = {}

        # The differing members named in ``alarm_message``.
        self._alarm_members: tuple[NodeId, ...] = ()

        self._has_seen_opposing_majority = False

        self.alarm_message: str | None = None

    def status_fields(self) -> ChecksumReport:
        """Return the checksum fields of this node's status report."""
        history = self._machine.store.history
        return {
            "revision": self._machine.store.revision,
            "checksum": self._machine.checksum,
            "mark": None if history.checksum_checkpoint is None else list(history.checksum_checkpoint),
        }

    def compare_checksums(self, peers: Sequence[PeerView]) -> None:
        """Record the latest reports, and check all retained checksums for a mismatch."""
        local_id = self._node.node_id
        members = frozenset(self._node.membership.members)
        self._record_checksums(local_id, self.status_fields())
        for peer in peers:
            self._record_checksums(peer.node, peer.status or {})
        peer_checksums = {
            node: checksums
            for node, checksums in self._checksums_by_node.items()
            if node in members and node != local_id
        }
        # Discard the checksums of nodes that are no longer members.
        self._checksums_by_node = {local_id: self._checksums_by_node[local_id], **peer_checksums}
        if not members.issuperset(self._alarm_members):
            self.alarm_message = None
            self._alarm_members = ()
        mismatch = find_worst_checksum_mismatch(self._checksums_by_node[local_id], peer_checksums, members)
        if mismatch is not None:
            self._handle_mismatch(mismatch, majority_size(len(members)))

    def _handle_mismatch(self, mismatch: ChecksumMismatch, quorum: int) -> None:
        """Set the alarm. Stop the node the second time that a majority contradicts it."""
        local_id = self._node.node_id
        peer_names = ", ".join(mismatch.differing_members)
        problem = f"the data of {local_id} and {peer_names} differs at revision {mismatch.revision}"
        if mismatch.opposing_count >= quorum:
            if self._has_seen_opposing_majority:
                self._on_diverged(
                    FatalNodeError(
                        f"{problem}, and a majority of the members agrees that {local_id} is wrong. Keep a "
                        "copy of its data directory, report this problem, and replace the node: "
                        f"raftkv member replace {local_id} NEW_ID HOST:PORT",
                        EXIT_DIVERGED,
                    )
                )

            # The first time, only set this flag, so that the peers receive another status report before this
            # node stops.
            self._has_seen_opposing_majority = True
            verdict = f"a majority agrees that {local_id} is wrong"
        elif mismatch.agreeing_count >= quorum:
            verdict = f"a majority agrees that {local_id} is right"
        else:
            verdict = "no majority agrees on either"
        if self.alarm_message is None:
            self.alarm_message = f"{problem}; {verdict}"
            self._alarm_members = mismatch.differing_members
            logger.error("This node's data differs from another member's", alarm=self.alarm_message)

    def _record_checksums(self, node: NodeId, report: Mapping[str, Any]) -> None:
        """Record the checksums in a status report, ignoring invalid fields, as a peer may send any JSON."""
        checksums = self._checksums_by_node.setdefault(node, {})
        checkpoint = report.get("mark")
        # A report has up to two [revision, checksum] pairs: the current state and the checkpoint.
        pairs = [
            [report.get("revision"), report.get("checksum")],
            checkpoint if isinstance(checkpoint, list) else [],
        ]
        for pair in pairs:
            match pair:
                case [revision, checksum] if type(revision) is int and type(checksum) is int:
                    checksums[revision] = checksum
                case _:
                    pass
        while len(checksums) > _RETAINED_CHECKSUMS:
            oldest_revision = next(iter(checksums))
            del checksums[oldest_revision]
