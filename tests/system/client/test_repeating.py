"""Repeated tasks of a blocking client share a few threads."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing
from math import inf

import pytest

from raftkv.client.runtime.interface import NextStepTiming
from raftkv.client.runtime.periodic import MAX_THREADS_PER_POOL
from raftkv.client.runtime.threads import ThreadRuntime
from tests.support.waiting import DEADLINE_S, until


@pytest.fixture
def runtime() -> Iterator[ThreadRuntime]:
    with closing(runtime := ThreadRuntime()):
        yield runtime
    runtime.join()


async def fill_lane(runtime: ThreadRuntime, lane: str) -> list[None]:
    """Start more tasks that hang than the lane has threads. The list has an item for each that has begun."""
    begun: list[None] = []

    async def hang() -> None:
        begun.append(None)
        await runtime.create_event().wait()

    for _ in range(3 * MAX_THREADS_PER_POOL):
        runtime.spawn_periodic(hang, NextStepTiming(0, inf, lane))
    await until(lambda: len(begun) >= MAX_THREADS_PER_POOL)
    return begun


async def do_nothing() -> None:
    pass


async def test_steps_that_hang_hold_up_no_other_lane(runtime: ThreadRuntime) -> None:
    begun = await fill_lane(runtime, "down")
    waiting = runtime.spawn_periodic(do_nothing, NextStepTiming(0, inf, "down"))
    await until(runtime.spawn_periodic(do_nothing, NextStepTiming(0, inf, "up")).done)
    assert (len(begun), waiting.done()) == (MAX_THREADS_PER_POOL, False)


async def test_a_task_takes_its_step_at_its_latest_time(runtime: ThreadRuntime) -> None:
    """So the loss of a lease is reported in time, although the renewals of others hang."""
    await fill_lane(runtime, "down")
    task = runtime.spawn_periodic(do_nothing, NextStepTiming(0, 0.05, "down"))
    await until(task.done)
    assert task.exception() is None


async def test_a_paused_task_is_cancelled_without_a_thread(runtime: ThreadRuntime) -> None:
    await fill_lane(runtime, "down")
    task = runtime.spawn_periodic(do_nothing, NextStepTiming(0, inf, "down"))
    runtime.cancel(task)
    assert task.cancelled()


async def test_closing_ends_running_and_paused_tasks(runtime: ThreadRuntime) -> None:
    before = set(threading.enumerate())
    await fill_lane(runtime, "down")
    paused = runtime.spawn_periodic(do_nothing, NextStepTiming(10 * DEADLINE_S, inf, "down"))
    runtime.close()
    assert paused.cancelled()
    await until(lambda: set(threading.enumerate()) <= before)


async def test_tasks_go_on_after_a_time_without_any(runtime: ThreadRuntime) -> None:
    before = set(threading.enumerate())
    pauses = [None, NextStepTiming(0, inf, ""), None, NextStepTiming(0, inf, "")]

    async def step() -> NextStepTiming | None:
        return pauses.pop()

    for _ in range(2):
        await until(runtime.spawn_periodic(step, NextStepTiming(0, inf, "")).done)
        await until(lambda: set(threading.enumerate()) <= before)
    assert not pauses
