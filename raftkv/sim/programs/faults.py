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
from raftkv.sim.programs.processes import SimProcess
from raftkv.sim.world.plan import ScheduledFault
from raftkv.sim.world.sockets import IdleTimeoutProxy, ProxyIdleAction, SocketNetwork
from raftkv.sim.world.world import Callback, SimWorld

_PROCESS_FAULTS = ("pause", "pause", "kill", "isolate")
_NODE_FAULTS = ("kill_node", "pause_node", "isolate_node", "split_nodes", "slow_node", "outage")

# These kinds of faults may strike on each kind of occasion.
_FAULTS_BY_TRIGGER = {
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
_FAULT_COUNTS = (0, 0, 1, 1, 2, 3)

# Deployments happen on these occasions, and are drawn in addition to the other faults.
_DEPLOY_TRIGGERS = ("time", "step")
_PROXY_PROBABILITY = 1 / 3  # share of the seeds
_BALANCER_PROBABILITY = _FOREIGN_SERVER_PROBABILITY = 1 / 5

# Another server takes a node's address on one of these occasions, and answers with one of these statuses.
_FOREIGN_SERVER_TRIGGERS = ("time", "step", "commit")
_FOREIGN_STATUSES = ("200 OK", "302 Found", "403 Forbidden", "404 Not Found", "500 Internal Server Error")
_REJECTION_PROBABILITY = 1 / 4
_REJECTION_TRIGGERS = ("time", "step", "holding")
_MAX_TRIGGER_COUNTS = (10, 100, 1000)
_MAX_RENEWED_TTL_MS = 3_600_000.0

# This is the clients' timeout.
_TIMEOUT_MS = 10_000.0

# A proxy ends a connection after it was idle for one of these times.
_PROXY_IDLE_TIMEOUTS_S = (2, 4, 15, 30, 60)
_PROXY_DESCRIPTIONS: dict[ProxyIdleAction, str] = {
    "closes": "closes",
    "drops": "silently drops",
    "answers": "answers 504 on",
}


class FaultTarget(Protocol):
    """What faults need of the run that they strike."""

    seed: int
    duration_ms: float
    world: SimWorld
    sockets: SocketNetwork
    cluster: SimCluster
    processes: dict[str, SimProcess]
    writes: dict[ClientCall, tuple[ProgramLoop, str]]


class ProgramFaults:
    """Draws and injects the faults of one run. Only ``injected`` faults have a time: when they struck."""

    def __init__(self, run: FaultTarget, only: frozenset[int] | None) -> None:
        self.injected: list[ScheduledFault] = []
        self.have_ended = False
        self._run = run
        self._world = run.world
        self._servers = list(run.cluster.servers.values())
        self._ttls_ms: list[float] = []
        self._trigger_counts: Counter[str] = Counter()

        # Each fault is due at an occasion of some kind with some count.
        self._scheduled: dict[tuple[str, int], ScheduledFault] = {}

        # These repairs are pending, with the times at which they are due.
        self._repairs: dict[Callback, float] = {}

        # Once a fault strikes, ``_random`` is replaced by that fault's generator.
        self._random = random = Random(f"faults of {run.seed}")
        drawn = {}
        for occasion, kinds in _FAULTS_BY_TRIGGER.items():
            for _ in range(random.choice(_FAULT_COUNTS)):
                count = int(random.choice(_MAX_TRIGGER_COUNTS) ** random.random())
                drawn[occasion, count] = random.choice(kinds), random.getrandbits(32)
        if random.random() < _PROXY_PROBABILITY:
            drawn["start", 1] = "proxy", random.getrandbits(32)
        for occasion in _DEPLOY_TRIGGERS:
            for _ in range(random.choice(_FAULT_COUNTS)):
                count = int(random.choice(_MAX_TRIGGER_COUNTS) ** random.random())
                drawn.setdefault((occasion, count), ("deploy", random.getrandbits(32)))
        if random.random() < _BALANCER_PROBABILITY:
            drawn["start", 2] = "balancer", random.getrandbits(32)
        if random.random() < _FOREIGN_SERVER_PROBABILITY:
            count = int(random.choice(_MAX_TRIGGER_COUNTS) ** random.random())
            drawn.setdefault(
                (random.choice(_FOREIGN_SERVER_TRIGGERS), count), ("foreign_server", random.getrandbits(32))
            )
        if (own := Random(f"refusal of {run.seed}")).random() < _REJECTION_PROBABILITY:
            count = int(own.choice(_MAX_TRIGGER_COUNTS) ** own.random())
            drawn.setdefault((own.choice(_REJECTION_TRIGGERS), count), ("refusal", own.getrandbits(32)))
        for number, (when, fault) in enumerate(drawn.items(), 1):
            if only is None or number in only:
                self._scheduled[when] = ScheduledFault(number, 0.0, *fault)

    def start(self, duration_ms: float) -> None:
        for (occasion, _), fault in self._scheduled.items():
            if occasion == "time":
                self._world.call_later(
                    _seed_to_fraction(fault) * duration_ms, partial(self._inject_fault, fault, None)
                )
            elif occasion == "start":
                self._world.call_later(0.0, partial(self._inject_fault, fault, None))

    @property
    def are_repaired(self) -> bool:
        return not self._repairs

    def repair_now(self) -> None:
        for repair in list(self._repairs):
            self._run_repair(repair)

    def record_ttl(self, ttl: object, *, is_renewed: bool = False) -> None:
        """Records a TTL that the program uses, as a unit for outages.

        Long TTLs are ignored, because an outage of a day, for example, would take too long.
        """
        max_ms = max(self._run.duration_ms, _MAX_RENEWED_TTL_MS if is_renewed else 0)

        # The call may have no TTL, or one that the client will reject.
        with suppress(TypeError, ValueError):
            if (ttl_ms := to_seconds(ttl) * 1000) not in self._ttls_ms and ttl_ms <= max_ms:
                self._ttls_ms.append(ttl_ms)

    # -- occasions -----------------------------------------------------------------------------------------

    async def on_process_step(self, loop: ProgramLoop) -> None:
        """Lets a fault strike before a process sends a request or uses a response."""
        if self.trigger_step(loop):
            await asyncio.sleep(0)

    def trigger_step(self, loop: ProgramLoop, within_ms: float = 0.0) -> bool:
        return self.trigger("step", loop, within_ms) | (
            loop.held_locks > 0 and self.trigger("holding", loop, within_ms)
        )

    def trigger(self, occasion: str, loop: ProgramLoop, within_ms: float = 0.0) -> bool:
        """Counts an occasion, and returns whether a fault will strike within ``within_ms`` from now."""
        fault = self._match_scheduled_fault(occasion, loop)
        if fault is not None:
            strike = partial(self._inject_fault, fault, self._run.processes[loop.name])
            self._world.call_later(_seed_to_fraction(fault) * within_ms, strike)
        return fault is not None

    def on_commit(self) -> None:
        if writers := [loop for loop, _ in self._run.writes.values() if not loop.is_closed()]:
            self.trigger("commit", writers[0])

    def draw_request_fault(self, loop: ProgramLoop) -> tuple[str, float]:
        """Returns the kind of fault for a request to a service, or "", and its delay in milliseconds."""
        fault = self._match_scheduled_fault("request", loop)
        kind = "" if fault is None else self._record_injection(fault)
        return kind, self._draw_outage_ms() if kind == "delay_request" else 0.0

    def _match_scheduled_fault(self, occasion: str, loop: ProgramLoop) -> ScheduledFault | None:
        if self.have_ended or loop.name not in self._run.processes:
            return None
        self._trigger_counts[occasion] += 1
        return self._scheduled.get((occasion, self._trigger_counts[occasion]))

    def _record_injection(self, fault: ScheduledFault) -> str:
        self.injected.append(replace(fault, at_ms=self._world.now_ms))
        self._random = Random(fault.seed)
        return fault.kind

    def _inject_fault(self, fault: ScheduledFault, process: SimProcess | None) -> None:
        alive = [each for each in self._run.processes.values() if not each.has_finished]
        if alive and not self.have_ended:
            kind = self._record_injection(fault)
            holders = [each for each in alive if each.loop is not None and each.loop.held_locks]
            getattr(self, f"_{kind}")(process or self._random.choice(holders or alive))

    # -- their ends ----------------------------------------------------------------------------------------

    def _draw_outage_ms(self) -> float:
        """Draws the length of an outage, which is usually longer than a TTL, or than clients wait."""
        random = self._random
        ttls_ms = self._ttls_ms or [_TIMEOUT_MS]
        unit_ms = random.choice((random.choice(ttls_ms), random.choice(ttls_ms), _TIMEOUT_MS))
        return unit_ms * random.uniform(*random.choice(((0.0, 1.0), (1.0, 2.0), (1.0, 2.0), (2.0, 4.0))))

    def _schedule_repair(self, repair: Callback, after_ms: float | None = None) -> None:
        # The wrapper makes each repair a distinct key.
        repair = partial(repair)
        self._repairs[repair] = self._world.now_ms + (
            self._draw_outage_ms() if after_ms is None else after_ms
        )
        self._world.call_at(self._repairs[repair], partial(self._run_repair, repair))

    def _run_repair(self, repair: Callback) -> None:
        if self._repairs.pop(repair, None) is not None:
            repair()

    # -- processes -----------------------------------------------------------------------------------------

    def _kill(self, process: SimProcess) -> None:
        for loop, text in self._run.writes.values():
            if loop is process.loop:
                self._world.record_step(process.name, f"has sent {text}, and waits for the response")
        process.kill()
        self._schedule_repair(process.start, self._draw_outage_ms() * self._random.choice((0.01, 0.1, 1.0)))

    def _deploy(self, process: SimProcess) -> None:
        process.redeploy()

    def _pause(self, process: SimProcess) -> None:
        loop = process.loop
        for_ms = self._draw_outage_ms()
        if loop is None or loop.is_paused:
            return

        def resume() -> None:
            if not loop.is_closed():
                self._world.record_step(process.name, "continues", "running")
                loop.resume()

        self._world.record_step(process.name, f"is paused for {for_ms / 1000:.1f} s", "paused")
        loop.pause()
        self._schedule_repair(resume, for_ms)

    def _refusal(self, process: SimProcess) -> None:
        """Lets the nodes refuse a process for a while, as if its role were wrong or its token had expired."""
        refused = self._run.cluster.rejected_processes
        error = refused[process.name] = self._random.choice((PermissionDenied, Unauthenticated))

        def accept() -> None:
            refused.pop(process.name, None)
            self._world.record_step(process.name, "is accepted again")

        # Nodes also end the watches and waits that are no longer allowed.
        if process.loop is not None:
            self._run.sockets.reset_connections(process.loop)
        self._world.record_step(process.name, f"is refused with {error.__name__}")
        self._schedule_repair(accept)

    def _isolate(self, process: SimProcess) -> None:
        self._partition_host(process.name, "is cut off from the cluster", from_clients=True)

    def _partition_host(self, host: str, what: str, *, from_clients: bool) -> None:
        sockets = self._run.sockets
        network = self._run.cluster.network
        links = network.cut_links(network.node_links(NodeId(host)))
        sockets.cuts[host] += from_clients

        def reconnect() -> None:
            network.heal_links(links)
            if from_clients:
                sockets.reconnect(host)
            self._world.record_step(host, "is connected again")

        self._world.record_step(host, what)
        self._schedule_repair(reconnect)

    def _slow(self, host: SimProcess | SimServer) -> None:
        delays_ms = self._run.sockets.slow_ms
        delays_ms[host.name] = 50 * 60 ** self._random.random()

        def speed_up() -> None:
            delays_ms.pop(host.name, None)
            self._world.record_step(host.name, "has a fast network again")

        self._world.record_step(host.name, f"has a slow network: {delays_ms[host.name]:.0f} ms each way")
        self._schedule_repair(speed_up)

    def _proxy(self, _: SimProcess) -> None:
        """Puts a proxy between the processes and the nodes.

        It is no outage, and stays to the end of the run.
        """
        random = self._random
        idle_s = random.choice(_PROXY_IDLE_TIMEOUTS_S)
        manner = random.choice(tuple(_PROXY_DESCRIPTIONS))

        # The proxy that answers is like nginx, which by default lets no WebSocket through.
        passes_upgrade = manner != "answers"
        self._run.sockets.proxy = IdleTimeoutProxy(self._run.processes, idle_s * 1000, manner, passes_upgrade)
        self._world.record_step(
            "", f"A proxy {_PROXY_DESCRIPTIONS[manner]} connections that are idle for {idle_s} s"
        )

    def _balancer(self, _: SimProcess) -> None:
        """Puts a TCP load balancer between the processes and the nodes, to the end of the run."""
        self._run.sockets.enable_load_balancer(self._run.processes, [each.name for each in self._servers])
        self._world.record_step("", "A TCP load balancer passes each connection on to any node")

    # -- nodes ---------------------------------------------------------------------------------------------

    def _pick_node(self) -> SimServer:
        """Returns a random node, which is the leader more often than not."""
        other = self._random.choice(self._servers)
        return self._random.choice((self._run.cluster.leader or other, other))

    def _kill_node(self, _: SimProcess, server: SimServer | None = None, for_ms: float | None = None) -> None:
        server = server or self._pick_node()
        if server.is_up:
            server.kill()
            self._schedule_repair(server.start, for_ms)

    def _foreign_server(self, process: SimProcess) -> None:
        """Kills a node, and lets another server answer in its place, also to the requests in progress."""
        sockets = self._run.sockets
        server = self._pick_node()
        for_ms = self._draw_outage_ms()
        status = sockets.foreign_statuses[server.name] = self._random.choice(_FOREIGN_STATUSES)

        def leave() -> None:
            sockets.foreign_statuses.pop(server.name, None)

        sockets.inject_foreign_responses(server.name, status)
        self._kill_node(process, server, for_ms)
        self._world.record_step(server.name, f"is replaced by another server, which answers {status}")
        self._schedule_repair(leave, for_ms)

    def _pause_node(self, _: SimProcess, server: SimServer | None = None) -> None:
        server = server or self._pick_node()
        if server.accepts_requests:
            server.pause()
            self._schedule_repair(lambda: server.resume() if server.is_up else None)

    def _kill_leader(self, process: SimProcess) -> None:
        self._kill_node(process, self._run.cluster.leader)

    def _pause_leader(self, process: SimProcess) -> None:
        self._pause_node(process, self._run.cluster.leader)

    def _isolate_node(self, _: SimProcess) -> None:
        self._partition_host(self._pick_node().name, "is cut off from the network", from_clients=True)

    def _split_nodes(self, _: SimProcess) -> None:
        self._partition_host(
            self._pick_node().name,
            "is cut off from the other nodes, but not from clients",
            from_clients=False,
        )

    def _slow_node(self, _: SimProcess) -> None:
        self._slow(self._pick_node())

    def _outage(self, process: SimProcess) -> None:
        for_ms = self._draw_outage_ms()
        for server in self._servers:
            self._kill_node(process, server, for_ms)

    def _restart_all(self, process: SimProcess) -> None:
        self._outage(process)
        for each in self._run.processes.values():
            self._kill(each)


def _seed_to_fraction(fault: ScheduledFault) -> float:
    """Returns a number from 0 to 1 that depends only on the fault."""
    return fault.seed / 2**32
