"""Tests for the scenarios of MIT 6.5840's key-value labs (2 and 4), in virtual time.

The labs' generic test (clients, unreliable network, full-cluster crashes, partitions) runs in the simulator,
which checks linearizability and exactly-once writes (docs/internals/how-it-is-tested.md). The other tests
drive replicas directly.
"""

from collections import Counter
from dataclasses import dataclass

import pytest

from raftkv.consensus import Envelope
from raftkv.consensus.types import RaftLimits, RaftTiming
from raftkv.replica.pending import ReplicaLimits
from raftkv.sim import run as run_module
from raftkv.sim import simulate_seed
from raftkv.sim.world.plan import NetworkPlan, SimulationPlan, SnapshotPlan
from raftkv.state_machine.commands.results import PutResult
from tests.support.conformance.lab import LabCluster
from tests.support.replica.harness import ReplicaCluster, ReplicaServer
from tests.support.scale import sample_cases, scaled
from tools.harness.encoded import encode_compact

SEEDS = max(2, scaled(2))  # faults come at random, and a single run may have none
HEARTBEAT_MS = RaftTiming().heartbeat_ms


@dataclass(frozen=True)
class LabScenario:
    """The dimensions of the labs' generic test."""

    clients: int = 5
    servers: int = 5
    unreliable: bool = False
    crashes: bool = False
    partitions: bool = False
    keys: int = 1
    conditions: float = 0.3
    snapshots: bool = False  # else none is ever taken
    long_cuts: bool = False  # of a follower, while the others take snapshots

    def plan(self) -> SimulationPlan:
        faults = [("mass_power_cut", 2.0)] * self.crashes + [("split", 3.0)] * self.partitions
        faults += [("isolate_long", 2.0)] * self.long_cuts
        return SimulationPlan(
            size=self.servers,
            timing=RaftTiming(),
            limits=RaftLimits(),
            replica_limits=ReplicaLimits(),
            network=NetworkPlan(
                min_delay_ms=0.1,
                mean_delay_ms=13.0 if self.unreliable else 0.4,
                loss_rate=0.1 if self.unreliable else 0.0,
                duplication_rate=0.0,
                keeps_order=not self.unreliable,
                late_duplicate_delay_ms=1.0,
                max_frames_in_flight=1000,
            ),
            snapshots=SnapshotPlan(
                trigger_bytes=500 if self.snapshots else 0,
                retained_entries=0,
                chunk_delay_ms=0.05,
                timeout_ms=300.0,
            ),
            fsync_ms=1.0,
            segment_bytes=1 << 16,
            clock_drift=0.0,
            fault_rates=tuple(faults),
            outage_ms=300.0,
            duration_ms=7_000.0,
            client_count=self.clients,
            key_count=self.keys,
            think_ms=30.0,
            request_timeout_ms=5_000.0,
            read_fraction=0.4,
            lease_read_fraction=0.0,
            conditional_write_fraction=self.conditions,
            max_value_bytes=20,
        )


SCENARIOS = {
    "TestReliablePut": LabScenario(clients=1, servers=1, conditions=0.8),
    "TestPutConcurrentReliable": LabScenario(clients=10, servers=1, conditions=0.8),
    "TestUnreliableNet": LabScenario(clients=1, servers=2, unreliable=True, conditions=0.8),
    "TestBasic4B": LabScenario(clients=1),
    "TestConcurrent4B": LabScenario(),
    "TestUnreliable4B": LabScenario(unreliable=True),
    "TestManyPartitionsOneClient4B": LabScenario(clients=1, partitions=True),
    "TestManyPartitionsManyClients4B": LabScenario(partitions=True),
    "TestPersistOneClient4B": LabScenario(clients=1, crashes=True),
    "TestPersistConcurrent4B": LabScenario(crashes=True),
    "TestPersistConcurrentUnreliable4B": LabScenario(unreliable=True, crashes=True),
    "TestPersistPartition4B": LabScenario(crashes=True, partitions=True),
    "TestPersistPartitionUnreliable4B": LabScenario(unreliable=True, crashes=True, partitions=True),
    "TestPersistPartitionUnreliableLinearizable4B": LabScenario(
        clients=15, servers=7, unreliable=True, crashes=True, partitions=True, keys=5
    ),
    "TestUnreliableOneKey4A": LabScenario(unreliable=True, conditions=1.0),
    "TestSnapshotRPC4C": LabScenario(servers=3, snapshots=True, long_cuts=True),
    "TestSnapshotRecover4C": LabScenario(clients=1, crashes=True, snapshots=True),
    "TestSnapshotRecoverManyClients4C": LabScenario(clients=20, crashes=True, keys=5, snapshots=True),
    "TestSnapshotUnreliable4C": LabScenario(unreliable=True, snapshots=True),
    "TestSnapshotUnreliableRecover4C": LabScenario(unreliable=True, crashes=True, snapshots=True),
    "TestSnapshotUnreliableRecoverConcurrentPartition4C": LabScenario(
        unreliable=True, crashes=True, partitions=True, snapshots=True
    ),
    "TestSnapshotUnreliableRecoverConcurrentPartitionLinearizable4C": LabScenario(
        clients=15, servers=7, unreliable=True, crashes=True, partitions=True, keys=5, snapshots=True
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", sample_cases(SCENARIOS, 12))
def test_lab_scenario_stays_linearizable_under_configured_faults(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    scenario = SCENARIOS[name]
    monkeypatch.setattr(run_module, "draw_plan", lambda *_: scenario.plan())
    probes = Counter[str]()
    outcomes = Counter[str]()

    # The checks at the end of a run restart nodes, too. These starts don't belong to the scenario.
    during_faults = Counter[str]()
    end_faults = run_module.Simulation.end_faults

    def count_and_end_faults(simulation: run_module.Simulation) -> None:
        during_faults.update(simulation.world.probes)
        end_faults(simulation)

    monkeypatch.setattr(run_module.Simulation, "end_faults", count_and_end_faults)
    for seed in range(SEEDS):
        report = simulate_seed(seed)
        assert report.failure is None, f"seed {seed}: {report.failure}\n{report.trace}"
        assert report.node_count == scenario.servers
        probes.update(report.probes)
        outcomes.update(report.outcomes)
    assert outcomes["ok"] > 20 * SEEDS, outcomes  # otherwise the run proves nothing
    assert bool(probes["fault mass_power_cut"]) is scenario.crashes
    assert bool(probes["fault split"]) is scenario.partitions
    assert bool(probes["frame lost"]) is scenario.unreliable
    assert bool(probes["Snapshot taken"]) is scenario.snapshots
    assert bool(during_faults["start from a snapshot"]) is (scenario.snapshots and scenario.crashes)
    assert probes["snapshot installed"] or not scenario.long_cuts
    if not (scenario.crashes or scenario.partitions or scenario.unreliable or scenario.long_cuts):
        # At the end, the simulator abandons a minority, along with its clients' pending requests.
        assert outcomes.total() - outcomes["ok"] <= SEEDS * scenario.clients


@pytest.mark.slow
@pytest.mark.parametrize("through", ["leader", "follower"])
def test_sequential_writes_average_under_third_of_heartbeat_interval(through: str) -> None:
    """TestSpeed4B, in virtual time."""
    lab = LabCluster(3)
    leader = lab.leader()
    lab.run(100)
    name = leader if through == "leader" else lab.others(leader)[0]
    started_ms = lab.now_ms
    for number in range(200):
        data = b"%d" % number
        assert lab.propose(name, data)
        assert lab.run(1000, lambda data=data: name in lab.applied_indexes.get(data, {}))  # type: ignore[misc]
    assert (lab.now_ms - started_ms) / 200 < HEARTBEAT_MS / 3


class PartitionedCluster(ReplicaCluster):
    """Five replicas that are partitioned in two until ``minority`` is emptied."""

    def __init__(self, seed: int = 0) -> None:
        self.minority: set[str] = set()
        super().__init__(5, seed=seed)

    def send(self, envelope: Envelope) -> None:
        if (envelope.sender in self.minority) is (envelope.receiver in self.minority):
            super().send(envelope)

    def part(self) -> tuple[ReplicaServer, ReplicaServer, list[ReplicaServer]]:
        """Put the leader and a follower into the minority. Return both, and the other servers."""
        leader = self.elect()
        ally, *rest = self.followers
        self.minority = {leader.name, ally.name}
        return leader, ally, rest


@pytest.mark.parametrize("seed", range(scaled(5)))
def test_minority_completes_no_request_until_partition_heals(seed: int) -> None:
    """TestOnePartition4B: writes and reads on either side."""
    cluster = PartitionedCluster(seed)
    leader, ally, rest = cluster.part()
    for server in (leader, ally):
        server.put(b"k", b"minority " + server.name.encode(), ticket="put", timeout_ms=60_000)
        server.add_read_barrier("get", timeout_ms=60_000)
    cluster.advance(1000)
    rest[0].put(b"k", b"majority", ticket="put")
    cluster.advance(100)
    assert rest[0].get_result("put") == PutResult(1, 1)
    rest[1].add_read_barrier("get")
    cluster.advance(100)
    assert rest[1].get_result("get") is None
    assert leader.results == ally.results == {}
    cluster.minority = set()
    cluster.advance(3000)
    for server in (leader, ally):
        result = server.get_result("put")
        assert isinstance(result, PutResult)
        assert result.revision in (2, 3)
        assert server.get_result("get") is None
    assert {server.machine.store.revision for server in cluster.live_servers} == {3}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(5)))
def test_writes_sent_to_minority_leader_are_applied_once_after_partition_heals(seed: int) -> None:
    """TestLeaderPartition4A."""
    cluster = PartitionedCluster(seed)
    leader, _, rest = cluster.part()
    for number in range(100):
        leader.put(b"%d" % number, timeout_ms=60_000)
        leader.run_until_idle()
    cluster.advance(3000)
    assert leader.results == {}
    for server in rest:
        server.put(b"other " + server.name.encode())
    cluster.advance(100)
    cluster.minority = set()
    cluster.advance(5000)
    results = [leader.get_result(b"%d" % number) for number in range(100)]
    assert all(isinstance(result, PutResult) and result.created for result in results)
    assert {server.machine.store.revision for server in cluster.live_servers} == {103}


def test_snapshot_is_small_after_history_compaction() -> None:
    """TestSnapshotSize4C: a key that was written two hundred times is in it once, and the log is empty.
    The lab's store keeps no old revisions, so they are compacted first.
    """
    cluster = ReplicaCluster()
    leader = cluster.elect()
    for number in range(200):
        leader.put(b"k", b"%d" % number, ticket=number)
        cluster.settle()
    leader.replica.writes.enqueue(encode_compact(200), "compact", cluster.now_ms + 5000)
    cluster.settle()
    leader.take_snapshot()
    assert leader.machine.store.revision == 200
    assert sum(map(len, leader.snapshot[1])) < 500
    assert leader.replica.node.log.last_index == leader.replica.node.log.boundary.index
