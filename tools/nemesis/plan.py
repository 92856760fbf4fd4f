"""Random fault schedules, determined by a seed. This module does no I/O.

A round consists of windows. In a window, a fault starts every few seconds, and faults may overlap. At the end
of the window, all faults are repaired, the cluster must recover, and a quiet period follows. Fault kinds are
drawn from a shuffled deck, so that even a short run covers all of them.

The targets of a fault are *ranks*: 0 is the current leader, and the other nodes follow in name order.
"""

import random
from collections.abc import Collection, Iterator, Set
from dataclasses import dataclass
from enum import StrEnum


class FaultKind(StrEnum):
    KILL = "kill"  # kill -9, and a restart
    KILL_ALL = "kill-all"
    RESTART_STORM = "restart-storm"  # kill -9 and restart in quick succession
    STOP = "stop"  # SIGTERM, and a restart
    ROLLING_RESTART = "rolling-restart"  # SIGTERM one by one, each once the previous one serves again
    PAUSE = "pause"  # SIGSTOP, SIGCONT
    PAUSE_MAJORITY = "pause-majority"
    ISOLATE = "isolate"  # partition one node from all others
    SPLIT = "split"  # partition into two groups
    BRIDGE = "bridge"  # partition into two groups that overlap in one node
    MUTE = "mute"  # a node receives messages, but can't send any
    DEAF = "deaf"  # a node sends messages, but doesn't receive any
    CUT_PAIR = "cut-pair"  # partition two nodes from each other
    ONE_WAY = "one-way"  # partition two nodes in one direction
    SLOW_LINKS = "slow-links"  # delay and limit a node's connections
    SLOW_DISK = "slow-disk"  # fsync is slow
    HUNG_DISK = "hung-disk"  # fsync doesn't return
    BAD_DISK = "bad-disk"  # fsync fails
    FULL_DISK = "full-disk"
    SNAPSHOT = "snapshot"  # take snapshots, and kill -9 during one
    ADD_MEMBER = "add-member"  # add a node, perhaps while another is down; then remove that one
    REMOVE_MEMBER = "remove-member"  # remove a node, and later add another
    REPLACE_MEMBER = "replace-member"  # a node loses its disk, must be rejected, and is replaced
    OLD_COPY = "old-copy"  # a node gets an old copy of its disk, must be rejected, and is replaced
    LEAK = "leaked-connections"  # clients open too many connections, and don't read responses
    COSTLY = "costly-commands"  # clients send commands that exceed the work budget
    # move shards that are in use to other groups; sometimes abort the move
    MOVE_SHARD = "move-shard"
    ADD_GROUP = "add-group"  # add a group of nodes, and balance the shards; then remove another
    REMOVE_GROUP = "remove-group"  # remove a group of nodes, and later add another
    ISOLATE_GROUP = "isolate-group"  # partition a group of nodes from all others
    CUT_GROUPS = "cut-groups"  # partition two groups of nodes from each other, perhaps in one direction


class Capability(StrEnum):
    """A feature of the machine or the network that some fault kinds require."""

    STRACE = "strace"  # inject faults into system calls
    MOUNT = "mount"  # mount a small filesystem
    SLOW_LINKS = "slow links"
    CLIENT_PORTS = "client ports"  # block client ports too, which groups use to reach each other


REQUIRED_CAPABILITY = {
    FaultKind.SLOW_LINKS: Capability.SLOW_LINKS,
    FaultKind.SLOW_DISK: Capability.STRACE,
    FaultKind.HUNG_DISK: Capability.STRACE,
    FaultKind.BAD_DISK: Capability.STRACE,
    FaultKind.FULL_DISK: Capability.MOUNT,
    FaultKind.ISOLATE_GROUP: Capability.CLIENT_PORTS,
    FaultKind.CUT_GROUPS: Capability.CLIENT_PORTS,
}
NETWORK_FAULTS = frozenset(
    {
        FaultKind.ISOLATE,
        FaultKind.SPLIT,
        FaultKind.BRIDGE,
        FaultKind.MUTE,
        FaultKind.DEAF,
        FaultKind.CUT_PAIR,
        FaultKind.ONE_WAY,
        FaultKind.SLOW_LINKS,
    }
)
MEMBERSHIP_FAULTS = frozenset(
    {FaultKind.ADD_MEMBER, FaultKind.REMOVE_MEMBER, FaultKind.REPLACE_MEMBER, FaultKind.OLD_COPY}
)
CLIENT_FAULTS = frozenset({FaultKind.LEAK, FaultKind.COSTLY})
GROUP_FAULTS = frozenset(
    {
        FaultKind.MOVE_SHARD,
        FaultKind.ADD_GROUP,
        FaultKind.REMOVE_GROUP,
        FaultKind.ISOLATE_GROUP,
        FaultKind.CUT_GROUPS,
    }
)
"""Only in rounds with several groups."""
SINGLE_GROUP_FAULTS = frozenset(FaultKind) - GROUP_FAULTS
# Number of copies of each kind in the deck. The default is 1.
DECK_COPIES = {
    FaultKind.KILL: 2,
    FaultKind.PAUSE: 2,
    FaultKind.ISOLATE: 2,
    FaultKind.MOVE_SHARD: 3,
    FaultKind.ISOLATE_GROUP: 2,
}
MIN_BRIDGE_NODES = 5  # with three nodes, it would be the same as CUT_PAIR
# With three nodes, a window has at most one such fault. After two, no majority would have disk space, and the
# cluster would discard its history of changes. The checks need that history.
DISK_SPACE_FAULTS = frozenset({FaultKind.FULL_DISK, FaultKind.REMOVE_MEMBER})

WINDOW_S = (10.0, 18.0)
GAP_S = (2.0, 5.0)
DURATION_S = (0.5, 4.0)
QUIET_PERIOD_S = (1.0, 2.5)


@dataclass(frozen=True, slots=True)
class Fault:
    kind: FaultKind
    start_s: float  # since the start of its window
    duration_s: float
    ranks: tuple[int, ...]  # distinct; for SPLIT and BRIDGE, one of the two groups
    severity: float  # 0 to 1; for delays
    resets: bool  # partitions: connections are reset, instead of dropping data silently

    def __str__(self) -> str:
        resets = " (resets)" if self.resets and self.kind in NETWORK_FAULTS else ""
        return f"{self.kind}{resets} {','.join(map(str, self.ranks))} for {self.duration_s:.1f} s"


@dataclass(frozen=True, slots=True)
class FaultWindow:
    faults: tuple[Fault, ...]
    duration_s: float
    quiet_period_s: float


class FaultPlanner:
    """Generates the fault schedule round by round. The same seed and calls give the same windows."""

    def __init__(self, seed: int, kinds: Collection[FaultKind] = SINGLE_GROUP_FAULTS) -> None:
        """Create a planner that draws only from ``kinds``."""
        self._rng = random.Random(seed)
        self._kinds = frozenset(kinds)
        self._deck: list[FaultKind] = []

    def plan_round(
        self, nodes: int, seconds: float, capabilities: Collection[Capability]
    ) -> list[FaultWindow]:
        """Plan windows that last ``seconds`` in total, for a cluster of size ``nodes``."""
        windows = []
        remaining_s = seconds
        while remaining_s > 0:
            duration_s = min(remaining_s, self._rng.uniform(*WINDOW_S))
            faults = tuple(self._draw_faults(nodes, duration_s, capabilities))
            windows.append(FaultWindow(faults, duration_s, self._rng.uniform(*QUIET_PERIOD_S)))
            remaining_s -= duration_s + windows[-1].quiet_period_s
        return windows

    def _draw_faults(
        self, nodes: int, window_s: float, capabilities: Collection[Capability]
    ) -> Iterator[Fault]:
        rng = self._rng
        start_s = rng.uniform(0.2, 1.0)
        excluded = {kind for kind, needed in REQUIRED_CAPABILITY.items() if needed not in capabilities}
        if nodes < MIN_BRIDGE_NODES:
            excluded.add(FaultKind.BRIDGE)
        while start_s < window_s:
            kind = self._draw_kind(self._kinds - excluded)
            if kind is None:
                return
            if nodes <= 3 and kind in DISK_SPACE_FAULTS:
                excluded |= DISK_SPACE_FAULTS
            yield Fault(
                kind,
                start_s,
                rng.uniform(*DURATION_S),
                self._draw_ranks(kind, nodes),
                rng.random(),
                rng.random() < 0.4,
            )
            start_s += rng.uniform(*GAP_S)

    def _draw_kind(self, possible: Set[FaultKind]) -> FaultKind | None:
        """Pop the deck's first possible kind, leaving the rest. Return None if no kind is possible."""
        if not possible:
            return None
        if possible.isdisjoint(self._deck):
            self._deck = [
                kind for kind in FaultKind if kind in self._kinds for _ in range(DECK_COPIES.get(kind, 1))
            ]
            self._rng.shuffle(self._deck)
        drawn = next(kind for kind in self._deck if kind in possible)
        self._deck.remove(drawn)
        return drawn

    def _draw_ranks(self, kind: FaultKind, nodes: int) -> tuple[int, ...]:
        rng = self._rng
        match kind:
            case FaultKind.KILL_ALL | FaultKind.ROLLING_RESTART:
                count = nodes
            case FaultKind.RESTART_STORM:
                count = rng.randint(2, nodes)
            case FaultKind.PAUSE_MAJORITY:
                count = nodes // 2 + 1
            case FaultKind.SPLIT | FaultKind.BRIDGE:
                count = nodes // 2
            case FaultKind.CUT_PAIR | FaultKind.ONE_WAY:
                count = 2
            case _:
                count = 1
        ranks = rng.sample(range(nodes), count)
        # Prefer the leader: its faults are more interesting.
        if 0 not in ranks and rng.random() < 0.3:
            ranks[0] = 0
        return tuple(ranks)
