"""Compares the checksums of the members' state machines: the same log must lead to the same state.

Checksums come with the status reports, and can only be compared at the same revision. Busy nodes hardly ever
report the same revision, so each report also has the checksum of the last *mark*, which all nodes set at the
same revisions (``state_machine/store/history.py``). If a majority agrees on another checksum than this node's, this node
stops. Otherwise the difference is only reported.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from raftkv.base.logs import get_logger
from raftkv.consensus.quorum import majority
from raftkv.consensus.types import NodeId
from raftkv.database.status import ChecksumReport
from raftkv.errors import FatalNodeError
from raftkv.replica.interfaces import PeerView
from raftkv.server.environment import NodeContext

logger = get_logger(__name__)

# A node exits with this code (EX_PROTOCOL of sysexits) if its data differs from the cluster's.
EXIT_DIVERGED = 76

# This many checksums are kept for each node.
_RETAINED_CHECKSUMS = 64

ChecksumsByRevision = dict[int, int]
"""Checksums by revision, in the order of their arrival."""


@dataclass(frozen=True, slots=True)
class ChecksumMismatch:
    """Members that have another checksum than this node at ``revision``."""

    revision: int
    members: tuple[NodeId, ...]

    # The largest number of members that agree on another checksum.
    opposing_count: int

    # The number of members with this node's checksum, including this node.
    agreeing_count: int


def find_checksum_mismatch(
    own: ChecksumsByRevision, others: Mapping[NodeId, ChecksumsByRevision], members: Collection[NodeId]
) -> ChecksumMismatch | None:
    """Return the difference at the revision where most ``members`` disagree with this node, or None if all
    agree.
    """
    found: ChecksumMismatch | None = None
    for revision, checksum in own.items():
        heard = {node: points.get(revision) for node, points in others.items() if node in members}
        against = sorted(node for node, its in heard.items() if its not in {None, checksum})
        if against:
            most = max(Counter(heard[node] for node in against).values())
            agree = 1 + sum(its == checksum for its in heard.values())
            if found is None or found.opposing_count < most:
                found = ChecksumMismatch(revision, tuple(against), most, agree)
    return found


class DivergenceMonitor:
    """Compares this node's checksums with those of its peers. ``alarm`` describes the difference that was
    found, or is None. It stays while the nodes that it names are members.
    """

    def __init__(self, core: NodeContext, on_diverged: Callable[[FatalNodeError], None]) -> None:
        self._node = core.replica.node
        self._machine = core.machine
        self._on_diverged = on_diverged
        self._checksums: dict[NodeId, ChecksumsByRevision] = {}

        # The members that the alarm names.
        self._alarm_members: tuple[NodeId, ...] = ()

        # Whether a majority has shown that this node's data is wrong.
        self._is_divergence_confirmed = False

        self.alarm: str | None = None

    def status_fields(self) -> ChecksumReport:
        """Return the part of the status report about the state machine's checksum."""
        history = self._machine.store.history
        return {
            "revision": self._machine.store.revision,
            "checksum": self._machine.checksum,
            "mark": None if history.checksum_checkpoint is None else list(history.checksum_checkpoint),
        }

    def compare_checksums(self, peers: Sequence[PeerView]) -> None:
        """Compare the latest reports with each other and with earlier ones."""
        me = self._node.node_id
        members = frozenset(self._node.membership.members)
        self._record_checksums(me, self.status_fields())
        for peer in peers:
            self._record_checksums(peer.node, peer.status or {})
        others = {node: points for node, points in self._checksums.items() if node in members and node != me}
        self._checksums = {me: self._checksums[me], **others}
        if not members.issuperset(self._alarm_members):
            self.alarm, self._alarm_members = None, ()
        found = find_checksum_mismatch(self._checksums[me], others, members)
        if found is not None:
            self._handle_mismatch(found, majority(len(members)))

    def _handle_mismatch(self, found: ChecksumMismatch, needed: int) -> None:
        me = self._node.node_id
        who = ", ".join(found.members)
        what = f"the data of {me} and {who} differs at revision {found.revision}"
        if found.opposing_count >= needed:
            if self._is_divergence_confirmed:
                self._on_diverged(
                    FatalNodeError(
                        f"{what}, and a majority of the members agrees that {me} is wrong. Keep a copy of "
                        "its data directory, report this problem, and replace the node: "
                        f"raftkv member replace {me} NEW_ID HOST:PORT",
                        EXIT_DIVERGED,
                    )
                )

            # Stop only at the next report, so that the others still receive this report.
            self._is_divergence_confirmed = True
            verdict = f"a majority agrees that {me} is wrong"
        elif found.agreeing_count >= needed:
            verdict = f"a majority agrees that {me} is right"
        else:
            verdict = "no majority agrees on either"
        if self.alarm is None:
            self.alarm, self._alarm_members = f"{what}; {verdict}", found.members
            logger.error("This node's data differs from another member's", alarm=self.alarm)

    def _record_checksums(self, node: NodeId, report: Mapping[str, Any]) -> None:
        """Record the checksums in a node's report. NB: a peer's report may contain any JSON."""
        points = self._checksums.setdefault(node, {})
        mark = report.get("mark")
        said = [[report.get("revision"), report.get("checksum")], mark if isinstance(mark, list) else []]
        for point in said:
            match point:
                case [revision, checksum] if type(revision) is int and type(checksum) is int:
                    points[revision] = checksum
                case _:
                    pass
        while len(points) > _RETAINED_CHECKSUMS:
            del points[next(iter(points))]
