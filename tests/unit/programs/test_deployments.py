"""Tests for simulated deployments, which send SIGTERM to a process and then start its replacement."""

import asyncio
import signal
from collections.abc import Awaitable, Callable

import pytest

from raftkv import AsyncClient, AsyncLeadership
from raftkv.testing import Sim, SimulationFailed, simulate
from tests.support.programs.faults import without_faults

Program = Callable[[AsyncClient, list[str]], Awaitable[None]]


async def work(steps: list[str]) -> None:
    await asyncio.sleep(1)
    steps.append("worked")


async def without_a_handler(client: AsyncClient, steps: list[str]) -> None:
    await work(steps)


async def with_a_handler(client: AsyncClient, steps: list[str]) -> None:
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, steps.append, "handled")
    await work(steps)


async def ignoring_sigterm(client: AsyncClient, steps: list[str]) -> None:
    await with_a_handler(client, steps)
    await asyncio.Event().wait()


async def with_leader_task(client: AsyncClient, steps: list[str]) -> None:
    async def lead(leadership: AsyncLeadership, stop: asyncio.Event) -> None:
        await work(steps)

    await client.run_as_leader("boss", lead)
    assert (await client.leader("boss")) is None


async def with_background_leader_task(client: AsyncClient, steps: list[str]) -> None:
    await asyncio.gather(with_leader_task(client, steps), asyncio.Event().wait())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "between", "within_s"),
    [
        (without_a_handler, [], 4),
        (with_a_handler, ["handled", "worked", "returned"], 4),
        (ignoring_sigterm, ["handled", "worked"], 33),
        (with_leader_task, ["worked", "returned"], 4),
        (with_background_leader_task, ["worked"], 9),
    ],
)
def test_redeploy_restarts_process_after_sigterm_handling_or_grace_period(
    program: Program, between: list[str], within_s: float
) -> None:
    @without_faults
    async def run(sim: Sim) -> None:
        steps: list[str] = []

        async def main(client: AsyncClient) -> None:
            steps.append("started")
            await program(client, steps)
            steps.append("returned")

        sim.process("a", main)
        await asyncio.sleep(0.5)
        sim._run.processes["a"].redeploy()
        await asyncio.sleep(within_s)
        assert steps[: len(between) + 2] == ["started", *between, "started"]

    run()


@pytest.mark.slow
def test_simulation_detects_bug_triggered_only_by_sigterm() -> None:
    @simulate(seeds=30, duration=4)
    async def run(sim: Sim) -> None:
        async def main(client: AsyncClient) -> None:
            stop = asyncio.Event()
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
            await stop.wait()
            raise ValueError("the cleanup is wrong")

        sim.process("a", main)

    with pytest.raises(SimulationFailed, match=r"(?s)with 1 fault.*a gets SIGTERM"):
        run()


def test_assertion_in_run_as_leader_callback_fails_simulation() -> None:
    async def lead(_: AsyncLeadership) -> None:
        raise AssertionError("it leads twice")

    @without_faults
    async def run(sim: Sim) -> None:
        sim.process("a", lambda client: client.run_as_leader("boss", lead))

    with pytest.raises(SimulationFailed, match="a raises AssertionError: it leads twice"):
        run()
