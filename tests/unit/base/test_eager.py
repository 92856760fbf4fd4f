"""Tests for start_eagerly, which runs a coroutine like a task but starts it immediately."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.base.eager import start_eagerly


async def record_steps(steps: list[str], gate: asyncio.Future[None]) -> None:
    steps.append("began")
    try:
        await gate
    finally:
        steps.append("ended")


async def test_coroutine_that_never_suspends_completes_without_task() -> None:
    steps: list[str] = []
    gate = asyncio.get_running_loop().create_future()
    gate.set_result(None)
    assert start_eagerly(record_steps(steps, gate)) is None
    assert steps == ["began", "ended"]


@pytest.mark.parametrize("passes", [0, 3])
@pytest.mark.parametrize("end", ["result", "error", "cancellation"])
async def test_suspended_coroutine_continues_in_task_until_result_error_or_cancel(
    end: str, passes: int
) -> None:
    """With no event loop iteration in between, the wait ends before the task's first step."""
    steps: list[str] = []
    gate = asyncio.get_running_loop().create_future()
    task = start_eagerly(record_steps(steps, gate))
    assert task is not None
    for _ in range(passes):
        await asyncio.sleep(0)
    assert steps == ["began"]
    if end == "result":
        gate.set_result(None)
    elif end == "error":
        gate.set_exception(OSError())
    else:
        task.cancel()
    await asyncio.wait([task])
    assert steps == ["began", "ended"]
    assert task.cancelled() == gate.cancelled() == (end == "cancellation")
    assert task.cancelled() or task.exception() is gate.exception()


async def test_coroutine_that_yields_with_sleep_zero_completes_in_task() -> None:
    task = start_eagerly(asyncio.sleep(0))
    assert task is not None
    await task
