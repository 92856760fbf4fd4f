"""Tests for asyncio workers whose functions outlast their cancellation."""

from __future__ import annotations

import asyncio
from contextlib import suppress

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


async def test_async_on_stuck_is_rejected(client: AsyncClient) -> None:
    with pytest.raises(TypeError, match="on_stuck must be"):
        await client.queue("q").work(AsyncJob.ack, until_empty=True, on_stuck=asyncio.Event().wait)
