"""Checks that the members of a run with archives return to full health after the faults, without an operator.

Every member must be a healthy voter, and have all the history that another member has, if that fits. The only
warning that may remain, and then must, is that history is lost on all members.

A low ``--archive-bytes`` is no fault that ends. So a member may also say that it lacks history, but only if
its file does lack some, and if that wouldn't fit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from raftkv.consensus.types import InvariantBroken
from raftkv.sim.history.groups import HistoryClusters, HistoryGroup
from raftkv.sim.history.workload import SETTINGS, Workload
from raftkv.sim.node.archive import Contents
from raftkv.sim.node.health import ailments
from raftkv.sim.node.server import SimServer
from raftkv.sim.run import NotLive

_WITHIN_S = 40
_LOST = "history_lost"

# A change takes at most this much space in a file, besides its key and its row.
_ROW_BYTES = 100
# Removals and large rows may leave only this share of a file's pages in use.
_PAGE_FILL = 0.5
# The history fits if it takes at most this share of ``--archive-bytes``. The rest is for new changes.
_FITTING_SHARE = 0.8


async def check_recovery(clusters: HistoryClusters, workload: Workload) -> None:
    """Returns when all groups of the store have recovered. Raises ``NotLive`` or ``InvariantBroken``."""
    for group in clusters.live.values():
        assert isinstance(group, HistoryGroup)
        members = [server for server in clusters.members() if server in group.servers.values()]
        expires = clusters.plan.archive_ms < clusters.world.now_ms + _WITHIN_S * 1000
        recovery = _Recovery(group, members, workload.purged, expires=expires)
        for left_s in reversed(range(_WITHIN_S)):
            if (problem := next(recovery.problems(), None)) is None:
                break
            if not left_s:
                raise NotLive(f"no recovery within {_WITHIN_S} s: {problem}")
            await asyncio.sleep(1.0)


class _Recovery:
    def __init__(
        self, group: HistoryGroup, members: list[SimServer], purged: set[bytes], *, expires: bool
    ) -> None:
        """If changes ``expire``, each member removes them at its own time, so they aren't compared."""
        self._group = group
        self._members = members
        self._purged = purged
        self._expires = expires
        self._unscrubbed = [server for server in members if server.archive.is_damaged]

    def problems(self) -> Iterator[str]:
        """Yields what hasn't recovered yet. Only the first result is meaningful."""
        contents: dict[SimServer, Contents] = {}
        for server in self._members:
            if server.node is None or server.name not in self._group.checks.membership.voters:
                yield f"{server.name} is no running voter"
            elif (archive := server.node.database.archive) is not None:
                if archive.corruption_count and not server.archive.is_damaged:
                    raise InvariantBroken(f"history: {server.name} has erased an archive without damage")
                if server in self._unscrubbed:
                    self._unscrubbed.remove(server)
                    server.loop.spawn(archive.scrub)
                    yield f"{server.name} is scrubbing"
                if (found := server.archive.contents()) is None:
                    yield f"{server.name} has no usable archive"
                else:
                    contents[server] = found
        for server in self._members:
            is_too_small = server in contents and self._is_too_small(server, contents[server])
            yield from self._wrong_warnings(server, contents, is_too_small=is_too_small)
            if server in contents and not is_too_small and not self._expires:
                yield from self._unfetched(server, contents)
                yield from self._unreported_loss(server, contents)

    @property
    def _begins_after(self) -> int:
        return self._group.machine.timeline.begins_after

    def _lacking(self, own: Contents) -> set[tuple[int, bytes]]:
        """Returns all changes of the history that an archive lacks, also those of purged keys."""
        return {(at, key) for at, key in self._group.changes.keys() - own.changes if at > self._begins_after}

    def _is_too_small(self, server: SimServer, own: Contents) -> bool:
        """Whether ``--archive-bytes`` leaves no room for what an archive lacks. Expiry makes room."""
        plan = self._group.plan
        limit_bytes = plan.archives[plan.names.index(server.name)]
        lacking_bytes = sum(self._group.changes[each] + _ROW_BYTES for each in self._lacking(own))
        whole_bytes = own.size_bytes + lacking_bytes / _PAGE_FILL
        return not self._expires and whole_bytes > _FITTING_SHARE * limit_bytes

    def _unpurged(self, changes: set[tuple[int, bytes]]) -> set[tuple[int, bytes]]:
        return {(at, key) for at, key in changes if key not in self._purged}

    def _unfetched(self, server: SimServer, contents: dict[SimServer, Contents]) -> Iterator[str]:
        for other, theirs in contents.items():
            if lacking := self._unpurged(self._lacking(contents[server]) & theirs.changes):
                yield f"{server.name} lacks {len(lacking)} changes that {other.name} has: {max(lacking)}"

    def _unreported_loss(self, server: SimServer, contents: dict[SimServer, Contents]) -> Iterator[str]:
        lost = self._unpurged(set.intersection(*map(self._lacking, contents.values())))
        # Other keys give way, which is no loss.
        if any(SETTINGS.covers(key) for _, key in lost) and not _says_lost(server):
            yield f"{server.name} doesn't say that history is lost"

    def _wrong_warnings(
        self, server: SimServer, contents: dict[SimServer, Contents], *, is_too_small: bool
    ) -> Iterator[str]:
        true_warnings = []
        if not any(each.is_whole_after(self._begins_after) for each in contents.values()):
            true_warnings.append(_LOST)
        if is_too_small and not contents[server].is_whole_after(self._begins_after):
            true_warnings += [f"{server.name}/history_cut_short", f"{server.name}/history_missing"]
        for each in ailments(server, true_warnings):
            yield f"{server.name}: {each}"
        self._group.world.probes["history lost on all members"] += _says_lost(server)


def _says_lost(server: SimServer) -> bool:
    assert server.node is not None
    return _LOST in server.node.service.summary()["warnings"]
