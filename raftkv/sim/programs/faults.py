"""Injects faults into the simulated processes of a user's program, and into the raftkv nodes that they use.

A program may run for milliseconds or minutes, and is vulnerable only during short windows. Most faults are
therefore scheduled not for a time, but for the nth occurrence of a trigger, such as the third request to a
database. The duration of a fault is scaled to the TTLs that the program uses.

Each kind of fault is implemented by the method ``_inject_<kind>``, except for the "request" faults, which
``services.py`` implements.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import NamedTuple, Protocol

from raftkv.base.durations import to_seconds
from raftkv.consensus.types import NodeId
from raftkv.errors import PermissionDenied, Unauthenticated
from raftkv.sim.node.server import SimServer
from raftkv.sim.programs.cluster import ProgramClusterSimulation
from raftkv.sim.programs.host import ProgramLoop
from raftkv.sim.programs.processes import SimProcess
from raftkv.sim.world.plan import ScheduledFault
from raftkv.sim.world.sockets import ProxyConfig, ProxyIdleAction, SocketNetwork
from raftkv.sim.world.world import Callback, SimWorld

_PROCESS_FAULTS = ("pause", "pause", "kill", "isolate")
_NODE_FAULTS = ("kill_node", "pause_node", "isolate_node", "split_nodes", "slow_node", "outage")

# The kinds of faults that each trigger can cause. Repeating a kind makes it more likely.
_FAULTS_BY_TRIGGER = {
    # A random time during the run.
    "time": (*_PROCESS_FAULTS, *_NODE_FAULTS, "slow", "restart_all"),
    # Any process makes a call or sleeps.
    "step": (*_PROCESS_FAULTS, *_PROCESS_FAULTS, *_NODE_FAULTS, "slow", "restart_all"),
    # A process gets a lock or leadership, takes a step while holding one, or gains or loses partitions.
    "holding": _PROCESS_FAULTS,
    # The cluster commits an entry while a process waits for a write.
    "commit": ("kill_leader", "pause_leader", "outage", "isolate", "kill"),
    # A process sends a request to a fake external service, such as a database.
    "request": ("lose_request", "lose_response", "delay_request"),
}

# Choices for the number of faults per trigger.
_FAULT_COUNT_CHOICES = (0, 0, 1, 1, 2, 3)

# Triggers for deployments, which are drawn in addition to the other faults.
_DEPLOY_TRIGGERS = ("time", "step")

# Each probability below is the fraction of the runs that draw the fault. Its trigger may never occur.
_PROXY_PROBABILITY = 1 / 3
_BALANCER_PROBABILITY = 1 / 5

# A foreign server is an unrelated HTTP server that takes over a node's address, and responds to every request
# with the same status.
_FOREIGN_SERVER_PROBABILITY = 1 / 5
_FOREIGN_SERVER_TRIGGERS = ("time", "step", "commit")
_FOREIGN_STATUSES = ("200 OK", "302 Found", "403 Forbidden", "404 Not Found", "500 Internal Server Error")

# In the "rejection" fault, the nodes reject a process's credentials or permissions for a while.
_REJECTION_PROBABILITY = 1 / 4
_REJECTION_TRIGGERS = ("time", "step", "holding")

# A fault is due at the nth occurrence of its trigger, where n is log-uniform up to one of these limits.
_OCCURRENCE_NUMBER_LIMITS = (10, 100, 1000)
_SEED_BITS = 32

# Faults are scaled to the TTL of a renewed lease up to this limit, even in a shorter run.
_MAX_RENEWED_TTL_MS = 3_600_000.0

_CLIENT_TIMEOUT_MS = 10_000.0
_MIN_NETWORK_DELAY_MS = 50
_MAX_NETWORK_DELAY_MS = 3000

# Choices for the time after which a proxy terminates an idle connection.
_PROXY_IDLE_TIMEOUTS_S = (2, 4, 15, 30, 60)
# What the proxy does to an idle connection, as worded for the user.
_PROXY_DESCRIPTIONS: dict[ProxyIdleAction, str] = {
    "closes": "closes",
    "drops": "silently drops",
    "answers": "answers 504 on",
}

# The host name for an event that concerns no particular process or node.
_NO_HOST = ""


class ProgramWrite(NamedTuple):
    """A write whose response a process is waiting for."""

    process_loop: ProgramLoop
    call_text: str


class _TriggerOccurrence(NamedTuple):
    """The nth occurrence of a trigger. For example, ("step", 3) is the third step that any process takes.

    The triggers "time" and "start" (of fault injection) aren't counted, so their ``number`` only
    distinguishes one fault from another.
    """

    trigger: str
    number: int


_PROXY_AT_START = _TriggerOccurrence("start", 1)
_BALANCER_AT_START = _TriggerOccurrence("start", 2)


class _DrawnFault(NamedTuple):
    kind: str
    # Determines all of the fault's random choices, such as its duration.
    seed: int


class ProgramRunProtocol(Protocol):
    """The subset of ``ProgramRun`` that ``ProgramFaultInjector`` uses."""

    seed: int
    duration_ms: float
    world: SimWorld
    sockets: SocketNetwork
    cluster: ProgramClusterSimulation
    processes: dict[str, SimProcess]
    writes_in_flight: dict[object, ProgramWrite]


class ProgramFaultInjector:
    """Draws and injects the faults of one run: all of them, or only those in ``fault_numbers``."""

    def __init__(self, run: ProgramRunProtocol, fault_numbers: frozenset[int] | None) -> None:
        # The faults injected so far, with ``at_ms`` set to the time of the injection.
        self.injected: list[ScheduledFault] = []
        # Set by the run when no more faults may be injected.
        self.has_injection_ended = False
        self._run = run
        self._world = run.world
        self._servers = list(run.cluster.servers.values())
        self._ttls_ms: list[float] = []
        self._trigger_counts: Counter[str] = Counter()
        self._faults_by_occurrence: dict[_TriggerOccurrence, ScheduledFault] = {}
        self._pending_repairs: list[Callback] = []

        # Each injection reseeds this with the fault's own seed, so that the fault's random choices stay the
        # same when other faults are omitted.
        self._random = Random(f"faults of {run.seed}")
        faults = _draw_faults(self._random, rejection_random=Random(f"refusal of {run.seed}"))
        for number, (occurrence, fault) in enumerate(faults.items(), start=1):
            if fault_numbers is None or number in fault_numbers:
                self._faults_by_occurrence[occurrence] = ScheduledFault(
                    number, at_ms=0.0, kind=fault.kind, seed=fault.seed
                )

    def start(self, duration_ms: float) -> None:
        """Set timers for the faults that are due at the start, or at a random time within ``duration_ms``."""
        for (trigger, _), fault in self._faults_by_occurrence.items():
            inject = partial(self._dispatch_fault, fault, process=None)
            if trigger == "time":
                self._world.call_later(_seed_to_fraction(fault.seed) * duration_ms, inject)
            elif trigger == "start":
                self._world.call_later(0.0, inject)

    @property
    def are_all_faults_repaired(self) -> bool:
        return not self._pending_repairs

    def repair_all_now(self) -> None:
        for repair in list(self._pending_repairs):
            self._run_repair(repair)

    def record_ttl(self, ttl: object, *, is_renewed: bool = False) -> None:
        """Record a TTL that the program uses, so that some faults last long enough to make it expire.

        A TTL longer than the run is ignored, because such a fault would take too long to simulate. The
        exception is a lease that the client renews (``is_renewed``), as for a lock. Only a fault can make
        that lease expire, so its TTL may be as long as ``_MAX_RENEWED_TTL_MS``.
        """
        max_ms = max(self._run.duration_ms, _MAX_RENEWED_TTL_MS if is_renewed else 0)

        # The call may have no TTL, or one that the client will reject.
        with suppress(TypeError, ValueError):
            ttl_ms = to_seconds(ttl) * 1000
            if ttl_ms not in self._ttls_ms and ttl_ms <= max_ms:
                self._ttls_ms.append(ttl_ms)

    # -- triggers ------------------------------------------------------------------------------------------

    async def maybe_inject_fault_around_request(self, process_loop: ProgramLoop) -> None:
        """Allow a fault to be injected before a process sends a request or uses a response."""
        if self.fire_step_triggers(process_loop):
            # Yield to the event loop, so that the fault hits before the process continues.
            await asyncio.sleep(0)

    def fire_step_triggers(self, process_loop: ProgramLoop, within_ms: float = 0.0) -> bool:
        """Fire "step", and also "holding" if the process holds a lock. Return whether a fault is due."""
        has_step_fault = self.fire_trigger("step", process_loop, within_ms)
        holds_lock = process_loop.held_lock_count > 0
        has_holding_fault = holds_lock and self.fire_trigger("holding", process_loop, within_ms)
        return has_step_fault or has_holding_fault

    def fire_trigger(self, trigger: str, process_loop: ProgramLoop, within_ms: float = 0.0) -> bool:
        """Count an occurrence of ``trigger``, and return whether a fault is due.

        The fault is injected at a random time within the next ``within_ms``.
        """
        fault = self._count_trigger_and_get_fault(trigger, process_loop)
        if fault is not None:
            inject = partial(self._dispatch_fault, fault, self._run.processes[process_loop.name])
            self._world.call_later(_seed_to_fraction(fault.seed) * within_ms, inject)
        return fault is not None

    def on_commit(self) -> None:
        if writer_loops := [loop for loop, _ in self._run.writes_in_flight.values() if not loop.is_closed()]:
            self.fire_trigger("commit", writer_loops[0])

    def draw_request_fault(self, process_loop: ProgramLoop) -> tuple[str | None, float]:
        """Return the kind of fault, if any, for a request to a service, and its extra delay in ms."""
        fault = self._count_trigger_and_get_fault("request", process_loop)
        if fault is None:
            return None, 0.0
        self._begin_injection(fault)
        delay_ms = self._draw_duration_ms() if fault.kind == "delay_request" else 0.0
        return fault.kind, delay_ms

    def _count_trigger_and_get_fault(self, trigger: str, process_loop: ProgramLoop) -> ScheduledFault | None:
        """Count an occurrence of ``trigger``, and return the fault that is scheduled for it, if any."""
        if self.has_injection_ended or process_loop.name not in self._run.processes:
            return None
        self._trigger_counts[trigger] += 1
        return self._faults_by_occurrence.get(_TriggerOccurrence(trigger, self._trigger_counts[trigger]))

    def _begin_injection(self, fault: ScheduledFault) -> None:
        """Add ``fault`` to ``injected``, and switch to its random generator."""
        self.injected.append(replace(fault, at_ms=self._world.now_ms))
        self._random = Random(fault.seed)

    def _dispatch_fault(self, fault: ScheduledFault, process: SimProcess | None) -> None:
        """Inject ``fault`` by calling the method ``_inject_<kind>``.

        Each of those methods takes a target process, which faults of nodes ignore. If ``process`` is None,
        the target is a random unfinished process, preferably one that holds a lock.
        """
        unfinished = [candidate for candidate in self._run.processes.values() if not candidate.has_finished]
        if not unfinished or self.has_injection_ended:
            return
        self._begin_injection(fault)
        lock_holders = [
            candidate
            for candidate in unfinished
            if candidate.loop is not None and candidate.loop.held_lock_count
        ]
        target = process or self._random.choice(lock_holders or unfinished)
        inject = getattr(self, f"_inject_{fault.kind}")
        inject(target)

    # -- repairs -------------------------------------------------------------------------------------------

    def _draw_duration_ms(self) -> float:
        """Draw the duration of a fault, which usually exceeds a TTL or the clients' timeout.

        For example, if a TTL of 5 s is drawn as the unit, half of the faults last 5 to 10 s, a quarter last
        less, and a quarter last 10 to 20 s.
        """
        random = self._random
        ttls_ms = self._ttls_ms or [_CLIENT_TIMEOUT_MS]
        # If a TTL has been recorded, the unit is a TTL two times out of three.
        unit_ms = random.choice((random.choice(ttls_ms), random.choice(ttls_ms), _CLIENT_TIMEOUT_MS))
        min_factor, max_factor = random.choice(((0.0, 1.0), (1.0, 2.0), (1.0, 2.0), (2.0, 4.0)))
        return unit_ms * random.uniform(min_factor, max_factor)

    def _schedule_repair(self, repair: Callback, after_ms: float | None = None) -> None:
        """Undo a fault by calling ``repair`` after ``after_ms``, or by default after a random duration."""
        # Wrap the callback, so that scheduling it twice creates two distinct pending repairs.
        unique_repair = partial(repair)
        if after_ms is None:
            after_ms = self._draw_duration_ms()
        self._pending_repairs.append(unique_repair)
        self._world.call_at(self._world.now_ms + after_ms, partial(self._run_repair, unique_repair))

    def _run_repair(self, repair: Callback) -> None:
        if repair in self._pending_repairs:
            self._pending_repairs.remove(repair)
            repair()

    # -- processes -----------------------------------------------------------------------------------------

    def _inject_kill(self, process: SimProcess) -> None:
        for loop, call_text in self._run.writes_in_flight.values():
            if loop is process.loop:
                self._world.record_timeline_event(
                    process.name, f"has sent {call_text}, and waits for the response"
                )
        process.kill()
        downtime_ms = self._draw_duration_ms() * self._random.choice((0.01, 0.1, 1.0))
        self._schedule_repair(process.start, downtime_ms)

    def _inject_deploy(self, process: SimProcess) -> None:
        process.redeploy()

    def _inject_pause(self, process: SimProcess) -> None:
        loop = process.loop
        duration_ms = self._draw_duration_ms()
        if loop is None or loop.is_paused:
            return

        def resume() -> None:
            if not loop.is_closed():
                self._world.record_timeline_event(process.name, "continues", "running")
                loop.resume()

        self._world.record_timeline_event(process.name, f"is paused for {duration_ms / 1000:.1f} s", "paused")
        loop.pause()
        self._schedule_repair(resume, duration_ms)

    def _inject_rejection(self, process: SimProcess) -> None:
        """Temporarily deny a process access, as if its role were wrong or its token had expired."""
        access_errors = self._run.cluster.access_errors_by_process
        error_class = self._random.choice((PermissionDenied, Unauthenticated))
        access_errors[process.name] = error_class

        def restore_access() -> None:
            access_errors.pop(process.name, None)
            self._world.record_timeline_event(process.name, "is accepted again")

        # Real nodes also terminate the watches and waits that are no longer authorized.
        if process.loop is not None:
            self._run.sockets.reset_connections(process.loop)
        self._world.record_timeline_event(process.name, f"is refused with {error_class.__name__}")
        self._schedule_repair(restore_access)

    def _inject_isolate(self, process: SimProcess) -> None:
        self._partition_host(process.name, "is partitioned from the cluster", cut_client_traffic=True)

    def _partition_host(self, host: str, description: str, *, cut_client_traffic: bool) -> None:
        """Temporarily disconnect ``host``, which is a node or a process.

        Its node-to-node traffic is always cut, and its process-to-node traffic with ``cut_client_traffic``.
        """
        sockets = self._run.sockets
        network = self._run.cluster.network
        links = network.cut_links(network.node_links(NodeId(host)))
        if cut_client_traffic:
            sockets.partition_counts[host] += 1

        def reconnect() -> None:
            network.heal_links(links)
            if cut_client_traffic:
                sockets.heal_partition(host)
            self._world.record_timeline_event(host, "is connected again")

        self._world.record_timeline_event(host, description)
        self._schedule_repair(reconnect)

    def _inject_slow(self, host: SimProcess | SimServer) -> None:
        """Temporarily delay the network traffic of ``host``, except for traffic between nodes."""
        delays_ms = self._run.sockets.host_delays_ms
        delays_ms[host.name] = _draw_log_uniform(self._random, _MIN_NETWORK_DELAY_MS, _MAX_NETWORK_DELAY_MS)

        def speed_up() -> None:
            delays_ms.pop(host.name, None)
            self._world.record_timeline_event(host.name, "has a fast network again")

        self._world.record_timeline_event(
            host.name, f"has a slow network: {delays_ms[host.name]:.0f} ms each way"
        )
        self._schedule_repair(speed_up)

    def _inject_proxy(self, _: SimProcess) -> None:
        """Put a proxy with an idle timeout between the processes and the nodes, until the end of the run."""
        random = self._random
        idle_s = random.choice(_PROXY_IDLE_TIMEOUTS_S)
        idle_action = random.choice(tuple(_PROXY_DESCRIPTIONS))

        # A proxy that responds with 504 imitates nginx, which doesn't forward WebSocket upgrades by default.
        responds_with_504 = idle_action == "answers"
        passes_upgrade = not responds_with_504
        self._run.sockets.proxy = ProxyConfig(self._run.processes, idle_s * 1000, idle_action, passes_upgrade)
        self._world.record_timeline_event(
            _NO_HOST, f"A proxy {_PROXY_DESCRIPTIONS[idle_action]} connections that are idle for {idle_s} s"
        )

    def _inject_balancer(self, _: SimProcess) -> None:
        """Put a TCP load balancer between the processes and the nodes until the end of the run."""
        self._run.sockets.enable_load_balancer(self._run.processes, [server.name for server in self._servers])
        self._world.record_timeline_event(
            _NO_HOST, "A TCP load balancer passes each connection on to any node"
        )

    # -- nodes ---------------------------------------------------------------------------------------------

    def _pick_node(self) -> SimServer:
        """Return a random node, which is the leader more often than not."""
        random_node = self._random.choice(self._servers)
        return self._random.choice((self._run.cluster.leader or random_node, random_node))

    def _inject_kill_node(self, _: SimProcess) -> None:
        self._kill_node_temporarily(self._pick_node())

    def _kill_node_temporarily(self, server: SimServer, duration_ms: float | None = None) -> None:
        if server.is_up:
            server.kill()
            self._schedule_repair(server.start, duration_ms)

    def _inject_foreign_server(self, _: SimProcess) -> None:
        """Kill a node, and let an unrelated server respond in its place, even to requests in progress."""
        sockets = self._run.sockets
        server = self._pick_node()
        duration_ms = self._draw_duration_ms()
        status = sockets.non_raftkv_status_by_host[server.name] = self._random.choice(_FOREIGN_STATUSES)

        def remove_foreign_server() -> None:
            sockets.non_raftkv_status_by_host.pop(server.name, None)

        sockets.inject_foreign_responses(server.name, status)
        self._kill_node_temporarily(server, duration_ms)
        self._world.record_timeline_event(
            server.name, f"is replaced by another server, which answers {status}"
        )
        self._schedule_repair(remove_foreign_server, duration_ms)

    def _inject_pause_node(self, _: SimProcess) -> None:
        self._pause_node_temporarily(self._pick_node())

    def _pause_node_temporarily(self, server: SimServer) -> None:
        if server.accepts_requests:
            server.pause()
            self._schedule_repair(lambda: server.resume() if server.is_up else None)

    def _inject_kill_leader(self, _: SimProcess) -> None:
        self._kill_node_temporarily(self._run.cluster.leader or self._pick_node())

    def _inject_pause_leader(self, _: SimProcess) -> None:
        self._pause_node_temporarily(self._run.cluster.leader or self._pick_node())

    def _inject_isolate_node(self, _: SimProcess) -> None:
        self._partition_host(
            self._pick_node().name, "is partitioned from the network", cut_client_traffic=True
        )

    def _inject_split_nodes(self, _: SimProcess) -> None:
        self._partition_host(
            self._pick_node().name,
            "is partitioned from the other nodes, but not from clients",
            cut_client_traffic=False,
        )

    def _inject_slow_node(self, _: SimProcess) -> None:
        self._inject_slow(self._pick_node())

    def _inject_outage(self, _: SimProcess) -> None:
        """Kill all nodes, and restart them together."""
        duration_ms = self._draw_duration_ms()
        for server in self._servers:
            self._kill_node_temporarily(server, duration_ms)

    def _inject_restart_all(self, process: SimProcess) -> None:
        self._inject_outage(process)
        for target in self._run.processes.values():
            self._inject_kill(target)


def _draw_faults(random: Random, rejection_random: Random) -> dict[_TriggerOccurrence, _DrawnFault]:
    """Draw the faults of a run.

    An occurrence has at most one fault. Reordering the draws would change which faults a seed produces. The
    "rejection" fault has its own generator, so that it doesn't shift the other draws.
    """
    faults: dict[_TriggerOccurrence, _DrawnFault] = {}

    def add_unless_occupied(occurrence: _TriggerOccurrence, kind: str, seed_source: Random = random) -> None:
        faults.setdefault(occurrence, _DrawnFault(kind, seed_source.getrandbits(_SEED_BITS)))

    for trigger, kinds in _FAULTS_BY_TRIGGER.items():
        for _ in range(random.choice(_FAULT_COUNT_CHOICES)):
            occurrence = _TriggerOccurrence(trigger, _draw_occurrence_number(random))
            faults[occurrence] = _DrawnFault(random.choice(kinds), random.getrandbits(_SEED_BITS))

    if random.random() < _PROXY_PROBABILITY:
        add_unless_occupied(_PROXY_AT_START, "proxy")

    for trigger in _DEPLOY_TRIGGERS:
        for _ in range(random.choice(_FAULT_COUNT_CHOICES)):
            add_unless_occupied(_TriggerOccurrence(trigger, _draw_occurrence_number(random)), "deploy")

    if random.random() < _BALANCER_PROBABILITY:
        add_unless_occupied(_BALANCER_AT_START, "balancer")

    if random.random() < _FOREIGN_SERVER_PROBABILITY:
        number = _draw_occurrence_number(random)
        trigger = random.choice(_FOREIGN_SERVER_TRIGGERS)
        add_unless_occupied(_TriggerOccurrence(trigger, number), "foreign_server")

    if rejection_random.random() < _REJECTION_PROBABILITY:
        number = _draw_occurrence_number(rejection_random)
        trigger = rejection_random.choice(_REJECTION_TRIGGERS)
        add_unless_occupied(_TriggerOccurrence(trigger, number), "rejection", rejection_random)
    return faults


def _draw_occurrence_number(random: Random) -> int:
    """Draw how often a trigger must occur for a fault. Favors low counts, so short programs get faults."""
    return int(_draw_log_uniform(random, 1, random.choice(_OCCURRENCE_NUMBER_LIMITS)))


def _draw_log_uniform(random: Random, low: float, high: float) -> float:
    return float(low * (high / low) ** random.random())


def _seed_to_fraction(seed: int) -> float:
    return seed / (1 << _SEED_BITS)
