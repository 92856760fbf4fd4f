"""Tests for simulations with Paxos elections, in which voters send their logs to candidates."""

from collections import Counter

import pytest

from raftkv.sim import simulate_seed
from tests.support.scale import SCALE, scaled

PROBES = ("log promised", "fault divergent_logs")


@pytest.mark.deep
@pytest.mark.parametrize("consensus", ["paxos", "raft+paxos"])
def test_paxos_and_mixed_consensus_clusters_keep_invariants_under_random_faults(consensus: str) -> None:
    hits = Counter[str]()
    for seed in range(scaled(30)):
        report = simulate_seed(seed, consensus=consensus)
        assert report.failure is None, f"seed {seed}: {report.failure}\n{report.trace}"
        hits.update(report.probes)
        if seed >= 7 and all(hits[probe] for probe in PROBES):
            return
    assert SCALE < 1, f"{hits=}"
