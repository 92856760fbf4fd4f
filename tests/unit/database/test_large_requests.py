"""Tests for yielding to the event loop during long computations."""

import asyncio
from collections.abc import Iterator

import pytest

from raftkv.database.large_requests import TimeSlicer, yield_to_event_loop


@pytest.mark.parametrize(("pass_s", "passes"), [(0.0, 6), (0.005, 1)])
async def test_yield_to_event_loop_waits_several_iterations_unless_loop_is_busy(
    monkeypatch: pytest.MonkeyPatch, pass_s: float, passes: int
) -> None:
    loop = asyncio.get_running_loop()
    counted = 0

    def count() -> None:
        nonlocal counted, handle
        counted += 1
        handle = loop.call_soon(count)

    monkeypatch.setattr(loop, "time", lambda: counted * pass_s)
    handle = loop.call_soon(count)
    await yield_to_event_loop()
    handle.cancel()
    assert counted == passes


async def test_long_computation_yields_to_event_loop_after_each_time_slice() -> None:
    """The clock of unit tests gives each step a tenth of a slice, however long it really takes."""
    done: list[int] = []

    def steps() -> Iterator[int]:
        for number in range(35):
            done.append(number)
            yield number

    computation = asyncio.create_task(TimeSlicer().collect(steps()))
    seen = set()
    while not computation.done():
        await asyncio.sleep(0)
        seen.add(len(done))
    assert computation.result() == list(range(35))
    # Rounding can add a step to a slice.
    assert sorted(seen) == pytest.approx([10, 20, 30, 35], abs=3)
