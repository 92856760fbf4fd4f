"""The ``@simulate`` decorator, which runs a test against a simulated cluster with many seeds.

Each seed yields one *run*, whose injected faults are numbered. The first failing run is *minimized*: repeated
with fewer and fewer faults, as long as it still fails. Its report contains the *story* (a step-by-step
account of the run) and instructions for replaying it. See docs/guide/testing.md.
"""

import functools
import gc
import inspect
import os
import re
import shlex
import time
import traceback
import warnings
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, overload

from rich.console import Console

from raftkv.base.durations import Duration, to_seconds
from raftkv.base.paths import expand_path
from raftkv.base.signatures import get_signature
from raftkv.sim.explain.diagram import render_sequence_diagram
from raftkv.sim.programs.calls import observe_client_calls
from raftkv.sim.programs.host import NotSimulated
from raftkv.sim.programs.run import ProgramRun
from raftkv.sim.programs.sandbox import is_user_file, sandbox
from raftkv.sim.programs.services import ServiceError
from raftkv.sim.programs.sim import Sim, SimTestFunction
from raftkv.sim.report import gc_disabled
from raftkv.sim.shrink import minimize_faults
from raftkv.sim.world.story import RecordedTrace, StoryEvent, encode_traces
from raftkv.testing import options
from raftkv.testing.options import PYTHON_VERSION, ReplaySpec
from raftkv.verify import write_history

__all__ = ["NotSimulated", "ServiceError", "Sim", "SimulationFailed", "simulate"]

AsyncTestFunction = Callable[..., Awaitable[object]]

_PROGRESS_INTERVAL_S = 10.0
_REPORT_WIDTH = 100
# A longer story is abridged to its last steps, its first state changes (such as a process going down), and
# the steps around each fault.
_MAX_UNABRIDGED_STEPS = 40
_SHOWN_LAST_STEPS = 16
_SHOWN_FIRST_STATE_CHANGES = 16
_SHOWN_STEPS_BEFORE_FAULT = 4
_SHOWN_STEPS_AFTER_FAULT = 8
# A gap of up to this many steps between those parts is shown in full, instead of being summarized.
_MAX_SHOWN_GAP = 2
# Hints for common mistakes in tests.
_HINTS_BY_ERROR_FRAGMENT = {
    "takes 0 positional arguments but 1": "A process gets a client: write async def worker(client).",
    "does not support the context manager": "The client is an AsyncClient: write async with.",
    "'coroutine' object does not support the asynchronous context": (
        "Methods of a service can only be awaited. Make each transaction one method of the fake."
    ),
}


class SimulationFailed(AssertionError):
    """A simulated test failed for one of its seeds. The message describes the run."""

    def __init__(self, message: str, replay: str = "") -> None:
        """Create the error.

        Args:
            message: The report of the failure.
            replay: The text that repeats the run, for ``simulate(replay=...)`` or ``--raftkv-replay``.
        """
        super().__init__(message)
        self.replay = replay


@overload
def simulate(test: AsyncTestFunction, /) -> Callable[..., None]: ...
@overload
def simulate(
    *,
    seeds: int = ...,
    duration: Duration | None = ...,
    replay: str | int | None = ...,
    record: str | os.PathLike[str] | None = ...,
) -> Callable[[AsyncTestFunction], Callable[..., None]]: ...
def simulate(
    test: AsyncTestFunction | None = None,
    /,
    *,
    seeds: int = 100,
    duration: Duration | None = None,
    replay: str | int | None = None,
    record: str | os.PathLike[str] | None = None,
) -> Any:
    """Turn ``async def test(sim)`` into an ordinary function that runs it once for each seed.

    Each run has a new cluster and its own faults, in virtual time. Use this as ``@simulate`` or as
    ``@simulate(seeds=500)``. See docs/guide/testing.md for examples.

    Args:
        test: The test. It receives a ``Sim``; other arguments, such as pytest fixtures, are passed through.
        seeds: The number of runs, at least 1.
        duration: How long faults are injected, in virtual seconds. None means 60, or twice the longest sleep
            of a process, up to half an hour.
        replay: A single run to replay instead, copied from a failure report.
        record: A directory for the trace and history of the failing run, or else of the last run.

    Returns:
        A function that raises ``SimulationFailed`` if a run fails. Without ``test``, a decorator that returns
        such a function.

    Raises:
        TypeError: The test isn't an async function with a parameter.
        ValueError: ``seeds``, ``duration`` or ``replay`` is invalid.
    """
    duration_ms = None if duration is None else to_seconds(duration) * 1000
    if type(seeds) is not int or seeds < 1 or duration_ms == 0:
        raise ValueError(f"seeds must be at least 1, and duration above 0, got {seeds!r} and {duration!r}")
    replay_spec = None if replay is None else ReplaySpec.parse(str(replay))

    def decorate(function: AsyncTestFunction) -> Callable[..., None]:
        sim_parameter, outer_signature = _extract_sim_parameter(function)

        @functools.wraps(function)
        def run_seeds(*args: Any, **kwargs: Any) -> None:
            __tracebackhide__ = True
            arguments = outer_signature.bind(*args, **kwargs).arguments
            cli_options = options.current
            # The selector is pytest's ``path::name`` of the running test, or "" outside of pytest.
            title = cli_options.test_selector.rpartition("/")[2] or function.__name__
            runner = _SimulatedTestRunner(
                lambda sim: function(**arguments, **{sim_parameter: sim}), duration_ms, title
            )
            # A replay takes precedence over a seed count, and the command line over the decorator.
            count_or_replay = cli_options.replay or replay_spec or cli_options.seed_count or seeds
            failure = runner.run_seeds_or_replay(count_or_replay, cli_options.record_dir or record)
            if failure is not None:
                raise failure

        # Hide the ``Sim`` parameter, which pytest would otherwise treat as a fixture. The pytest plugin
        # recognizes simulated tests by ``is_simulated``.
        vars(run_seeds).update(__signature__=outer_signature, is_simulated=True)
        return run_seeds

    return decorate if test is None else decorate(test)


def _extract_sim_parameter(function: AsyncTestFunction) -> tuple[str, inspect.Signature]:
    """Return the name of the test's ``Sim`` parameter, and the signature without that parameter."""
    parameters = dict(get_signature(function).parameters) if inspect.iscoroutinefunction(function) else {}
    name = "sim" if "sim" in parameters else next((param for param in parameters if param != "self"), None)
    if name is None:
        raise TypeError("@simulate needs an async function with a parameter: async def test_name(sim)")
    del parameters[name]
    return name, inspect.Signature(list(parameters.values()))


class _SimulatedTestRunner:
    """Runs one test with many seeds, and minimizes and reports its first failure."""

    def __init__(self, test: SimTestFunction, duration_ms: float | None, title: str) -> None:
        self._test = test
        self._duration_ms = duration_ms
        self._title = title
        self._progress_due_at_s = time.monotonic() + _PROGRESS_INTERVAL_S

    def run_seeds_or_replay(
        self, count_or_replay: int | ReplaySpec, record_dir: str | os.PathLike[str] | None
    ) -> SimulationFailed | None:
        """Run a number of seeds, or one replay. Return the error to raise, or None if all runs pass."""
        __tracebackhide__ = True
        # Patch the standard library to be deterministic, and the client to report its calls.
        with sandbox(), observe_client_calls():
            if isinstance(count_or_replay, ReplaySpec):
                original_run = run = self._run_seed(
                    count_or_replay.seed, count_or_replay.fault_numbers, show_variables=True
                )
            else:
                original_run = self._run_seeds_until_failure(count_or_replay)
                run = (
                    original_run
                    if original_run.failure is None
                    else self._rerun_with_minimal_faults(original_run)
                )
        # Minimizing reruns the seed. If that didn't reproduce the failure, report the original run.
        is_repeatable = _get_failure_kind(run) == _get_failure_kind(original_run)
        run = run if is_repeatable else original_run
        if record_dir is not None:
            _save_trace_and_history(run, Path(expand_path(record_dir)), self._title)
        if run.failure is None:
            for warning in _collect_inconclusive_run_warnings(run, count_or_replay):
                warnings.warn(warning, stacklevel=3)
            return None
        cause = run.failure.__cause__
        # These are pytest's control-flow exceptions, not test failures.
        if cause is not None and type(cause).__name__ in ("Skipped", "XFailed", "Exit"):
            raise cause
        error = _build_failure_error(run, is_repeatable=is_repeatable)
        error.__cause__ = cause
        return error

    def _run_seed(
        self, seed: int, fault_numbers: frozenset[int] | None = None, *, show_variables: bool = False
    ) -> ProgramRun:
        """Run the test once, with only the given faults, or with all faults if ``fault_numbers`` is None.

        With ``show_variables``, the story also shows changes to the variables that the test's checked
        conditions use.
        """
        # Free the previous run by collecting only the youngest generation. NB: do this before creating the
        # new run, which would otherwise be promoted to an older generation, and never be freed here.
        gc.collect(0)
        run = ProgramRun(seed, self._duration_ms, fault_numbers, shows_variables=show_variables)
        run.run_test(lambda: self._test(Sim(run)))
        return run

    def _run_seeds_until_failure(self, seed_count: int) -> ProgramRun:
        """Return the first failing run, or the last run if all pass."""
        # With automatic GC off, ``_run_seed`` frees the previous run without scanning older objects.
        with gc_disabled():
            for seed in range(seed_count - 1):
                if (run := self._run_seed(seed)).failure is not None:
                    return run
                # Drop the reference, so that the next ``_run_seed`` can free this run.
                del run
                self._show_progress_if_due(f"{seed + 1} of {seed_count} seeds passed")
            return self._run_seed(seed_count - 1)

    def _show_progress_if_due(self, progress: str) -> None:
        """Report ``progress``, at most once per interval. Call this between runs, where the clock is real."""
        now_s = time.monotonic()
        if now_s >= self._progress_due_at_s:
            self._progress_due_at_s = now_s + _PROGRESS_INTERVAL_S
            options.current.show_progress(f"{self._title}: {progress}")

    def _rerun_with_minimal_faults(self, failed_run: ProgramRun) -> ProgramRun:
        """Rerun the seed without the faults that its failure turns out not to need, and return that run."""

        def try_faults(fault_numbers: frozenset[int]) -> list[int] | None:
            """Return the faults that were actually injected, or None unless the run fails in the same way."""
            self._show_progress_if_due(f"seed {failed_run.seed} failed, minimizing its faults")
            run = self._run_seed(failed_run.seed, fault_numbers)
            if _get_failure_kind(run) != _get_failure_kind(failed_run):
                return None
            return _get_injected_fault_numbers(run)

        # A "busy" run exceeded the simulator's step limit. Minimizing it would be too slow.
        if _get_failure_kind(failed_run) == "busy":
            return failed_run
        minimal_faults = frozenset(minimize_faults(_get_injected_fault_numbers(failed_run), try_faults))
        return self._run_seed(failed_run.seed, minimal_faults, show_variables=True)


def _get_failure_kind(run: ProgramRun) -> str | None:
    return None if run.failure is None else run.failure.kind


def _get_injected_fault_numbers(run: ProgramRun) -> list[int]:
    return [fault.number for fault in run.faults.injected]


def _build_failure_error(run: ProgramRun, *, is_repeatable: bool) -> SimulationFailed:
    assert run.failure is not None
    fault_count = len(_get_injected_fault_numbers(run))
    replay = ReplaySpec(run.seed, frozenset(_get_injected_fault_numbers(run)))
    faults_text = {0: "without any fault", 1: "with 1 fault"}.get(fault_count, f"with {fault_count} faults")
    console = Console(width=_REPORT_WIDTH, color_system=None, force_jupyter=False, highlight=False)
    parts = [
        f"Seed {run.seed} fails {faults_text}:\n  {run.failure}",
        render_sequence_diagram(_build_abridged_story(run), console),
    ]
    if (cause := run.failure.__cause__) is not None:
        error = traceback.TracebackException.from_exception(cause)
        # Show only the frames of the user's code, unless there are none.
        error.stack[:] = [frame for frame in error.stack if is_user_file(frame.filename)] or error.stack
        parts.append("".join(error.format()).rstrip())
        parts += [hint for fragment, hint in _HINTS_BY_ERROR_FRAGMENT.items() if fragment in str(cause)]
    if not is_repeatable:
        parts.append(
            "The same seed didn't fail like this again, so the test depends on something outside of the "
            "simulation. Create all state within the test function: global variables and fixtures keep what "
            "earlier seeds did to them."
        )
    elif test := options.current.test_selector:
        parts.append(
            f"Replay it with Python {PYTHON_VERSION}:\n  pytest {shlex.quote(test)} --raftkv-replay {replay}"
        )
    else:
        parts.append(f'Replay it with Python {PYTHON_VERSION}: add replay="{replay}" to @simulate()')
    return SimulationFailed("\n\n".join(parts), str(replay))


def _build_abridged_story(run: ProgramRun) -> RecordedTrace:
    """Return a run's story, reduced if long to its end, early state changes and the steps around faults."""
    story = replace(run.build_timeline(title=""), failure="The test fails.")
    steps = story.steps
    if len(steps) <= _MAX_UNABRIDGED_STEPS:
        return story
    state_changes = [index for index, step in enumerate(steps) if step.state]
    shown_indexes = {
        *range(len(steps) - _SHOWN_LAST_STEPS, len(steps)),
        *state_changes[:_SHOWN_FIRST_STATE_CHANGES],
    }
    for fault in run.faults.injected:
        fault_position = sum(1 for step in steps if step.at_ms < round(fault.at_ms))
        start = max(0, fault_position - _SHOWN_STEPS_BEFORE_FAULT)
        end = min(len(steps), fault_position + _SHOWN_STEPS_AFTER_FAULT)
        shown_indexes.update(range(start, end))
    story.steps = []
    gap_start = 0
    for index in sorted(shown_indexes):
        gap = steps[gap_start:index]
        if len(gap) > _MAX_SHOWN_GAP:
            omitted = f"… {len(gap)} more steps (record the run to see all)"
            story.steps.append(StoryEvent(gap[0].at_ms, node="", text=omitted))
        else:
            story.steps += gap
        story.steps.append(steps[index])
        gap_start = index + 1
    return story


def _save_trace_and_history(run: ProgramRun, directory: Path, title: str) -> None:
    name = re.sub(r"\W+", "-", title).strip("-")
    story = run.build_timeline(f"{title}, seed {run.seed}")
    directory.mkdir(parents=True, exist_ok=True)
    (directory / f"{name}.trace.json").write_text(encode_traces([story]), encoding="utf-8")
    history = "".join(write_history(run.history.to_operations()))
    (directory / f"{name}.history.jsonl").write_text(history, encoding="utf-8")


def _collect_inconclusive_run_warnings(run: ProgramRun, count_or_replay: int | ReplaySpec) -> list[str]:
    """Return the reasons why a passing run may prove nothing."""
    messages = [
        process.no_progress_warning for process in run.processes.values() if process.no_progress_warning
    ]
    if isinstance(count_or_replay, ReplaySpec):
        missed = sorted((count_or_replay.fault_numbers or set()) - set(_get_injected_fault_numbers(run)))
        if missed:
            messages.append(
                f"the faults {missed} weren't injected. If the program has changed, run all seeds instead"
            )
    return messages
