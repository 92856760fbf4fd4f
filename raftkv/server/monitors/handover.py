"""Blocks the removal of a member whose archive has history that the others lack (decision 82).

A node's *archive* is its on-disk history of changes. A new member fetches the older history from its peers in
the background. Each node's status report includes its *coverage*: how far back its archive reaches. Before
the leader removes a member, it compares the members' coverage with ``find_removal_blocker``.

For example, n1 has the changes after revision 100, and the other members have only those after revision 900.
The removal of n1 waits until one of them has fetched back to revision 100, or all have stopped fetching.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from raftkv.archive.archive import EVICTION_TARGET_RATIO, Archive
from raftkv.base.text import format_size
from raftkv.consensus.membership import promote_learner
from raftkv.consensus.types import Membership, NodeId, RemovalBlocker
from raftkv.replica.interfaces import PeerView
from raftkv.server.environment import NodeContext
from raftkv.state_machine.store.row import MAX_REVISION

# Status report fields. ``_ARCHIVE_UNUSABLE_FIELD`` is present only while a hang or an error makes the archive
# unusable.
_COVERAGE_FIELD = "history"
_ARCHIVE_UNUSABLE_FIELD = "history_blocked"

# A member that sends no report for this long counts as dead. It is waited for only if it replaces the leaving
# member.
_MAX_REPORT_AGE_MS = 5_000.0


class ArchiveCoverage(NamedTuple):
    """The extent and size of a member's archive. The defaults describe a member without an archive."""

    # The member has the changes after this revision.
    after_revision: int = 0

    # Whether the member is still fetching older history from its peers.
    is_fetching: bool = False

    # 0 if the archive has no changes.
    size_bytes: int = 0

    # The maximum size of the archive.
    limit_bytes: int = 0

    def as_worst_case(self) -> ArchiveCoverage:
        """Return the coverage to assume for an unusable archive: no history yet, and still fetching.

        Such an archive may have dropped changes.
        """
        return self._replace(after_revision=MAX_REVISION, is_fetching=True)


def find_removal_blocker(
    leaving_id: NodeId,
    leaving_coverage: ArchiveCoverage,
    staying_coverages: Mapping[NodeId, ArchiveCoverage | None],
) -> RemovalBlocker | None:
    """Return the reason why the member ``leaving_id`` can't be removed, or None if it can.

    ``staying_coverages`` maps each remaining member to its coverage, or to None if that isn't known yet.
    """
    # A full archive shrinks to this ratio of its limit anyway, so a slightly smaller archive is enough.
    needed_bytes = EVICTION_TARGET_RATIO * min(leaving_coverage.size_bytes, leaving_coverage.limit_bytes)

    # Only archives that are large enough count: a smaller archive may reach back just as far, but lack
    # versions of the most frequently written keys.
    large_enough = {
        node: coverage
        for node, coverage in staying_coverages.items()
        if coverage is None or coverage.limit_bytes >= needed_bytes
    }
    is_covered = any(
        coverage is not None and coverage.after_revision <= leaving_coverage.after_revision
        for coverage in large_enough.values()
    )
    has_nothing_to_hand_over = needed_bytes == 0
    if has_nothing_to_hand_over or is_covered:
        return None
    if not large_enough:
        return RemovalBlocker(
            f"no other working member has room for the history of {leaving_id} "
            f"({format_size(leaving_coverage.size_bytes)}). "
            "Raise --archive-bytes on one of them, or free its disk, or use --force to give up that history",
            is_permanent=True,
        )

    # Wait only for members that are still fetching. A member that has finished with less history either has a
    # shorter retention period or couldn't fetch any more.
    fetching = [node for node, coverage in large_enough.items() if coverage is None or coverage.is_fetching]
    if fetching:
        return RemovalBlocker(f"{fetching[0]} is still fetching history that only {leaving_id} has")
    return None


class ArchiveHandoverGuard:
    """The consensus node's removal check, which blocks membership changes that would lose history.

    ``archive`` is the local archive, or None if archiving is disabled.
    """

    def __init__(self, context: NodeContext, archive: Archive | None) -> None:
        self._context = context
        self._node = context.replica.node
        self._archive = archive
        self._node.set_removal_check(self.find_membership_change_blocker)

    def status_fields(self) -> dict[str, Any]:
        """Return the status report fields that describe the local archive's coverage."""
        report: dict[str, Any] = {_COVERAGE_FIELD: list(self._local_coverage())}
        if self._archive is not None and self._archive.is_blocked:
            report[_ARCHIVE_UNUSABLE_FIELD] = True
        return report

    def replacement_blocker_fields(self, node: NodeId) -> dict[str, str]:
        """Return the member list field that explains why the learner ``node`` can't replace a member yet.

        The field is "blocked" if an operator must intervene, and "waiting" otherwise. The result is empty if
        nothing prevents the replacement, or ``--force`` was used.
        """
        learner = self._node.membership.get_learner(node)
        if learner is None or learner.is_forced or learner.replaces is None:
            return {}
        blocker = self.find_membership_change_blocker(promote_learner(self._node.membership, learner))
        if blocker is None:
            return {}
        return {"blocked" if blocker.is_permanent else "waiting": blocker.reason}

    def find_membership_change_blocker(self, target: Membership) -> RemovalBlocker | None:
        """Return a blocker if changing the membership to ``target`` would lose history, otherwise None."""
        current = self._node.membership
        leaving_ids = [node for node in current.members if node not in target.members]
        if not leaving_ids:
            return None
        successors = {learner.node for learner in current.learners if learner.replaces in leaving_ids}
        local_id = self._node.node_id

        leaving_coverages: dict[NodeId, ArchiveCoverage | None] = {}
        staying_coverages: dict[NodeId, ArchiveCoverage | None] = {}
        local_coverage = self._local_coverage()
        if local_id in target.members:
            staying_coverages[local_id] = _parse_coverage_pessimistically(self.status_fields())
        else:
            leaving_coverages[local_id] = local_coverage

        # Dead peers are ignored, except for a learner that replaces a leaving member (its successor).
        for peer in self._context.network.get_peer_views():
            report = peer.status or {}
            if peer.node in leaving_ids and _is_alive(peer):
                leaving_coverages[peer.node] = _parse_coverage(report)
            elif peer.node in target.members and (_is_alive(peer) or peer.node in successors):
                is_reliable = self._is_peer_caught_up(peer)
                staying_coverages[peer.node] = (
                    _parse_coverage_pessimistically(report) if is_reliable else None
                )
        for node in leaving_ids:
            coverage = leaving_coverages.get(node)
            if coverage is None:
                # The member is dead or reports no coverage, so there is nothing to wait for.
                continue
            blocker = find_removal_blocker(node, coverage, staying_coverages)
            if blocker is not None:
                return blocker
        return None

    def _local_coverage(self) -> ArchiveCoverage:
        if (archive := self._archive) is None:
            return ArchiveCoverage()
        after_revision, is_fetching = archive.coverage
        has_changes = after_revision < self._context.machine.store.revision
        size_bytes = archive.size_bytes if has_changes else 0
        return ArchiveCoverage(after_revision, is_fetching, size_bytes, int(archive.limit_bytes))

    def _is_peer_caught_up(self, peer: PeerView) -> bool:
        """Return whether the peer has applied enough of the log for its reported coverage to be reliable.

        A peer that was behind the start of the local log may since have installed a snapshot, and lack all
        history before that snapshot.
        """
        applied_index = (peer.status or {}).get("last_applied")
        return type(applied_index) is int and applied_index >= self._node.log.boundary.index


def _is_alive(peer: PeerView) -> bool:
    """Return whether the peer's last report is recent or, if there is none yet, whether it is connected."""
    return peer.connected if peer.status_age_ms is None else peer.status_age_ms <= _MAX_REPORT_AGE_MS


def _parse_coverage(report: Mapping[str, Any]) -> ArchiveCoverage | None:
    """Return the coverage in a status report, or None if it is missing or invalid."""
    with suppress(msgspec.ValidationError):
        return msgspec.convert(report.get(_COVERAGE_FIELD), ArchiveCoverage)
    return None


def _parse_coverage_pessimistically(report: Mapping[str, Any]) -> ArchiveCoverage | None:
    """Parse the reported coverage, assuming the worst case if the archive is unusable."""
    coverage = _parse_coverage(report)
    return (
        coverage.as_worst_case() if coverage is not None and report.get(_ARCHIVE_UNUSABLE_FIELD) else coverage
    )
