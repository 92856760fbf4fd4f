"""Tests for the check at the end of each simulation that all members have returned to full health."""

from dataclasses import replace

import pytest

from raftkv.sim import simulate_seed
from raftkv.sim.history.plan import SMALL_ARCHIVE_BYTES, HistoryPlan
from raftkv.sim.history.run import HistorySimulation
from raftkv.sim.report import run_and_report
from raftkv.sim.run import Simulation
from raftkv.sim.world.plan import SimulationPlan

QUIET = SimulationPlan(
    duration_ms=3_000.0,
    outage_ms=200.0,
    request_timeout_ms=1_000.0,
    client_count=1,
    key_count=1,
    think_ms=100.0,
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "repairs", "replacements"),
    [("lost_disk", True, 1), ("missing_segment", False, 1), ("missing_segment", True, 0)],
)
def test_only_members_that_cannot_repair_their_data_are_replaced(
    fault: str, repairs: bool, replacements: int
) -> None:
    report = run_and_report(
        Simulation(0, plan=replace(QUIET, fault_rates=((fault, 5.0),), repairs_corruption=repairs))
    )
    assert report.failure is None, report.trace
    assert report.probes[f"fault {fault}"]
    assert report.probes["member replaced after the faults"] == replacements


@pytest.mark.deep
def test_sharded_simulation_fails_if_member_stays_unhealthy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "raftkv.sim.run.find_health_problems", lambda server, _: ["it is ill"] * (server.name == "n21")
    )
    monkeypatch.setattr("raftkv.sim.sharding.groups._SETTLE_TIMEOUT_MS", 15_000.0)
    assert "n21: it is ill" in str(simulate_seed(1, group_count=2).failure)


@pytest.mark.deep
def test_history_simulation_fails_on_spurious_archive_space_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.archive.status._newest_evicted_change_age_ms", lambda _: 1_000)
    plan = HistoryPlan(duration_ms=2_000.0, node_count=1, archive_limits_bytes=(SMALL_ARCHIVE_BYTES,))
    assert "lacks space for its history" in str(run_and_report(HistorySimulation(0, plan=plan)).failure)
