"""Cause random disasters on real nodes, and repair them by following raftkv's advice. Needs root.

Prints the story of each run that ends badly, and reduces the first to the events that its faults need.
"""

import argparse
import math
import shutil
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from tools.bench.common.harness import (
    RunError,
    echo,
    make_parser,
    make_temp_directory,
    report_verdict,
    run_main,
)
from tools.disasters.events import WEIGHTS
from tools.disasters.judge import FAULTS, LIMITS
from tools.disasters.run import Plan, Result, make_plan, run_isolated
from tools.nemesis.network import namespace_skip_reason


def main(argv: Sequence[str] | None = None) -> int:
    options = _parse_options(argv)
    if reason := namespace_skip_reason():
        raise RunError(reason)
    directory = make_temp_directory(options.directory)
    runs = _run_seeds(options, directory)
    failed = [(plan, result) for plan, result in runs if result.faults]
    echo(f"{len(runs) - len(failed)} of {len(runs)} runs ended well, or in a documented limit")
    limits = Counter(kind for _, result in runs for kind in result.findings if kind in LIMITS)
    for limit, count in limits.items():
        echo(f"  {limit} in {count}: {LIMITS[limit]}")
    if failed and not options.only:
        plan, result = failed[0]
        echo(f"Reducing {plan}")
        positions = ",".join(map(str, _reduce(plan, result.faults, directory)))
        events = f" --events {','.join(options.events)}" if options.events else ""
        echo(f"Reduced: ./scripts/e2e disasters {plan.seed}{events} --only {positions}")
    if not failed and not options.show:
        shutil.rmtree(directory)
    violations = [f"{plan}: {FAULTS[fault]}" for plan, result in failed for fault in sorted(result.faults)]
    return report_verdict("disasters", violations, [directory] if directory.exists() else [])


def _parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = make_parser("disasters", __doc__)
    parser.add_argument("seeds", type=_parse_numbers, help="such as 7, 0-99 or 3,8")
    parser.add_argument("--jobs", type=int, default=4, help="runs at a time")
    parser.add_argument("--minutes", type=float, help="start no run after this long")
    parser.add_argument(
        "--events", type=lambda text: text.split(","), help=f"instead of random ones: {', '.join(WEIGHTS)}"
    )
    parser.add_argument(
        "--only", type=_parse_numbers, help="the positions of the events to keep, such as 0,2"
    )
    parser.add_argument("--show", action="store_true", help="print every story, and keep the logs")
    options = parser.parse_args(argv)
    if unknown := set(options.events or ()) - WEIGHTS.keys():
        parser.error(f"there is no event named {min(unknown)}")
    return options


def _parse_numbers(text: str) -> list[int]:
    numbers: list[int] = []
    for part in text.split(","):
        first, _, last = part.partition("-")
        numbers += range(int(first), int(last or first) + 1)
    return list(dict.fromkeys(numbers))


def _run_seeds(options: argparse.Namespace, parent: Path) -> list[tuple[Plan, Result]]:
    """Run the seeds' plans until the time is up, and print each result."""
    last_start_at_s = time.monotonic() + 60 * (options.minutes or math.inf)

    def run(seed: int) -> tuple[Plan, Result] | None:
        if time.monotonic() > last_start_at_s:
            return None
        plan = make_plan(seed, options.events)
        if options.only:
            plan = plan.keep_events(options.only)
        directory = parent / str(seed)
        result = run_isolated(plan, directory)
        story = ""
        if options.show or result.faults:
            story = result.findings.get("tool_error", "")
            with suppress(FileNotFoundError):
                story = (directory / "story.txt").read_text()
        verdict = "BAD " if result.faults else "well"
        echo(f"{story}{verdict} {plan}: {len(result.steps)} steps {' '.join(result.findings)}".rstrip())
        return plan, result

    with ThreadPoolExecutor(options.jobs) as pool:
        return list(filter(None, pool.map(run, options.seeds)))


def _reduce(plan: Plan, faults: set[str], parent: Path) -> list[int]:
    """Drop one event after another, and return the positions of those that ``faults`` need."""
    kept = list(range(len(plan.events)))
    for position in list(kept):
        trial = [each for each in kept if each != position]
        if trial and faults <= run_isolated(plan.keep_events(trial), parent / f"without-{position}").faults:
            kept = trial
    return kept


if __name__ == "__main__":
    run_main(main)
