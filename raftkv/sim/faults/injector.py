"""The building blocks of faults: choosing a server, cutting links, restarting processes.

The other modules of this folder have the kinds of faults, which share one ``Injector``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from raftkv.consensus.types import NodeId
from raftkv.sim.node.context import Context
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.files import Tear
from raftkv.sim.world.network import Link


class NoEffect(Exception):
    """The fault can't be injected now, for example because no process is running."""


def arrows(links: Iterable[Link]) -> str:
    return " ".join(f"{sender}→{receiver}" for sender, receiver in links)


class Injector:
    def __init__(self, context: Context, servers: Mapping[NodeId, SimServer]) -> None:
        self.world = context.world
        self.random = context.world.random  # while a fault is injected, its own generator
        self.plan = context.plan
        self.network = context.network
        self.by_name = servers
        self.servers = list(servers.values())
        self.names = list(servers)
        self.stopped = False

    def after(self, delay_ms: float, call: Callable[[], object]) -> None:
        """Schedule ``call``, unless the faults are stopped by then."""

        def act() -> None:
            if not self.stopped:
                call()

        self.world.after(delay_ms, act)

    def after_outage(self, call: Callable[[], object]) -> None:
        self.after(self.random.expovariate(1 / self.plan.outage_ms), call)

    def running(self) -> list[SimServer]:
        return [server for server in self.servers if server.is_up]

    def leaders(self) -> list[SimServer]:
        return [server for server in self.servers if server.leads]

    def others(self, server: SimServer) -> list[SimServer]:
        return [other for other in self.servers if other.name != server.name]

    def choose(self, servers: list[SimServer]) -> SimServer:
        if not servers:
            raise NoEffect
        return self.random.choice(servers)

    def pick(self) -> SimServer:
        """A running server. Leaders are picked as often as all others together."""
        running = self.running()
        if not running:
            raise NoEffect
        return self.random.choice(self.random.choice((self.leaders() or running, running)))

    def pick_name(self) -> NodeId:
        return self.pick().name if self.running() else self.names[0]

    def pick_leader(self) -> SimServer:
        """A leader that can be replaced by a majority."""
        return self.choose(self.leaders() if len(self.names) >= 3 else [])

    def restart(self, server: SimServer) -> None:
        if not server.is_up:
            self.world.probes["restart"] += 1
            if self.random.random() < 0.05:
                server.files.calls_until_power_cut = self.random.randrange(8)
            server.start()

    def slow_down(self, server: SimServer, sync_ms: float) -> None:
        server.slow_ms = sync_ms
        self.after_outage(partial(setattr, server, "slow_ms", 0.0))

    def request_transfer(self, asked: SimServer, target: NodeId | None) -> None:
        if asked.takes_requests and not self.stopped:
            self.world.note(f"{asked.name} is asked to let {target or 'another'} lead")
            asked.transfer(target, self.plan.timeout_ms)

    def fail_soon(self, server: SimServer, probe: str, fail: Callable[[SimServer], object]) -> None:
        """Call ``fail`` right after the current event, before anything else can happen."""
        process = server.process

        def act() -> None:
            if server.process == process and server.is_up:
                self.world.probes[probe] += 1
                fail(server)

        self.after(0.0, act)

    def cut_power(self, server: SimServer) -> None:
        """Most of what it wrote last survives."""
        server.power_cut(self.random.choice((Tear.KEPT, Tear.SECTORS)))

    def disconnect(self, server: SimServer) -> None:
        """Cut its outgoing links, the incoming ones, or both."""
        network = self.network
        self.cut(self.random.choice((network.outgoing, network.incoming, network.links_of))(server.name))

    def cut(self, links: Iterable[Link]) -> bool:
        """Cut ``links`` for an outage. Some peers notice it. Returns whether there were any."""
        cut = self.network.cut(links)
        self.world.tell("", f"cut {arrows(cut)}")
        notice = self.random.choice((0.0, 0.5, 1.0))
        for one, other in cut:
            if self.random.random() < notice:
                self.network.disconnect(one, other, [other])
        self.after_outage(partial(self.heal, cut))
        return bool(cut)

    def heal(self, cut: list[Link]) -> None:
        self.world.tell("", f"heal {arrows(cut)}")
        self.network.heal(cut)
