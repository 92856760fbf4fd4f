"""Blocks the removal of a member whose archive (on-disk history) has changes that the others lack.

A new member fetches older history from its peers in the background, and every member reports how far back its
archive reaches. Suppose that n1's reaches back to revision 100, and the others only to 900. The leader then
delays the removal of n1 until another member has fetched back to revision 100, or all have stopped fetching.

A check in the CLI wouldn't do: the leader completes a replacement by itself, perhaps hours later, and the
APIs remove members too.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from raftkv.archive.archive import Archive
from raftkv.archive.size_limit import EVICTION_TARGET_RATIO
from raftkv.base.text import format_size
from raftkv.consensus.membership import promote_learner
from raftkv.consensus.types import ChangeBlocker, Membership, NodeId
from raftkv.replica.interfaces import PeerView
from raftkv.server.environment import NodeContext
from raftkv.state_machine.store.row import MAX_REVISION

# Status report fields. ``_ARCHIVE_UNUSABLE_FIELD`` is present only while a hang or an error makes the archive
# unusable.
_COVERAGE_FIELD = "history"
_ARCHIVE_UNUSABLE_FIELD = "history_blocked"

# A member that sends no report for this long counts as dead.
_MAX_REPORT_AGE_MS = 5_000.0


class MemberArchiveCoverage(NamedTuple):
    """The extent and size of a member's archive. The defaults describe a member without an archive."""

    # The member has the changes after this revision.
    after_revision: int = 0

    # Whether the member is still fetching older history from its peers.
    is_fetching: bool = False

    # 0 if the archive has no changes.
    size_bytes: int = 0

    # The maximum size of the archive.
    limit_bytes: int = 0


def find_removal_blocker(
    leaving_id: NodeId,
    leaving_coverage: MemberArchiveCoverage,
    staying_coverages: Mapping[NodeId, MemberArchiveCoverage | None],
) -> ChangeBlocker | None:
    """Return the reason why the member ``leaving_id`` can't be removed, or None if it can.

    ``staying_coverages`` maps each remaining member to its coverage, or to None if that isn't known yet.
    """
    # A full archive shrinks to this ratio of its limit anyway, so a slightly smaller archive is enough.
    needed_bytes = EVICTION_TARGET_RATIO * min(leaving_coverage.size_bytes, leaving_coverage.limit_bytes)

    # Only archives that are large enough count: a smaller archive may reach back just as far, but lack
    # versions of the most frequently written keys.
    candidates = {
        node: coverage
        for node, coverage in staying_coverages.items()
        if coverage is None or coverage.limit_bytes >= needed_bytes
    }
    is_covered = any(
        coverage is not None and coverage.after_revision <= leaving_coverage.after_revision
        for coverage in candidates.values()
    )
    has_nothing_to_hand_over = needed_bytes == 0
    if has_nothing_to_hand_over or is_covered:
        return None
    if not candidates:
        return ChangeBlocker(
            f"no other working member has space for the history of {leaving_id} "
            f"({format_size(leaving_coverage.size_bytes)}). "
            "Raise --archive-bytes on one of them, or free its disk, or use --force to give up that history",
            is_permanent=True,
        )

    # Wait only for members that are still fetching. A member that has finished with less history either has a
    # shorter retention period or couldn't fetch any more.
    fetching = [node for node, coverage in candidates.items() if coverage is None or coverage.is_fetching]
    if fetching:
        return ChangeBlocker(f"{fetching[0]} is still fetching history that only {leaving_id} has")
    return None


class HistoryGuard:
    """The consensus node's removal check, which blocks membership changes that would lose history.

    ``archive`` is the local archive, or None if archiving is disabled.
    """

    def __init__(self, context: NodeContext, archive: Archive | None) -> None:
        self._context = context
        self._node = context.replica.node
        self._archive = archive
        self._node.set_member_removal_check(self.find_membership_change_blocker)

    def status_fields(self) -> dict[str, Any]:
        """Return the status report fields that describe the local archive's coverage."""
        report: dict[str, Any] = {_COVERAGE_FIELD: list(self._local_coverage())}
        if self._archive is not None and self._archive.is_blocked:
            report[_ARCHIVE_UNUSABLE_FIELD] = True
        return report

    def describe_replacement_blocker(self, node: NodeId) -> dict[str, str]:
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

    def find_membership_change_blocker(self, target: Membership) -> ChangeBlocker | None:
        """Return why the change to ``target`` must wait for a history handover, or None if it needn't."""
        current = self._node.membership
        leaving_ids = [node for node in current.members if node not in target.members]
        if not leaving_ids:
            return None
        replacement_ids = {learner.node for learner in current.learners if learner.replaces in leaving_ids}
        local_id = self._node.node_id

        # A leaving member that is dead or reports no coverage is omitted: it has nothing to hand over.
        leaving_coverages: dict[NodeId, MemberArchiveCoverage] = {}
        staying_coverages: dict[NodeId, MemberArchiveCoverage | None] = {}
        if local_id in target.members:
            staying_coverages[local_id] = _parse_usable_coverage(self.status_fields())
        else:
            leaving_coverages[local_id] = self._local_coverage()

        for peer in self._context.network.get_peer_views():
            report = peer.status or {}
            if peer.node in leaving_ids and _is_alive(peer):
                if (coverage := _parse_coverage(report)) is not None:
                    leaving_coverages[peer.node] = coverage
            elif peer.node in target.members and (_is_alive(peer) or peer.node in replacement_ids):
                is_reliable = self._is_peer_caught_up(peer)
                staying_coverages[peer.node] = _parse_usable_coverage(report) if is_reliable else None

        for node in leaving_ids:
            if node in leaving_coverages:
                blocker = find_removal_blocker(node, leaving_coverages[node], staying_coverages)
                if blocker is not None:
                    return blocker
        return None

    def _local_coverage(self) -> MemberArchiveCoverage:
        if (archive := self._archive) is None:
            return MemberArchiveCoverage()
        after_revision, is_fetching = archive.backfill.coverage
        has_changes = after_revision < self._context.machine.store.revision
        size_bytes = archive.file.size_bytes if has_changes else 0
        return MemberArchiveCoverage(after_revision, is_fetching, size_bytes, int(archive.size_limit_bytes))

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


def _parse_coverage(report: Mapping[str, Any]) -> MemberArchiveCoverage | None:
    """Return the coverage in a status report, or None if it is missing or invalid."""
    with suppress(msgspec.ValidationError):
        return msgspec.convert(report.get(_COVERAGE_FIELD), MemberArchiveCoverage)
    return None


def _parse_usable_coverage(report: Mapping[str, Any]) -> MemberArchiveCoverage | None:
    """Like ``_parse_coverage``, but treat an unusable archive as having no history, and still fetching."""
    coverage = _parse_coverage(report)
    if coverage is not None and report.get(_ARCHIVE_UNUSABLE_FIELD):
        # Such an archive may have dropped changes.
        return coverage._replace(after_revision=MAX_REVISION, is_fetching=True)
    return coverage
