"""How tests wait: for a condition, and with one deadline."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import TypeVar, cast, overload

T = TypeVar("T")

# This only turns a hang into a failure. Nothing that a test waits for takes nearly as long.
DEADLINE_S = 120.0

_FIRST_PAUSE_S = 0.001
_LONGEST_PAUSE_S = 0.05


@overload
async def until(
    condition: Callable[[], Awaitable[T | None]], what: str = "", deadline_s: float = ...
) -> T: ...
@overload
async def until(condition: Callable[[], T | None], what: str = "", deadline_s: float = ...) -> T: ...
async def until(
    condition: Callable[[], Awaitable[T | None] | T | None], what: str = "", deadline_s: float = DEADLINE_S
) -> T:
    """Return the first true result of ``condition``, which may be a coroutine function.

    Raises ``AssertionError`` after ``deadline_s`` by the event loop's clock. Its message names ``what``.
    Tests keep the default. Only tools, which measure and may run for hours, have deadlines of their own.
    """
    pauses = _pauses(asyncio.get_running_loop().time, what, deadline_s)
    while True:
        found = condition()
        if found := await found if inspect.isawaitable(found) else found:
            return cast(T, found)
        await asyncio.sleep(next(pauses))


def block_until(condition: Callable[[], T | None], what: str = "") -> T:
    """The blocking form of ``until``, for system tests that have no event loop."""
    pauses = _pauses(time.monotonic, what, DEADLINE_S)
    while not (found := condition()):
        time.sleep(next(pauses))
    return found


def _pauses(now_s: Callable[[], float], what: str, within_s: float) -> Iterator[float]:
    deadline_s = now_s() + within_s
    pause_s = _FIRST_PAUSE_S
    while now_s() < deadline_s:
        yield pause_s
        pause_s = min(1.5 * pause_s, _LONGEST_PAUSE_S)
    raise AssertionError(f"Gave up after {within_s:g} s of waiting for {what or 'a condition'}")
