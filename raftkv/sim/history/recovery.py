"""Checks that the members of a run with archives return to full health after the faults, without an operator.

Every member must be a voter, and have all the history that another member has, if that fits. The only warning
that may remain, and then must, is that history is lost on all members. A member whose ``--archive-bytes`` is
too small may warn of that, because that cause never passes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from raftkv.consensus.types import InvariantBroken
from raftkv.sim.history.groups import HistoryClusters, HistoryGroup
from raftkv.sim.history.plan import ROOMY_BYTES
from raftkv.sim.history.workload import SETTINGS, Workload
from raftkv.sim.node.archive import Contents
from raftkv.sim.node.server import SimServer
from raftkv.sim.run import NotLive

_WITHIN_S = 40
_LOST = "history_lost"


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
                if archive.failures and not server.archive.is_damaged:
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
            yield from self._wrong_warnings(server, contents)
        if not self._expires:
            for server in filter(self._is_roomy, contents):
                yield from self._unfetched(server, contents)

    def _is_roomy(self, server: SimServer) -> bool:
        plan = self._group.plan
        return plan.archives[plan.names.index(server.name)] >= ROOMY_BYTES

    def _of_the_history(self, changes: set[tuple[int, bytes]]) -> set[tuple[int, bytes]]:
        begins_after = self._group.machine.timeline.begins_after
        return {(at, key) for at, key in changes if at > begins_after and key not in self._purged}

    def _unfetched(self, server: SimServer, contents: dict[SimServer, Contents]) -> Iterator[str]:
        for other, theirs in contents.items():
            if lacking := self._of_the_history(theirs.changes - contents[server].changes):
                yield f"{server.name} lacks {len(lacking)} changes that {other.name} has: {max(lacking)}"

    def _wrong_warnings(self, server: SimServer, contents: dict[SimServer, Contents]) -> Iterator[str]:
        assert server.node is not None
        warnings = dict(server.node.service.summary()["warnings"])
        says_lost = warnings.pop(_LOST, None) is not None
        if not self._is_roomy(server):
            warnings.pop(f"{server.name}/history_cut_short", None)
            warnings.pop(f"{server.name}/history_missing", None)
        yield from warnings.values()
        begins_after = self._group.machine.timeline.begins_after
        if says_lost and any(each.is_whole_after(begins_after) for each in contents.values()):
            yield f"{server.name} says that history is lost, but a member has all of it"
        if self._is_roomy(server) and not self._expires:
            lost = self._of_the_history(self._group.changes).difference(
                *(each.changes for each in contents.values())
            )
            # Other keys give way, which is no loss.
            if not says_lost and any(SETTINGS.covers(key) for _, key in lost):
                yield f"{server.name} doesn't say that history is lost"
        self._group.world.probes["history lost on all members"] += says_lost
