"""Tests for the simulation in which an operator pauses and triggers a schedule with real schedulers."""

from collections import Counter
from itertools import count

import pytest

from tests.support.scale import scaled
from tools.job_simulations.schedule_run import PROBES, simulate_schedule, simulate_slow_retries

# The mutant tests run the earlier seeds. Four consecutive seeds cover each type of store.
FIRST_SEED = 3


@pytest.mark.deep
def test_schedule_simulations_keep_promises_and_hit_every_coverage_probe() -> None:
    probes = Counter[str]()
    for run_count in count():
        if run_count >= scaled(4) and all(probes[name] for name in PROBES):
            break
        assert run_count < scaled(4) + 50, f"never seen: {[name for name in PROBES if not probes[name]]}"
        report = simulate_schedule(FIRST_SEED + run_count)
        assert report.failure is None, f"seed {report.seed}: {report.failure}\n{report.trace}"
        probes.update(report.probes)


@pytest.mark.deep
def test_slow_retries_cost_no_scheduled_run() -> None:
    for seed in range(scaled(4)):
        report = simulate_slow_retries(seed)
        assert report.failure is None, f"seed {seed}: {report.failure}\n{report.trace}"
