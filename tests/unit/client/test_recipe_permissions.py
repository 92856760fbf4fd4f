"""Tests for the permissions that recipes need, and that ``PermissionDenied`` names."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing
from typing import Any

import pytest

from raftkv import AsyncClient, Permission, PermissionDenied
from tests.support.api.schedules import schedule_keys
from tests.support.client.account import Account

Recipe = Callable[[AsyncClient, AsyncClient], Awaitable[object]]


def contended(make: Callable[[AsyncClient], AbstractAsyncContextManager[Any]]) -> Recipe:
    """Return a recipe in which the user's block waits for the administrator's, or runs concurrently."""

    async def hold(client: AsyncClient, after_s: float) -> None:
        await asyncio.sleep(after_s)
        async with make(client):
            await asyncio.sleep(15)

    return lambda user, admin: run_concurrently(hold(user, 1), hold(admin, 0))


async def run_concurrently(own: Awaitable[object], other: Awaitable[object]) -> None:
    task = asyncio.ensure_future(other)
    try:
        await own
        await task
    finally:
        task.cancel()
        await asyncio.wait([task])


async def barrier(user: AsyncClient, admin: AsyncClient) -> None:
    async def come_later() -> None:
        await asyncio.sleep(5)
        await admin.barrier("x", 2).wait()

    await run_concurrently(user.barrier("x", 2).wait(), come_later())


async def rate_limiter(user: AsyncClient, admin: AsyncClient) -> None:
    for per_s in (5, 5, 7):
        await user.rate_limiter("x", rate=1, per=per_s).acquire()


async def schedule(user: AsyncClient, admin: AsyncClient) -> None:
    async def run(run: object) -> None:
        user.stop()

    await user.schedule("x", "* * * * * *", run)
    assert [each.status for each in await admin.schedule_runs("x")] == ["succeeded"]


async def partitions(user: AsyncClient, admin: AsyncClient) -> None:
    async with user.partitions("x", 4) as owned:
        assert await owned.round()


async def view(user: AsyncClient, admin: AsyncClient) -> None:
    async with user.view("x/") as keys:
        await keys.wait_for((await admin.put("x/k", "v")).revision)


async def observer(user: AsyncClient, admin: AsyncClient) -> None:
    async with aclosing(user.observe("x")) as leaders:
        await anext(leaders)


async def discovery(user: AsyncClient, admin: AsyncClient) -> None:
    async with aclosing(user.follow_instances("x")) as instances:
        await anext(instances)


async def worker(user: AsyncClient, admin: AsyncClient) -> None:
    await admin.queue("x").put("job", id="1", delay=3)
    await user.queue("x").work(lambda job: asyncio.sleep(15), max_jobs=1)
    assert await admin.queue("x").job("1") is None


RECIPES: dict[str, tuple[Recipe, str]] = {
    "lock": (contended(lambda client: client.lock("x")), "write:x"),
    "semaphore": (contended(lambda client: client.semaphore("x", 1)), "write:x"),
    "read-write lock": (contended(lambda client: client.read_write_lock("x").write()), "write:x"),
    "election": (contended(lambda client: client.campaign("x")), "write:x"),
    "observer": (observer, "read,watch:x"),
    "registration": (contended(lambda client: client.register("x", f"host{id(client)}:80")), "write:x"),
    "discovery": (discovery, "read,watch:x"),
    "barrier": (barrier, "read,write,watch:barriers/{x}/*"),
    "rate limiter": (rate_limiter, "read,write,watch:rate-limiters/{x}/*"),
    "schedule": (schedule, "read,write,watch:schedules/{x}/*"),
    "partitions": (partitions, "read,write,watch:partitions/{x}/*"),
    "view": (view, "read,watch:x/*"),
    "producer": (lambda user, admin: user.queue("x").put("job"), "write:queues/{x}/*"),
    "worker": (worker, "read,write:queues/{x}/*"),
}


def parse_permission(text: str) -> Permission:
    actions: Any
    actions, keys = text.split(":")
    selection: Any = {"prefix": keys[:-1]} if keys.endswith("*") else {"key": keys}
    return Permission(tuple(actions.split(",")), **selection)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("has", [[], ["read,write,watch:other/*"]], ids=["nothing", "other keys"])
@pytest.mark.parametrize("name", RECIPES)
async def test_permission_named_in_error_is_sufficient_for_recipe(
    account: Account, name: str, has: list[str]
) -> None:
    recipe, needed = RECIPES[name]
    await account.admin.roles.set("shop", list(map(parse_permission, has)))
    async with account.client() as user, asyncio.timeout(600):
        with pytest.raises(PermissionDenied) as denied:
            await recipe(user, account.admin)
    assert (str(denied.value), denied.value.extra["permission"]) == (
        f"user shop lacks the permission {needed}",
        needed,
    )
    await account.admin.roles.set("shop", [parse_permission(needed)])
    async with account.client() as user, asyncio.timeout(600):
        await recipe(user, account.admin)
        assert user.background_errors == {}


@pytest.mark.parametrize(
    ("key", "named"),
    [("barriers/{x}/state", "barriers/{x}/*"), ("schedules/{x}/runs/1", "schedules/{x}/*"), ("a/{x}/b",) * 2],
)
async def test_denied_write_names_whole_prefix_only_for_recipe_keys(
    account: Account, key: str, named: str
) -> None:
    """Older clients see this error, as do recipes whose permission is revoked while they run."""
    await account.allow(prefix="other/")
    async with account.client() as user:
        with pytest.raises(PermissionDenied) as denied:
            await user.put(key, "")
    assert denied.value.extra["permission"] == f"write:{named}"


async def test_user_lists_and_deletes_only_permitted_schedules(account: Account) -> None:
    for key, value in (schedule_keys("django.a") | schedule_keys("other", "failed")).items():
        await account.admin.put(key, value)
    permissions = ["read,write,watch:schedules/{django.*", "read:schedules/{other}/state"]
    await account.admin.roles.set("shop", list(map(parse_permission, permissions)))
    async with account.client() as user:
        assert list(await user.schedules()) == ["django.a"]
        assert await user.delete_schedule("django.a")
        with pytest.raises(PermissionDenied):
            await user.delete_schedule("other")
    assert list(await account.admin.schedules()) == ["other"]
