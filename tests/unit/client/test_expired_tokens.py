"""Tests that long-running operations treat an expired token as an outage until the token file is updated."""

import asyncio
import logging

import pytest

from raftkv import AsyncLeadership, Unauthenticated
from tests.support.client.account import Account


async def test_view_and_watch_resume_after_expired_token_is_replaced(
    account: Account, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raftkv.client")
    await account.admin.put("k", "old")
    async with account.client() as client, client.view("k") as view, client.watch(prefix="k") as watch:
        event = asyncio.ensure_future(anext(aiter(watch)))
        await asyncio.sleep(1)
        await account.revoke_token()
        await account.admin.put("k", "new")
        await asyncio.sleep(30)
        assert (view["k"].text, view.is_current, event.done()) == ("old", False, False)
        with pytest.raises(Unauthenticated):
            await client.get("k")
        await account.renew_token()
        await asyncio.sleep(11)
        assert (view["k"].text, view.is_current, event.result().item.text) == ("new", True, "new")
    assert [record.levelname for record in caplog.records if "credentials" in record.message] == [
        "WARNING",
        "INFO",
    ]


async def test_watch_with_expired_token_gives_up_reconnecting_and_raises_unauthenticated(
    account: Account,
) -> None:
    async with account.client() as client, client.watch(prefix="k", patience=5) as watch:
        await account.revoke_token()
        async with asyncio.timeout(6):
            with pytest.raises(Unauthenticated):
                await anext(aiter(watch))


@pytest.mark.slow
async def test_leadership_registration_and_partitions_are_lost_until_expired_token_is_replaced(
    account: Account,
) -> None:
    terms: list[AsyncLeadership] = []

    async def lead(leadership: AsyncLeadership) -> None:
        terms.append(leadership)
        await asyncio.Event().wait()

    async with (
        account.client() as client,
        client.register("web", "host:80", ttl=3) as registration,
        client.partitions("jobs", 2, ttl=3) as partitions,
    ):

        async def follow_partitions() -> None:
            async for _ in partitions.rounds():
                pass

        work = client.run_as_leader("boss", lead, ttl=3), follow_partitions()
        tasks = [asyncio.create_task(coroutine) for coroutine in work]
        await asyncio.sleep(1)
        await account.revoke_token()
        await asyncio.sleep(6)
        assert (terms[-1].lost, registration.listed, len(partitions.owned)) == (True, False, 0)
        await account.renew_token()
        await asyncio.sleep(12)
        assert (terms[-1].lost, registration.listed, len(partitions.owned)) == (False, True, 2)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def test_token_invalid_at_startup_raises_immediately(account: Account) -> None:
    await account.revoke_token()
    async with account.client() as client, asyncio.timeout(1):
        for call in (client.view("k").start, lambda: client.run_as_leader("boss", asyncio.sleep)):
            with pytest.raises(Unauthenticated):
                await call()


async def test_standby_candidate_survives_token_expiry_and_becomes_leader(account: Account) -> None:
    led = asyncio.Event()

    async def lead(_: AsyncLeadership) -> None:
        led.set()

    async with account.client() as client:
        async with account.admin.campaign("boss"):
            standby = asyncio.create_task(client.run_as_leader("boss", lead, ttl=3))
            await asyncio.sleep(1)
            await account.revoke_token()
            await asyncio.sleep(10)
        await account.renew_token()
        await asyncio.wait_for(led.wait(), 15)
    await standby
