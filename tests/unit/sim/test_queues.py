"""Tests for queue simulations, which run real producers and workers and compare the queues with a model."""

from collections import Counter
from itertools import count

import pytest

from tests.support.scale import scaled
from tools.job_simulations import queue_crashes, queue_replace, queue_reuse, queue_stories
from tools.job_simulations.queue_backlog import (
    BATCH_PROBE,
    LIMIT_PROBES,
    simulate_backlog,
    simulate_limited_backlog,
)
from tools.job_simulations.queue_fairness import simulate_queue_fairness
from tools.job_simulations.queue_run import PROBES, play
from tools.job_simulations.queue_stream import simulate_job_stream

# The mutant tests run the earlier seeds. Four consecutive seeds cover each type of store.
FIRST_SEED = 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_job_enqueue_and_claim_share_one_log_entry_and_jobs_stay_in_order(seed: int) -> None:
    assert simulate_job_stream(seed).failure is None


@pytest.mark.deep
def test_queue_simulations_match_model_and_hit_every_queue_coverage_probe() -> None:
    probes = Counter[str]()
    for run_count in count():
        if run_count >= scaled(4) and all(probes[name] for name in PROBES):
            break
        assert run_count < scaled(4) + 50, f"never seen: {[name for name in PROBES if not probes[name]]}"
        report = play(FIRST_SEED + run_count)
        assert report.failure is None, f"seed {report.seed}: {report.failure}\n{report.trace}"
        probes.update(report.probes)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + 3))
def test_jobs_that_kill_each_worker_take_no_healthy_job_along(seed: int) -> None:
    report = queue_crashes.simulate_crashing_jobs(seed)
    assert report.failure is None, f"{report.failure}\n{report.trace}"


@pytest.mark.deep
def test_simulations_of_crashing_jobs_hit_every_probe() -> None:
    probes = Counter[str]()
    for run_count in count():
        missing = [name for name in queue_crashes.PROBES if not probes[name]]
        if run_count >= scaled(4) and not missing:
            break
        assert run_count < scaled(4) + 50, f"never seen: {missing}"
        report = queue_crashes.simulate_crashing_jobs(FIRST_SEED + 3 + run_count)
        assert report.failure is None, f"seed {report.seed}: {report.failure}\n{report.trace}"
        probes.update(report.probes)


@pytest.mark.deep
def test_replaced_jobs_run_with_their_last_payload_under_faults() -> None:
    probes = Counter[str]()
    for run_count in count():
        missing = [name for name in queue_replace.PROBES if not probes[name]]
        if run_count >= scaled(4) and not missing:
            break
        assert run_count < scaled(4) + 50, f"never seen: {missing}"
        report = queue_replace.simulate_replacements(FIRST_SEED + run_count)
        assert report.failure is None, f"seed {report.seed}: {report.failure}\n{report.trace}"
        probes.update(report.probes)


@pytest.mark.deep
def test_dead_letters_survive_reuse_of_their_ids_under_faults() -> None:
    probes = Counter[str]()
    for seed in range(scaled(4)):
        report = queue_reuse.simulate_reused_ids(seed)
        assert report.failure is None, f"seed {report.seed}: {report.failure}\n{report.trace}"
        probes.update(report.probes)
    assert all(probes[name] for name in queue_reuse.PROBES), probes


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(scaled(2)))
def test_queue_with_backlog_does_not_starve_other_queues(seed: int) -> None:
    report = simulate_queue_fairness(seed)
    assert report.failure is None, f"{report.failure}\n{report.trace}"


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + scaled(4)))
def test_workers_with_16_slots_acknowledge_backlog_in_batches_and_match_model(seed: int) -> None:
    report = simulate_backlog(seed)
    assert report.failure is None, f"{report.failure}\n{report.trace}"
    assert report.probes[BATCH_PROBE]


@pytest.mark.deep
def test_no_claim_exceeds_a_changing_limit_under_faults() -> None:
    probes = Counter[str]()
    for seed in range(FIRST_SEED, FIRST_SEED + scaled(4)):
        report = simulate_limited_backlog(seed)
        assert report.failure is None, f"seed {report.seed}: {report.failure}\n{report.trace}"
        probes.update(report.probes)
    assert all(probes[name] for name in LIMIT_PROBES), probes


@pytest.mark.deep
def test_stories_of_jobs_match_model_under_faults_and_clears() -> None:
    probes = Counter[str]()
    for run_count in count():
        missing = [name for name in queue_stories.PROBES if not probes[name]]
        if run_count >= scaled(4) and not missing:
            break
        assert run_count < scaled(4) + 50, f"never seen: {missing}"
        report = queue_stories.simulate_stories(FIRST_SEED + run_count)
        assert report.failure is None, f"seed {report.seed}: {report.failure}\n{report.trace}"
        probes.update(report.probes)
