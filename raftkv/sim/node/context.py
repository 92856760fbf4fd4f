"""What the servers, the clients and the faults of one simulated cluster share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from raftkv.consensus.types import NodeId
from raftkv.sim.checks.reference import ReferenceChecker
from raftkv.sim.checks.safety_checks import SafetyChecker
from raftkv.sim.checks.time_checks import ClusterTimeChecker
from raftkv.sim.world.network import SimNetwork
from raftkv.sim.world.plan import SimulationPlan
from raftkv.sim.world.world import SimWorld


@dataclass(slots=True)
class ClusterContext:
    """The shared parts of a cluster. Servers call the callbacks, so faults can strike at the worst moment."""

    world: SimWorld
    plan: SimulationPlan
    network: SimNetwork
    checks: SafetyChecker
    time_checks: ClusterTimeChecker
    reference: ReferenceChecker

    # This returns the host at which the next process of a node listens for clients.
    client_host: Callable[[NodeId], str]

    # This is called when a process has ended.
    on_server_exit: Callable[[NodeId], None]

    # This is called when an initial member has begun its log.
    on_log_created: Callable[[], None]

    # The second argument is True if the snapshot is sent or received, and False if it is taken.
    on_snapshot_step: Callable[[NodeId, bool], None]

    # This is called when a node has applied a part of an entry.
    on_slice: Callable[[NodeId], None]

    # This returns whether a fault explains that a node can't join.
    may_be_rejected: Callable[[NodeId], bool]
