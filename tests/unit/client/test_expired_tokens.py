"""A token that is no longer valid is like an outage, and ends when its file has a new one."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftkv import AsyncClient, AsyncLeadership, Permission, Unauthenticated
from tests.support.api.node import RestNode
from tests.support.client.node import ROOMY_LIMITS, passing_time
from tests.support.virtual_time import MemoryLoop

ROOT = "0123456789abcdef0123"


class Account:
    """A user, and the file with its token."""

    def __init__(self, url: str, admin: AsyncClient, file: Path) -> None:
        self.url, self.admin, self.file = url, admin, file
        self._token_id = ""

    async def renew(self) -> None:
        created = await self.admin.tokens.create("shop")
        self._token_id = created.id
        self.file.write_text(created.token)

    async def expire(self) -> None:
        await self.admin.tokens.delete(self._token_id)

    def client(self) -> AsyncClient:
        return AsyncClient(self.url, token=self.file, learn=False)


@pytest.fixture
async def account(loop: MemoryLoop, tmp_path: Path) -> AsyncIterator[Account]:
    async with (
        RestNode(loop, ROOMY_LIMITS, root_token=ROOT) as node,
        passing_time(node.service),
        AsyncClient(node.url, token=ROOT, learn=False) as admin,
    ):
        await admin.roles.set("shop", [Permission(("read", "write", "watch"), prefix="")])
        await admin.users.set("shop", roles=["shop"])
        account = Account(node.url, admin, tmp_path / "token")
        await account.renew()
        yield account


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
