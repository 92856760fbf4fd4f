"""The faults of a seed, and when they strike.

A program may take milliseconds or minutes, and is vulnerable only for moments. So most faults aren't drawn
for a time, but for an occasion, such as "the third step of a process that holds a lock". Early occasions are
more likely, so that short programs get faults, too. Outages are measured in the TTLs that the program uses.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import Protocol

from raftkv.base.durations import to_seconds
from raftkv.consensus.types import NodeId
from raftkv.errors import PermissionDenied, Unauthenticated
from raftkv.sim.node.server import SimServer
from raftkv.sim.programs.cluster import SimCluster
from raftkv.sim.programs.history import ClientCall
from raftkv.sim.programs.host import ProgramLoop
from raftkv.sim.programs.processes import Process
from raftkv.sim.world.plan import ScheduledFault
from raftkv.sim.world.sockets import Manner, Proxy, Sockets
from raftkv.sim.world.world import Callback, World

_PROCESS_FAULTS = ("pause", "pause", "kill", "isolate")
_NODE_FAULTS = ("kill_node", "pause_node", "isolate_node", "split_nodes", "slow_node", "outage")

# These kinds of faults may strike on each kind of occasion.
_KINDS = {
    "time": (*_PROCESS_FAULTS, *_NODE_FAULTS, "slow", "restart_all"),
    # A process takes a step when it makes a call or sleeps.
    "step": (*_PROCESS_FAULTS, *_PROCESS_FAULTS, *_NODE_FAULTS, "slow", "restart_all"),
    # "holding" is a step of a process that holds a lock or is a leader.
    "holding": _PROCESS_FAULTS,
    # The cluster commits an entry while a process waits for a write.
    "commit": ("kill_leader", "pause_leader", "outage", "isolate", "kill"),
    # A process sends a request to a service.
    "request": ("lose_request", "lose_response", "delay_request"),
}

# The number of faults for each kind of occasion is drawn from these counts.
_COUNTS = (0, 0, 1, 1, 2, 3)

# Deployments happen on these occasions, and are drawn in addition to the other faults.
_DEPLOYED_AT = ("time", "step")
_WITH_PROXY = 1 / 3  # share of the seeds
_WITH_BALANCER = _WITH_FOREIGN_SERVER = 1 / 5

# Another server takes a node's address on one of these occasions, and answers with one of these statuses.
_FOREIGN_AT = ("time", "step", "commit")
_FOREIGN_STATUSES = ("200 OK", "302 Found", "403 Forbidden", "404 Not Found", "500 Internal Server Error")
_WITH_REFUSAL = 1 / 4
_REFUSED_AT = ("time", "step", "holding")
_LAST_OCCASIONS = (10, 100, 1000)
_MAX_RENEWED_TTL_MS = 3_600_000.0

# This is the clients' timeout.
_TIMEOUT_MS = 10_000.0

# A proxy ends a connection after it was idle for one of these times.
_IDLE_S = (2, 4, 15, 30, 60)
_PROXIES: dict[Manner, str] = {"closes": "closes", "drops": "silently drops", "answers": "answers 504 on"}


class Target(Protocol):
    """What faults need of the run that they strike."""

    seed: int
    duration_ms: float
    world: World
    sockets: Sockets
    cluster: SimCluster
    processes: dict[str, Process]
    writes: dict[ClientCall, tuple[ProgramLoop, str]]


class ProgramFaults:
    """Draws and injects the faults of one run. Only ``injected`` faults have a time: when they struck."""

    def __init__(self, run: Target, only: frozenset[int] | None) -> None:
        self.injected: list[ScheduledFault] = []
        self.have_ended = False
        self._run = run
        self._world = run.world
        self._servers = list(run.cluster.servers.values())
        self._ttls_ms: list[float] = []
        self._occasions: Counter[str] = Counter()

        # Each fault is due at an occasion of some kind with some count.
        self._due: dict[tuple[str, int], ScheduledFault] = {}

        # These repairs are pending, with the times at which they are due.
        self._repairs: dict[Callback, float] = {}

        # Once a fault strikes, ``_random`` is replaced by that fault's generator.
        self._random = random = Random(f"faults of {run.seed}")
        drawn = {}
        for occasion, kinds in _KINDS.items():
            for _ in range(random.choice(_COUNTS)):
                count = int(random.choice(_LAST_OCCASIONS) ** random.random())
                drawn[occasion, count] = random.choice(kinds), random.getrandbits(32)
        if random.random() < _WITH_PROXY:
            drawn["start", 1] = "proxy", random.getrandbits(32)
        for occasion in _DEPLOYED_AT:
            for _ in range(random.choice(_COUNTS)):
                count = int(random.choice(_LAST_OCCASIONS) ** random.random())
                drawn.setdefault((occasion, count), ("deploy", random.getrandbits(32)))
        if random.random() < _WITH_BALANCER:
            drawn["start", 2] = "balancer", random.getrandbits(32)
        if random.random() < _WITH_FOREIGN_SERVER:
            count = int(random.choice(_LAST_OCCASIONS) ** random.random())
            drawn.setdefault((random.choice(_FOREIGN_AT), count), ("foreign_server", random.getrandbits(32)))
        if (own := Random(f"refusal of {run.seed}")).random() < _WITH_REFUSAL:
            count = int(own.choice(_LAST_OCCASIONS) ** own.random())
            drawn.setdefault((own.choice(_REFUSED_AT), count), ("refusal", own.getrandbits(32)))
        for number, (when, fault) in enumerate(drawn.items(), 1):
            if only is None or number in only:
                self._due[when] = ScheduledFault(number, 0.0, *fault)

    def begin(self, duration_ms: float) -> None:
        for (occasion, _), fault in self._due.items():
            if occasion == "time":
                self._world.after(_share(fault) * duration_ms, partial(self._strike, fault, None))
            elif occasion == "start":
                self._world.after(0.0, partial(self._strike, fault, None))

    @property
    def are_repaired(self) -> bool:
        return not self._repairs

    def repair_now(self) -> None:
        for repair in list(self._repairs):
            self._repair(repair)

    def note_ttl(self, ttl: object, *, is_renewed: bool = False) -> None:
        """Records a TTL that the program uses, as a unit for outages.

        Long TTLs are ignored, because an outage of a day, for example, would take too long.
        """
        max_ms = max(self._run.duration_ms, _MAX_RENEWED_TTL_MS if is_renewed else 0)

        # The call may have no TTL, or one that the client will reject.
        with suppress(TypeError, ValueError):
            if (ttl_ms := to_seconds(ttl) * 1000) not in self._ttls_ms and ttl_ms <= max_ms:
                self._ttls_ms.append(ttl_ms)

    # -- occasions -----------------------------------------------------------------------------------------

    async def step(self, loop: ProgramLoop) -> None:
        """Lets a fault strike before a process sends a request or uses a response."""
        if self.trigger_step(loop):
            await asyncio.sleep(0)

    def trigger_step(self, loop: ProgramLoop, within_ms: float = 0.0) -> bool:
        return self.trigger("step", loop, within_ms) | (
            loop.held > 0 and self.trigger("holding", loop, within_ms)
        )

    def trigger(self, occasion: str, loop: ProgramLoop, within_ms: float = 0.0) -> bool:
        """Counts an occasion, and returns whether a fault will strike within ``within_ms`` from now."""
        fault = self._take(occasion, loop)
        if fault is not None:
            strike = partial(self._strike, fault, self._run.processes[loop.name])
            self._world.after(_share(fault) * within_ms, strike)
        return fault is not None

    def committed(self) -> None:
        if writers := [loop for loop, _ in self._run.writes.values() if not loop.is_closed()]:
            self.trigger("commit", writers[0])

    def of_request(self, loop: ProgramLoop) -> tuple[str, float]:
        """Returns the kind of fault for a request to a service, or "", and its delay in milliseconds."""
        fault = self._take("request", loop)
        kind = "" if fault is None else self._inject(fault)
        return kind, self._outage_ms() if kind == "delay_request" else 0.0

    def _take(self, occasion: str, loop: ProgramLoop) -> ScheduledFault | None:
        if self.have_ended or loop.name not in self._run.processes:
            return None
        self._occasions[occasion] += 1
        return self._due.get((occasion, self._occasions[occasion]))

    def _inject(self, fault: ScheduledFault) -> str:
        self.injected.append(replace(fault, at_ms=self._world.now_ms))
        self._random = Random(fault.seed)
        return fault.kind

    def _strike(self, fault: ScheduledFault, process: Process | None) -> None:
        alive = [each for each in self._run.processes.values() if not each.has_finished]
        if alive and not self.have_ended:
            kind = self._inject(fault)
            holders = [each for each in alive if each.loop is not None and each.loop.held]
            getattr(self, f"_{kind}")(process or self._random.choice(holders or alive))

    # -- their ends ----------------------------------------------------------------------------------------

    def _outage_ms(self) -> float:
        """Draws the length of an outage, which is usually longer than a TTL, or than clients wait."""
        random = self._random
        ttls_ms = self._ttls_ms or [_TIMEOUT_MS]
        unit_ms = random.choice((random.choice(ttls_ms), random.choice(ttls_ms), _TIMEOUT_MS))
        return unit_ms * random.uniform(*random.choice(((0.0, 1.0), (1.0, 2.0), (1.0, 2.0), (2.0, 4.0))))

    def _later(self, repair: Callback, after_ms: float | None = None) -> None:
        # The wrapper makes each repair a distinct key.
        repair = partial(repair)
        self._repairs[repair] = self._world.now_ms + (self._outage_ms() if after_ms is None else after_ms)
        self._world.at(self._repairs[repair], partial(self._repair, repair))

    def _repair(self, repair: Callback) -> None:
        if self._repairs.pop(repair, None) is not None:
            repair()

    # -- processes -----------------------------------------------------------------------------------------

    def _kill(self, process: Process) -> None:
        for loop, text in self._run.writes.values():
            if loop is process.loop:
                self._world.tell(process.name, f"has sent {text}, and waits for the response")
        process.kill()
        self._later(process.start, self._outage_ms() * self._random.choice((0.01, 0.1, 1.0)))

    def _deploy(self, process: Process) -> None:
        process.deploy()

    def _pause(self, process: Process) -> None:
        loop = process.loop
        for_ms = self._outage_ms()
        if loop is None or loop.is_paused:
            return

        def resume() -> None:
            if not loop.is_closed():
                self._world.tell(process.name, "continues", "running")
                loop.resume()

        self._world.tell(process.name, f"is paused for {for_ms / 1000:.1f} s", "paused")
        loop.pause()
        self._later(resume, for_ms)

    def _refusal(self, process: Process) -> None:
        """Lets the nodes refuse a process for a while, as if its role were wrong or its token had expired."""
        refused = self._run.cluster.refused
        error = refused[process.name] = self._random.choice((PermissionDenied, Unauthenticated))

        def accept() -> None:
            refused.pop(process.name, None)
            self._world.tell(process.name, "is accepted again")

        # Nodes also end the watches and waits that are no longer allowed.
        if process.loop is not None:
            self._run.sockets.reset_all(process.loop)
        self._world.tell(process.name, f"is refused with {error.__name__}")
        self._later(accept)

    def _isolate(self, process: Process) -> None:
        self._cut(process.name, "is cut off from the cluster", from_clients=True)

    def _cut(self, host: str, what: str, *, from_clients: bool) -> None:
        sockets = self._run.sockets
        network = self._run.cluster.network
        links = network.cut(network.links_of(NodeId(host)))
        sockets.cuts[host] += from_clients

        def reconnect() -> None:
            network.heal(links)
            if from_clients:
                sockets.reconnect(host)
            self._world.tell(host, "is connected again")

        self._world.tell(host, what)
        self._later(reconnect)

    def _slow(self, host: Process | SimServer) -> None:
        delays_ms = self._run.sockets.slow_ms
        delays_ms[host.name] = 50 * 60 ** self._random.random()

        def speed_up() -> None:
            delays_ms.pop(host.name, None)
            self._world.tell(host.name, "has a fast network again")

        self._world.tell(host.name, f"has a slow network: {delays_ms[host.name]:.0f} ms each way")
        self._later(speed_up)

    def _proxy(self, _: Process) -> None:
        """Puts a proxy between the processes and the nodes.

        It is no outage, and stays to the end of the run.
        """
        random = self._random
        idle_s = random.choice(_IDLE_S)
        manner = random.choice(tuple(_PROXIES))

        # The proxy that answers is like nginx, which by default lets no WebSocketProtocol through.
        passes_upgrade = manner != "answers"
        self._run.sockets.proxy = Proxy(self._run.processes, idle_s * 1000, manner, passes_upgrade)
        self._world.tell("", f"A proxy {_PROXIES[manner]} connections that are idle for {idle_s} s")

    def _balancer(self, _: Process) -> None:
        """Puts a TCP load balancer between the processes and the nodes, to the end of the run."""
        self._run.sockets.balance(self._run.processes, [each.name for each in self._servers])
        self._world.tell("", "A TCP load balancer passes each connection on to any node")

    # -- nodes ---------------------------------------------------------------------------------------------

    def _node(self) -> SimServer:
        """Returns a random node, which is the leader more often than not."""
        other = self._random.choice(self._servers)
        return self._random.choice((self._run.cluster.leader or other, other))

    def _kill_node(self, _: Process, server: SimServer | None = None, for_ms: float | None = None) -> None:
        server = server or self._node()
        if server.is_up:
            server.kill()
            self._later(server.start, for_ms)

    def _foreign_server(self, process: Process) -> None:
        """Kills a node, and lets another server answer in its place, also to the requests in progress."""
        sockets = self._run.sockets
        server = self._node()
        for_ms = self._outage_ms()
        status = sockets.foreign[server.name] = self._random.choice(_FOREIGN_STATUSES)

        def leave() -> None:
            sockets.foreign.pop(server.name, None)

        sockets.answer_instead(server.name, status)
        self._kill_node(process, server, for_ms)
        self._world.tell(server.name, f"is replaced by another server, which answers {status}")
        self._later(leave, for_ms)

    def _pause_node(self, _: Process, server: SimServer | None = None) -> None:
        server = server or self._node()
        if server.takes_requests:
            server.pause()
            self._later(lambda: server.resume() if server.is_up else None)

    def _kill_leader(self, process: Process) -> None:
        self._kill_node(process, self._run.cluster.leader)

    def _pause_leader(self, process: Process) -> None:
        self._pause_node(process, self._run.cluster.leader)

    def _isolate_node(self, _: Process) -> None:
        self._cut(self._node().name, "is cut off from the network", from_clients=True)

    def _split_nodes(self, _: Process) -> None:
        self._cut(
            self._node().name, "is cut off from the other nodes, but not from clients", from_clients=False
        )

    def _slow_node(self, _: Process) -> None:
        self._slow(self._node())

    def _outage(self, process: Process) -> None:
        for_ms = self._outage_ms()
        for server in self._servers:
            self._kill_node(process, server, for_ms)

    def _restart_all(self, process: Process) -> None:
        self._outage(process)
        for each in self._run.processes.values():
            self._kill(each)


def _share(fault: ScheduledFault) -> float:
    """Returns a number from 0 to 1 that depends only on the fault."""
    return fault.seed / 2**32
