"""Tests for simulated gray failures: their share of plans, full disks and limited bandwidth."""

import errno
from pathlib import Path
from random import Random

import pytest

from raftkv.consensus.messages import AppendEntries, Envelope, Heartbeat
from raftkv.consensus.types import Entry, EntryKind, Index, NodeId, Term
from raftkv.sim import simulate_seed
from raftkv.sim.faults.swarm import GRAY_FAILURE_TRIALS, GRAY_FAULTS, draw_base_plan, maybe_add_gray_failures
from raftkv.sim.run import Simulation
from raftkv.sim.world.files import SimFileSystem
from raftkv.sim.world.network import SimNetwork
from raftkv.sim.world.plan import NetworkPlan
from raftkv.sim.world.world import SimWorld

N1 = NodeId("n1")
N2 = NodeId("n2")
DIRECTORY = Path("/data")


def test_minority_of_plans_get_gray_failures_and_every_type_occurs() -> None:
    plans = [draw_base_plan(Random(seed)) for seed in range(200)]
    gray = [maybe_add_gray_failures(plan, Random(seed)) for seed, plan in enumerate(plans)]
    changed = [gray_plan for gray_plan, plan in zip(gray, plans, strict=True) if gray_plan is not plan]
    assert 30 < len(changed) < 90
    assert {plan.gray_failure for plan in changed} == set(GRAY_FAILURE_TRIALS)
    assert {kind for plan in changed for kind, _ in plan.fault_rates} >= set(GRAY_FAULTS)


@pytest.mark.deep
@pytest.mark.parametrize("trial", GRAY_FAILURE_TRIALS)
def test_cluster_keeps_invariants_under_each_type_of_gray_failure(trial: str) -> None:
    """Further seeds are tried by ``raftkv simulate``."""
    report = simulate_seed(next(seed for seed in range(60) if Simulation(seed).plan.gray_failure == trial))
    assert report.failure is None
    assert report.probes[f"trial {trial}"] == 1


def test_filled_disk_raises_enospc_until_space_is_freed() -> None:
    files = SimFileSystem(Random(1))
    file = files.create(DIRECTORY / "a")
    file.append(b"x" * 100)
    files.fill_disk(50)
    assert files.disk_usage(DIRECTORY).free_bytes == 50
    file.append(b"x" * 50)
    with pytest.raises(OSError, match="No space") as caught:
        file.append(b"x")
    assert caught.value.errno == errno.ENOSPC
    with pytest.raises(OSError, match="No space"):
        files.allocate(DIRECTORY / "b", 1)
    files.unlink(DIRECTORY / "a")
    files.allocate(DIRECTORY / "b", 150)
    assert files.disk_usage(DIRECTORY).free_bytes == 0
    files.restore_free_space()
    assert files.disk_usage(DIRECTORY).free_bytes > 1_000_000


def test_large_message_on_slow_link_delays_appends_but_not_heartbeats() -> None:
    world = SimWorld(1)
    arrivals: list[tuple[float, str]] = []

    def deliver(receiver: NodeId, frame: object) -> None:
        assert isinstance(frame, list)
        arrivals.extend((round(world.now_ms), type(envelope.message).__name__) for envelope in frame)

    plan = NetworkPlan(0.1, 0.1, 0.0, 0.0, False, 1.0, 1000)
    network = SimNetwork(world, plan, (N1, N2), deliver, lambda told, lost: None)
    network.limit_bandwidth(network.links, 10.0)
    entry = Entry(Index(1), Term(1), EntryKind.BATCH, 0, b"x" * 1_000)
    large, small = (AppendEntries(Index(0), Term(0), entries, Index(0)) for entries in ((entry,), ()))
    for message, is_bulk in ((large, True), (small, True), (Heartbeat(1, Index(0), Index(0), 0), False)):
        network.send([Envelope(N1, N2, Term(1), message, is_bulk)])
    world.run(1_000.0)
    assert [name for _, name in arrivals] == ["Heartbeat", "Heartbeat", "AppendEntries", "AppendEntries"]
    assert arrivals[1][0] <= 1
    assert arrivals[2][0] >= 100
