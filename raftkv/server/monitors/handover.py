"""Keeps a member in the cluster while it has history that the others lack (decision 82).

Each node reports how far its archive reaches back. The leader asks ``find_removal_blocker`` before it removes a member.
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

# These are fields of a node's status report. The second is only there while its archive is blocked.
_COVERAGE_FIELD = "history"
_BLOCKED_FIELD = "history_blocked"

# A member that sends no report for this long counts as dead, and isn't waited for.
_MAX_REPORT_AGE_MS = 5_000.0


class ArchiveCoverage(NamedTuple):
    """What a member's archive has. The defaults are those of a member without an archive."""

    # The member has the changes after this revision.
    after_revision: int = 0
    is_fetching: bool = False

    # The size is 0 if the archive has no changes.
    size_bytes: int = 0

    limit_bytes: int = 0

    def as_worst_case(self) -> ArchiveCoverage:
        """Return what can be relied on while the archive is blocked: it may have dropped changes."""
        return self._replace(after_revision=MAX_REVISION, is_fetching=True)


def find_removal_blocker(
    leaving: NodeId, held: ArchiveCoverage, staying: Mapping[NodeId, ArchiveCoverage | None]
) -> RemovalBlocker | None:
    """Return why the member ``leaving``, which has ``held``, must stay, or None if it may go. ``staying`` has
    the holdings of the other members, with None where a holding isn't known yet.

    NB: a smaller archive may reach back as far, but lack versions of the busiest keys.
    """
    needed_bytes = EVICTION_TARGET_RATIO * min(held.size_bytes, held.limit_bytes)
    roomy = {node: each for node, each in staying.items() if each is None or each.limit_bytes >= needed_bytes}
    if not needed_bytes or any(
        each is not None and each.after_revision <= held.after_revision for each in roomy.values()
    ):
        return None
    if not roomy:
        return RemovalBlocker(
            f"no other working member has room for the history of {leaving} ({format_size(held.size_bytes)}). "
            "Raise --archive-bytes on one of them, or free its disk, or use --force to give up that history",
            is_permanent=True,
        )

    # Members that have finished fetching with less history have a shorter retention, or could get no more.
    fetching = [node for node, each in roomy.items() if each is None or each.is_fetching]
    return (
        RemovalBlocker(f"{fetching[0]} is still fetching history that only {leaving} has")
        if fetching
        else None
    )


class ArchiveHandoverGuard:
    """Compares this node's archive and the reports of the others. ``archive`` is None if it is turned off."""

    def __init__(self, core: NodeContext, archive: Archive | None) -> None:
        self._core = core
        self._node = core.replica.node
        self._archive = archive
        self._node.set_removal_check(self.check_membership_change)

    def status_fields(self) -> dict[str, Any]:
        """Return the part of the status report that tells other nodes what this archive has."""
        report: dict[str, Any] = {_COVERAGE_FIELD: list(self._local_coverage())}
        if self._archive is not None and self._archive.is_blocked:
            report[_BLOCKED_FIELD] = True
        return report

    def learner_status_fields(self, node: NodeId) -> dict[str, str]:
        """Return the fields for the list of members that say why ``node`` doesn't replace its predecessor
        yet.
        """
        learner = self._node.membership.get_learner(node)
        if learner is None or learner.is_forced or learner.replaces is None:
            return {}
        found = self.check_membership_change(promote_learner(self._node.membership, learner))
        return {} if found is None else {"blocked" if found.is_permanent else "waiting": found.reason}

    def check_membership_change(self, target: Membership) -> RemovalBlocker | None:
        """Return why the members can't change to ``target`` without a loss of history, or None if
        they can.
        """
        current = self._node.membership
        leaving = [node for node in current.members if node not in target.members]
        if not leaving:
            return None
        successors = {each.node for each in current.learners if each.replaces in leaving}
        own = self._node.node_id
        held: dict[NodeId, ArchiveCoverage | None] = {own: self._local_coverage()}
        staying = {own: _parse_guaranteed_coverage(self.status_fields())} if own in target.members else {}
        for peer in self._core.network.get_peer_views():
            if peer.node in leaving and _is_alive(peer):
                held[peer.node] = _parse_coverage(peer.status or {})
            elif peer.node in target.members and (_is_alive(peer) or peer.node in successors):
                staying[peer.node] = (
                    _parse_guaranteed_coverage(peer.status or {}) if self._is_peer_caught_up(peer) else None
                )
        found = (
            find_removal_blocker(node, each, staying)
            for node in leaving
            if (each := held.get(node)) is not None
        )
        return next(filter(None, found), None)

    def _local_coverage(self) -> ArchiveCoverage:
        if (archive := self._archive) is None:
            return ArchiveCoverage()
        after, is_fetching = archive.coverage
        size_bytes = archive.size_bytes if after < self._core.machine.store.revision else 0
        return ArchiveCoverage(after, is_fetching, size_bytes, int(archive.limit_bytes))

    def _is_peer_caught_up(self, peer: PeerView) -> bool:
        """Whether the peer's report can be relied on. A member that was behind this node's log may have got a
        snapshot since, and lack all history before it.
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
    held = _parse_coverage(report)
    return held.as_worst_case() if held is not None and report.get(_BLOCKED_FIELD) else held
