"""An event loop whose clock jumps to the next timer when there is nothing else to do: seconds take no time,
and a slow machine does as well as a quick one.

``in_virtual_time`` is for code that does no I/O. A test that waits for what never comes fails at once, and
doesn't hang. With ``in_connected_time``, a test may use real sockets to talk to servers on its own loop.
"""

from __future__ import annotations

import asyncio
import functools
import selectors
from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec

P = ParamSpec("P")


_PASS_S = 1e-6  # a pass of the loop takes some time: else a timer early by a rounding error would spin
_QUIET_S = 0.05  # what was sent on the same loop arrives sooner, also on a busy machine


class _Selector(selectors.SelectSelector):
    now_s = 1000.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(0)
        if not ready and timeout is None:
            raise RuntimeError("everyone waits, and no timer is set: this would hang")
        if not ready:
            self.now_s += max(timeout or 0.0, _PASS_S)
        return ready


class _ConnectedSelector(_Selector):
    """Lets time pass only when nothing is on its way between sockets of this loop."""

    def __init__(self, quiet_s: float) -> None:
        super().__init__()
        self._quiet_s = quiet_s

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        quiet_s = self._quiet_s if timeout is None else min(timeout, self._quiet_s)
        ready = selectors.SelectSelector.select(self, quiet_s)
        if not ready and timeout is not None:
            self.now_s += max(timeout, _PASS_S)
        return ready


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self, selector: Callable[[], _Selector] = _Selector) -> None:
        self._virtual = selector()
        super().__init__(self._virtual)

    def time(self) -> float:
        return self._virtual.now_s


def in_virtual_time(test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Run an async test on such a loop. What the loop complains of fails it."""
    return _on_loop(_Loop, test)


def in_connected_time(
    test: Callable[P, Coroutine[Any, Any, None]], quiet_s: float = _QUIET_S
) -> Callable[P, None]:
    """As ``in_virtual_time``, for a test whose clients and servers are all on its loop. ``quiet_s``: less for
    a test with many timers, if it also passes when data is late.
    """
    return _on_loop(lambda: _Loop(lambda: _ConnectedSelector(quiet_s)), test)


def _on_loop(
    factory: Callable[[], asyncio.AbstractEventLoop], test: Callable[P, Coroutine[Any, Any, None]]
) -> Callable[P, None]:
    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        complaints: list[dict[str, Any]] = []
        with asyncio.Runner(loop_factory=factory) as runner:
            runner.get_loop().set_exception_handler(lambda _, context: complaints.append(context))
            runner.run(test(*args, **kwargs))
        assert not complaints, complaints

    return run
