"""Mutants of how clients retry rejections, for ``table.py``, and the simulated program that detects them.

The program has one process for each type of long-running operation. Once an operation has done some work, a
rejection must not terminate it, and all operations must resume after the faults.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NoReturn

from raftkv import AsyncClient, PermissionDenied, RaftkvError, Unauthenticated
from raftkv.client import retry_state
from raftkv.client.retry_state import RetryState, is_transient
from raftkv.sim.report import SimulationReport
from raftkv.testing import Sim, SimulationFailed, simulate
from tools.mutants.mutant import Mutant, Patch

_TTL_S = 6
_PERIOD_S = 2
_YEAR_S = 365 * 86_400

Work = Callable[[], Awaitable[None]]

# -- the program ---------------------------------------------------------------------------------------------


async def _view(client: AsyncClient, work: Work) -> None:
    async with client.view("input") as view:
        async for _ in view.changes():
            await work()


async def _watch(client: AsyncClient, work: Work) -> None:
    async with client.watch("input") as watch:
        async for _ in watch:
            await work()


async def _worker(client: AsyncClient, work: Work) -> None:
    await client.queue("jobs", ttl=_TTL_S).work(lambda _: work())


async def _schedule(client: AsyncClient, work: Work) -> None:
    await client.schedule("runs", f"*/{_PERIOD_S} * * * * *", lambda _: work(), ttl=_TTL_S)


async def _campaign(client: AsyncClient, work: Work) -> None:
    await client.run_as_leader("boss", lambda leadership, stop: work(), ttl=_TTL_S)


async def _registration(client: AsyncClient, work: Work) -> None:
    async with client.register("web", "host:80", ttl=_TTL_S) as registration:
        while True:
            if registration.listed:
                await work()
            await asyncio.sleep(_PERIOD_S)


async def _partitions(client: AsyncClient, work: Work) -> None:
    async with client.partitions("shares", 2, ttl=_TTL_S) as partitions:
        async for owned in partitions.rounds(_PERIOD_S):
            if owned:
                await work()


async def _produce_input(client: AsyncClient) -> NoReturn:
    while True:
        with suppress(RaftkvError):
            await client.put("input", str(time.time()))
            await client.queue("jobs").put("job")
        await asyncio.sleep(_PERIOD_S)


async def start_long_running_operations(sim: Sim) -> None:
    # The operations that haven't done any work since the faults ended.
    idle: set[str] = set()
    faults = sim._run.faults

    async def run(
        client: AsyncClient, name: str, operation: Callable[[AsyncClient, Work], Awaitable[None]]
    ) -> None:
        has_worked = False

        async def work() -> None:
            nonlocal has_worked
            has_worked = True
            if faults.has_injection_ended and faults.are_all_faults_repaired:
                idle.discard(name)

        try:
            await operation(client, work)
        except PermissionDenied, Unauthenticated:
            assert not has_worked, "it has given up after a rejection"
            raise

    sim.process("feeder", _produce_input)
    for operation in (_view, _watch, _worker, _schedule, _campaign, _registration, _partitions):
        name = operation.__name__.removeprefix("_")
        idle.add(name)
        sim.process(name, run, name, operation)
    sim.eventually(lambda: not idle)


def all_processes_are_rejected(seed: int) -> SimulationReport:
    """Reject each process's requests for a while after its startup, without any other faults."""

    @simulate(replay=f"{seed}:none", duration=10)
    async def test(sim: Sim) -> None:
        await start_long_running_operations(sim)
        await asyncio.sleep(3 * _PERIOD_S)
        for process in sim._run.processes.values():
            sim._run.faults._inject_rejection(process)

    try:
        test()
    except SimulationFailed as error:
        return SimulationReport(seed, str(error).splitlines()[1].strip(), "", 0, 0.0, {}, 3)
    return SimulationReport(seed, None, "", 0, 0.0, {}, 3)


# -- the mutants ---------------------------------------------------------------------------------------------


def _treat_rejections_as_permanent() -> Patch:
    return retry_state, "is_permanent", lambda error: not is_transient(error)


def _hang_after_rejection() -> Patch:
    """Neither raise nor retry after a rejection."""
    original = RetryState.record_failure
    return (
        RetryState,
        "record_failure",
        lambda self, error: original(self, error) if is_transient(error) else _YEAR_S,
    )


ALL = (
    Mutant(
        "rejection aborts a long-running operation",
        (_treat_rejections_as_permanent(),),
        scenario=all_processes_are_rejected,
    ),
    Mutant(
        "rejection stalls a long-running operation",
        (_hang_after_rejection(),),
        scenario=all_processes_are_rejected,
    ),
)
