"""Tests for asyncio workers whose functions outlast their cancellation."""

import asyncio
from contextlib import suppress
from unittest.mock import Mock

import pytest

from raftkv import AsyncClient, AsyncJob


async def test_only_coroutines_that_ignore_cancellation_are_stuck(client: AsyncClient) -> None:
    events = []
    stuck = asyncio.Event()

    async def hang(job: AsyncJob) -> None:
        events.append(job.text)
        stuck.clear()
        if job.text == "obeys":
            await stuck.wait()
        while not stuck.is_set():
            with suppress(asyncio.CancelledError):
                await stuck.wait()

    def on_stuck() -> None:
        events.append("stuck")
        stuck.set()

    queue = client.queue("q", max_attempts=1)
    await queue.put_many(["ignores", "obeys", "ignores"])
    await queue.work(hang, time_limit=1, max_jobs=3, on_stuck=on_stuck)
    assert events == ["ignores", "stuck", "obeys", "ignores", "stuck"]


async def test_coroutine_that_blocks_the_loop_and_returns_is_not_stuck(client: AsyncClient) -> None:
    async def block(job: AsyncJob) -> None:
        asyncio.get_running_loop().world.now_ms += 4000

    on_stuck = Mock()
    await client.queue("q").put("slow")
    await client.queue("q").work(block, time_limit=1, max_jobs=1, on_stuck=on_stuck)
    on_stuck.assert_not_called()


async def test_async_on_stuck_is_rejected(client: AsyncClient) -> None:
    with pytest.raises(TypeError, match="on_stuck must be"):
        await client.queue("q").work(AsyncJob.ack, until_empty=True, on_stuck=asyncio.Event().wait)
