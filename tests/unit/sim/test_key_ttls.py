"""Tests of the simulation in which keys with TTLs live through outages, restores and wrong clocks."""

import pytest

from raftkv.sim.report import run_and_report, simulate_seed
from raftkv.sim.ttls.faults import TTL_FAULTS
from raftkv.sim.ttls.run import TtlSimulation
from tests.support.scale import scaled

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("seed", "consensus"), [(8, "raft"), (9, "paxos"), (12, "zab")])
def test_keys_end_on_time(seed: int, consensus: str) -> None:
    for each in range(seed, seed + scaled(1)):
        report = run_and_report(TtlSimulation(each, consensus=consensus))
        assert report.failure is None, f"seed {each}: {report.failure}\n{report.trace}"
        assert report.outcomes["ok"]
        assert report.outcomes["key_not_found"]


def test_ordinary_seed_runs_it_reproducibly_with_selected_faults() -> None:
    first, second = (simulate_seed(6, frozenset({1, 3}), test_history=None) for _ in range(2))
    assert {fault.kind for fault in first.faults} <= set(TTL_FAULTS)
    assert [fault.number for fault in first.faults] == [1, 3]
    assert (first.failure, first.digest) == (None, second.digest)
