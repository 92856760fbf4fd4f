"""The conditions of ``sim.always`` and ``sim.eventually``, and the variables that they look at."""

from __future__ import annotations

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

_DATA_TYPES = (int, float, str, bytes, list, tuple, dict, set, frozenset, deque, type(None))


class FailableRun(Protocol):
    """A run that can fail."""

    world: SimWorld
    failure: RunFailure | None

    def fail(self, failure: RunFailure) -> None: ...


class ConditionChecker:
    def __init__(self, run: FailableRun, *, shows_variables: bool) -> None:
        """With ``shows_variables``, the story shows each change of the conditions' variables.

        That is slow.
        """
        self.always: list[ConditionFunction] = []
        self.eventually: list[ConditionFunction] = []

        # This is true while the function of a check is called, but not while an async check is awaited.
        self.is_checking = False
        self._run = run
        self._recorded_values: dict[str, str] | None = {} if shows_variables else None

    def record_variable_changes(self, process: str) -> None:
        """Adds the variables that ``process`` has changed to the story."""
        if self._recorded_values is not None:
            for check in (*self.always, *self.eventually):
                for name, text in _format_closure_variables(check):
                    if self._recorded_values.setdefault(name, text) != text:
                        self._recorded_values[name] = text
                        self._run.world.record_step(process, f"changes {name} to {text}")

    def check_always(self, process: str) -> None:
        """Checks the ``always`` conditions after a step of ``process``."""
        if self._run.failure is not None:
            return
        self.record_variable_changes(process)
        for check in self.always:
            try:
                if inspect.isawaitable(result := self._call_check(check)):
                    raise TypeError("sim.always() can't wait: use sim.eventually() for async functions")
                if not _has_check_passed(check, result):
                    self._run.fail(_build_failure("always", check, result))
            except KeyboardInterrupt:
                raise
            except BaseException as error:
                self._run.fail(_build_failure("always", check, error))

    async def check_eventually(self) -> RunFailure | None:
        for check in self.eventually:
            try:
                result = self._call_check(check)
                result = await result if inspect.isawaitable(result) else result
                if not _has_check_passed(check, result):
                    return _build_failure("eventually", check, result)
            except KeyboardInterrupt:
                raise
            except BaseException as error:
                return _build_failure("eventually", check, error)
        return None

    def _call_check(self, check: ConditionFunction) -> Any:
        self.is_checking = True
        try:
            return check()
        finally:
            self.is_checking = False


class RunFailure(Exception):
    """Why a run fails. ``kind`` is equal for runs that fail in the same way."""

    def __init__(self, kind: str, text: str, cause: BaseException | None = None) -> None:
        super().__init__(text)
        self.kind = kind
        self.__cause__ = cause


def _has_check_passed(check: ConditionFunction, result: object) -> bool:
    """Whether a check has passed. A function without ``return`` uses ``assert``, so its None passes."""
    if result is not None:
        return bool(result)
    code = _get_code_object(check)
    return code is None or not _returns_values(code)


def _get_code_object(check: Any) -> CodeType | None:
    return getattr(inspect.unwrap(getattr(check, "func", check)), "__code__", None)


@cache
def _returns_values(code: CodeType) -> bool:
    for before, instruction in pairwise(dis.get_instructions(code)):
        if instruction.opname == "RETURN_CONST" and instruction.argval is not None:
            return True
        is_none = before.opname in ("LOAD_CONST", "LOAD_COMMON_CONSTANT") and before.argval is None
        if instruction.opname == "RETURN_VALUE" and not is_none:
            return True
    return False


def _build_failure(when: str, check: ConditionFunction, result: object) -> RunFailure:
    error = result if isinstance(result, BaseException) else None
    code = _get_code_object(check)
    what = f"sim.{when}({short_repr(check) if code is None else code.co_name})"
    if code is not None and code.co_name == "<lambda>":
        what = linecache.getline(code.co_filename, code.co_firstlineno).partition("  # ")[0].strip() or what
    values = ", ".join(f"{name} = {text}" for name, text in _format_closure_variables(check))
    how = "returns None instead of True" if result is None else "is false"
    if error:
        how = f"raises {summarize_error(error)}"
    return RunFailure(what, f"{what} {how}{' with ' if values else ''}{values}", error)


def summarize_error(error: BaseException) -> str:
    """Returns the error's class, and the first line of its message."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return ": ".join([type(error).__name__, *str(error).splitlines()[:1]])


def _format_closure_variables(check: ConditionFunction) -> Iterator[tuple[str, str]]:
    """Yields the variables of enclosing functions that ``check`` uses, or their attributes, as text."""
    if not inspect.isfunction(check):
        return
    for name, cell in zip(check.__code__.co_freevars, check.__closure__ or (), strict=True):
        # A variable that isn't set yet raises ValueError.
        with suppress(ValueError):
            value = cell.cell_contents
            if isinstance(value, _DATA_TYPES):
                yield name, short_repr(value)
                continue
            attributes = getattr(getattr(value, "__wrapped__", value), "__dict__", {})
            for attribute in check.__code__.co_names:
                if isinstance(attributes.get(attribute, check), _DATA_TYPES):
                    yield f"{name}.{attribute}", short_repr(attributes[attribute])
