"""Remove one safeguard after the other, and simulate clusters until one fails. Print how many seeds it took.

If no run fails, either the safeguard is useless, or the simulator has a gap. Then the exit code is 1.
"""

from __future__ import annotations

import argparse
import os
from functools import partial
from multiprocessing import get_context

from tools.mutants.mutant import Catch, find_seed
from tools.mutants.seeds import SEEDS
from tools.mutants.table import MUTANTS


def find_seed_for(max_seeds: int, first_seed: int | None, number: int) -> Catch:
    """``number``: of the mutant, which can't be pickled."""
    mutant = MUTANTS[number]
    return find_seed(mutant, max_seeds, SEEDS.get(mutant.name, 0) if first_seed is None else first_seed)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="test --mutants", description="Remove one safeguard after the other: does the simulator notice?"
    )
    parser.add_argument("--seeds", type=int, default=1000, help="maximum for each safeguard (default: 1000)")
    parser.add_argument(
        "--from", dest="first", metavar="SEED", type=int, help="the first seed (default: the one in seeds.py)"
    )
    parser.add_argument("--only", metavar="TEXT", default="", help="only mutants with TEXT in their name")
    parser.add_argument("--trace", action="store_true", help="show the end of the failing run's trace")
    options = parser.parse_args()
    chosen = [number for number, each in enumerate(MUTANTS) if options.only in each.name]
    missed = 0
    print(f"{'removed safeguard':<44} {'seeds':>5}  detected by")
    with get_context("spawn").Pool(min(len(chosen), os.cpu_count() or 1)) as pool:
        for catch in pool.imap(partial(find_seed_for, options.seeds, options.first), chosen, chunksize=1):
            report = catch.report
            missed += not catch.is_notice
            detected = "NOT DETECTED" if report is None else f"seed {report.seed}: {report.failure}"[:140]
            if report is not None and not catch.is_notice:
                detected = f"ERROR IN THE MUTANT ITSELF: {detected}"
            print(f"{catch.mutant:<44} {catch.seeds:>5}  {detected}", flush=True)
            if report is not None and options.trace:
                print(report.trace, flush=True)
    print(f"{len(chosen)} mutants, {missed} not detected")
    return 1 if missed else 0


if __name__ == "__main__":
    raise SystemExit(main())
