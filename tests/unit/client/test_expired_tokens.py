"""A token that is no longer valid is like an outage, and ends when its file has a new one."""

from __future__ import annotations

import asyncio
import logging

import pytest

from raftkv import AsyncLeadership, Unauthenticated
from tests.support.client.account import Account


async def test_views_and_watches_wait_for_a_new_token(
    account: Account, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raftkv.client")
    await account.admin.put("k", "old")
    async with account.client() as client, client.view("k") as view, client.watch(prefix="k") as watch:
        event = asyncio.ensure_future(anext(aiter(watch)))
        await asyncio.sleep(1)
        await account.expire()
        await account.admin.put("k", "new")
        await asyncio.sleep(30)
        assert (view["k"].text, view.is_current, event.done()) == ("old", False, False)
        with pytest.raises(Unauthenticated):
            await client.get("k")
        await account.renew()
        await asyncio.sleep(11)
        assert (view["k"].text, view.is_current, event.result().item.text) == ("new", True, "new")
    assert [each.levelname for each in caplog.records if "credentials" in each.message] == ["WARNING", "INFO"]


async def test_a_watch_gives_up_when_its_patience_ends(account: Account) -> None:
    async with account.client() as client, client.watch(prefix="k", patience=5) as watch:
        await account.expire()
        async with asyncio.timeout(6):
            with pytest.raises(Unauthenticated):
                await anext(aiter(watch))


async def test_what_needs_a_lease_is_lost_and_comes_back(account: Account) -> None:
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
        tasks = [asyncio.create_task(each) for each in work]
        await asyncio.sleep(1)
        await account.expire()
        await asyncio.sleep(6)
        assert (terms[-1].lost, registration.listed, len(partitions.owned)) == (True, False, 0)
        await account.renew()
        await asyncio.sleep(12)
        assert (terms[-1].lost, registration.listed, len(partitions.owned)) == (False, True, 2)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def test_a_token_that_never_was_valid_is_an_error_at_once(account: Account) -> None:
    await account.expire()
    async with account.client() as client, asyncio.timeout(1):
        for call in (client.view("k").start, lambda: client.run_as_leader("boss", asyncio.sleep)):
            with pytest.raises(Unauthenticated):
                await call()


async def test_a_candidate_that_has_never_led_keeps_campaigning(account: Account) -> None:
    led = asyncio.Event()

    async def lead(_: AsyncLeadership) -> None:
        led.set()

    async with account.client() as client:
        async with account.admin.campaign("boss"):
            standby = asyncio.create_task(client.run_as_leader("boss", lead, ttl=3))
            await asyncio.sleep(1)
            await account.expire()
            await asyncio.sleep(10)
        await account.renew()
        await asyncio.wait_for(led.wait(), 15)
    await standby
