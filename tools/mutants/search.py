"""The mutation test runner (``scripts/test --mutants``).

For each mutant, it simulates clusters until a run fails, and prints how many seeds that took. If no run
fails, either the safeguard is useless or the simulator has a gap, and the exit code is 1.
"""

import argparse
import json
import os
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from tools.mutants import seeds as seeds_module
from tools.mutants.mutant import Mutant, SeedSearchResult, find_seed
from tools.mutants.seeds import SEEDS
from tools.mutants.table import MUTANTS

SEEDS_FILE = Path(seeds_module.__file__)

# In many scenarios, the seed chooses the algorithm: Raft, Paxos, or a mix of both.
_SCENARIO_SEEDS = (0, 1, 2)

# Several mutants may share a scenario. Only the last of them runs it with all ``_SCENARIO_SEEDS``.
_LAST_MUTANT_BY_SCENARIO = {mutant.scenario: mutant for mutant in MUTANTS}


def search(mutant: Mutant, max_seeds: int) -> SeedSearchResult:
    """Find a seed that fails without the safeguard, and check that it passes with it.

    A scenario must pass with each algorithm. The result has the report of a run that fails this check.
    """
    result = find_seed(mutant, max_seeds, SEEDS.get(mutant.name, 0))
    seeds = set() if result.report is None else {result.report.seed}
    if mutant.scenario is not None and _LAST_MUTANT_BY_SCENARIO.get(mutant.scenario, mutant) is mutant:
        seeds.update(_SCENARIO_SEEDS)
    for report in map(mutant.run_seed, sorted(seeds)):
        if report.failure is not None:
            return replace(result, report=report, fails_unmutated=True)
    return result


def render_seeds_file(source: str, seeds: Mapping[str, int], results: Iterable[SeedSearchResult]) -> str:
    """Return ``source``, the text of ``seeds.py``, with a table of ``seeds`` updated from ``results``."""
    latest = dict(seeds)
    for result in results:
        if result.report is not None and result.is_detected:
            latest[result.mutant] = result.report.seed
    names = sorted(mutant.name for mutant in MUTANTS if mutant.name in latest)
    rows = "".join(f"    {json.dumps(name)}: {latest[name]},\n" for name in names)
    head, _, _ = source.partition("SEEDS = ")
    return f"{head}SEEDS = {{\n{rows}}}\n"


def _search_by_index(max_seeds: int, index: int) -> SeedSearchResult:
    """Search in a worker process, which gets the mutant's index because a mutant can't be pickled."""
    return search(MUTANTS[index], max_seeds)


def _format_result(result: SeedSearchResult) -> str:
    if result.report is None:
        return "NOT DETECTED"
    failure = f"seed {result.report.seed}: {result.report.failure}"[:140]
    if result.fails_unmutated:
        return f"FAILS WITH THE SAFEGUARD: {failure}"
    return failure if result.is_detected else f"ERROR IN THE MUTANT ITSELF: {failure}"


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="test --mutants", description="Check that the simulator detects the removal of each safeguard."
    )
    parser.add_argument("--seeds", type=int, default=1000, help="maximum for each safeguard (default: 1000)")
    parser.add_argument("--only", metavar="TEXT", default="", help="only mutants with TEXT in their name")
    parser.add_argument("--rewrite", action="store_true", help="save the seeds in tools/mutants/seeds.py")
    parser.add_argument("--trace", action="store_true", help="show the end of the failing run's trace")
    options = parser.parse_args()
    indexes = [index for index, mutant in enumerate(MUTANTS) if options.only in mutant.name]
    if not indexes:
        parser.error(f"no mutant has {options.only!r} in its name")
    results: list[SeedSearchResult] = []
    print(f"{'removed safeguard':<44} {'seeds':>5}  detected by")
    with get_context("spawn").Pool(min(len(indexes), os.cpu_count() or 1)) as pool:
        for result in pool.imap_unordered(partial(_search_by_index, options.seeds), indexes):
            results.append(result)
            print(f"{result.mutant:<44} {result.seeds:>5}  {_format_result(result)}", flush=True)
            if result.report is not None and options.trace:
                print(result.report.trace, flush=True)

            # The file is saved after each mutant, so that an interrupted search isn't wasted.
            if options.rewrite:
                SEEDS_FILE.write_text(render_seeds_file(SEEDS_FILE.read_text(), SEEDS, results))
    missed = sum(not result.is_detected for result in results)
    print(f"{len(indexes)} mutants, {missed} not detected")
    return 1 if missed else 0


if __name__ == "__main__":
    raise SystemExit(main())
