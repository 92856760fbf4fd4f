"""Remove one safeguard after the other, and simulate clusters until one fails. Print how many seeds it took.

If no run fails, either the safeguard is useless, or the simulator has a gap. Then the exit code is 1.
"""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from tools.mutants import seeds as seeds_module
from tools.mutants.mutant import Catch, Mutant, find_seed
from tools.mutants.seeds import SEEDS
from tools.mutants.table import MUTANTS

SEEDS_FILE = Path(seeds_module.__file__)

# In many scenarios, the seed chooses the algorithm: Raft, Paxos, or a mix of both.
_SCENARIO_SEEDS = (0, 1, 2)

# Several mutants may share a scenario. Only the last one plays it with all of those seeds.
_LAST_MUTANT = {each.scenario: each for each in MUTANTS}


def search(mutant: Mutant, max_seeds: int) -> Catch:
    """Find a seed that fails without the safeguard, and check that it passes with it.

    A scenario must pass with each algorithm. The result has the report of a run that fails this check.
    """
    catch = find_seed(mutant, max_seeds, SEEDS.get(mutant.name, 0))
    seeds = set() if catch.report is None else {catch.report.seed}
    if mutant.scenario is not None and _LAST_MUTANT.get(mutant.scenario, mutant) is mutant:
        seeds.update(_SCENARIO_SEEDS)
    for report in map(mutant.play, sorted(seeds)):
        if report.failure is not None:
            return replace(catch, report=report, fails_anyway=True)
    return catch


def with_seeds(source: str, seeds: Mapping[str, int], catches: Iterable[Catch]) -> str:
    """Return ``source``, the text of ``seeds.py``, with ``seeds`` and the newer ones from ``catches``."""
    latest = dict(seeds)
    for catch in catches:
        if catch.report is not None and catch.is_notice:
            latest[catch.mutant] = catch.report.seed
    names = sorted(each.name for each in MUTANTS if each.name in latest)
    rows = "".join(f"    {json.dumps(name)}: {latest[name]},\n" for name in names)
    head, _, _ = source.partition("SEEDS = ")
    return f"{head}SEEDS = {{\n{rows}}}\n"


def _search_by_number(max_seeds: int, number: int) -> Catch:
    """Search in another process, which gets the mutant's number because a mutant can't be pickled."""
    return search(MUTANTS[number], max_seeds)


def _describe(catch: Catch) -> str:
    if catch.report is None:
        return "NOT DETECTED"
    failure = f"seed {catch.report.seed}: {catch.report.failure}"[:140]
    if catch.fails_anyway:
        return f"FAILS WITH THE SAFEGUARD: {failure}"
    return failure if catch.is_notice else f"ERROR IN THE MUTANT ITSELF: {failure}"


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="test --mutants", description="Remove one safeguard after the other: does the simulator notice?"
    )
    parser.add_argument("--seeds", type=int, default=1000, help="maximum for each safeguard (default: 1000)")
    parser.add_argument("--only", metavar="TEXT", default="", help="only mutants with TEXT in their name")
    parser.add_argument("--rewrite", action="store_true", help="save the seeds in tools/mutants/seeds.py")
    parser.add_argument("--trace", action="store_true", help="show the end of the failing run's trace")
    options = parser.parse_args()
    chosen = [number for number, each in enumerate(MUTANTS) if options.only in each.name]
    if not chosen:
        parser.error(f"no mutant has {options.only!r} in its name")
    catches: list[Catch] = []
    print(f"{'removed safeguard':<44} {'seeds':>5}  detected by")
    with get_context("spawn").Pool(min(len(chosen), os.cpu_count() or 1)) as pool:
        for catch in pool.imap_unordered(partial(_search_by_number, options.seeds), chosen):
            catches.append(catch)
            print(f"{catch.mutant:<44} {catch.seeds:>5}  {_describe(catch)}", flush=True)
            if catch.report is not None and options.trace:
                print(catch.report.trace, flush=True)

            # The file is saved after each mutant, so that an interrupted search isn't wasted.
            if options.rewrite:
                SEEDS_FILE.write_text(with_seeds(SEEDS_FILE.read_text(), SEEDS, catches))
    missed = sum(not catch.is_notice for catch in catches)
    print(f"{len(chosen)} mutants, {missed} not detected")
    return 1 if missed else 0


if __name__ == "__main__":
    raise SystemExit(main())
