"""Tests for stale copies of data directories among nodes that aren't voters, as far as they know."""

import pytest

from tools.mutants import learners
from tools.mutants.mutant import Mutant


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, 2], ids=["paxos", "raft", "zab"])
@pytest.mark.parametrize("mutant", learners.ALL, ids=lambda mutant: mutant.name)
def test_scenario_passes_with_its_safeguard(mutant: Mutant, seed: int) -> None:
    report = mutant.run_seed(seed)
    assert report.failure is None, f"{report.failure}\n{report.trace}"
