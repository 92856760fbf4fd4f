"""Tests for pausing, resuming and triggering a schedule. Times are in seconds since the test began."""

import asyncio

import pytest

from raftkv import (
    AsyncClient,
    NotFound,
    Permission,
    PermissionDenied,
    QuotaExceeded,
    TooManyRequests,
    TriggerResult,
    Txn,
    TxnResult,
)
from raftkv.client.requests import Request
from tests.support.api.node import RestNode
from tests.support.client.account import Account
from tests.support.client.schedule_clock import EPOCH_S, mark_restored
from tests.support.client.scheduled_report import NAME, PREFIX, Report, listed, sleep_until


@pytest.fixture
def report() -> Report:
    return Report()


@pytest.fixture
async def declared(client: AsyncClient, report: Report) -> None:
    """Create the schedule, and leave it without a scheduler."""
    async with report.scheduler(client):
        pass


@pytest.mark.mostly_slow
@pytest.mark.parametrize("missed", ["once", "all", "skip"])
async def test_paused_schedule_finishes_its_run_and_skips_due_times_until_resumed(
    client: AsyncClient, report: Report, missed: str
) -> None:
    report.run_s = 3
    async with report.scheduler(client, missed=missed):
        await sleep_until(11)
        await client.pause_schedule(NAME)
        await sleep_until(35)
        await client.pause_schedule(NAME)
        schedule = await listed(client)
        assert schedule.paused_since.timestamp() - EPOCH_S == pytest.approx(11, abs=0.1)
        assert (schedule.last_run.status, schedule.next_run) == ("succeeded", None)
        # The skipped times are stored, so that a trigger can repeat them.
        assert (await client.get(f"{PREFIX}state")).json()["last"] == EPOCH_S + 30
        await client.resume_schedule(NAME)
        await sleep_until(45)
    assert report.log == [(10, 10), (40, 40)]


async def test_pause_prevents_claim_that_is_already_being_sent(
    client: AsyncClient, report: Report, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def commit_after_pause(txn: Txn) -> TxnResult:
        patch.undo()
        await client.pause_schedule(NAME)
        return await client.commit(txn)

    async with report.scheduler(client):
        leader = await client.leader(f"{PREFIX}leader")
        with monkeypatch.context() as patch:
            patch.setattr(client, "commit", commit_after_pause)
            await sleep_until(25)
        assert await client.leader(f"{PREFIX}leader") == leader
    assert report.log == []


@pytest.mark.usefixtures("declared")
async def test_pause_survives_restart_with_changed_expression(client: AsyncClient, report: Report) -> None:
    await client.pause_schedule(NAME)
    async with report.scheduler(client, "*/5 * * * * *"):
        await sleep_until(12)
        await client.resume_schedule(NAME)
        await sleep_until(16)
    assert report.log == [(15, 15)]


@pytest.mark.usefixtures("declared")
async def test_resume_without_scheduler_skips_only_earlier_times(client: AsyncClient, report: Report) -> None:
    await client.pause_schedule(NAME)
    await sleep_until(25)
    assert (await listed(client)).late_s == 0
    await client.resume_schedule(NAME)
    await sleep_until(41)
    schedule = await listed(client)
    assert (schedule.paused_since, schedule.next_run, round(schedule.late_s)) == (None, None, 16)

    # The schedule isn't paused, so this skips nothing.
    await client.resume_schedule(NAME)
    async with report.scheduler(client, missed="all"):
        assert (await listed(client)).next_run.timestamp() == EPOCH_S + 50
    assert report.log == [(41, 30), (41, 40)]


async def test_pending_retry_waits_for_resume(client: AsyncClient, report: Report) -> None:
    report.fails = True
    async with report.scheduler(client, retry=True):
        await sleep_until(10.5)
        await client.pause_schedule(NAME)
        report.fails = False
        await sleep_until(33)
        await client.resume_schedule(NAME)
        await sleep_until(41)
    assert report.log == [(10, 10), (33, 10), (40, 40)]


@pytest.mark.parametrize("is_paused", [False, True])
async def test_trigger_adds_manual_run_and_moves_no_due_time(
    client: AsyncClient, report: Report, is_paused: bool
) -> None:
    async with report.scheduler(client):
        if is_paused:
            await client.pause_schedule(NAME)
        await sleep_until(4)
        assert await client.trigger_schedule(NAME) == TriggerResult(joined=False, has_scheduler=True)
        await sleep_until(11)
    assert report.log == [(4, "manual")] + [(10, 10)] * (not is_paused)
    record = (await client.schedule_runs(NAME))[-1]
    assert (record.manual, record.due) == (True, report.runs[0].due)
    assert 4 < record.due.timestamp() - EPOCH_S < 4.1


async def test_triggers_during_run_join_and_wait_for_its_end(client: AsyncClient, report: Report) -> None:
    report.run_s = 3
    async with report.scheduler(client):
        await sleep_until(11)
        assert [(await client.trigger_schedule(NAME)).joined for _ in range(3)] == [False, True, True]
        await sleep_until(14)
        assert not (await client.trigger_schedule(NAME)).joined
        await sleep_until(21)
    assert report.log == [(10, 10), (13, "manual"), (16, "manual"), (20, 20)]


async def test_manual_and_scheduled_runs_start_in_order_of_their_times(
    client: AsyncClient, report: Report
) -> None:
    report.run_s = 12
    async with report.scheduler(client):
        await sleep_until(21)
        await client.trigger_schedule(NAME)
        await sleep_until(47)
    assert report.log == [(10, 10), (22, 20), (34, "manual"), (46, 40)]


async def test_waiting_for_manual_run_does_not_make_scheduled_run_too_late(
    client: AsyncClient, report: Report, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.client.schedules.schedule._MAX_LATENESS_S", 2)
    report.run_s = 14
    async with report.scheduler(client, missed="skip"):
        await client.trigger_schedule(NAME)
        await sleep_until(16)
    assert report.log == [(1, "manual"), (15, 10)]


async def test_scheduled_run_waits_for_at_most_one_manual_run(
    client: AsyncClient, report: Report, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.client.schedules.schedule._MAX_LATENESS_S", 2)
    report.run_s = 14
    async with report.scheduler(client, missed="skip"):
        await client.trigger_schedule(NAME)
        await sleep_until(2)
        report.run_s = 1
        await client.trigger_schedule(NAME)
        await sleep_until(19)
    assert report.log == [(1, "manual"), (15, 10), (16, "manual")]


async def test_manual_run_that_a_restart_interrupts_does_not_make_scheduled_run_too_late(
    client: AsyncClient, report: Report, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.client.schedules.schedule._MAX_LATENESS_S", 2)
    report.run_s = 60
    async with report.scheduler(client, missed="skip"):
        await client.trigger_schedule(NAME)
        await sleep_until(15)
    async with report.scheduler(client, missed="skip"):
        assert report.log == [(1, "manual"), (15, 10)]


async def test_new_time_zone_of_an_interval_drops_no_due_run(client: AsyncClient, report: Report) -> None:
    async with report.scheduler(client, "@every 10s"):
        pass
    await sleep_until(15)
    async with report.scheduler(client, "@every 10s", timezone="Europe/Berlin"):
        assert report.log == [(15, 10)]


@pytest.mark.usefixtures("declared")
async def test_trigger_without_scheduler_is_listed_until_one_starts(
    client: AsyncClient, report: Report
) -> None:
    assert await client.trigger_schedule(NAME) == TriggerResult(joined=False, has_scheduler=False)
    triggered_at = (await listed(client)).triggered_at
    await sleep_until(5)
    async with report.scheduler(client):
        schedule = await listed(client)
    assert [run.due for run in report.runs] == [triggered_at]
    assert (schedule.triggered_at, schedule.last_run.manual) == (None, True)


async def test_manual_run_ends_pending_retry_and_is_not_retried(client: AsyncClient, report: Report) -> None:
    report.fails = True
    async with report.scheduler(client, retry=True):
        await sleep_until(10.2)
        await client.trigger_schedule(NAME)
        await sleep_until(19)
    assert report.log == [(10, 10), (10, "manual")]


async def test_interrupted_manual_run_is_not_retried(client: AsyncClient, report: Report) -> None:
    report.run_s = 5
    async with report.scheduler(client, retry=True):
        await client.trigger_schedule(NAME)
        await sleep_until(2)
    async with report.scheduler(client, retry=True):
        await sleep_until(9)
    assert report.log == [(1, "manual")]


async def test_repeated_trigger_request_adds_one_run(client: AsyncClient, report: Report) -> None:
    request = Request("POST", f"/v1/schedules/{NAME}/trigger", accepts_idempotency_key=True)
    async with report.scheduler(client):
        for time_s in (2, 4):
            await sleep_until(time_s)
            response = await client._executor.call_json(request._replace(idempotency_key="once"), None)
            assert not response["joined"]
        await sleep_until(6)
    assert report.log == [(2, "manual")]


async def test_scheduler_without_watch_polls_for_trigger(
    client: AsyncClient, report: Report, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject(*_: object) -> None:
        raise TooManyRequests("too many watches")

    monkeypatch.setattr("raftkv.database.database.NodeDatabase.check_watch_limit", reject)
    async with report.scheduler(client, "0 0 1 1 *"):
        await client.trigger_schedule(NAME)
        await sleep_until(30)
    assert [run.manual for run in report.runs] == [True]


@pytest.mark.slow
async def test_scheduler_notices_controls_while_its_watch_cannot_be_restored(
    node: RestNode, client: AsyncClient, report: Report, monkeypatch: pytest.MonkeyPatch
) -> None:
    rejections = []

    def reject(*_: object) -> None:
        rejections.append(1)
        raise TooManyRequests("too many watches")

    async with report.scheduler(client, "0 0 1 1 *"):
        monkeypatch.setattr("raftkv.database.database.NodeDatabase.check_watch_limit", reject)
        for connection in node.connections:
            connection.transport.abort()
        for count in (1, 2):
            await asyncio.sleep(20)
            assert rejections
            await client.trigger_schedule(NAME)
            await asyncio.sleep(30)
            assert len(report.runs) == count


@pytest.mark.parametrize("method", ["pause_schedule", "resume_schedule", "trigger_schedule"])
async def test_unknown_schedule_is_error_and_gets_no_keys(client: AsyncClient, method: str) -> None:
    with pytest.raises(NotFound, match="no schedule 'report'"):
        await getattr(client, method)(NAME)
    assert (await client.page(prefix="schedules/")).items == ()


@pytest.mark.usefixtures("declared")
async def test_full_store_accepts_pause_and_resume_but_no_trigger(
    node: RestNode, client: AsyncClient
) -> None:
    node.service.database.quota.limit_bytes = 1
    await client.pause_schedule(NAME)
    assert (await listed(client)).paused_since
    with pytest.raises(QuotaExceeded):
        await client.trigger_schedule(NAME)
    await client.resume_schedule(NAME)
    assert not (await listed(client)).paused_since


@pytest.mark.usefixtures("declared")
async def test_restore_keeps_pause_and_drops_trigger_with_warning(
    node: RestNode, client: AsyncClient, report: Report, caplog: pytest.LogCaptureFixture
) -> None:
    await client.pause_schedule(NAME)
    await client.trigger_schedule(NAME)
    mark_restored(node, at_s=1)
    async with report.scheduler(client):
        await sleep_until(15)
        schedule = await listed(client)
    assert (report.log, schedule.triggered_at) == ([], None)
    assert schedule.paused_since
    assert caplog.text.count("It was dropped") == 1


@pytest.mark.usefixtures("declared")
async def test_trigger_after_restore_is_not_dropped_with_that_of_backup(
    node: RestNode, client: AsyncClient, report: Report
) -> None:
    await client.trigger_schedule(NAME)
    mark_restored(node, at_s=1)
    assert not (await client.trigger_schedule(NAME)).joined
    async with report.scheduler(client):
        assert report.log == [(1, "manual")]


@pytest.mark.usefixtures("declared")
async def test_run_that_is_missed_after_restore_and_resume_is_caught_up(
    node: RestNode, client: AsyncClient, report: Report
) -> None:
    await client.pause_schedule(NAME)
    mark_restored(node, at_s=12)
    await sleep_until(15)
    await client.resume_schedule(NAME)
    await sleep_until(22)
    async with report.scheduler(client):
        assert report.log == [(22, 20)]


async def test_controls_need_read_and_write_permission_for_schedule(account: Account, report: Report) -> None:
    async with report.scheduler(account.admin), account.client() as user:
        controls = (user.pause_schedule, user.trigger_schedule, user.resume_schedule)
        for action in ("read", "write"):
            await account.admin.roles.set("shop", [Permission((action,), prefix=PREFIX)])
            for control in controls:
                with pytest.raises(PermissionDenied, match=r"read,write:schedules/\{report\}/\*"):
                    await control(NAME)
        await account.allow(("read", "write"), PREFIX)
        for control in controls:
            await control(NAME)
        await sleep_until(9)
    assert [run.manual for run in report.runs] == [True]


@pytest.mark.usefixtures("declared")
async def test_scheduler_keeps_stored_fields_of_other_releases(client: AsyncClient, report: Report) -> None:
    state = (await client.get(f"{PREFIX}state")).json()
    time = state["next"]["due"]
    record = {"due": time, "status": "running", "process": "p", "started": time}
    await client.put(f"{PREFIX}state", state | {"runs": 1, "newer": 1})
    await client.put(f"{PREFIX}runs/000000000001", record | {"newer": 2})
    async with report.scheduler(client):
        await sleep_until(11)
        assert (await listed(client)).last_run.status == "succeeded"
    assert (await client.get(f"{PREFIX}state")).json()["newer"] == 1
    stored = (await client.get(f"{PREFIX}runs/000000000001")).json()
    assert stored == record | {"status": "interrupted", "newer": 2}
