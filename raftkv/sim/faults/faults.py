"""Injects the faults of a plan at their times.

To add a kind of fault, add a method ``_kind`` to one of the base classes, and the name to ``plan.FAULTS``.
Durable data is lost on less than half of the nodes, so a cluster can always recover. All other faults may
affect all nodes at once.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from random import Random

from raftkv.sim.faults.disk_faults import DiskFaults
from raftkv.sim.faults.disk_replacements import DiskReplacements
from raftkv.sim.faults.injector import NoEffect
from raftkv.sim.faults.leader_faults import LeaderFaults
from raftkv.sim.faults.network_faults import NetworkFaults
from raftkv.sim.faults.process_faults import ProcessFaults
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.plan import ScheduledFault


class Faults(ProcessFaults, NetworkFaults, DiskFaults, LeaderFaults, DiskReplacements):
    injected: tuple[ScheduledFault, ...] = ()

    def start(self, schedule: Sequence[ScheduledFault]) -> None:
        for fault in schedule:
            self._world.at(fault.at_ms, partial(self._inject, fault))

    def stop(self) -> None:
        """Inject no more faults, and restart no more processes. Existing damage stays."""
        self._stopped = True

    def _inject(self, fault: ScheduledFault) -> None:
        if self._stopped:
            return
        self.injected += (fault,)
        self._world.tell("", f"fault {fault.number} {fault.kind}")
        self._random = Random(fault.seed)
        try:
            getattr(self, f"_{fault.kind}")()
            self._world.probes[f"fault {fault.kind}"] += 1
        except NoEffect:
            pass
        self._random = self._world.random

    def server_ended(self, server: SimServer) -> None:
        """Called when a process ends for any reason. Some peers notice it, and it is restarted later."""
        for other in self._others(server):
            notified = [other.name] if self._random.random() < 0.7 else []
            self._network.disconnect(server.name, other.name, notified)
        self._after_outage(partial(self._restart, server))
