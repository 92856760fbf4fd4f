"""Tests for shrinking a failing simulation to a minimal set of faults that causes the same failure."""

import re
from collections.abc import Iterable

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.cli.lab import simulate
from raftkv.sim import SimulationReport, simulate_seed
from raftkv.sim.shrink import shrink_failing_run
from raftkv.sim.world.plan import ScheduledFault
from tools.mutants.table import MUTANTS


def report(numbers: Iterable[int], failure: str | None) -> SimulationReport:
    faults = tuple(ScheduledFault(number, 0.0, "kill", 0) for number in numbers)
    return SimulationReport(0, failure, "", 0, 0.0, {}, 3, faults)


def numbers_in(report: SimulationReport) -> tuple[int, ...]:
    return tuple(fault.number for fault in report.faults)


def shrink_fake_run(
    *needed: int, total: int = 40, failure: str = "Broken: by {}"
) -> tuple[SimulationReport, list[int]]:
    """Shrink a run that fails given the ``needed`` faults. Return the result and each attempt's size."""
    tried: list[int] = []

    def play_only(seed: int, only: frozenset[int]) -> SimulationReport:
        tried.append(len(only))
        return report(sorted(only), failure.format(sorted(only)) if only >= set(needed) else None)

    every = tuple(range(1, total + 1))
    return shrink_failing_run(report(every, failure.format(every)), run_with_faults=play_only), tried


def test_shrinking_keeps_only_faults_needed_for_failure() -> None:
    for needed in ((), (1,), (40,), (7, 8), (3, 21, 40)):
        assert numbers_in(shrink_fake_run(*needed)[0]) == needed


def test_faults_that_share_their_number_across_groups_are_selected_and_listed_once() -> None:
    def play_only(seed: int, only: frozenset[int]) -> SimulationReport:
        return report(sorted(only) * 2, "Broken: a" if only >= {2, 5} else None)

    shrunk = shrink_failing_run(play_only(0, frozenset(range(1, 9))), run_with_faults=play_only)
    lines: list[str] = []
    simulate._show_shrunk_failure(shrunk, 16, "", lines.append)
    assert "--only '2,5'" in lines[-1]


def test_shrinking_isolates_one_of_40_faults_within_25_runs() -> None:
    for needed in range(1, 41):
        assert len(shrink_fake_run(needed)[1]) <= 25


def test_shrinking_ignores_runs_that_fail_with_different_error() -> None:
    def play_only(seed: int, only: frozenset[int]) -> SimulationReport:
        return report(sorted(only), "Other: something else")

    assert numbers_in(shrink_failing_run(report((1, 2), "Broken: a"), run_with_faults=play_only)) == (1, 2)


def test_shrinking_stops_after_max_runs() -> None:
    runs = []

    def play_only(seed: int, only: frozenset[int]) -> SimulationReport:
        runs.append(only)
        return report(sorted(only), None)

    shrunk = shrink_failing_run(report(range(100), "Broken: a"), max_runs=10, run_with_faults=play_only)
    assert len(runs) == 10
    assert len(shrunk.faults) == 100


@pytest.mark.deep
def test_run_with_fault_subset_injects_only_those_faults_unchanged() -> None:
    whole = simulate_seed(2)
    kept = whole.faults[::3]
    assert 0 < len(kept) < len(whole.faults)
    fewer = simulate_seed(2, frozenset(fault.number for fault in kept))
    assert fewer.faults
    assert set(fewer.faults) <= set(kept)


@pytest.mark.deep
def test_simulate_command_prints_failing_seed_and_reproducing_fault_subset() -> None:
    mutant = next(candidate for candidate in MUTANTS if candidate.name == "fsync does nothing")

    # The run needs faults that can be left out.
    with mutant.applied():
        failed = next(run for run in map(simulate_seed, range(60)) if run.failure and len(run.faults) >= 5)
    arguments = ["simulate", "--seeds", "1", "--from", str(failed.seed), "--no-history", "--jobs", "1"]
    with mutant.applied():
        result = CliRunner().invoke(main, arguments)
        assert result.exit_code == 1
        assert f"failing seeds: {failed.seed}" in result.stderr
        events = re.findall(r"(?m)^ *\d+\.\d{3} .*$", failed.trace)
        assert len(events) > 10
        assert set(events) <= set(result.stdout.splitlines())
        line = next(line for line in result.stdout.splitlines() if "--only" in line)
        numbers = line.split("'")[1]
        assert len(numbers.split(",")) < len(failed.faults)
        assert CliRunner().invoke(main, [*arguments, "--only", numbers]).exit_code == 1


def test_simulate_only_option_requires_single_seed_and_numeric_fault_list() -> None:
    assert CliRunner().invoke(main, ["simulate", "--only", "1"]).exit_code == 2
    assert CliRunner().invoke(main, ["simulate", "--seeds", "1", "--only", "one"]).exit_code == 2
