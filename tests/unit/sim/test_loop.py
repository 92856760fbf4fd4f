"""Tests for ``VirtualLoop``: virtual time, timer order, pausing and killing."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from raftkv.sim.world.loop import VirtualLoop
from raftkv.sim.world.world import SimWorld


async def virtual_sleep(seconds: float) -> None:
    await asyncio.sleep(seconds)


def start(program: Coroutine[Any, Any, Any], rate: float = 1.0) -> tuple[SimWorld, VirtualLoop]:
    world = SimWorld(0)
    loop = VirtualLoop(world, clock_rate=rate)
    loop.post_external_callback(loop.create_task, program)
    return world, loop


def test_timers_fire_in_deadline_order_in_virtual_time() -> None:
    seen: list[tuple[str, float]] = []

    async def sleeper(name: str, seconds: float) -> None:
        await virtual_sleep(seconds)
        seen.append((name, round(asyncio.get_running_loop().time())))

    async def program() -> None:
        await asyncio.gather(sleeper("late", 3600), sleeper("early", 60))

    world, _ = start(program())
    world.run(4_000_000)
    assert seen == [("early", 60), ("late", 3600)]


def test_clock_rate_scales_loop_time_relative_to_world_time() -> None:
    async def program() -> None:
        await virtual_sleep(2)

    world, loop = start(program(), rate=2.0)
    world.run(1_000)
    assert loop.time() == pytest.approx(2.0)
    assert loop.to_world_ms(2.0) == pytest.approx(1_000)


def test_virtual_loop_supports_asyncio_timeout_lock_and_to_thread() -> None:
    seen: list[object] = []

    async def program() -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(5):
                await asyncio.Event().wait()
        async with asyncio.Lock():
            seen.append(await asyncio.to_thread(lambda: 7))
        with pytest.raises(ZeroDivisionError):
            await asyncio.to_thread(lambda: 1 / 0)
        seen.append("done")

    world, _ = start(program())
    world.run(6_000)
    assert seen == [7, "done"]


def test_virtual_time_advances_while_task_spins_on_sleep_zero() -> None:
    async def program() -> None:
        loop = asyncio.get_running_loop()
        while loop.time() < 0.01:  # noqa: ASYNC110
            await asyncio.sleep(0)

    world, _ = start(program())
    world.run(20)
    assert world.executed_event_count < 2_000


def test_paused_loop_defers_due_timer_until_resumed() -> None:
    seen: list[float] = []

    async def program() -> None:
        await virtual_sleep(1)
        seen.append(world.now_ms)

    world, loop = start(program())
    world.run(500)
    loop.pause()
    world.run(3_000)
    assert seen == []
    loop.resume()
    world.run(4_000)
    assert seen == [pytest.approx(3_000, abs=1)]


def test_killed_loop_closes_without_finishing_task_or_its_async_cleanup() -> None:
    seen: list[str] = []

    async def program() -> None:
        try:
            await virtual_sleep(1)
            seen.append("woke")
        finally:
            await virtual_sleep(1)
            seen.append("cleaned up")

    world, loop = start(program())
    world.run(500)
    loop.kill()
    world.run(5_000)
    assert seen == []
    assert loop.is_closed()


def test_callback_exception_propagates_out_of_simulation() -> None:
    world = SimWorld(0)
    VirtualLoop(world).call_soon(lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        world.run(10)


@pytest.mark.parametrize("create", [asyncio.create_task, asyncio.Task])
def test_eager_tasks_start_at_once_and_are_closed_in_order_by_kill(create: Any) -> None:
    seen: list[str] = []
    tasks: list[asyncio.Task[None]] = []

    async def work(number: int) -> None:
        seen.append(f"start {number}")
        try:
            if number > 0:
                await virtual_sleep(1)
        finally:
            seen.append(f"end {number}")

    async def program() -> None:
        tasks.extend(create(work(number), eager_start=True) for number in range(12))
        seen.append("created")

    world, loop = start(program())
    world.run(500)
    assert seen == ["start 0", "end 0", *(f"start {number}" for number in range(1, 12)), "created"]
    assert loop.running_tasks == tasks[1:]
    seen.clear()
    loop.kill()
    assert seen == [f"end {number}" for number in range(1, 12)]


async def test_loop_runs_inside_task_of_another_loop() -> None:
    outer_task = asyncio.current_task()
    seen: list[object] = []

    async def program() -> None:
        await virtual_sleep(1)
        seen.append(asyncio.get_running_loop())

    world, loop = start(program())
    world.run(2_000)
    assert seen == [loop]
    assert asyncio.current_task() is outer_task
