"""Tests for schedules in a sharded store."""

import json
from datetime import datetime

import pytest

from raftkv import AsyncClient, LockHeld, RestoreInfo
from tests.support.api.client import Connection
from tests.support.api.groups import KEY, GroupPair
from tests.support.api.schedules import LONG_AGO, schedule_keys
from tests.support.api.statuses import scrape_leader_metrics
from tests.support.virtual_time import MemoryLoop


@pytest.mark.slow
def test_schedules_are_listed_across_groups_and_only_owner_reports_metric(
    groups: GroupPair, loop: MemoryLoop
) -> None:
    names = sorted([KEY, *map(str, range(120))])

    async def store() -> None:
        async with AsyncClient(groups.home.url, learn=False) as client:
            for name in names:
                for key, value in schedule_keys(name, "failed").items():
                    await client.put(key, value)

    async def list_and_delete() -> None:
        async with AsyncClient(groups.home.url, learn=False) as client:
            async with client.campaign(f"schedules/{{{KEY}}}/leader"):
                schedules = await client.schedules()
            assert list(schedules) == names
            assert [name for name in names if schedules[name].has_scheduler] == [KEY]
            assert {(schedule.late, schedule.last_run.status) for schedule in schedules.values()} == {
                (True, "failed")
            }
            assert await client.delete_schedule(KEY)
            assert KEY not in await client.schedules()

    loop.run(store())
    groups.move("g2")
    for node, value in ((groups.home, None), (groups.other, 1)):
        with Connection(node) as connection:
            assert scrape_leader_metrics(node, connection).get(("raftkv_schedule_failed", KEY)) == value
    loop.run(list_and_delete())


def test_controls_follow_schedule_to_its_new_group_and_paused_schedule_is_not_late(
    groups: GroupPair, loop: MemoryLoop
) -> None:
    async def store_and_pause() -> None:
        async with AsyncClient(groups.home.url, learn=False) as client:
            for key, value in schedule_keys(KEY).items():
                await client.put(key, value)
            await client.pause_schedule(KEY)

    async def trigger_and_resume() -> None:
        async with AsyncClient(groups.home.url, learn=False) as client:
            await client.trigger_schedule(KEY)
            schedule = (await client.schedules())[KEY]
            assert schedule.paused_since
            assert schedule.triggered_at
            await client.resume_schedule(KEY)
            assert (await client.schedules())[KEY].paused_since is None

    loop.run(store_and_pause())
    groups.move("g2")
    with Connection(groups.other) as connection:
        assert scrape_leader_metrics(groups.other, connection)["raftkv_schedule_late_seconds", KEY] == 0
    loop.run(trigger_and_resume())


def test_failed_run_in_another_group_is_listed_and_can_be_repeated(
    groups: GroupPair, loop: MemoryLoop
) -> None:
    due = datetime.fromisoformat(LONG_AGO)

    async def repeat() -> None:
        async with AsyncClient(groups.home.url, learn=False) as client:
            for key, value in schedule_keys(KEY, "failed").items():
                await client.put(key, json.loads(value) | {"last": due.timestamp()})
            assert (await client.schedules())[KEY].failed_due == due
            assert not (await client.trigger_schedule(KEY, due=due)).joined
            with pytest.raises(LockHeld):
                await client.trigger_schedule(KEY)

    groups.move("g2")
    loop.run(repeat())


@pytest.mark.mostly_slow
@pytest.mark.parametrize("is_owner_restored", [False, True])
def test_client_reports_restore_since_revision_only_if_group_owning_key_was_restored(
    groups: GroupPair, loop: MemoryLoop, is_owner_restored: bool
) -> None:
    async def check() -> None:
        async with AsyncClient(groups.home.url, learn=False) as client:
            revision = (await client.put(KEY, "value")).revision
            node = groups.other if is_owner_restored else groups.home
            node.service.machine.store.restored_revision = revision + 1
            expected = RestoreInfo(revision + 1, None) if is_owner_restored else None
            assert await client.restore_since(KEY, revision) == expected

    groups.move("g2")
    loop.run(check())
