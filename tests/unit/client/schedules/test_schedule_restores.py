"""Tests for schedules after a restore from backup. A run is due every ten seconds from ``EPOCH_S``."""

import asyncio
from typing import Any

import pytest

from raftkv import AsyncClient, Run, Txn, TxnResult
from tests.support.api.node import RestNode
from tests.support.client.schedule_clock import EPOCH_S, LOOP_START_S, mark_restored

PREFIX = "schedules/{invoices}/"


async def sleep_until(time_s: float) -> None:
    await asyncio.sleep(LOOP_START_S + time_s - asyncio.get_running_loop().time())


async def run_between(
    client: AsyncClient, start_s: float, end_s: float, *, run_s: float = 0, **options: Any
) -> list[float]:
    """Run a scheduler, and return the due times of its runs."""
    due_times = []

    async def send(run: Run) -> None:
        due_times.append(run.due.timestamp() - EPOCH_S)
        await asyncio.sleep(run_s)

    await sleep_until(start_s)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout_at(LOOP_START_S + end_s):
            await client.schedule("invoices", "*/10 * * * * *", send, **options)
    return due_times


async def statuses(client: AsyncClient) -> list[tuple[float, str]]:
    runs = await client.schedule_runs("invoices")
    return [(run.due.timestamp() - EPOCH_S, run.status) for run in reversed(runs)]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"retry": True}, {"missed": "skip"}])
async def test_last_run_due_before_restore_is_skipped_and_recorded_as_interrupted(
    node: RestNode, client: AsyncClient, options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    await run_between(client, 1, 2)
    mark_restored(node, at_s=21)
    assert await run_between(client, 22, 25, **options) == []
    assert (await client.schedules())["invoices"].last_run.status == "interrupted"
    assert await run_between(client, 26, 32, **options) == [30]
    assert await statuses(client) == [(20, "interrupted"), (30, "succeeded")]
    assert caplog.text.count("by hand") == 1


async def test_missed_all_policy_catches_up_after_restore_with_warning(
    node: RestNode, client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    await run_between(client, 1, 2)
    mark_restored(node, at_s=21)
    assert await run_between(client, 22, 25, missed="all") == [10, 20]
    assert "may repeat" in caplog.text


@pytest.mark.parametrize(("restored_s", "skipped"), [(5, []), (15, [(10, "interrupted")])])
async def test_late_scheduler_catches_up_on_run_due_after_restore(
    node: RestNode, client: AsyncClient, restored_s: int, skipped: list[tuple[int, str]]
) -> None:
    await run_between(client, 1, 2)
    mark_restored(node, at_s=restored_s)
    assert await run_between(client, 22, 25) == [20]
    assert await statuses(client) == [*skipped, (20, "succeeded")]


@pytest.mark.slow
@pytest.mark.parametrize("missed", ["once", "all"])
@pytest.mark.parametrize(("resumed_s", "warnings"), [(6, 0), (12, 1)])
async def test_first_run_after_restore_logs_repeat_warning_only_if_overdue(
    *,
    node: RestNode,
    client: AsyncClient,
    caplog: pytest.LogCaptureFixture,
    missed: str,
    resumed_s: int,
    warnings: int,
) -> None:
    await run_between(client, 1, 2)
    mark_restored(node, at_s=5)
    assert await run_between(client, resumed_s, 15, missed=missed) == [10]
    assert await run_between(client, 22, 25, missed=missed) == [20]
    assert caplog.text.count("may repeat") == warnings


async def test_unfinished_run_in_backup_is_not_retried(node: RestNode, client: AsyncClient) -> None:
    assert await run_between(client, 1, 11, run_s=5, retry=True) == [10]
    mark_restored(node, at_s=12)
    assert await run_between(client, 13, 15, retry=True) == []
    assert await run_between(client, 16, 19, retry=True) == []
    assert await statuses(client) == [(10, "interrupted")]


@pytest.mark.mostly_slow
@pytest.mark.parametrize("revision", [10**6, 2 * 10**13, 10**15])
@pytest.mark.parametrize("resumed_s", [3, 13])
async def test_restore_with_bumped_revision_skips_runs_due_before_scheduler_resumes(
    node: RestNode, client: AsyncClient, revision: int, resumed_s: int
) -> None:
    await run_between(client, 1, 2)
    mark_restored(node, revision=revision)
    assert await run_between(client, resumed_s, resumed_s + 2) == []
    assert await run_between(client, 22, 25) == [20]


async def test_scheduler_does_not_repeat_run_it_executed_on_old_cluster(
    node: RestNode, client: AsyncClient
) -> None:
    scheduler = asyncio.create_task(run_between(client, 1, 19, ttl=3))
    await sleep_until(2)
    backup = await client.get(f"{PREFIX}state")
    await sleep_until(11)
    await client.delete_prefix(f"{PREFIX}runs/")
    await client.put(backup.key, backup.value)
    mark_restored(node, at_s=5)
    await client.revoke(node.service.machine.leases.next_id - 1)
    assert await scheduler == [10]
    assert await statuses(client) == [(10, "interrupted")]


async def test_run_claim_retried_on_restored_cluster_is_recorded_as_interrupted(
    node: RestNode, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The backup contains the scheduler's leadership, so that condition alone would accept the claim."""
    scheduler = asyncio.create_task(run_between(client, 1, 35))
    await sleep_until(2)
    backup = await client.get(f"{PREFIX}state")
    await sleep_until(11)
    commit = client.commit

    async def commit_after_restore(txn: Txn) -> TxnResult:
        monkeypatch.setattr(client, "commit", commit)
        await client.delete_prefix(f"{PREFIX}runs/")
        await client.put(backup.key, backup.value)
        await sleep_until(22)
        mark_restored(node, at_s=21)
        return await client.commit(txn)

    monkeypatch.setattr(client, "commit", commit_after_restore)
    assert await scheduler == [10, 30]
    assert await statuses(client) == [(20, "interrupted"), (30, "succeeded")]
