"""What the servers, the clients and the faults of one simulated cluster share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from raftkv.consensus.types import NodeId
from raftkv.sim.checks.checks import Checks
from raftkv.sim.checks.reference import Reference
from raftkv.sim.checks.time_checks import TimeChecks
from raftkv.sim.world.network import Network
from raftkv.sim.world.plan import Plan
from raftkv.sim.world.world import World


@dataclass(slots=True)
class Context:
    """Servers report to the callbacks, so that faults can strike at the worst moment."""

    world: World
    plan: Plan
    network: Network
    checks: Checks
    time_checks: TimeChecks
    reference: Reference
    client_host: Callable[[NodeId], str]  # where the next process of a node listens for clients
    on_ended: Callable[[NodeId], None]  # a process has ended
    on_log_created: Callable[[], None]  # an initial member has begun its log
    on_snapshot_step: Callable[[NodeId, bool], None]  # with True if it is sent or received, not taken
    on_slice: Callable[[NodeId], None]  # it has applied a part of an entry
    may_be_rejected: Callable[[NodeId], bool]  # whether a fault explains that a node can't join
