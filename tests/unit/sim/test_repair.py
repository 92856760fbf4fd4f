"""Tests for corruption repair, in scripted scenarios and under random faults."""

from dataclasses import replace
from random import Random

import pytest

from raftkv.sim.faults.swarm import draw_base_plan
from raftkv.sim.report import SimulationReport, run_and_report
from raftkv.sim.run import Simulation
from tests.support.scale import scaled
from tools.mutants.corruption import SCENARIOS


@pytest.mark.slow
@pytest.mark.parametrize("name", SCENARIOS)
def test_cluster_keeps_invariants_in_scripted_corruption_scenarios(name: str) -> None:
    for seed in range(scaled(6)):
        report = SCENARIOS[name](seed)
        assert report.failure is None, f"seed {seed}: {report.failure}\n{report.trace}"


def simulate_with_bit_flips(seed: int) -> SimulationReport:
    """Run a random simulation with frequent bit flips. With odd seeds, nodes also scrub their files."""
    plan = draw_base_plan(Random(f"repairs of {seed}"))
    faults = {**dict(plan.fault_rates), "flipped_bit": 6_000 / plan.duration_ms}
    plan = replace(
        plan,
        size=max(3, plan.size),
        fault_rates=tuple(faults.items()),
        repairs_corruption=True,
        scrub_interval_ms=plan.duration_ms / 5 * (seed % 2),
    )
    return run_and_report(Simulation(seed, consensus=("raft", "paxos", "raft+paxos")[seed % 3], plan=plan))


@pytest.mark.deep
def test_cluster_repairs_corruption_and_keeps_invariants_under_frequent_bit_flips() -> None:
    repairs = 0
    for seed in range(max(4, scaled(8))):
        report = simulate_with_bit_flips(seed)
        assert report.failure is None, f"seed {seed}: {report.failure}\n{report.trace}"
        repairs += report.probes["damage repaired"]
    assert repairs
