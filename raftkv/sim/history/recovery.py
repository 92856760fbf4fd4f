"""Checks that the members of a history simulation fully recover from the faults, without an operator.

Every member must become a healthy voter, and refill its history archive from its peers as far as possible.
Its warnings about missing history must be accurate.
"""

import asyncio
from collections.abc import Iterator

from raftkv.consensus.types import InvariantViolation
from raftkv.server.monitors.clock_offset import MAX_OFFSET_MS
from raftkv.sim.history.groups import HistoryGroupRegistry, HistorySimGroup
from raftkv.sim.history.workload import LONG_LIVED_SELECTOR, HistoryWorkload
from raftkv.sim.node.archive import ArchiveContentsSummary
from raftkv.sim.node.health import find_health_problems
from raftkv.sim.node.server import SimServer
from raftkv.sim.run import LivenessViolation

_RECOVERY_TIMEOUT_S = 40
_HISTORY_LOST_WARNING = "history_lost"

# Maximum storage overhead per change, in addition to its key and row (value and metadata).
_CHANGE_OVERHEAD_BYTES = 100
# Worst-case utilization of the file's pages, caused by deletions and large rows.
_MIN_PAGE_UTILIZATION = 0.5
# The history fits if it needs at most this fraction of ``--archive-bytes``. The rest is for new changes.
_MAX_FILL_RATIO = 0.8

# (revision, key)
_ChangeId = tuple[int, bytes]


async def check_recovery(registry: HistoryGroupRegistry, workload: HistoryWorkload) -> None:
    """Wait until all groups have recovered. Raises ``LivenessViolation`` or ``InvariantViolation``."""
    for group in registry.live_groups.values():
        assert isinstance(group, HistorySimGroup)
        members = [server for server in registry.list_member_servers() if server in group.servers.values()]
        # The simulation's clock starts at 0, so no change can get older than this.
        max_change_age_ms = registry.world.now_ms + _RECOVERY_TIMEOUT_S * 1000
        changes_may_expire = registry.plan.archive_retention_ms < max_change_age_ms
        checker = _RecoveryChecker(
            group,
            members,
            workload.possibly_purged_keys | workload.possibly_erased_keys,
            changes_may_expire=changes_may_expire,
        )
        for second in range(1, _RECOVERY_TIMEOUT_S + 1):
            first_problem = checker.run_checks()
            if first_problem is None:
                break
            if second == _RECOVERY_TIMEOUT_S:
                raise LivenessViolation(f"no recovery within {_RECOVERY_TIMEOUT_S} s: {first_problem}")
            await asyncio.sleep(1.0)


class _RecoveryChecker:
    """Finds the reasons why the members of one group haven't recovered yet.

    The history of ``possibly_purged_keys`` may have been erased on request. If changes may expire during the
    run, the archives aren't compared, because each member removes expired changes at a different time.
    """

    def __init__(
        self,
        group: HistorySimGroup,
        members: list[SimServer],
        possibly_purged_keys: set[bytes],
        *,
        changes_may_expire: bool,
    ) -> None:
        self._group = group
        self._members = members
        self._possibly_purged_keys = possibly_purged_keys
        self._changes_may_expire = changes_may_expire
        self._servers_to_scrub = [server for server in members if server.archive.was_corrupted]
        self._archive_summaries: dict[SimServer, ArchiveContentsSummary] = {}

    def run_checks(self) -> str | None:
        """Check all members once, and return the first problem, if any."""
        self._archive_summaries.clear()
        for server in self._members:
            if problem := self._scrub_and_summarize_archive(server):
                return problem
        return next(self._iter_problems(), None)

    def _scrub_and_summarize_archive(self, server: SimServer) -> str | None:
        """Add the server's archive, if any, to ``_archive_summaries``, or return why it isn't ready yet."""
        if server.node is None or server.name not in self._group.safety_checker.committed_membership.voters:
            return f"{server.name} isn't a running voter"
        if (archive := server.node.database.archive) is None:
            return None
        simulated_storage = server.archive
        if archive.corruption_count and not simulated_storage.was_corrupted:
            raise InvariantViolation(f"history: {server.name} erased an archive that wasn't corrupt")
        if server in self._servers_to_scrub:
            # Make the node notice the injected corruption.
            self._servers_to_scrub.remove(server)
            server.loop.spawn(archive.scrub)
            return f"{server.name} is scrubbing"
        if (summary := simulated_storage.summarize_contents()) is None:
            return f"{server.name} has no usable archive"
        self._archive_summaries[server] = summary
        return None

    def _iter_problems(self) -> Iterator[str]:
        for server in self._members:
            summary = self._archive_summaries.get(server)
            is_too_small = summary is not None and self._is_archive_too_small(server, summary)
            yield from self._iter_health_problems(server, is_archive_too_small=is_too_small)
            if _has_history_lost_warning(server):
                self._group.world.probes["history lost on all members"] += 1
            if summary is not None and not is_too_small and not self._changes_may_expire:
                yield from self._iter_backfill_problems(server)
                yield from self._iter_unreported_losses(server)

    @property
    def _history_base_revision(self) -> int:
        """The revision after which the group's history begins."""
        return self._group.reference_machine.timeline.start_after_revision

    def _find_missing_changes(self, summary: ArchiveContentsSummary) -> set[_ChangeId]:
        """Return every change that an archive lacks, including the changes of purged keys."""
        all_changes = self._group.change_bytes_by_revision_and_key.keys()
        return {
            (revision, key)
            for revision, key in all_changes - summary.changes
            if revision > self._history_base_revision
        }

    def _is_archive_too_small(self, server: SimServer, summary: ArchiveContentsSummary) -> bool:
        """Return whether the missing changes wouldn't fit in ``--archive-bytes``.

        Always False if changes expire, because expiry frees space.
        """
        plan = self._group.plan
        limit_bytes = plan.archive_limits_bytes[plan.server_names.index(server.name)]
        missing_bytes = sum(
            self._group.change_bytes_by_revision_and_key[change] + _CHANGE_OVERHEAD_BYTES
            for change in self._find_missing_changes(summary)
        )
        required_bytes = summary.size_bytes + missing_bytes / _MIN_PAGE_UTILIZATION
        return not self._changes_may_expire and required_bytes > _MAX_FILL_RATIO * limit_bytes

    def _exclude_purged(self, changes: set[_ChangeId]) -> set[_ChangeId]:
        return {(revision, key) for revision, key in changes if key not in self._possibly_purged_keys}

    def _iter_backfill_problems(self, server: SimServer) -> Iterator[str]:
        """Yield a problem for each peer that has changes that ``server`` lacks."""
        for peer, peer_summary in self._archive_summaries.items():
            fetchable = self._find_missing_changes(self._archive_summaries[server]) & peer_summary.changes
            if missing := self._exclude_purged(fetchable):
                yield f"{server.name} lacks {len(missing)} changes that {peer.name} has: {max(missing)}"

    def _iter_unreported_losses(self, server: SimServer) -> Iterator[str]:
        """Yield a problem if all members lack an unpurged change, but ``server`` doesn't warn about it."""
        missing_per_member = map(self._find_missing_changes, self._archive_summaries.values())
        lost = self._exclude_purged(set.intersection(*missing_per_member))
        # Only long-lived keys count. The other keys' history is expected to be evicted.
        if any(LONG_LIVED_SELECTOR.covers(key) for _, key in lost) and not _has_history_lost_warning(server):
            yield f"{server.name} doesn't say that history is lost"

    def _iter_health_problems(self, server: SimServer, *, is_archive_too_small: bool) -> Iterator[str]:
        """Yield the server's health problems, except for warnings whose cause really persists."""
        allowed_warnings = []
        complete_servers = [
            member
            for member, summary in self._archive_summaries.items()
            if summary.is_complete_after(self._history_base_revision)
        ]
        if not complete_servers:
            allowed_warnings.append(_HISTORY_LOST_WARNING)
        # Unlike a fault, a low ``--archive-bytes`` is permanent.
        if is_archive_too_small and server not in complete_servers:
            allowed_warnings += [f"{server.name}/history_cut_short", f"{server.name}/history_missing"]
        # So is a clock jump.
        if any(abs(server.clock_skew_ms - member.clock_skew_ms) > MAX_OFFSET_MS for member in self._members):
            allowed_warnings.append(f"{server.name}/clock")
        for problem in find_health_problems(server, allowed_warnings):
            yield f"{server.name}: {problem}"


def _has_history_lost_warning(server: SimServer) -> bool:
    assert server.node is not None
    return _HISTORY_LOST_WARNING in server.node.service.status_for_peers()["warnings"]
