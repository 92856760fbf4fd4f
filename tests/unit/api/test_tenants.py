"""Tests of ``POST /v1/tenants``: a tenant's accounts, and what its token covers."""

import asyncio
from contextlib import closing

import pytest

from raftkv import BadRequest, Permission, PermissionDenied, Run
from raftkv.protocol.tenants import CLIENT_BOOKKEEPING_PREFIXES
from raftkv.state_machine.engine.erasure import list_owned_ranges
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.groups import GroupPair
from tests.support.client.tenants import SharedNode, shared  # noqa: F401
from tests.support.virtual_time import MemoryLoop

# ruff: noqa: F811 - the fixture is imported


@pytest.mark.slow
async def test_a_tenant_uses_every_recipe_and_none_writes_outside_its_prefix(shared: SharedNode) -> None:
    client, name = await shared.add_tenant("acme/", 1 << 20), "acme/x"
    store = shared.node.store
    revision = store.revision

    await client.put(name, "1", ttl=60)
    async with (
        client.lock(name),
        client.campaign(name),
        client.register(name, "10.0.0.7:80"),
        client.partitions(name, 2),
    ):
        await client.barrier(name, 1).wait()
        await client.rate_limiter(name, 5, 3600).acquire()
    queue = client.queue(name)
    await queue.put_many(["a", "b", "c"])
    first, second, third = await queue.get(), await queue.get(), await queue.get()
    await asyncio.gather(first.ack(), second.retry(error="no"), third.give_up("no"), queue.pause())
    has_run = asyncio.Event()

    async def run(_: Run) -> None:
        has_run.set()

    scheduler = asyncio.create_task(client.schedule(name, "* * * * * *", run))
    await has_run.wait()
    scheduler.cancel()
    await asyncio.wait([scheduler])

    written = {key for _, key, *_ in store.changes_since(revision)}
    owned = list_owned_ranges("acme/")
    assert not [key for key in written if not any(start <= key < (end or b"") for start, end in owned)]
    unused = [
        kind for kind in CLIENT_BOOKKEEPING_PREFIXES if not any(key.startswith(kind) for key in written)
    ]
    # The plug-ins' prefixes are compared with their source in ``tests/unit/protocol/test_tenants.py``.
    assert unused == [b"apscheduler/{", b"celery-beat/{", b"django-tasks/{"]


@pytest.mark.parametrize("name", ["acme", "acme2/x", "bolt/x"])
async def test_a_tenant_is_refused_under_other_names(shared: SharedNode, name: str) -> None:
    client = await shared.add_tenant("acme/")
    for call in client.get(name), client.queue(name).put("x"), client.lock(name).acquire():
        with pytest.raises(PermissionDenied):
            await call


@pytest.mark.slow
async def test_repeating_gives_another_token_and_keeps_what_was_added(shared: SharedNode) -> None:
    admin = shared.admin
    first = await shared.add_tenant("acme/", 5000)
    await admin.roles.set("reader", [Permission(("read",), prefix="config/")])
    role = await admin.roles.grant("acme/", Permission(("read",), prefix="shared/"))
    await admin.users.set("acme/", roles=["acme/", "reader"], password="long enough", limits={"watches": 3})

    for max_bytes, expected_bytes in (None, 5000), (9000, 9000), (0, 0):
        client = await shared.add_tenant("acme/", max_bytes)
        user = await admin.users.get("acme/")
        assert (user.roles, user.has_password) == (("acme/", "reader"), True)
        assert (user.limits["bytes"], user.limits["watches"]) == (expected_bytes, 3)
        assert (await admin.roles.get("acme/")).permissions == role.permissions
        assert await client.get("shared/a") is await first.get("config/a") is None
    assert len(await admin.tokens.list()) == 4


@pytest.mark.mostly_slow
@pytest.mark.parametrize("prefix", ["acme/", "acme/eu/1/", "queues/", "bolt", "{bolt}/", "readers/"])
async def test_a_refused_tenant_changes_nothing(shared: SharedNode, prefix: str) -> None:
    await shared.add_tenant("acme/eu/")
    # The holders of this role must not gain the right to write.
    await shared.admin.roles.set("readers/", [Permission(("read",), prefix="readers/")])
    change_count = shared.node.service.database.accounts.change_count
    with pytest.raises(BadRequest, match=r"overlaps|slash|braces|lacks write,watch:readers/\*"):
        await shared.add_tenant(prefix)
    assert shared.node.service.database.accounts.change_count == change_count
    await shared.add_tenant("acme/us/")


async def test_only_one_of_two_concurrent_overlapping_tenants_is_created(shared: SharedNode) -> None:
    creations = map(shared.admin.tenants.create, ("acme/", "acme/eu/"))
    results = await asyncio.gather(*creations, return_exceptions=True)
    assert sum(isinstance(result, BadRequest) for result in results) == 1


@pytest.mark.parametrize("old_group", ["home", "other"])
def test_a_limit_is_refused_until_all_groups_are_upgraded(loop: MemoryLoop, old_group: str) -> None:
    with closing(GroupPair(loop, ROOT_TOKEN)) as groups:

        def set_limits(max_bytes: int) -> list[int]:
            tenant = {"tenant": "acme/", "max_bytes": max_bytes}
            return [
                groups.request(groups.other, "POST", "/v1/tenants", tenant).status,
                groups.request(groups.home, "PUT", "/v1/users/ada", {"limits": {"bytes": max_bytes}}).status,
            ]

        machine = getattr(groups, old_group).service.machine
        level, machine.feature_level = machine.feature_level, 3
        assert set_limits(1000) == [503, 503]
        assert not list(groups.home.service.database.accounts.iter_names())
        assert set_limits(0) == [201, 201]
        machine.feature_level = level
        assert set_limits(1000) == [201, 200]
        assert groups.request(groups.other, "PUT", "/v1/users/ada", {}).json["limits"]["bytes"] == 1000
