"""Tests for simulations in which many tasks share real clients, whose calls go over WebSockets."""

from collections import Counter
from itertools import count

import pytest

from tests.support.scale import scaled
from tools.shared_client.run import PROBES, has_websockets, play
from tools.shared_client.transport import RESPONSE_PROBE

# This many seeds cover each type of store and proxy.
SEEDS = 5


@pytest.mark.deep
def test_shared_client_simulations_keep_invariants_and_hit_every_coverage_probe_and_outcome() -> None:
    probes = Counter[str]()
    outcomes = Counter[str]()
    for seed in count():
        if seed >= max(SEEDS, scaled(4)) and all(probes[name] for name in PROBES):
            break
        assert seed < scaled(4) + 100, f"never seen: {[name for name in PROBES if not probes[name]]}"
        report = play(seed)
        assert report.failure is None, f"seed {seed}: {report.failure}\n{report.trace}"
        assert bool(report.probes[RESPONSE_PROBE]) == has_websockets(seed), f"seed {seed}"
        probes.update(report.probes)
        outcomes.update(report.outcomes)
    assert outcomes.keys() == {"ok", "fail", "unknown", "cancelled"}
