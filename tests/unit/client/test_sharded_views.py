"""Tests for views of a prefix without a hash tag, which use polling in a sharded store."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftkv import AsyncClient, NoQuorum, Page
from raftkv.client.recipes.view_cache import ViewCacheFile
from tests.support.api.groups import KEY, GroupPair
from tests.support.virtual_time import MemoryLoop

HOME_KEY = "config/a"
MOVED_KEY = f"config/{{{KEY}}}"


@pytest.fixture
def groups(loop: MemoryLoop) -> Iterator[GroupPair]:
    with closing(GroupPair(loop, is_joined=False)) as groups:
        yield groups


@pytest.fixture
def client(loop: MemoryLoop, groups: GroupPair) -> Iterator[AsyncClient]:
    client = AsyncClient(groups.home.url, learn=False)
    yield client
    loop.run(client.close())


def shard(groups: GroupPair) -> None:
    added = groups.request(groups.home, "POST", "/v1/groups", {"name": "g2", "urls": [groups.other.url]})
    assert added.status == 200
    groups.settle()
    groups.move("g2")


@pytest.fixture
def sharded(groups: GroupPair) -> None:
    shard(groups)


@pytest.mark.usefixtures("sharded")
async def test_view_follows_puts_and_deletes_in_all_groups(client: AsyncClient) -> None:
    async with client.view("config/") as view:
        assert view.is_current
        for key in (HOME_KEY, MOVED_KEY):
            await client.put(key, "1")
            await view.changed(timeout=1.5)
            assert view.value(key) == b"1"
            await client.delete(key)
            await view.changed(timeout=1.5)
            assert key not in view


@pytest.mark.usefixtures("sharded")
async def test_wait_for_polls_immediately_for_write_in_any_group(client: AsyncClient) -> None:
    async with client.view("config/") as view:
        for number, key in enumerate([HOME_KEY] * 10 + [MOVED_KEY]):
            written = await client.put(key, str(number))
            await view.wait_for(written.revision, timeout=0.1)
            assert view[key].text == str(number)


@pytest.mark.slow
@pytest.mark.usefixtures("sharded")
async def test_polling_view_writes_cache_and_calls_callbacks_only_on_change(
    client: AsyncClient, tmp_path: Path
) -> None:
    cache = tmp_path / "cache"
    states: list[object] = []
    async with client.view("config/", cache=cache) as view:
        view.on_change(states.append)
        cache.unlink()
        await client.put("unrelated", "")
        await asyncio.sleep(40)
        assert view.is_current
        assert not cache.exists()
        assert states == [{}]
        await client.put(MOVED_KEY, "1")
        await asyncio.sleep(2)
        assert states == [{}, view.copy()]
        assert ViewCacheFile(cache, "config/").read() == (view.copy(), view.revision)


@pytest.mark.usefixtures("sharded")
async def test_view_keeps_state_during_outage_and_recovers(client: AsyncClient) -> None:
    async def fail(**_: object) -> Page:
        raise NoQuorum("group g2 is down")

    await client.put(MOVED_KEY, "old")
    async with client.view("config/") as view:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(client, "page", fail)
            written = await client.put(MOVED_KEY, "new")
            with pytest.raises(TimeoutError):
                await view.wait_for(written.revision, timeout=5)
            assert (view.is_current, view.value(MOVED_KEY)) == (False, b"old")
        await view.wait_for(written.revision, timeout=5)
        assert (view.is_current, view.value(MOVED_KEY)) == (True, b"new")


def test_running_view_keeps_updating_after_store_is_sharded(
    loop: MemoryLoop, groups: GroupPair, client: AsyncClient
) -> None:
    view = client.view("config/")
    loop.run(view.start())
    states = view.changes()

    async def write_and_iterate() -> None:
        assert await anext(states) == {}
        await client.put(MOVED_KEY, "1")
        assert MOVED_KEY in await anext(states)
        await asyncio.sleep(5)
        assert view.is_current
        assert not client.background_errors
        await states.aclose()
        await view.stop()

    shard(groups)
    loop.run(write_and_iterate())


async def test_view_starts_if_store_is_sharded_between_pages(
    groups: GroupPair, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_page = client.page

    async def read_one_key(**options: Any) -> Page:
        if options["cursor"] and groups.home.service.database.sharding.local_shard_state is None:
            await client.shards.add_group("g2", [groups.other.url])
        return await read_page(**options | {"limit": 1})

    await client.put(HOME_KEY, "")
    await client.put(MOVED_KEY, "")
    monkeypatch.setattr(client, "page", read_one_key)
    async with client.view("config/") as view:
        assert set(view) == {HOME_KEY, MOVED_KEY}
