"""Checks one scope, and reports the result."""

import gc
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf

from tools.explore.model import Model, State
from tools.explore.properties import Violation
from tools.explore.recovery import RecoveryCheck
from tools.explore.scope import Scope, Step
from tools.explore.search import Search


@dataclass
class Result:
    model: Model
    search: Search[State, Step]
    recovery: RecoveryCheck | None
    # Whether a time limit or Ctrl-C ended the check.
    is_cut_short: bool = False
    violation: Violation | None = None
    # A shortest run that leads to the violation.
    run: list[tuple[Step, State]] = field(default_factory=list)

    def summarize(self) -> str:
        summary = f"{len(self.search.parents):,} states, runs of up to {self.search.depth} steps"
        if self.recovery and self.recovery.recovered_count:
            summary += f", {self.recovery.recovered_count:,} sets of disks recover"
            summary += f" ({self.recovery.excused_count:,} more lack a majority, or wait for a repair)"
        return summary


def check(
    scope: Scope,
    *,
    with_recovery: bool = False,
    on_progress: Callable[[Result], None] = lambda result: None,
) -> Result:
    """Search all runs of ``scope``. ``on_progress`` may raise ``TimeoutError`` to give up."""
    model = Model(scope)
    search = Search(model.start, model.successors, model.is_bad)
    result = Result(model, search, RecoveryCheck() if with_recovery else None)

    # The garbage collector would keep scanning millions of states.
    gc.disable()
    try:
        bad_state = search.run(lambda: on_progress(result))
        if bad_state:
            result.violation = bad_state.past.violation
        elif result.recovery and (
            failure := result.recovery.run(search.parents, lambda: on_progress(result))
        ):
            bad_state, result.violation = failure
        if bad_state:
            result.run = search.find_run(bad_state)
    except TimeoutError, KeyboardInterrupt:
        result.is_cut_short = True
    finally:
        gc.enable()
    return result


class ProgressDisplay:
    """Shows a check's progress on stderr, and ends the check after ``limit_s`` seconds."""

    def __init__(self, limit_s: float = inf) -> None:
        self._is_terminal = sys.stderr.isatty()
        self._interval_s = 0.2 if self._is_terminal else 10.0
        self._started_at_s = time.monotonic()
        self._limit_s = limit_s
        self._next_update_s = self._interval_s

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._started_at_s

    def update(self, result: Result) -> None:
        elapsed_s = self.elapsed_s
        if elapsed_s > self._limit_s:
            raise TimeoutError
        if elapsed_s > self._next_update_s:
            self._next_update_s += self._interval_s
            line = f"  {elapsed_s:.0f} s: {result.summarize()}"
            sys.stderr.write(f"\r{line[:79]}" if self._is_terminal else f"{line}\n")

    def clear(self) -> None:
        if self._is_terminal:
            sys.stderr.write("\r\x1b[K")
