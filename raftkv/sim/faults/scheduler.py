"""The scheduler that injects each fault of a simulation plan at its scheduled time.

To add a kind of fault, add its name to ``plan.FAULTS``, and a method ``inject_<name>`` to exactly one of the
fault classes, such as ``NetworkFaults``. The method raises ``FaultNotApplicable`` if the fault can't be
injected in the current state.

Durable data is lost on fewer than half of the nodes, so the cluster can always recover. All other faults may
affect all nodes simultaneously.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from random import Random

from raftkv.consensus.types import NodeId
from raftkv.sim.faults.disk_faults import DiskFaults
from raftkv.sim.faults.disk_replacements import DiskReplacementFaults
from raftkv.sim.faults.election_faults import ElectionFaults
from raftkv.sim.faults.history_faults import HistoryFaults
from raftkv.sim.faults.injector import FaultInjector, FaultNotApplicable
from raftkv.sim.faults.leader_faults import LeaderFaults
from raftkv.sim.faults.minority_reads import MinorityReadFaults
from raftkv.sim.faults.network_faults import NetworkFaults
from raftkv.sim.faults.operators import MemberReplacer
from raftkv.sim.faults.process_faults import ProcessFaults
from raftkv.sim.node.context import SimClusterContext
from raftkv.sim.node.server import SimServer
from raftkv.sim.workloads.clients import KeyValueWorkload
from raftkv.sim.world.plan import ScheduledFault
from raftkv.sim.world.world import NO_PARTICULAR_NODE


class FaultScheduler:
    """The owner of a cluster's fault classes. Dispatches faults by name, and restarts exited processes."""

    def __init__(
        self, context: SimClusterContext, servers: Mapping[NodeId, SimServer], clients: KeyValueWorkload
    ) -> None:
        self._world = context.world
        injector = self._injector = FaultInjector(context, servers)
        # Includes the faults that weren't applicable.
        self.attempted_faults: tuple[ScheduledFault, ...] = ()
        self.member_replacer = MemberReplacer(context, servers)
        self.disk_replacements = DiskReplacementFaults(injector, self.member_replacer)
        self.disks = DiskFaults(injector, self.disk_replacements.count_disks_with_data_loss)
        self.leaders = LeaderFaults(injector)
        self.elections = ElectionFaults(injector)
        self.processes = ProcessFaults(injector)
        self.history = HistoryFaults(injector)
        self._fault_families = (
            self.history,
            self.processes,
            NetworkFaults(injector),
            self.disks,
            self.leaders,
            self.elections,
            MinorityReadFaults(injector, clients),
            self.disk_replacements,
        )

    def start(self, schedule: Sequence[ScheduledFault]) -> None:
        for fault in schedule:
            self._world.call_at(fault.at_ms, partial(self._inject_scheduled_fault, fault))

    def stop(self) -> None:
        """Stop injecting faults and restarting processes. Faults that are in effect aren't healed."""
        self._injector.is_stopped = True

    def _inject_scheduled_fault(self, fault: ScheduledFault) -> None:
        if self._injector.is_stopped:
            return
        self.attempted_faults += (fault,)
        self._world.record_timeline_event(NO_PARTICULAR_NODE, f"fault {fault.number} {fault.kind}")
        # Each fault has its own seed, so that omitting one doesn't change the random numbers with which the
        # others start.
        self._injector.random = Random(fault.seed)
        method_name = f"inject_{fault.kind}"
        [fault_family] = (candidate for candidate in self._fault_families if hasattr(candidate, method_name))
        try:
            getattr(fault_family, method_name)()
            self._world.probes[f"fault {fault.kind}"] += 1
        except FaultNotApplicable:
            pass
        self._injector.random = self._world.random

    def on_server_exit(self, server: SimServer) -> None:
        """Break the connections of a process that has exited for any reason, and schedule its restart.

        Only a random subset of the peers is notified of the broken connections.
        """
        injector = self._injector
        self.disks.on_server_exit(server)
        for other in injector.other_servers(server):
            notified = [other.name] if injector.random.random() < 0.7 else []
            injector.network.disconnect(server.name, other.name, notified)
        injector.call_after_outage(partial(injector.restart_if_down, server))
