"""The command line of ``./scripts/explore``."""

import argparse
import gc
import sys
from collections.abc import Iterable, Sequence
from math import inf

from tools.explore.check import ProgressDisplay, Result, check
from tools.explore.rules import RULES, Rule
from tools.explore.scope import Scope
from tools.explore.scopes import LARGE_SCOPES, SCOPES
from tools.explore.story import tell, wrap

EXIT_VIOLATION = 1
EXIT_INCOMPLETE = 3


def main(arguments: Sequence[str] | None = None) -> int:
    parser = _make_parser()
    options = parser.parse_args(arguments)
    if options.without:
        if options.scopes or options.large or options.recovery:
            parser.error("--without chooses its own scope and checks")
        return _show_why_rule_matters(RULES[options.without], options.seconds)
    scopes = LARGE_SCOPES if options.large else SCOPES
    if unknown := [name for name in options.scopes if name not in scopes]:
        parser.error(f"there is no scope named {unknown[0]}. Choose from: {', '.join(scopes)}")
    names = options.scopes or list(scopes)
    for name in names:
        if exit_code := _check_scope(name, scopes[name], options.recovery, options.seconds):
            return exit_code
        gc.collect()
    _print(f"No run within these bounds violates a property ({len(names)} of {len(scopes)} scopes).")
    return 0


def _check_scope(name: str, scope: Scope, with_recovery: bool, limit_s: float) -> int:
    _print(name)
    progress = ProgressDisplay(limit_s)
    result = check(scope, with_recovery=with_recovery, on_progress=progress.update)
    progress.clear()
    bounds = f"Bounds: {scope.describe_bounds()}."
    if result.violation:
        _print("", *tell(result), "", *wrap(bounds))
        return EXIT_VIOLATION
    _print(*wrap(bounds, "  "))
    if result.is_cut_short:
        return _report_cut_short(result)
    if not result.model.has_reached_goal:
        _print(f"  FAILED: the bounds are too tight, because in no run {scope.goal.description}.")
        return EXIT_INCOMPLETE
    _print(f"  Reached: {scope.goal.description}.")
    _print(*wrap(f"Complete in {progress.elapsed_s:.1f} s: {result.summarize()}.", "  "))
    return 0


def _show_why_rule_matters(rule: Rule, limit_s: float) -> int:
    _print(*wrap(f"The rule ({rule.source}): {rule.statement}"), "")
    progress = ProgressDisplay(limit_s)
    with rule.mutant.applied():
        result = check(rule.scope, with_recovery=rule.checks_recovery, on_progress=progress.update)
    progress.clear()
    if result.is_cut_short:
        return _report_cut_short(result)
    bounds = rule.scope.describe_bounds()
    if not result.violation:
        _print(*wrap(f"No run within these bounds needs the rule: {bounds}."))
        return EXIT_INCOMPLETE
    _print("Here is a shortest run that goes wrong without this rule. !! marks where the rule is missed.")
    _print("", *tell(result, rule.effect), "")
    _print(*wrap(f"No shorter run goes wrong within these bounds: {bounds}."))
    return EXIT_VIOLATION


def _report_cut_short(result: Result) -> int:
    _print(*wrap(f"CUT SHORT after {result.summarize()}. The rest is unchecked.", "  "))
    return EXIT_INCOMPLETE


def _make_parser() -> argparse.ArgumentParser:
    def format_table(rows: Iterable[tuple[str, str]]) -> str:
        return "\n".join(f"  {name:<21}" + "\n".join(wrap(text, " " * 23)).lstrip() for name, text in rows)

    rules = format_table((name, rule.statement) for name, rule in RULES.items())
    scopes = format_table((name, scope.goal.description) for name, scope in SCOPES.items())
    parser = argparse.ArgumentParser(
        prog="./scripts/explore",
        description="Try every run of the real consensus code within small bounds.\n"
        "See docs/internals/how-it-is-tested.md.",
        epilog=f"rules:\n{rules}\n\nscopes, and what each must reach:\n{scopes}\n\n"
        f"The exit code is {EXIT_VIOLATION} for a counterexample, also with --without, and "
        f"{EXIT_INCOMPLETE} for an incomplete search.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("scopes", nargs="*", metavar="SCOPE", help="what to check (default: all scopes)")
    parser.add_argument(
        "--without",
        choices=RULES,
        metavar="RULE",
        help="remove a rule, and show the shortest run that goes wrong",
    )
    parser.add_argument("--recovery", action="store_true", help="also check that a majority always recovers")
    parser.add_argument(
        "--large", action="store_true", help="use larger bounds, which take about four minutes"
    )
    parser.add_argument("--seconds", type=float, default=inf, help="give up on a scope after this time")
    return parser


def _print(*lines: str) -> None:
    print(*lines, sep="\n", flush=True)


if __name__ == "__main__":
    sys.exit(main())
