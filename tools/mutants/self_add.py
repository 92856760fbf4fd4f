"""Mutants of ``--add-self``, and their scenarios, for ``table.py``.

The new node uses the real client, and the members serve the real REST API.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from raftkv.config import Address, Config
from raftkv.consensus.types import NodeId
from raftkv.database import NodeDatabase
from raftkv.server.environment import FrontEnd
from raftkv.server.membership import self_add
from raftkv.server.runtime import NodeRuntime
from raftkv.sim.node.rest import RestFrontEnd
from raftkv.sim.node.server import SimServer
from raftkv.sim.report import SimulationReport, run_and_report
from raftkv.sim.world.loop import VirtualLoop
from raftkv.sim.world.network_loop import NetworkLoop
from raftkv.sim.world.plan import SimulationPlan
from raftkv.sim.world.sockets import SocketNetwork
from tools.mutants.cluster import PLAN, CheckedCluster, Scenario, Script, ScriptedCluster
from tools.mutants.mutant import Mutant

# Enough time for a node to add itself, if it is allowed to.
_SELF_ADD_TIMEOUT_MS = 20_000.0


class _RestCluster(ScriptedCluster):
    def __init__(self, seed: int, plan: SimulationPlan, script: Script, consensus: str) -> None:
        super().__init__(seed, plan, script, consensus)
        self._sockets = SocketNetwork(self.world)

    def make_loop(self, name: str, clock_rate: float, get_disk_wait_s: Callable[[], float]) -> VirtualLoop:
        return NetworkLoop(self._sockets, name, clock_rate, get_disk_wait_s)  # type: ignore[abstract]

    def make_front_end(self, server: SimServer, config: Config, database: NodeDatabase) -> FrontEnd:
        return RestFrontEnd(server, self._sockets, config, database)


class _CheckedRestCluster(_RestCluster, CheckedCluster):
    pass


def _scenario(cluster_cls: type[_RestCluster], plan: SimulationPlan) -> Callable[[Script], Scenario]:
    def run(script: Script, seed: int) -> SimulationReport:
        return run_and_report(cluster_cls(seed, plan, script, ("raft", "paxos", "raft+paxos")[seed % 3]))

    return lambda script: partial(run, script)


def _start_at_a_new_address(server: SimServer) -> None:
    server.starts_as_new_member = True
    server.add_self_address = Address(server.name, 3)
    server.start()


def _wait_until_voter(cluster: ScriptedCluster, server: SimServer) -> None:
    def is_voter() -> bool:
        node = server.consensus
        return node is not None and server.name in node.membership.voters and not node.membership.is_joint

    servers = list(cluster.servers.values())
    cluster.run_until(
        _SELF_ADD_TIMEOUT_MS, lambda: is_voter() and cluster.has_converged(servers), servers, "no voter"
    )


@_scenario(_CheckedRestCluster, PLAN)
def machine_is_lost(cluster: ScriptedCluster) -> None:
    """Check that the replacement for a lost member waits for a quorum, and then becomes a voter."""
    lost, other, survivor = cluster.world.random.sample(cluster.nodes, 3)
    revision = cluster.put(survivor, b"kept")
    other.kill()
    lost.kill()
    lost.replace_disk(None, is_detectable_by_all=False)
    cluster.safety_checker.discard_votes(lost.name)
    _start_at_a_new_address(lost)
    cluster.wait(_SELF_ADD_TIMEOUT_MS)
    assert survivor.consensus is not None
    assert len(survivor.consensus.membership.voters) == 3, "a member is removed without a quorum"
    other.start()
    _wait_until_voter(cluster, lost)
    assert cluster.safety_checker.committed_membership.get_address(lost.name) == f"{lost.name}:3"
    assert lost.machine.store.revision == revision


@_scenario(_RestCluster, replace(PLAN, spare_count=1))
def cluster_is_recreated(cluster: ScriptedCluster) -> None:
    """Let a new node find a cluster that has no quorum to add it, then restart all members on empty disks."""
    new_server = cluster.servers[NodeId("n4")]
    for server in cluster.nodes[1:]:
        server.kill()
    _start_at_a_new_address(new_server)
    cluster.wait_until(lambda: new_server.is_listening, "the new node doesn't start")
    cluster.wait(cluster.world.random.uniform(0, 3_000))
    for server in cluster.nodes:
        server.kill()
        server.replace_disk(None, is_detectable_by_all=False)
    cluster.heal_servers(cluster.nodes)
    _wait_until_voter(cluster, new_server)
    assert new_server.process_number == 1, "the node was restarted"


ALL = (
    Mutant(
        "self-add waits forever for a former member",
        ((self_add, "_REMOVE_AFTER_SILENCE_S", float("inf")),),
        scenario=machine_is_lost,
    ),
    Mutant(
        "empty node never leaves a defunct cluster",
        ((NodeRuntime, "_stop_to_rejoin", lambda self: None),),
        scenario=cluster_is_recreated,
    ),
)
