"""The building blocks of faults: choosing a server, cutting links, restarting processes.

A kind of fault is a method ``_kind`` of a subclass. It raises ``NoEffect`` if nothing can fail now.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING

from raftkv.consensus.types import NodeId
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.files import Tear
from raftkv.sim.world.network import Link

if TYPE_CHECKING:
    from raftkv.sim.run import Simulation


class NoEffect(Exception):
    """The fault can't be injected now, for example because no process is running."""


def arrows(links: Iterable[Link]) -> str:
    return " ".join(f"{sender}→{receiver}" for sender, receiver in links)


class Injector:
    def __init__(self, sim: Simulation) -> None:
        self._world = sim.world
        self._random = sim.world.random  # while a fault is injected, its own generator
        self._plan = sim.plan
        self._network = sim.network
        self._by_name = sim.servers
        self._servers = list(sim.servers.values())
        self._names = list(sim.servers)
        self._stopped = False

    def _after(self, delay_ms: float, call: Callable[[], object]) -> None:
        """Schedule ``call``, unless the faults are stopped by then."""

        def act() -> None:
            if not self._stopped:
                call()

        self._world.after(delay_ms, act)

    def _after_outage(self, call: Callable[[], object]) -> None:
        self._after(self._random.expovariate(1 / self._plan.outage_ms), call)

    def _lost_disks(self) -> int:
        """How many members have lost their data. A majority must keep its disks."""
        return sum(each.is_damaged for each in self._servers)

    def _running(self) -> list[SimServer]:
        return [server for server in self._servers if server.is_up]

    def _leaders(self) -> list[SimServer]:
        return [server for server in self._servers if server.leads]

    def _others(self, server: SimServer) -> list[SimServer]:
        return [other for other in self._servers if other.name != server.name]

    def _choose(self, servers: list[SimServer]) -> SimServer:
        if not servers:
            raise NoEffect
        return self._random.choice(servers)

    def _pick(self) -> SimServer:
        """A running server. Leaders are picked as often as all others together."""
        running = self._running()
        if not running:
            raise NoEffect
        return self._random.choice(self._random.choice((self._leaders() or running, running)))

    def _pick_name(self) -> NodeId:
        return self._pick().name if self._running() else self._names[0]

    def _pick_leader(self) -> SimServer:
        """A leader that can be replaced by a majority."""
        return self._choose(self._leaders() if len(self._names) >= 3 else [])

    def _restart(self, server: SimServer) -> None:
        if not server.is_up:
            self._world.probes["restart"] += 1
            if self._random.random() < 0.05:
                server.files.calls_until_power_cut = self._random.randrange(8)
            server.start()

    def _slow_down(self, server: SimServer, sync_ms: float) -> None:
        server.slow_ms = sync_ms
        self._after_outage(partial(setattr, server, "slow_ms", 0.0))

    def _request_transfer(self, asked: SimServer, target: NodeId | None) -> None:
        if asked.takes_requests and not self._stopped:
            self._world.note(f"{asked.name} is asked to let {target or 'another'} lead")
            asked.transfer(target, self._plan.timeout_ms)

    def _fail_soon(self, server: SimServer, probe: str, fail: Callable[[SimServer], object]) -> None:
        """Call ``fail`` right after the current event, before anything else can happen."""
        process = server.process

        def act() -> None:
            if server.process == process and server.is_up:
                self._world.probes[probe] += 1
                fail(server)

        self._after(0.0, act)

    def _cut_power(self, server: SimServer) -> None:
        """Most of what it wrote last survives."""
        server.power_cut(self._random.choice((Tear.KEPT, Tear.SECTORS)))

    def _disconnect(self, server: SimServer) -> None:
        """Cut its outgoing links, the incoming ones, or both."""
        network = self._network
        self._cut(self._random.choice((network.outgoing, network.incoming, network.links_of))(server.name))

    def _cut(self, links: Iterable[Link]) -> bool:
        """Cut ``links`` for an outage. Some peers notice it. Returns whether there were any."""
        cut = self._network.cut(links)
        self._world.tell("", f"cut {arrows(cut)}")
        notice = self._random.choice((0.0, 0.5, 1.0))
        for one, other in cut:
            if self._random.random() < notice:
                self._network.disconnect(one, other, [other])
        self._after_outage(partial(self._heal, cut))
        return bool(cut)

    def _heal(self, cut: list[Link]) -> None:
        self._world.tell("", f"heal {arrows(cut)}")
        self._network.heal(cut)
