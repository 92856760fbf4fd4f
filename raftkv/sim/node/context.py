"""The state shared by the servers, clients and faults of one simulated cluster."""

from collections.abc import Callable
from dataclasses import dataclass

from raftkv.consensus.types import NodeId
from raftkv.sim.checks.reference import ReferenceModelChecker
from raftkv.sim.checks.resignation_checks import ResignationChecker
from raftkv.sim.checks.safety_checks import SafetyChecker
from raftkv.sim.checks.time_checks import ClusterTimeChecker
from raftkv.sim.world.network import SimNetwork
from raftkv.sim.world.plan import SimulationPlan
from raftkv.sim.world.world import SimWorld


@dataclass(slots=True)
class SimClusterContext:
    """A cluster's shared objects, and hooks that servers call so that faults can hit at the worst time."""

    world: SimWorld
    plan: SimulationPlan
    network: SimNetwork
    safety_checker: SafetyChecker
    time_checker: ClusterTimeChecker
    resignation_checker: ResignationChecker
    # Compares each node's state machine with a reference that applies the same log.
    reference_checker: ReferenceModelChecker

    # Returns the host at which a node's next process listens for clients.
    client_host: Callable[[NodeId], str]

    # Called when a process has exited.
    on_server_exit: Callable[[NodeId], None]

    # Called when an initial member has created its log.
    on_log_created: Callable[[], None]

    # Called for snapshot messages, and after the calls of most I/O threads. The second argument is True for a
    # step of a snapshot transfer, and False for local work, such as writing a snapshot.
    on_snapshot_step: Callable[[NodeId, bool], None]

    on_entry_partly_applied: Callable[[NodeId], None]

    # Returns whether an injected fault explains why a node can't join. If so, it also handles the rejection.
    is_join_rejection_expected: Callable[[NodeId], bool]
