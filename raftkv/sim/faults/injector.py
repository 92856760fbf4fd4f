"""The building blocks of faults: choosing a server, cutting links, restarting processes.

The other modules of this folder have the kinds of faults, which share one ``FaultInjector``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from raftkv.consensus.types import NodeId
from raftkv.sim.node.context import ClusterContext
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.files import TornWriteMode
from raftkv.sim.world.network import Link


class FaultNotApplicable(Exception):
    """The fault can't be injected now, for example because no process is running."""


def format_links(links: Iterable[Link]) -> str:
    return " ".join(f"{sender}→{receiver}" for sender, receiver in links)


class FaultInjector:
    def __init__(self, context: ClusterContext, servers: Mapping[NodeId, SimServer]) -> None:
        self.world = context.world

        # While a fault is injected, this is replaced by the fault's own generator.
        self.random = context.world.random
        self.plan = context.plan
        self.network = context.network
        self.servers_by_name = servers
        self.servers = list(servers.values())
        self.names = list(servers)
        self.stopped = False

    def call_later(self, delay_ms: float, call: Callable[[], object]) -> None:
        """Schedules ``call``, which is skipped if the faults are stopped by then."""

        def act() -> None:
            if not self.stopped:
                call()

        self.world.call_later(delay_ms, act)

    def call_after_outage(self, call: Callable[[], object]) -> None:
        self.call_later(self.random.expovariate(1 / self.plan.outage_ms), call)

    def running_servers(self) -> list[SimServer]:
        return [server for server in self.servers if server.is_up]

    def current_leaders(self) -> list[SimServer]:
        return [server for server in self.servers if server.is_leader]

    def other_servers(self, server: SimServer) -> list[SimServer]:
        return [other for other in self.servers if other.name != server.name]

    def pick_from(self, servers: list[SimServer]) -> SimServer:
        if not servers:
            raise FaultNotApplicable
        return self.random.choice(servers)

    def pick_running_server(self) -> SimServer:
        """Returns a running server. Half of the time, the choice is only among the leaders."""
        running = self.running_servers()
        if not running:
            raise FaultNotApplicable
        return self.random.choice(self.random.choice((self.current_leaders() or running, running)))

    def pick_server_name(self) -> NodeId:
        return self.pick_running_server().name if self.running_servers() else self.names[0]

    def pick_leader(self) -> SimServer:
        """Returns a leader that a majority of the other nodes can replace."""
        return self.pick_from(self.current_leaders() if len(self.names) >= 3 else [])

    def restart(self, server: SimServer) -> None:
        if not server.is_up:
            self.world.probes["restart"] += 1
            if self.random.random() < 0.05:
                server.files.calls_until_power_cut = self.random.randrange(8)
            server.start()

    def slow_down_disk(self, server: SimServer, sync_ms: float) -> None:
        server.fsync_delay_ms = sync_ms
        self.call_after_outage(partial(setattr, server, "fsync_delay_ms", 0.0))

    def request_transfer(self, asked: SimServer, target: NodeId | None) -> None:
        if asked.accepts_requests and not self.stopped:
            self.world.trace(f"{asked.name} is asked to let {target or 'another'} lead")
            asked.transfer_leadership(target, self.plan.timeout_ms)

    def fail_soon(self, server: SimServer, probe: str, fail: Callable[[SimServer], object]) -> None:
        """Calls ``fail`` right after the current event, before anything else can happen."""
        process = server.process_number

        def act() -> None:
            if server.process_number == process and server.is_up:
                self.world.probes[probe] += 1
                fail(server)

        self.call_later(0.0, act)

    def cut_power(self, server: SimServer) -> None:
        """Cuts the server's power in such a way that most of its last writes survive."""
        server.cut_power(self.random.choice((TornWriteMode.KEPT, TornWriteMode.SECTORS)))

    def disconnect(self, server: SimServer) -> None:
        """Cuts the server's outgoing links, its incoming links, or both."""
        network = self.network
        self.cut_links(
            self.random.choice((network.outgoing_links, network.incoming_links, network.node_links))(
                server.name
            )
        )

    def cut_links(self, links: Iterable[Link]) -> bool:
        """Cuts ``links`` for an outage, and returns whether there were any. Some peers notice the cut."""
        cut = self.network.cut_links(links)
        self.world.record_step("", f"cut {format_links(cut)}")
        notice = self.random.choice((0.0, 0.5, 1.0))
        for one, other in cut:
            if self.random.random() < notice:
                self.network.disconnect(one, other, [other])
        self.call_after_outage(partial(self.heal_links, cut))
        return bool(cut)

    def heal_links(self, cut: list[Link]) -> None:
        self.world.record_step("", f"heal {format_links(cut)}")
        self.network.heal_links(cut)
