"""A scheduled function for tests on the virtual clock. Times are in seconds since the test began."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftkv import AsyncClient, Run, ScheduleInfo
from tests.support.client.schedule_clock import EPOCH_S, LOOP_START_S
from tests.support.virtual_time import advance

NAME = "report"
PREFIX = "schedules/{report}/"


class Report:
    """A scheduled function that takes ``run_s``, and fails if ``fails`` is set."""

    def __init__(self) -> None:
        self.run_s = 0.0
        self.fails = False
        self.runs: list[Run] = []
        # The start time of each run, and its due time or "manual".
        self.log: list[tuple[int, float | str]] = []

    async def __call__(self, run: Run) -> None:
        self.runs.append(run)
        started_s = round(asyncio.get_running_loop().time() - LOOP_START_S)
        self.log.append((started_s, "manual" if run.manual else run.due.timestamp() - EPOCH_S))
        await advance(1000 * self.run_s)
        if self.fails:
            raise OSError("no paper")

    @asynccontextmanager
    async def scheduler(
        self, client: AsyncClient, cron: str = "*/10 * * * * *", **options: Any
    ) -> AsyncIterator[None]:
        """Run a scheduler during the block, which begins a second after its start."""
        task = asyncio.create_task(client.schedule(NAME, cron, self, **options))
        try:
            await advance(1000)
            yield
        finally:
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task


async def sleep_until(time_s: float) -> None:
    await advance(1000 * (LOOP_START_S + time_s - asyncio.get_running_loop().time()))


async def listed(client: AsyncClient) -> ScheduleInfo:
    return (await client.schedules())[NAME]
