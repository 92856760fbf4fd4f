"""Gray failures in the simulator: which seeds have them, disks that fill up, links that are narrow."""

from __future__ import annotations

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


def test_some_seeds_have_them_and_the_others_are_as_they_were_drawn() -> None:
    plans = [draw_base_plan(Random(seed)) for seed in range(200)]
    gray = [maybe_add_gray_failures(plan, Random(seed)) for seed, plan in enumerate(plans)]
    changed = [one for one, plan in zip(gray, plans, strict=True) if one is not plan]
    assert 30 < len(changed) < 90
    assert {plan.gray_failure for plan in changed} == set(GRAY_FAILURE_TRIALS)
    assert {kind for plan in changed for kind, _ in plan.fault_rates} >= set(GRAY_FAULTS)


@pytest.mark.deep
@pytest.mark.parametrize("trial", GRAY_FAILURE_TRIALS)
def test_a_cluster_with_one_gray_failure_serves(trial: str) -> None:
    """Further seeds are tried by ``raftkv simulate``."""
    report = simulate_seed(next(seed for seed in range(60) if Simulation(seed).plan.gray_failure == trial))
    assert report.failure is None
    assert report.probes[f"trial {trial}"] == 1


def test_a_disk_is_full_up_to_a_size() -> None:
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


def test_on_a_narrow_link_a_large_message_holds_up_its_own_kind_only() -> None:
    world = SimWorld(1)
    came: list[tuple[float, str]] = []

    def deliver(receiver: NodeId, frame: object) -> None:
        assert isinstance(frame, list)
        came.extend((round(world.now_ms), type(each.message).__name__) for each in frame)

    plan = NetworkPlan(0.1, 0.1, 0.0, 0.0, False, 1.0, 1000)
    network = SimNetwork(world, plan, (N1, N2), deliver, lambda told, lost: None)
    network.limit_bandwidth(network.links, 10.0)
    entry = Entry(Index(1), Term(1), EntryKind.BATCH, 0, b"x" * 1_000)
    large, small = (AppendEntries(Index(0), Term(0), entries, Index(0)) for entries in ((entry,), ()))
    for message, is_bulk in ((large, True), (small, True), (Heartbeat(1, Index(0), Index(0), 0), False)):
        network.send([Envelope(N1, N2, Term(1), message, is_bulk)])
    world.run(1_000.0)
    assert [name for _, name in came] == ["Heartbeat", "AppendEntries", "AppendEntries"]
    assert came[0][0] <= 1
    assert came[1][0] >= 100
