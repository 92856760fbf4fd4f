"""Simulated stores with real producers and workers, whose queues are compared with a model."""

from __future__ import annotations

from collections import Counter
from itertools import count

import pytest

from tests.support.scale import scaled
from tools.shared_client.queue_run import PROBES, play
from tools.shared_client.queue_stream import stream_jobs
from tools.shared_client.queue_turns import take_turns

# The tests of the mutants play the earlier seeds. Four seeds in a row have each kind of store.
FIRST_SEED = 3


@pytest.mark.parametrize("seed", range(2))
def test_a_stream_of_jobs_shares_entries_and_keeps_its_order(seed: int) -> None:
    assert stream_jobs(seed).failure is None


@pytest.mark.deep
def test_no_seed_fails_and_every_situation_occurs() -> None:
    probes = Counter[str]()
    for played in count():
        if played >= scaled(4) and all(probes[name] for name in PROBES):
            break
        assert played < scaled(4) + 50, f"never seen: {[name for name in PROBES if not probes[name]]}"
        done = play(FIRST_SEED + played)
        assert done.failure is None, f"seed {done.seed}: {done.failure}\n{done.trace}"
        probes.update(done.probes)


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(scaled(2)))
def test_a_backlog_starves_no_other_queue(seed: int) -> None:
    done = take_turns(seed)
    assert done.failure is None, f"{done.failure}\n{done.trace}"
