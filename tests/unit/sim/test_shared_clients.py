"""Simulated stores whose real clients are shared by many tasks, whose calls go over WebSockets."""

from __future__ import annotations

from collections import Counter
from itertools import count

import pytest

from tests.support.scale import scaled
from tools.shared_client.run import PROBES, has_websockets, play
from tools.shared_client.transport import ANSWERED

# These seeds have each kind of store, and each kind of proxy.
SEEDS = 5


@pytest.mark.deep
def test_no_seed_fails_and_every_situation_occurs() -> None:
    probes = Counter[str]()
    outcomes = Counter[str]()
    for seed in count():
        if seed >= max(SEEDS, scaled(4)) and all(probes[name] for name in PROBES):
            break
        assert seed < scaled(4) + 100, f"never seen: {[name for name in PROBES if not probes[name]]}"
        done = play(seed)
        assert done.failure is None, f"seed {seed}: {done.failure}\n{done.trace}"
        assert bool(done.probes[ANSWERED]) == has_websockets(seed), f"seed {seed}"
        probes.update(done.probes)
        outcomes.update(done.outcomes)
    assert outcomes.keys() == {"ok", "fail", "unknown", "cancelled"}
