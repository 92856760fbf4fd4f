"""Tests the line that is logged for each job that is done."""

import asyncio
import logging
from typing import Any

import pytest

from raftkv import AsyncClient, AsyncJob, Unreachable
from raftkv.client.requests import Request


@pytest.fixture(autouse=True)
def enable_info(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raftkv.client")


def info_lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno == logging.INFO]


@pytest.mark.parametrize("acks_itself", [False, True])
async def test_only_successful_attempt_is_logged_without_payload(
    client: AsyncClient, caplog: pytest.LogCaptureFixture, acks_itself: bool
) -> None:
    async def succeed_second_time(job: AsyncJob) -> None:
        await asyncio.sleep(1.5)
        if job.attempt == 1:
            await job.retry(delay=3)
        elif acks_itself:
            await job.ack()

    await client.queue("q").put("secret", id="a")
    await client.queue("q").work(succeed_second_time, max_jobs=2)
    assert info_lines(caplog) == ["<job a of the queue 'q', attempt 2> is done after 1.500 s"]


@pytest.mark.slow
async def test_each_job_of_batched_acknowledgements_is_logged_once(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    ids = await client.queue("q").put_many([""] * 100)
    await client.queue("q").work(lambda _: asyncio.sleep(1), concurrency=32, until_empty=True)
    expected = [f"<job {job_id} of the queue 'q', attempt 1> is done after 1.000 s" for job_id in ids]
    assert sorted(info_lines(caplog)) == sorted(expected)


async def test_repeated_acknowledgement_is_logged_once_when_it_is_confirmed(
    client: AsyncClient, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = client._executor.call

    async def lose_response(request: Request, *more: Any) -> Any:
        await call(request, *more)
        raise Unreachable("")

    await client.queue("q").put("", id="a")
    job = await client.queue("q").get()
    with monkeypatch.context() as patch:
        patch.setattr(client._executor, "call", lose_response)
        with pytest.raises(Unreachable):
            await job.ack(idempotency_key="k")
    assert not info_lines(caplog)
    for _ in range(2):
        await job.ack(idempotency_key="k")
    assert info_lines(caplog) == ["<job a of the queue 'q', attempt 1> is done after 0.000 s"]
