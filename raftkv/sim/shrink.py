"""Reduces a failing run to the faults that are needed for the same failure, so that its trace is readable."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from raftkv.sim.report import SimulationReport, play

MAX_RUNS = 200


def shrink(
    report: SimulationReport,
    max_runs: int = MAX_RUNS,
    play_only: Callable[[int, frozenset[int]], SimulationReport] = play,
) -> SimulationReport:
    """Returns the run with the fewest faults found that fails with the same type of exception.

    ``play_only`` runs a seed with only the given faults.
    """
    best = report

    def fails_with(faults: frozenset[int]) -> list[int] | None:
        nonlocal best
        tried = play_only(report.seed, faults)
        if _get_failure_type(tried) != _get_failure_type(report) or len(tried.faults) >= len(best.faults):
            return None
        best = tried
        return [fault.number for fault in tried.faults]

    minimize_faults([fault.number for fault in report.faults], fails_with, max_runs)
    return best


def minimize_faults(
    faults: list[int], fails_with: Callable[[frozenset[int]], list[int] | None], max_runs: int = MAX_RUNS
) -> list[int]:
    """Returns the faults that remain after leaving out ever smaller groups while the run still fails.

    This is Zeller and Hildebrandt's ddmin (2002), without its subsets. ``fails_with`` returns those of the
    given faults that were injected, or None if the run doesn't fail.
    """
    size = max(1, len(faults) // 2)
    while faults and size:
        for chosen in _build_complements(faults, size)[:max_runs]:
            max_runs -= 1
            if (fewer := fails_with(frozenset(chosen))) is not None:
                faults = fewer
                size = min(size, max(1, len(fewer) // 2))
                break
        else:
            size //= 2
    return faults


def _build_complements(faults: Sequence[int], size: int) -> list[list[int]]:
    """Returns ``faults`` without each group of ``size``. Late faults go first, as they matter least."""
    starts = range(0, len(faults), size)
    return [[*faults[:start], *faults[start + size :]] for start in reversed(starts)]


def _get_failure_type(report: SimulationReport) -> str | None:
    """Returns the type of the run's exception. Its text would vary, as it has indexes and names."""
    return None if report.failure is None else report.failure.partition(":")[0]
