"""Checks that the members of a run with archives return to full health after the faults, without an operator.

Every member must be a healthy voter, and have all the history that another member has, if that fits. The only
warning that may remain, and then must, is that history is lost on all members.

A low ``--archive-bytes`` is no fault that ends. So a member may also say that it lacks history, but only if
its file does lack some, and if that wouldn't fit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from raftkv.consensus.types import InvariantViolation
from raftkv.sim.history.groups import HistoryClusterRegistry, HistorySimGroup
from raftkv.sim.history.workload import SETTINGS, HistoryWorkload
from raftkv.sim.node.archive import ArchiveContents
from raftkv.sim.node.health import find_health_problems
from raftkv.sim.node.server import SimServer
from raftkv.sim.run import LivenessViolation

_RECOVERY_TIMEOUT_S = 40
_HISTORY_LOST_WARNING = "history_lost"

# A change takes at most this much space in a file, besides its key and its row.
_ROW_BYTES = 100
# Removals and large rows may leave only this share of a file's pages in use.
_PAGE_FILL = 0.5
# The history fits if it takes at most this share of ``--archive-bytes``. The rest is for new changes.
_MAX_FILL_RATIO = 0.8


async def check_recovery(clusters: HistoryClusterRegistry, workload: HistoryWorkload) -> None:
    """Returns when all groups of the store have recovered. Raises ``LivenessViolation`` or ``InvariantViolation``."""
    for group in clusters.live_groups.values():
        assert isinstance(group, HistorySimGroup)
        members = [server for server in clusters.member_servers() if server in group.servers.values()]
        expires = clusters.plan.archive_ms < clusters.world.now_ms + _RECOVERY_TIMEOUT_S * 1000
        recovery = _RecoveryChecker(group, members, workload.purged_keys, expires=expires)
        for left_s in reversed(range(_RECOVERY_TIMEOUT_S)):
            if (problem := next(recovery.find_problems(), None)) is None:
                break
            if not left_s:
                raise LivenessViolation(f"no recovery within {_RECOVERY_TIMEOUT_S} s: {problem}")
            await asyncio.sleep(1.0)


class _RecoveryChecker:
    def __init__(
        self, group: HistorySimGroup, members: list[SimServer], purged: set[bytes], *, expires: bool
    ) -> None:
        """If changes ``expire``, each member removes them at its own time, so they aren't compared."""
        self._group = group
        self._members = members
        self._purged = purged
        self._expires = expires
        self._unscrubbed = [server for server in members if server.archive.is_corrupt]

    def find_problems(self) -> Iterator[str]:
        """Yields what hasn't recovered yet. Only the first result is meaningful."""
        contents: dict[SimServer, ArchiveContents] = {}
        for server in self._members:
            if server.node is None or server.name not in self._group.checks.membership.voters:
                yield f"{server.name} is no running voter"
            elif (archive := server.node.database.archive) is not None:
                if archive.corruption_count and not server.archive.is_corrupt:
                    raise InvariantViolation(f"history: {server.name} has erased an archive without damage")
                if server in self._unscrubbed:
                    self._unscrubbed.remove(server)
                    server.loop.spawn(archive.scrub)
                    yield f"{server.name} is scrubbing"
                if (found := server.archive.read_contents()) is None:
                    yield f"{server.name} has no usable archive"
                else:
                    contents[server] = found
        for server in self._members:
            is_too_small = server in contents and self._is_archive_too_small(server, contents[server])
            yield from self._find_unexpected_warnings(server, contents, is_too_small=is_too_small)
            if server in contents and not is_too_small and not self._expires:
                yield from self._find_unfetched_changes(server, contents)
                yield from self._find_unreported_loss(server, contents)

    @property
    def _history_base_revision(self) -> int:
        return self._group.machine.timeline.begins_after

    def _find_missing_changes(self, own: ArchiveContents) -> set[tuple[int, bytes]]:
        """Returns all changes of the history that an archive lacks, also those of purged keys."""
        return {
            (at, key)
            for at, key in self._group.change_sizes.keys() - own.changes
            if at > self._history_base_revision
        }

    def _is_archive_too_small(self, server: SimServer, own: ArchiveContents) -> bool:
        """Whether ``--archive-bytes`` leaves no room for what an archive lacks. Expiry makes room."""
        plan = self._group.plan
        limit_bytes = plan.archives[plan.names.index(server.name)]
        lacking_bytes = sum(
            self._group.change_sizes[each] + _ROW_BYTES for each in self._find_missing_changes(own)
        )
        whole_bytes = own.size_bytes + lacking_bytes / _PAGE_FILL
        return not self._expires and whole_bytes > _MAX_FILL_RATIO * limit_bytes

    def _exclude_purged(self, changes: set[tuple[int, bytes]]) -> set[tuple[int, bytes]]:
        return {(at, key) for at, key in changes if key not in self._purged}

    def _find_unfetched_changes(
        self, server: SimServer, contents: dict[SimServer, ArchiveContents]
    ) -> Iterator[str]:
        for other, theirs in contents.items():
            if lacking := self._exclude_purged(self._find_missing_changes(contents[server]) & theirs.changes):
                yield f"{server.name} lacks {len(lacking)} changes that {other.name} has: {max(lacking)}"

    def _find_unreported_loss(
        self, server: SimServer, contents: dict[SimServer, ArchiveContents]
    ) -> Iterator[str]:
        lost = self._exclude_purged(set.intersection(*map(self._find_missing_changes, contents.values())))
        # Other keys give way, which is no loss.
        if any(SETTINGS.covers(key) for _, key in lost) and not _has_history_lost_warning(server):
            yield f"{server.name} doesn't say that history is lost"

    def _find_unexpected_warnings(
        self, server: SimServer, contents: dict[SimServer, ArchiveContents], *, is_too_small: bool
    ) -> Iterator[str]:
        true_warnings = []
        if not any(each.is_complete_after(self._history_base_revision) for each in contents.values()):
            true_warnings.append(_HISTORY_LOST_WARNING)
        if is_too_small and not contents[server].is_complete_after(self._history_base_revision):
            true_warnings += [f"{server.name}/history_cut_short", f"{server.name}/history_missing"]
        for each in find_health_problems(server, true_warnings):
            yield f"{server.name}: {each}"
        self._group.world.probes["history lost on all members"] += _has_history_lost_warning(server)


def _has_history_lost_warning(server: SimServer) -> bool:
    assert server.node is not None
    return _HISTORY_LOST_WARNING in server.node.service.summary()["warnings"]
