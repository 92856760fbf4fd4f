"""Seeds of the simulator: they pass, and they are reproducible."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.sim import play
from raftkv.sim.probes import PROBES
from raftkv.sim.run import Simulation
from tests.support.scale import scaled, spread

TESTS = min(8, scaled(24))  # that share the seeds, so that workers can share them, too
SEEDS = (0, 8, 15)
DIGESTS = f"from raftkv.sim import play; print([play(seed).digest for seed in {SEEDS}])"


@pytest.mark.parametrize("first", spread(range(TESTS), 8))
def test_no_seed_fails(first: int) -> None:
    """``raftkv simulate --seeds 1000 --probes`` does so, too, and finds every rare path taken."""
    successes = []  # by seed: in some, a full queue rejects more requests than all others send
    for seed in range(first, scaled(24), TESTS):
        report = play(seed)
        assert report.failure is None, f"seed {seed}: {report.failure}\n{report.trace}"
        assert set(report.probes) <= set(PROBES), "one is counted under a name that nothing looks for"
        successes.append(report.outcomes["ok"] / sum(report.outcomes.values()))
    assert sum(successes) / len(successes) > 1 / 4, "a cluster that does nothing is safe, too"


def test_every_size_is_drawn() -> None:
    assert {Simulation(seed).plan.size for seed in range(100)} == set(range(1, 8))


def test_some_outcomes_are_unknown() -> None:
    assert any(play(seed).outcomes["unknown"] for seed in range(100, 130))


@pytest.mark.deep
def test_a_seed_gives_the_same_trace_in_any_process() -> None:
    hash_seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"  # not that of this process
    done = subprocess.run(
        [sys.executable, "-c", DIGESTS],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=True,
        timeout=600,  # on a busy machine
    )
    own = [play(seed).digest for seed in SEEDS]
    assert done.stdout == f"{own}\n"
    assert len(set(own)) == len(SEEDS)


def test_the_command_reports_and_succeeds() -> None:
    done = CliRunner().invoke(main, ["simulate", "--seeds", "2", "--from", "5", "--jobs", "1"])
    assert done.exit_code == 0
    assert done.stdout.startswith("2 seeds, 0 failed; ")


@pytest.mark.deep
def test_a_candidate_whose_disk_hung_asks_for_votes_again() -> None:
    """Its requests were lost, and it blocked all elections for twice as long as its disk had hung."""
    assert play(505289, frozenset({1, 3, 7, 14, 18, 19})).failure is None
