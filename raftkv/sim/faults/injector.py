"""Primitives for fault injection: picking a server, cutting links and restarting processes.

The fault classes in the other modules of this package share one ``FaultInjector``. A *link* is one direction
between two nodes. An *outage* lasts for a random time with the mean ``plan.outage_ms``.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from raftkv.consensus.types import NodeId
from raftkv.sim.node.context import SimClusterContext
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.files import TornWriteMode
from raftkv.sim.world.network import Link
from raftkv.sim.world.world import NO_PARTICULAR_NODE

# How often a restart is hit by a power cut, and within how many file system calls.
_STARTUP_POWER_CUT_PROBABILITY = 0.05
_STARTUP_POWER_CUT_CALLS = 8


class FaultNotApplicable(Exception):
    """The fault can't be injected now, for example because no process is running."""


def format_links(links: Iterable[Link]) -> str:
    return " ".join(f"{sender}→{receiver}" for sender, receiver in links)


class FaultInjector:
    """Access to a simulated cluster, with the operations from which faults are composed."""

    def __init__(self, context: SimClusterContext, servers_by_name: Mapping[NodeId, SimServer]) -> None:
        self.world = context.world

        # The scheduler swaps in a fault's own random generator while it injects that fault.
        self.random = context.world.random
        self.plan = context.plan
        self.network = context.network
        self.servers_by_name = servers_by_name
        self.servers = list(servers_by_name.values())
        self.server_names = list(servers_by_name)
        self.is_stopped = False

    def call_later(self, delay_ms: float, callback: Callable[[], object]) -> None:
        """Schedule ``callback``, but skip it if fault injection has stopped by then."""

        def call_unless_stopped() -> None:
            if not self.is_stopped:
                callback()

        self.world.call_later(delay_ms, call_unless_stopped)

    def call_after_outage(self, callback: Callable[[], object]) -> None:
        self.call_later(self.random.expovariate(1 / self.plan.outage_ms), callback)

    def running_servers(self) -> list[SimServer]:
        return [server for server in self.servers if server.is_up]

    def current_leaders(self) -> list[SimServer]:
        return [server for server in self.servers if server.is_leader]

    def other_servers(self, server: SimServer) -> list[SimServer]:
        return [other for other in self.servers if other.name != server.name]

    def pick_server_from(self, servers: list[SimServer]) -> SimServer:
        """Pick one of ``servers`` at random. Raises ``FaultNotApplicable`` if there are none."""
        if not servers:
            raise FaultNotApplicable
        return self.random.choice(servers)

    def pick_running_server(self) -> SimServer:
        """Pick a running server. Half of the time, pick only among the leaders, if there are any."""
        running = self.running_servers()
        if not running:
            raise FaultNotApplicable
        candidates = self.random.choice((self.current_leaders() or running, running))
        return self.random.choice(candidates)

    def pick_server_name(self) -> NodeId:
        """Pick the name of a running server, or return the first name if all servers are down."""
        return self.pick_running_server().name if self.running_servers() else self.server_names[0]

    def pick_leader_for_failover(self) -> SimServer:
        """Pick a leader. Requires at least three nodes, so that the others can elect a successor."""
        return self.pick_server_from(self.current_leaders() if len(self.server_names) >= 3 else [])

    def restart_if_down(self, server: SimServer) -> None:
        """Start ``server`` if it is down, occasionally with a power cut during startup."""
        if not server.is_up:
            self.world.probes["restart"] += 1
            if self.random.random() < _STARTUP_POWER_CUT_PROBABILITY:
                server.files.calls_until_power_cut = self.random.randrange(_STARTUP_POWER_CUT_CALLS)
            server.start()

    def slow_down_disk(self, server: SimServer, fsync_delay_ms: float) -> None:
        """Delay each of the server's fsync calls, for the duration of an outage."""
        server.extra_fsync_delay_ms = fsync_delay_ms
        self.call_after_outage(partial(setattr, server, "extra_fsync_delay_ms", 0.0))

    def request_leadership_transfer(self, server: SimServer, target: NodeId | None) -> None:
        """Request a leadership transfer through ``server``. If ``target`` is None, the leader chooses."""
        if server.accepts_requests and not self.is_stopped:
            self.world.trace(f"{server.name} is asked to let {target or 'another'} lead")
            server.transfer_leadership(target, self.plan.request_timeout_ms)

    def disrupt_after_current_event(
        self, server: SimServer, counter_name: str, disrupt: Callable[[SimServer], object]
    ) -> None:
        """Disrupt ``server`` right after the current event, without any simulated time passing.

        The coverage counter ``counter_name`` counts the disruptions. Nothing happens if the server's current
        process has exited by then, or fault injection has stopped.
        """
        process_number = server.process_number

        def disrupt_if_running() -> None:
            if server.process_number == process_number and server.is_up:
                self.world.probes[counter_name] += 1
                disrupt(server)

        self.call_later(0.0, disrupt_if_running)

    def cut_power(self, server: SimServer) -> None:
        """Cut the server's power. Its unsynced writes survive, either completely or in some sectors."""
        server.cut_power(self.random.choice((TornWriteMode.KEPT, TornWriteMode.RANDOM_SECTORS)))

    def partition_temporarily(self, server: SimServer) -> None:
        """Cut the server's outgoing links, its incoming links, or both."""
        network = self.network
        get_links = self.random.choice((network.outgoing_links, network.incoming_links, network.node_links))
        self.cut_links_temporarily(get_links(server.name))

    def cut_links_temporarily(self, links: Iterable[Link]) -> bool:
        """Cut ``links`` for the duration of an outage, and return whether there were any.

        A random subset of the receivers is notified of the broken connection.
        """
        cut_links = self.network.cut_links(links)
        self.world.record_timeline_event(NO_PARTICULAR_NODE, f"cut {format_links(cut_links)}")
        notify_probability = self.random.choice((0.0, 0.5, 1.0))
        for sender, receiver in cut_links:
            if self.random.random() < notify_probability:
                self.network.disconnect(sender, receiver, notified=[receiver])
        self.call_after_outage(partial(self.heal_links, cut_links))
        return bool(cut_links)

    def heal_links(self, links: list[Link]) -> None:
        self.world.record_timeline_event(NO_PARTICULAR_NODE, f"heal {format_links(links)}")
        self.network.heal_links(links)
