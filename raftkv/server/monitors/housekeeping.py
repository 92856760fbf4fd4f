"""Periodic commands of the leader: raise the feature level when all members support the next one, advance the
time so that leases expire and the history is dated, and trim the history in memory. Every node also frees
what was trimmed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

from raftkv import __version__
from raftkv.base.logs import get_logger
from raftkv.consensus.types import NodeId
from raftkv.database.status import VersionReport
from raftkv.errors import RaftkvError
from raftkv.replica.interfaces import PeerView
from raftkv.server.environment import NodeContext
from raftkv.state_machine.commands.commands import Level, Tick, Trim, encode
from raftkv.state_machine.commands.features import FEATURE_LEVEL, OLDEST_LEVEL
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.transport.wire.frames import PROTOCOL_VERSION

logger = get_logger(__name__)

_TIMEOUT_S = 5.0
_MAX_TIME_LOST_MS = 10_000

# Members that are down for less than this time count as restarting.
_RESTART_GRACE_S = 30.0


class LeaderHousekeeper:
    def __init__(self, core: NodeContext) -> None:
        # The history in memory may take this many bytes. ``monitors/memory.py`` sets the limit.
        self.max_history_bytes = float("inf")

        self._core = core
        self._node = core.replica.node
        self._machine = core.machine
        self._level = core.machine.feature_level

        # Whether the history is dropped because the disks are full.
        self._drops_history = False

        self._low_space_since_s: float | None = None

        # The history up to this revision is trimmed, so that a snapshot fits on a member's full disk.
        self.trim_revision = 0

    def after_turn(self) -> None:
        """Log the feature level, if the turn has raised it."""
        if self._machine.feature_level != self._level:
            self._level = self._machine.feature_level
            logger.info("Enabled the features that all members support", feature_level=self._level)

    def on_disk_space(self, *, is_low: bool) -> None:
        """Decide whether to drop the history, which is done if no majority of the members has disk space for
        writes (``is_low``). If members are disconnected, it is done only after a while: the restart of one
        member, while the disk of another is full, must not cost the history.
        """
        now_s = asyncio.get_running_loop().time()
        if not is_low:
            self._low_space_since_s = None
        elif self._low_space_since_s is None:
            self._low_space_since_s = now_s
        since_s = self._low_space_since_s
        voters = self._node.membership.voters
        is_away = any(
            not view.connected for view in self._core.network.get_peer_views() if view.node in voters
        )
        self._drops_history = since_s is not None and (not is_away or now_s - since_s >= _RESTART_GRACE_S)

    async def run(self, interval_s: float) -> None:
        """Propose the commands that are due every ``interval_s``, until cancelled."""
        machine = self._machine
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(interval_s)

            # Applying an entry frees some history, too, but there may be no entries.
            machine.store.history.free_compacted()
            try:
                while (command := self._next_command()) is not None:
                    await self._core.driver.propose(encode(command), loop.time() + _TIMEOUT_S)

                    # Repeat only if one command wasn't enough for all expired leases.
                    if machine.next_expiry_ms > machine.time_ms:
                        break
            except RaftkvError as error:
                logger.debug("Periodic command not committed, retrying", reason=str(error))

    def _next_command(self) -> Level | Tick | Trim | None:
        """Return the next command to propose, if this node is the leader and there is one."""
        node = self._node
        machine = self._machine
        now_ms = node.cluster_time_ms
        if now_ms is None:
            return None
        if machine.feature_level < FEATURE_LEVEL:
            others = [each for each in node.membership.members if each != node.node_id]
            level = common_feature_level(others, self._core.network.get_peer_views())
            if level > machine.feature_level:
                return Level(level)
        if _tick_due_ms(machine) <= now_ms:
            return Tick()
        needs_stamp = machine.timeline.needs_timestamp(machine.wall_clock(), now_ms)
        return self._next_trim_command(now_ms) or (Tick() if needs_stamp else None)

    def _next_trim_command(self, now_ms: int) -> Trim | None:
        machine = self._machine
        history = self._machine.store.history
        if self._drops_history:
            return Trim(machine.store.revision) if len(history) else None
        config = self._core.config
        imported = machine.etcd.last_import
        if imported.is_running or (imported.id and now_ms < imported.time_ms + config.history_ms):
            # The whole history is needed to compare the imported copy with etcd.
            return None
        upto = history.compactable_revision(
            config.history_changes, now_ms - config.history_ms, self.max_history_bytes
        )
        upto = max(upto, self.trim_revision)
        return Trim(upto) if upto > history.compacted else None


def _tick_due_ms(machine: KvMachine) -> float:
    """Return the cluster time at which the log needs an entry just to record the time, or inf without leases.

    If all nodes fail, the time since the last entry is lost (``consensus/clock.py``), and leases live longer
    by it. So the time is written at least every 10 s, and after a quarter of the time to the next expiry.
    """
    left_ms = machine.next_expiry_ms - machine.time_ms
    return machine.time_ms + min(left_ms / 4, _MAX_TIME_LOST_MS) if left_ms < float("inf") else left_ms


def build_version_report() -> VersionReport:
    """Return the part of the status report about what this node supports."""
    return {"version": __version__, "protocol": PROTOCOL_VERSION, "supported_level": FEATURE_LEVEL}


def common_feature_level(others: Iterable[NodeId], peers: Sequence[PeerView]) -> int:
    """Return the highest feature level that this node and ``others``, the other members, all support."""
    reports = {peer.node: peer.status or {} for peer in peers}
    levels = [reports.get(node, {}).get("supported_level") for node in others]
    return min([FEATURE_LEVEL, *(level if type(level) is int else OLDEST_LEVEL for level in levels)])
