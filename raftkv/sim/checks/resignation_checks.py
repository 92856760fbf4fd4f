"""Checks that no leader resigns while no other node would do better.

That is so if all links are equally fast, and no slower than ``RaftLimits.slowest_link_bytes_per_ms``, no
entry has waited for a minute, and nothing else is wrong. Unlike a node, the checker sees all of that.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import permutations
from math import inf

from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import InvariantViolation, NodeId
from raftkv.sim.world.network import SimNetwork
from raftkv.sim.world.plan import SimulationPlan
from raftkv.sim.world.world import SimWorld

_MAX_COMMIT_WAIT_MS = 60_000
_WARNING_DURATION_MS = 300_000
# How often to look for faults while an entry waits. Shorter faults can't make a commit seconds late.
_SAMPLE_INTERVAL_MS = 200.0


@dataclass(slots=True)
class _Leadership:
    """What the checker has seen of one node since it became the leader."""

    term: int
    # Whether the node had resigned shortly before, and so can't resign again.
    had_resigned: bool = False
    # The log's last index and the time, whenever that index grew. Committed ones are removed.
    appends: deque[tuple[int, float]] = field(default_factory=deque)
    sampled_at_ms: float = -inf
    # When something was last wrong, and the sum of the links' connection numbers at the last sample.
    fault_seen_at_ms: float = -inf
    connection_count: int = 0


class ResignationChecker:
    """``is_impaired`` returns whether a server is down or paused, or has a problem with its disk or log."""

    def __init__(
        self,
        world: SimWorld,
        plan: SimulationPlan,
        network: SimNetwork,
        is_impaired: Callable[[NodeId], bool],
    ) -> None:
        self._world = world
        self._plan = plan
        self._network = network
        self._is_impaired = is_impaired
        self._leaderships: dict[NodeId, _Leadership] = {}
        # When each node last resigned with a reason.
        self._resigned_at_ms: dict[NodeId, float] = {}

    def may_warn_of_resignation(self, node: NodeId) -> bool:
        """Return whether ``node`` has had a reason to resign within the last five minutes, on its clock."""
        elapsed_ms = self._world.now_ms - self._resigned_at_ms.get(node, -inf)
        return elapsed_ms * (1 - self._plan.clock_drift) <= _WARNING_DURATION_MS

    def check_turn(self, node: ConsensusNode) -> None:
        """Follow a leader's commits. Raise ``InvariantViolation`` if it has just resigned needlessly."""
        leadership = self._leaderships.get(node.node_id)
        if isinstance(node.role, Leader):
            if leadership is None or leadership.term != node.current_term:
                leadership = self._leaderships[node.node_id] = _Leadership(node.current_term)
            self._observe_leader(node, leadership)
        elif leadership is not None:
            del self._leaderships[node.node_id]
            if node.condition.has_resigned and not leadership.had_resigned:
                self._check_resignation(node, leadership)

    def _observe_leader(self, node: ConsensusNode, leadership: _Leadership) -> None:
        now_ms = self._world.now_ms
        leadership.had_resigned = node.condition.has_resigned
        appends = leadership.appends
        if not appends or appends[-1][0] < node.log.last_index:
            appends.append((node.log.last_index, now_ms))
        while appends and appends[0][0] <= node.commit_index:
            appends.popleft()
        if appends and now_ms >= leadership.sampled_at_ms + _SAMPLE_INTERVAL_MS:
            self._look_for_faults(node, leadership)

    def _look_for_faults(self, node: ConsensusNode, leadership: _Leadership) -> None:
        members = node.membership.members
        links = list(permutations(members, 2))
        states = [self._network.links[link] for link in links]
        bandwidths = {state.bytes_per_ms or inf for state in states}
        connection_count = sum(state.connection_number for state in states)
        if (
            len(bandwidths) > 1
            or min(bandwidths, default=inf) < self._plan.limits.slowest_link_bytes_per_ms
            or any(map(self._network.is_disturbed, links))
            or (leadership.sampled_at_ms > -inf and connection_count != leadership.connection_count)
            or any(map(self._is_impaired, members))
        ):
            leadership.fault_seen_at_ms = self._world.now_ms
        leadership.sampled_at_ms = self._world.now_ms
        leadership.connection_count = connection_count

    def _check_resignation(self, node: ConsensusNode, leadership: _Leadership) -> None:
        now_ms = self._world.now_ms
        self._look_for_faults(node, leadership)
        waiting_since_ms = leadership.appends[0][1] if leadership.appends else now_ms
        waited_ms = now_ms - waiting_since_ms
        # The leader's clock may be fast.
        has_waited_too_long = waited_ms * (1 + self._plan.clock_drift) >= _MAX_COMMIT_WAIT_MS
        if not has_waited_too_long and leadership.fault_seen_at_ms < waiting_since_ms:
            raise InvariantViolation(
                f"needless election: {node.node_id} resigns after {waited_ms:.0f} ms, but nothing is wrong"
            )
        self._resigned_at_ms[node.node_id] = now_ms
