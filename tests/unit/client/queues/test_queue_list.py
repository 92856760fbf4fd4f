"""Tests for listing all queues with ``client.queues()``."""

import pytest

from raftkv import Permission
from tests.support.client.account import Account


async def test_queue_list_contains_only_fully_readable_queues(account: Account) -> None:
    for name in ("a", "mail", "mail-2", "partly", "written", "z/1", "z/2"):
        await account.admin.queue(name).put("x")
    permissions = [
        Permission(("read",), prefix="queues/{mail}/"),
        Permission(("read",), prefix="queues/{partly}/jobs/"),
        Permission(("read",), start="queues/{a}/", end="queues/{a}/j"),
        Permission(("write",), prefix="queues/{written}/"),
        Permission(("read",), prefix="queues/{z/"),
    ]
    await account.admin.roles.set("shop", permissions)
    async with account.client() as client:
        assert {name: stats.waiting for name, stats in (await client.queues()).items()} == {
            "mail": 1,
            "z/1": 1,
            "z/2": 1,
        }


@pytest.mark.slow
async def test_queue_list_covers_all_pages_and_skips_non_queue_keys(account: Account) -> None:
    client = account.admin
    names = sorted(map(str, range(120)))
    for key in ("queues/{1", "queues/{}/paused", "queues/{a{b}/paused", "queues/x"):
        await client.put(key, "")
    for name in names:
        await client.queue(name).pause()
    assert list(await client.queues()) == names
