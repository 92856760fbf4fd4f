"""Test case shrinking: reduces a failing run to the faults that cause the failure, for a readable trace."""

from collections.abc import Callable, Sequence

from raftkv.sim.report import SimulationReport, simulate_seed

MAX_RUNS = 200


def shrink_failing_run(
    report: SimulationReport,
    max_runs: int = MAX_RUNS,
    run_with_faults: Callable[[int, frozenset[int]], SimulationReport] = simulate_seed,
) -> SimulationReport:
    """Search for a run with fewer faults that fails with the same exception type, and return the smallest.

    Faults are identified by their ``number``. ``run_with_faults`` runs a seed with only the given faults.
    """
    best = report

    def try_faults(faults: frozenset[int]) -> list[int] | None:
        """Run with ``faults``. Return the attempted faults if this is the new best run, or else None."""
        nonlocal best
        candidate = run_with_faults(report.seed, faults)
        fails_the_same_way = _get_failure_type(candidate) == _get_failure_type(report)
        if not fails_the_same_way or len(candidate.faults) >= len(best.faults):
            return None
        best = candidate
        return candidate.fault_numbers

    minimize_faults(report.fault_numbers, try_faults, max_runs)
    return best


def minimize_faults(
    faults: list[int], try_faults: Callable[[frozenset[int]], list[int] | None], max_runs: int = MAX_RUNS
) -> list[int]:
    """Remove ever smaller chunks of ``faults`` while the run still fails, and return the remaining faults.

    This is Zeller and Hildebrandt's ddmin (2002), testing only the complements and not the subsets.
    ``try_faults`` runs with the given fault numbers. It returns those that the run reached, or None if it
    didn't reproduce the failure.
    """
    runs_left = max_runs
    chunk_size = max(1, len(faults) // 2)
    while faults and chunk_size:
        for complement in _list_chunk_complements(faults, chunk_size)[:runs_left]:
            runs_left -= 1
            if (reached := try_faults(frozenset(complement))) is not None:
                faults = reached
                chunk_size = min(chunk_size, max(1, len(reached) // 2))
                break
        else:
            chunk_size //= 2
    return faults


def _list_chunk_complements(faults: Sequence[int], chunk_size: int) -> list[list[int]]:
    """Return one copy of ``faults`` per chunk, with that chunk removed.

    The last chunk is removed first, because late faults are the least likely to matter.
    """
    starts = range(0, len(faults), chunk_size)
    return [[*faults[:start], *faults[start + chunk_size :]] for start in reversed(starts)]


def _get_failure_type(report: SimulationReport) -> str | None:
    """Return the run's exception type, or None. The message is dropped, as its indexes and names vary."""
    return None if report.failure is None else report.failure.partition(":")[0]
