"""Nodes that repair damage: in scripts, and under the random faults of a seed."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from raftkv.sim.faults.swarm import draw_base_plan
from raftkv.sim.report import SimulationReport, run_and_report
from raftkv.sim.run import Simulation
from tests.support.scale import scaled
from tools.mutants.damage import SCENARIOS


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_scenario(name: str) -> None:
    for seed in range(scaled(6)):
        played = SCENARIOS[name](seed)
        assert played.failure is None, f"seed {seed}: {played.failure}\n{played.trace}"


def play_with_repairs(seed: int) -> SimulationReport:
    """A random run in which bits flip often. In every other one, nodes also scrub their files."""
    plan = draw_base_plan(Random(f"repairs of {seed}"))
    faults = {**dict(plan.fault_rates), "flipped_bit": 6_000 / plan.duration_ms}
    plan = replace(
        plan,
        size=max(3, plan.size),
        fault_rates=tuple(faults.items()),
        repairs_corruption=True,
        scrub_interval_ms=plan.duration_ms / 5 * (seed % 2),
    )
    return run_and_report(Simulation(seed, consensus=("raft", "paxos", "mixed")[seed % 3], plan=plan))


@pytest.mark.deep
def test_random_faults() -> None:
    repairs = 0
    for seed in range(max(4, scaled(8))):
        played = play_with_repairs(seed)
        assert played.failure is None, f"seed {seed}: {played.failure}\n{played.trace}"
        repairs += played.probes["damage repaired"]
    assert repairs
