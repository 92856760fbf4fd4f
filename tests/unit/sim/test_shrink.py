"""A failure with fewer faults: still the same failure, and nothing left that could go."""

from __future__ import annotations

import re
from collections.abc import Iterable

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.sim import SimulationReport, simulate_seed
from raftkv.sim.shrink import shrink_failing_run
from raftkv.sim.world.plan import ScheduledFault
from tools.mutants.table import MUTANTS


def report(numbers: Iterable[int], failure: str | None) -> SimulationReport:
    faults = tuple(ScheduledFault(number, 0.0, "kill", 0) for number in numbers)
    return SimulationReport(0, failure, "", 0, 0.0, {}, 3, faults)


def numbers_in(report: SimulationReport) -> tuple[int, ...]:
    return tuple(fault.number for fault in report.faults)


def fails_with(
    *needed: int, total: int = 40, failure: str = "Broken: by {}"
) -> tuple[SimulationReport, list[int]]:
    """What shrinking makes of a run that fails whenever the ``needed`` faults strike; sizes it tried."""
    tried: list[int] = []

    def play_only(seed: int, only: frozenset[int]) -> SimulationReport:
        tried.append(len(only))
        return report(sorted(only), failure.format(sorted(only)) if only >= set(needed) else None)

    every = tuple(range(1, total + 1))
    return shrink_failing_run(report(every, failure.format(every)), run_with_faults=play_only), tried


def test_only_the_faults_that_matter_are_left() -> None:
    for needed in ((), (1,), (40,), (7, 8), (3, 21, 40)):
        assert numbers_in(fails_with(*needed)[0]) == needed


def test_few_runs_are_enough() -> None:
    """The needed one among forty: a dozen runs or two, not forty."""
    for needed in range(1, 41):
        assert len(fails_with(needed)[1]) <= 25


def test_another_failure_is_not_the_same() -> None:
    def play_only(seed: int, only: frozenset[int]) -> SimulationReport:
        return report(sorted(only), "Other: something else")

    assert numbers_in(shrink_failing_run(report((1, 2), "Broken: a"), run_with_faults=play_only)) == (1, 2)


def test_it_gives_up_after_its_runs() -> None:
    runs = []

    def play_only(seed: int, only: frozenset[int]) -> SimulationReport:
        runs.append(only)
        return report(sorted(only), None)

    shrunk = shrink_failing_run(report(range(100), "Broken: a"), max_runs=10, run_with_faults=play_only)
    assert len(runs) == 10
    assert len(shrunk.faults) == 100


@pytest.mark.deep
def test_a_run_keeps_its_faults_when_others_are_left_out() -> None:
    whole = simulate_seed(2)
    kept = whole.faults[::3]
    assert 0 < len(kept) < len(whole.faults)
    fewer = simulate_seed(2, frozenset(fault.number for fault in kept))
    assert set(fewer.faults) <= set(kept)


@pytest.mark.deep
def test_the_command_shows_the_seed_and_the_faults_that_are_enough() -> None:
    """... and the end of the trace. With these faults alone, the seed fails again."""
    mutant = next(each for each in MUTANTS if each.name == "fsync does nothing")

    # The run needs faults that can be left out.
    with mutant.applied():
        failed = next(
            each for each in map(simulate_seed, range(60)) if each.failure and len(each.faults) >= 5
        )
    seed = ["simulate", "--seeds", "1", "--from", str(failed.seed), "--no-history", "--jobs", "1"]
    with mutant.applied():
        done = CliRunner().invoke(main, seed)
        assert done.exit_code == 1
        assert f"failing seeds: {failed.seed}" in done.stderr
        assert re.search(r"^ *\d+\.\d{3} n\d", done.stdout, re.MULTILINE)
        line = next(line for line in done.stdout.splitlines() if "--only" in line)
        numbers = line.split("'")[1]
        assert len(numbers.split(",")) < len(failed.faults)
        assert CliRunner().invoke(main, [*seed, "--only", numbers]).exit_code == 1


def test_only_is_for_one_seed() -> None:
    assert CliRunner().invoke(main, ["simulate", "--only", "1"]).exit_code == 2
    assert CliRunner().invoke(main, ["simulate", "--seeds", "1", "--only", "one"]).exit_code == 2
