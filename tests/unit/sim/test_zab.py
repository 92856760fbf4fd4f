"""Tests for simulations with Zab, alone and mixed with the other algorithms."""

import pytest

from raftkv.sim import simulate_seed
from raftkv.sim.faults.swarm import SCRAMBLED_ELECTION_FAULT
from raftkv.sim.run import Simulation
from tests.support.scale import scaled


def test_mixed_cluster_draws_from_all_algorithms() -> None:
    simulation = Simulation(0, consensus="mixed")
    assert {simulation.draw_consensus_algorithm() for _ in range(50)} == {"raft", "paxos", "zab"}


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["zab", "mixed"])
def test_cluster_keeps_invariants_and_recovers_after_scrambled_elections(consensus: str) -> None:
    scrambled_runs = 0
    for seed in range(scaled(200)):
        if SCRAMBLED_ELECTION_FAULT in dict(Simulation(seed, consensus=consensus).plan.fault_rates):
            report = simulate_seed(seed, consensus=consensus)
            assert report.failure is None, f"seed {seed}: {report.failure}\n{report.trace}"
            scrambled_runs += f"fault {SCRAMBLED_ELECTION_FAULT}" in report.probes
            if scrambled_runs == scaled(4):
                return
    pytest.fail(f"only {scrambled_runs} runs had a scrambled election")
