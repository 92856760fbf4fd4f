"""Tests that mistakes in a program are reported immediately, even in background work that nobody awaits."""

import asyncio
from typing import Any

import pytest

from raftkv import AsyncClient, check_schedule
from raftkv.client.schedules.cron import parse_expression
from tests.support.client.mistakes import MISTAKES


async def do_nothing(_: object) -> None:
    pass


@pytest.mark.parametrize("message", MISTAKES)
async def test_task_that_cannot_start_logs_its_error(
    client: AsyncClient, message: str, caplog: pytest.LogCaptureFixture
) -> None:
    task = asyncio.create_task(MISTAKES[message](client))
    await asyncio.wait([task])
    assert caplog.text.count(message) == 1
    assert message in str(task.exception())


@pytest.mark.parametrize("concurrency", [1, 8])
async def test_handler_without_awaitable_stops_worker_and_leaves_dead_letters(
    client: AsyncClient, concurrency: int
) -> None:
    queue = client.queue("a")
    await queue.put_many(["job"] * 10)
    handled: list[Any] = []
    with pytest.raises(TypeError, match="async def") as raised:
        await queue.work(handled.append, concurrency=concurrency)
    for job in handled:
        info = await queue.job(job.id)
        assert (info.state, info.error) == ("dead", repr(raised.value))
    assert 1 <= len(handled) <= concurrency
    assert (await queue.stats()).waiting == 10 - len(handled)


async def test_type_error_inside_handler_is_retried(client: AsyncClient) -> None:
    queue = client.queue("a")
    await queue.put("job")
    await queue.work(len, max_jobs=1)
    assert (await queue.stats()).delayed == 1


async def test_scheduled_function_without_awaitable_is_not_retried(client: AsyncClient) -> None:
    runs: list[Any] = []
    for _ in range(2):
        with pytest.raises(TypeError, match="async def"):
            await client.schedule("a", "* * * * * *", runs.append, retry=True)
    assert runs[0].due < runs[1].due
    assert [run.status for run in await client.schedule_runs("a")] == ["failed", "failed"]


@pytest.mark.parametrize(
    ("template", "size"),
    [
        ("*/{} * * * * *", 60),
        ("*/{} * * * *", 60),
        ("5,10-50/{} * * * *", 60),
        ("0 */{} * * *", 24),
        ("0 0 */{} * *", 31),
        ("0 0 1 */{} *", 12),
        ("0 0 * * */{}", 7),
    ],
)
def test_cron_step_above_field_size_is_rejected(template: str, size: int) -> None:
    check_schedule(template.format(size))
    oversized = template.format(size + 1)
    with pytest.raises(ValueError, match=r"exceeds its field.*@every") as rejection:
        check_schedule(oversized)
    assert oversized in str(rejection.value)
    # A stored schedule may have such an expression, and its runs can still be repeated.
    assert parse_expression(oversized, "UTC").next_due_after(0) > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cron", "timezone", "warnings"),
    [("0 5 * * *", "UTC", 1), ("0 0 * * *", "Asia/Tokyo", 1), ("@daily", "UTC", 0)],
)
async def test_standby_warns_once_about_conflicting_schedule(
    client: AsyncClient, cron: str, timezone: str, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(client.schedule("a", "0 0 * * *", do_nothing))
        await asyncio.sleep(0.5)
        tasks.create_task(client.schedule("a", cron, do_nothing, timezone=timezone))
        await asyncio.sleep(65)
        client.stop()
    assert len(caplog.messages) == warnings
    for message in caplog.messages:
        assert "'0 0 * * *' (UTC)" in message
        assert f"'{cron}' ({timezone})" in message


async def test_only_scheduler_changes_its_expression_without_warning(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    for cron in ("@daily", "@weekly"):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.schedule("a", cron, do_nothing), 3)
    assert not caplog.text
