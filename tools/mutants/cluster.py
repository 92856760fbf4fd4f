"""A simulated cluster that follows a script instead of random faults and clients. See ``scenarios.py``.

The simulator's invariant checks are off by default, because they model neither restored clusters nor limits
that random runs never reach. A script instead checks the behavior that clients and operators observe.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any

from raftkv.database import NodeDatabase
from raftkv.server.runtime import NodeRuntime
from raftkv.sim.node.checked_node import CheckedNode, CheckedNodeServerProtocol
from raftkv.sim.node.server import SimServer
from raftkv.sim.report import SimulationReport, run_and_report
from raftkv.sim.run import Simulation
from raftkv.sim.world.plan import SimulationPlan
from raftkv.state_machine.commands.operations import Put
from raftkv.state_machine.commands.results import PutResult

type Request[T] = Callable[[NodeDatabase, float], Awaitable[T]]
"""A request to a node, called with its database and the deadline."""

Script = Callable[["ScriptedCluster"], None]
Scenario = Callable[[int], SimulationReport]
"""Runs a script with the given seed."""

PLAN = SimulationPlan(bootstrap_window_ms=1.0)  # the nodes bootstrap the cluster themselves


def scenario(**changes: Any) -> Callable[[Script], Scenario]:
    """Return a decorator that turns a script into a scenario. ``changes`` override fields of ``PLAN``."""
    return lambda script: lambda seed: run_and_report(ScriptedCluster(seed, replace(PLAN, **changes), script))


def checked_scenario(consensus: str | None = None, /, **changes: Any) -> Callable[[Script], Scenario]:
    """Decorate like ``scenario``, with invariant checks on.

    Without ``consensus``, the seed selects Raft, Paxos or a mix of the two.
    """

    def play(script: Script, seed: int) -> SimulationReport:
        algorithms = consensus or ("raft", "paxos", "raft+paxos")[seed % 3]
        return run_and_report(CheckedCluster(seed, replace(PLAN, **changes), script, algorithms))

    return lambda script: partial(play, script)


def bootstrap_scenario(script: Script) -> Scenario:
    """Decorate a script that starts the nodes itself, from empty disks. Invariant checks are on."""
    return lambda seed: run_and_report(_UnstartedCluster(seed, PLAN, script))


class _UncheckedNode(CheckedNode):
    replica_class = NodeRuntime.replica_class
    _on_envelopes = NodeRuntime._on_envelopes
    _on_fatal_error = NodeRuntime._on_fatal_error

    def attach_to_server(self, server: CheckedNodeServerProtocol) -> None:
        self.replica = self._replica


class ScriptedCluster(Simulation):
    node_class: type[CheckedNode] = _UncheckedNode
    checks_invariants = False

    def __init__(self, seed: int, plan: SimulationPlan, script: Script, consensus: str = "raft") -> None:
        super().__init__(seed, consensus=consensus, plan=plan)
        self.faults.stop()
        self.nodes = list(self.servers.values())[: plan.size]  # without spares
        self._script = script

    def play(self) -> None:
        self.start()
        self._script(self)

    def start(self) -> None:
        """Start the nodes that are down, and wait until all have the same leader and data."""
        self.heal_servers(self.nodes)
        self.wait_until(lambda: self.has_converged(self.nodes), "the nodes don't agree")

    @property
    def leader(self) -> SimServer:
        return next(server for server in self.nodes if server.is_leader)

    @property
    def follower(self) -> SimServer:
        return next(server for server in self.nodes if not server.is_leader)

    def wait(self, duration_ms: float) -> None:
        self.world.run(self.world.now_ms + duration_ms)

    def wait_until(self, done: Callable[[], bool], error: str) -> None:
        self.run_until(self.recovery_timeout_ms, done, list(self.servers.values()), error)

    def send[T](self, server: SimServer, request: Request[T]) -> asyncio.Future[T]:
        """Send a request, without waiting for the response."""
        assert server.node is not None
        database = server.node.database
        deadline = server.loop.time() + self.recovery_timeout_ms / 2000

        async def run() -> T:
            return await request(database, deadline)

        return server.loop.create_task(run())

    def call[T](self, server: SimServer, request: Request[T]) -> T:
        """Send a request, and return its result or raise its error."""
        response = self.send(server, request)
        self.wait_until(response.done, f"{server.name} doesn't respond")
        return response.result()

    def put(self, server: SimServer, value: bytes, idempotency_key: str | None = None) -> int:
        """Write the key ``k`` and return the revision."""
        command = Put(b"k", value)
        written: PutResult = self.call(
            server,
            lambda db, deadline: db.execute(command, deadline=deadline, idempotency_key=idempotency_key),
        )
        return written.revision


class CheckedCluster(ScriptedCluster):
    node_class = CheckedNode
    checks_invariants = True


class _UnstartedCluster(CheckedCluster):
    def play(self) -> None:
        self._script(self)
