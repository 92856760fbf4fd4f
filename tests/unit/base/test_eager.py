"""A coroutine that is started eagerly behaves as in a task, but begins at once."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.base.eager import start_eagerly


async def note_steps(steps: list[str], gate: asyncio.Future[None]) -> None:
    steps.append("began")
    try:
        await gate
    finally:
        steps.append("ended")


async def test_work_that_does_not_wait_needs_no_task() -> None:
    steps: list[str] = []
    gate = asyncio.get_running_loop().create_future()
    gate.set_result(None)
    assert start_eagerly(note_steps(steps, gate)) is None
    assert steps == ["began", "ended"]


@pytest.mark.parametrize("passes", [0, 3])
@pytest.mark.parametrize("end", ["result", "error", "cancellation"])
async def test_a_task_does_the_rest(end: str, passes: int) -> None:
    """Without a pass of the event loop, the wait ends before the task's first step."""
    steps: list[str] = []
    gate = asyncio.get_running_loop().create_future()
    task = start_eagerly(note_steps(steps, gate))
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


async def test_work_may_wait_for_the_next_pass() -> None:
    task = start_eagerly(asyncio.sleep(0))
    assert task is not None
    await task
