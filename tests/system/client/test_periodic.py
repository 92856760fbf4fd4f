"""Tests for the thread pools that run the blocking client's periodic tasks."""

import threading
from collections.abc import Iterator
from contextlib import closing
from math import inf

import pytest

from raftkv.client.runtime.interface import NextStepTiming
from raftkv.client.runtime.periodic import MAX_THREADS_PER_POOL
from raftkv.client.runtime.threads import ThreadRuntime
from tools.harness.waiting import DEADLINE_S, until


@pytest.fixture
def runtime() -> Iterator[ThreadRuntime]:
    with closing(runtime := ThreadRuntime()):
        yield runtime
    runtime.join()


async def saturate_pool(runtime: ThreadRuntime, pool: str) -> list[None]:
    """Spawn more hanging tasks than the pool has threads. Return a list with one item per started task."""
    started: list[None] = []

    async def hang() -> None:
        started.append(None)
        await runtime.create_event().wait()

    for _ in range(3 * MAX_THREADS_PER_POOL):
        runtime.spawn_periodic(hang, NextStepTiming(0, inf, pool))
    await until(lambda: len(started) >= MAX_THREADS_PER_POOL)
    return started


async def do_nothing() -> None:
    pass


async def test_hung_periodic_tasks_block_only_their_own_thread_pool(runtime: ThreadRuntime) -> None:
    started = await saturate_pool(runtime, "down")
    waiting = runtime.spawn_periodic(do_nothing, NextStepTiming(0, inf, "down"))
    await until(runtime.spawn_periodic(do_nothing, NextStepTiming(0, inf, "up")).done)
    assert (len(started), waiting.done()) == (MAX_THREADS_PER_POOL, False)


async def test_periodic_task_runs_at_deadline_even_when_thread_pool_is_full(runtime: ThreadRuntime) -> None:
    """This way, a lost lease is reported in time even if other renewals hang."""
    await saturate_pool(runtime, "down")
    task = runtime.spawn_periodic(do_nothing, NextStepTiming(0, 0.05, "down"))
    await until(task.done)
    assert task.exception() is None


async def test_cancelling_queued_task_takes_effect_immediately_even_if_thread_pool_is_full(
    runtime: ThreadRuntime,
) -> None:
    await saturate_pool(runtime, "down")
    task = runtime.spawn_periodic(do_nothing, NextStepTiming(0, inf, "down"))
    runtime.cancel(task)
    assert task.cancelled()


async def test_close_cancels_waiting_task_and_ends_all_threads(runtime: ThreadRuntime) -> None:
    before = set(threading.enumerate())
    await saturate_pool(runtime, "down")
    paused = runtime.spawn_periodic(do_nothing, NextStepTiming(10 * DEADLINE_S, inf, "down"))
    runtime.close()
    assert paused.cancelled()
    await until(lambda: set(threading.enumerate()) <= before)


async def test_idle_pool_threads_exit_and_restart_for_new_task(runtime: ThreadRuntime) -> None:
    before = set(threading.enumerate())
    timings = [None, NextStepTiming(0, inf, ""), None, NextStepTiming(0, inf, "")]

    async def step() -> NextStepTiming | None:
        return timings.pop()

    for _ in range(2):
        await until(runtime.spawn_periodic(step, NextStepTiming(0, inf, "")).done)
        await until(lambda: set(threading.enumerate()) <= before)
    assert not timings
