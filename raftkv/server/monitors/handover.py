"""Blocks the removal of a member whose archive has history that the others lack (decision 82).

Each node's status report includes its *coverage*: how far back its archive reaches. Before the leader removes
a member, it compares the members' coverage with ``find_removal_blocker``.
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

# Status report fields. ``_BLOCKED_FIELD`` is present only while the node's archive is blocked.
_COVERAGE_FIELD = "history"
_BLOCKED_FIELD = "history_blocked"

# A member that sends no report for this long counts as dead, and isn't waited for.
_MAX_REPORT_AGE_MS = 5_000.0


class ArchiveCoverage(NamedTuple):
    """The extent and size of a member's archive. The defaults describe a member without an archive."""

    # The member has the changes after this revision.
    after_revision: int = 0
    is_fetching: bool = False

    # 0 if the archive has no changes.
    size_bytes: int = 0

    limit_bytes: int = 0

    def as_worst_case(self) -> ArchiveCoverage:
        """Return the coverage to assume for a blocked archive, which may have dropped changes."""
        return self._replace(after_revision=MAX_REVISION, is_fetching=True)


def find_removal_blocker(
    leaving: NodeId, leaving_coverage: ArchiveCoverage, staying: Mapping[NodeId, ArchiveCoverage | None]
) -> RemovalBlocker | None:
    """Return the reason why the member ``leaving`` can't be removed, or None if it can.

    ``staying`` maps each remaining member to its coverage, or to None if that isn't known yet.
    """
    needed_bytes = EVICTION_TARGET_RATIO * min(leaving_coverage.size_bytes, leaving_coverage.limit_bytes)

    # Only archives that are large enough count: a smaller archive may reach back just as far, but lack
    # versions of the most frequently written keys.
    large_enough = {
        node: coverage
        for node, coverage in staying.items()
        if coverage is None or coverage.limit_bytes >= needed_bytes
    }
    if not needed_bytes or any(
        coverage is not None and coverage.after_revision <= leaving_coverage.after_revision
        for coverage in large_enough.values()
    ):
        return None
    if not large_enough:
        return RemovalBlocker(
            f"no other working member has room for the history of {leaving} "
            f"({format_size(leaving_coverage.size_bytes)}). "
            "Raise --archive-bytes on one of them, or free its disk, or use --force to give up that history",
            is_permanent=True,
        )

    # Wait only for members that are still fetching. A member that has finished with less history either has a
    # shorter retention period or couldn't fetch any more.
    fetching = [node for node, coverage in large_enough.items() if coverage is None or coverage.is_fetching]
    if fetching:
        return RemovalBlocker(f"{fetching[0]} is still fetching history that only {leaving} has")
    return None


class ArchiveHandoverGuard:
    """The consensus node's removal check, which blocks membership changes that would lose history.

    ``archive`` is the local archive, or None if archiving is disabled.
    """

    def __init__(self, core: NodeContext, archive: Archive | None) -> None:
        self._core = core
        self._node = core.replica.node
        self._archive = archive
        self._node.set_removal_check(self.check_membership_change)

    def status_fields(self) -> dict[str, Any]:
        """Return the status report fields that describe the local archive's coverage."""
        report: dict[str, Any] = {_COVERAGE_FIELD: list(self._local_coverage())}
        if self._archive is not None and self._archive.is_blocked:
            report[_BLOCKED_FIELD] = True
        return report

    def learner_status_fields(self, node: NodeId) -> dict[str, str]:
        """Return the member list fields that explain why the learner can't replace its predecessor yet."""
        learner = self._node.membership.get_learner(node)
        if learner is None or learner.is_forced or learner.replaces is None:
            return {}
        blocker = self.check_membership_change(promote_learner(self._node.membership, learner))
        if blocker is None:
            return {}
        return {"blocked" if blocker.is_permanent else "waiting": blocker.reason}

    def check_membership_change(self, target: Membership) -> RemovalBlocker | None:
        """Return a blocker if changing the membership to ``target`` would lose history, otherwise None."""
        current = self._node.membership
        leaving = [node for node in current.members if node not in target.members]
        if not leaving:
            return None
        successors = {learner.node for learner in current.learners if learner.replaces in leaving}
        local_id = self._node.node_id
        coverages: dict[NodeId, ArchiveCoverage | None] = {local_id: self._local_coverage()}
        staying = (
            {local_id: _parse_guaranteed_coverage(self.status_fields())} if local_id in target.members else {}
        )
        for peer in self._core.network.get_peer_views():
            if peer.node in leaving and _is_alive(peer):
                coverages[peer.node] = _parse_coverage(peer.status or {})
            elif peer.node in target.members and (_is_alive(peer) or peer.node in successors):
                staying[peer.node] = (
                    _parse_guaranteed_coverage(peer.status or {}) if self._is_peer_caught_up(peer) else None
                )
        for node in leaving:
            coverage = coverages.get(node)
            if coverage is None:
                continue
            blocker = find_removal_blocker(node, coverage, staying)
            if blocker is not None:
                return blocker
        return None

    def _local_coverage(self) -> ArchiveCoverage:
        if (archive := self._archive) is None:
            return ArchiveCoverage()
        after_revision, is_fetching = archive.coverage
        size_bytes = archive.size_bytes if after_revision < self._core.machine.store.revision else 0
        return ArchiveCoverage(after_revision, is_fetching, size_bytes, int(archive.limit_bytes))

    def _is_peer_caught_up(self, peer: PeerView) -> bool:
        """Return whether the peer has applied enough of the log for its reported coverage to be reliable.

        A peer that was behind the start of the local log may since have installed a snapshot, and lack all
        history before that snapshot.
        """
        applied = (peer.status or {}).get("last_applied")
        return type(applied) is int and applied >= self._node.log.boundary.index


def _is_alive(peer: PeerView) -> bool:
    return peer.connected if peer.status_age_ms is None else peer.status_age_ms <= _MAX_REPORT_AGE_MS


def _parse_coverage(report: Mapping[str, Any]) -> ArchiveCoverage | None:
    with suppress(msgspec.ValidationError):
        return msgspec.convert(report.get(_COVERAGE_FIELD), ArchiveCoverage)
    return None


def _parse_guaranteed_coverage(report: Mapping[str, Any]) -> ArchiveCoverage | None:
    """Parse the reported coverage, assuming the worst case if the archive is blocked."""
    coverage = _parse_coverage(report)
    return coverage.as_worst_case() if coverage is not None and report.get(_BLOCKED_FIELD) else coverage
