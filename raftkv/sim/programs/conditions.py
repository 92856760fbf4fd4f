"""Checks a simulation test's invariants (``sim.always``) and final conditions (``sim.eventually``)."""

import dis
import inspect
import linecache
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from itertools import pairwise
from types import CodeType
from typing import Any, Protocol

from raftkv.sim.programs.formatting import short_repr
from raftkv.sim.world.world import SimWorld

ConditionFunction = Callable[[], Any]

_PLAIN_DATA_TYPES = (int, float, str, bytes, list, tuple, dict, set, frozenset, deque, type(None))


class FailureReporter(Protocol):
    """The subset of ``ProgramRun`` that its checkers use to report failures."""

    world: SimWorld
    failure: RunFailure | None

    def fail(self, failure: RunFailure) -> None: ...


class ConditionChecker:
    """Holds and evaluates the conditions of one run.

    With ``shows_variables``, the run's timeline also shows each change of their variables, which is slow.
    """

    def __init__(self, run: FailureReporter, *, shows_variables: bool) -> None:
        self.always_conditions: list[ConditionFunction] = []
        self.eventually_conditions: list[ConditionFunction] = []

        # True while a condition function is called, but not while an async condition is awaited. When set,
        # calls to the test's fake services bypass the network, and need no ``await``.
        self.is_calling_condition = False
        self._run = run
        # Variable name -> its last formatted value. None if variables aren't shown.
        self._recorded_values: dict[str, str] | None = {} if shows_variables else None

    def record_variable_changes(self, process_name: str) -> None:
        """Add changes of the conditions' closure variables to the timeline, as actions of the process."""
        if self._recorded_values is None:
            return
        for condition in (*self.always_conditions, *self.eventually_conditions):
            for name, text in _format_closure_variables(condition):
                previous_text = self._recorded_values.get(name)
                self._recorded_values[name] = text
                if previous_text is not None and text != previous_text:
                    self._run.world.record_timeline_event(process_name, f"changes {name} to {text}")

    def check_always(self, process_name: str) -> None:
        """Check the ``always`` conditions after the process has run a callback."""
        if self._run.failure is not None:
            return
        self.record_variable_changes(process_name)
        for condition in self.always_conditions:
            try:
                if inspect.isawaitable(result := self._call_condition(condition)):
                    raise TypeError("sim.always() can't wait: use sim.eventually() for async functions")
                if not _is_passing_result(condition, result):
                    self._run.fail(_build_failure("always", condition, result))
            except KeyboardInterrupt:
                raise
            except BaseException as error:
                self._run.fail(_build_failure("always", condition, error))

    async def check_eventually(self) -> RunFailure | None:
        """Check the ``eventually`` conditions once, and return the first failure, if any."""
        for condition in self.eventually_conditions:
            try:
                result = self._call_condition(condition)
                if inspect.isawaitable(result):
                    result = await result
                if not _is_passing_result(condition, result):
                    return _build_failure("eventually", condition, result)
            except KeyboardInterrupt:
                raise
            except BaseException as error:
                return _build_failure("eventually", condition, error)
        return None

    def _call_condition(self, condition: ConditionFunction) -> Any:
        self.is_calling_condition = True
        try:
            return condition()
        finally:
            self.is_calling_condition = False


class RunFailure(Exception):
    """The reason why a run failed. Runs that fail in the same way have the same ``kind``."""

    def __init__(self, kind: str, text: str, cause: BaseException | None = None) -> None:
        super().__init__(text)
        self.kind = kind
        self.__cause__ = cause


def _is_passing_result(condition: ConditionFunction, result: object) -> bool:
    """Return whether ``result`` means that the condition holds."""
    if result is not None:
        return bool(result)
    code = _get_code_object(condition)
    # A function that never returns a value is assumed to use ``assert``, so it passes by not raising.
    return code is None or _always_returns_none(code)


def _get_code_object(condition: Any) -> CodeType | None:
    """Return the code object of ``condition``, if any, looking through ``partial`` and decorators."""
    function = getattr(condition, "func", condition)
    return getattr(inspect.unwrap(function), "__code__", None)


@cache
def _always_returns_none(code: CodeType) -> bool:
    """Return whether every return instruction in the bytecode returns the constant None."""
    for previous, instruction in pairwise(dis.get_instructions(code)):
        has_loaded_none = (
            previous.opname in ("LOAD_CONST", "LOAD_COMMON_CONSTANT") and previous.argval is None
        )
        if instruction.opname == "RETURN_VALUE" and not has_loaded_none:
            return False
    return True


def _build_failure(condition_type: str, condition: ConditionFunction, result_or_error: object) -> RunFailure:
    """Describe a failed condition, with the current values of its variables."""
    error = result_or_error if isinstance(result_or_error, BaseException) else None
    code = _get_code_object(condition)
    condition_text = f"sim.{condition_type}({short_repr(condition) if code is None else code.co_name})"
    # A lambda has no useful name, so show its source line, without a trailing comment.
    if code is not None and code.co_name == "<lambda>":
        source_line = linecache.getline(code.co_filename, code.co_firstlineno)
        condition_text = source_line.partition("  # ")[0].strip() or condition_text
    variables = ", ".join(f"{name} = {text}" for name, text in _format_closure_variables(condition))
    problem = "returns None instead of True" if result_or_error is None else "is false"
    if error:
        problem = f"raises {summarize_error(error)}"
    text = f"{condition_text} {problem}"
    if variables:
        text += f" with {variables}"
    return RunFailure(condition_text, text, error)


def summarize_error(error: BaseException) -> str:
    """Return the error's class name and the first line of its message."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return ": ".join([type(error).__name__, *str(error).splitlines()[:1]])


def _format_closure_variables(condition: ConditionFunction) -> Iterator[tuple[str, str]]:
    """Yield (name, formatted value) for each closure variable of ``condition`` that holds plain data.

    For any other object, yield the plain-data attributes that ``condition`` refers to.
    """
    if not inspect.isfunction(condition):
        return
    for name, cell in zip(condition.__code__.co_freevars, condition.__closure__ or (), strict=True):
        # Reading the cell of an unassigned variable raises ValueError.
        with suppress(ValueError):
            value = cell.cell_contents
            if isinstance(value, _PLAIN_DATA_TYPES):
                yield name, short_repr(value)
                continue
            # ``__wrapped__`` leads from a service's proxy to the fake service itself.
            attributes = getattr(getattr(value, "__wrapped__", value), "__dict__", {})
            for attribute in condition.__code__.co_names:
                if attribute in attributes and isinstance(attributes[attribute], _PLAIN_DATA_TYPES):
                    yield f"{name}.{attribute}", short_repr(attributes[attribute])
