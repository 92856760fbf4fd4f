"""Tests for the simulation in which a tenant fills and frees its storage limit."""

from collections import Counter

import pytest

from tests.support.scale import scaled
from tools.job_simulations.storage_limit_run import PROBES, simulate_storage_limit


@pytest.mark.deep
def test_storage_limit_simulations_keep_promises_and_hit_every_coverage_probe() -> None:
    probes = Counter[str]()
    for seed in range(scaled(4)):
        report = simulate_storage_limit(seed)
        assert report.failure is None, f"seed {seed}: {report.failure}\n{report.trace}"
        probes.update(report.probes)
    assert all(probes[name] for name in PROBES), probes
