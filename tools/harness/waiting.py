"""Functions that poll for a condition, and the deadline that all tests share."""

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import cast, overload

# This only turns a hang into a failure. Nothing that a test waits for takes nearly as long.
DEADLINE_S = 120.0

_INITIAL_DELAY_S = 0.001
_MAX_DELAY_S = 0.05


@overload
async def until[T](
    condition: Callable[[], Awaitable[T | None]], what: str = "", deadline_s: float = ...
) -> T: ...
@overload
async def until[T](condition: Callable[[], T | None], what: str = "", deadline_s: float = ...) -> T: ...
async def until[T](
    condition: Callable[[], Awaitable[T | None] | T | None], what: str = "", deadline_s: float = DEADLINE_S
) -> T:
    """Poll ``condition``, which may be a coroutine function, and return its first truthy result.

    Raise an ``AssertionError`` that mentions ``what`` after ``deadline_s`` of loop time. Tests keep the
    default deadline. Only measurement tools, which may run for hours, set their own.
    """
    delays = _iter_poll_delays(asyncio.get_running_loop().time, what, deadline_s)
    while True:
        result = condition()
        if result := await result if inspect.isawaitable(result) else result:
            return cast(T, result)
        await asyncio.sleep(next(delays))


def block_until[T](condition: Callable[[], T | None], what: str = "") -> T:
    """Poll like ``until``, but block. This is for system tests without an event loop."""
    delays = _iter_poll_delays(time.monotonic, what, DEADLINE_S)
    while not (result := condition()):
        time.sleep(next(delays))
    return result


def _iter_poll_delays(now_s: Callable[[], float], what: str, within_s: float) -> Iterator[float]:
    deadline_s = now_s() + within_s
    delay_s = _INITIAL_DELAY_S
    while now_s() < deadline_s:
        yield delay_s
        delay_s = min(1.5 * delay_s, _MAX_DELAY_S)
    raise AssertionError(f"Gave up after {within_s:g} s of waiting for {what or 'a condition'}")
