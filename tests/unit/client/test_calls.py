"""Locks, elections, views and scans of ``AsyncClient``, on the real REST server."""

from __future__ import annotations

import asyncio

import pytest

from raftkv import AsyncClient, LockLost, Put
from tests.support.api.node import RestNode
from tests.support.waiting import DEADLINE_S

TASKS = 8


async def test_a_lock_is_held_by_one_at_a_time_in_the_order_of_its_tokens(node: RestNode) -> None:
    held, tokens = 0, list[int]()

    async def work(client: AsyncClient) -> None:
        nonlocal held
        async with client.lock("l", ttl=10.0) as lock:
            held += 1
            assert held == 1
            tokens.append(lock.fencing_token)
            await client.put("l", str(lock.fencing_token))
            held -= 1

    async with AsyncClient(node.url, learn=False) as client:
        await asyncio.gather(*(work(client) for _ in range(TASKS)))
        assert tokens == sorted(set(tokens))
        assert len(tokens) == TASKS
        info = await client.lock_info("l")
        assert (info.holder, info.waiters) == (None, 0)


async def test_the_lock_of_a_dead_holder_goes_to_the_next(node: RestNode) -> None:
    async with AsyncClient(node.url, learn=False) as client:
        dead = AsyncClient(node.url, learn=False)
        before = await dead.lock("l", ttl=4).acquire()
        await dead.close()  # its renewals end
        async with client.lock("l", ttl=10.0) as lock:
            assert lock.fencing_token > before


async def test_a_transaction_depends_on_the_holder_of_a_lock(node: RestNode) -> None:
    async with AsyncClient(node.url, learn=False) as client:
        for held in (client.lock("l/ö", ttl=10.0), client.campaign("e", ttl=10.0)):
            with pytest.raises(LockLost):
                held.held()
            async with held:
                still = held.held()
                assert (await client.txn().when(still).then(Put("k", "1")).commit()).succeeded
            assert not (await client.txn().when(still).then(Put("k", "2")).commit()).succeeded
            async with held:  # the same lock, had again
                assert not (await client.txn().when(still).then(Put("k", "2")).commit()).succeeded


async def test_a_view_gives_whole_revisions_and_the_last_of_them(node: RestNode) -> None:
    async with AsyncClient(node.url, learn=False) as client:
        async with client.view("v/") as view:
            changes = view.changes()
            assert await anext(changes) == {}
            put = client.txn().then(Put("v/a", "1"), Put("v/b", "1"))
            await put.commit()
            assert {key: item.text for key, item in (await anext(changes)).items()} == {
                "v/a": "1",
                "v/b": "1",
            }
            await client.put("w", "not in it")
            await client.delete("v/a")
            last = await client.put("v/b", "2")
            await view.wait_for(last.revision)
            given = await anext(changes)
            assert {key: item.text for key, item in given.items()} == {"v/b": "2"}
            given.clear()  # its own
            assert view.value("v/b") == b"2"
            waiting = [asyncio.ensure_future(each) for each in (anext(changes), view.changed())]
            await asyncio.sleep(0)
        for each in waiting:
            with pytest.raises(RuntimeError, match="closed"):
                await each


async def test_leaders_and_instances_are_followed(node: RestNode) -> None:
    async with AsyncClient(node.url, learn=False) as client:
        leaders = client.observe("e")
        instances = client.follow_instances("web")
        assert await anext(leaders) is None
        assert await anext(instances) == ()
        async with client.campaign("e", "one", ttl=10.0) as leadership:
            now = await anext(leaders)
            assert now is not None
            assert (now.value, now.fencing_token) == (b"one", leadership.fencing_token)
            await leadership.proclaim("two")
            said = await anext(leaders)
            assert said is not None
            assert said.value == b"two"
        assert await anext(leaders) is None
        async with client.register("web", "10.0.0.7:80", id="a", ttl=10.0) as registration:
            (instance,) = await anext(instances)
            assert (instance.id, instance.address) == ("a", "10.0.0.7:80")
            assert registration.listed
            assert (await client.deregister("web", "a")).deleted
            assert await anext(instances) == ()
        await leaders.aclose()
        await instances.aclose()


async def test_a_long_list_is_of_one_revision(node: RestNode) -> None:
    async with AsyncClient(node.url, learn=False) as client:
        await client.batch(Put(f"k{number:04}", "v") for number in range(1_200))
        found = []
        async for item in client.scan("k"):
            if not found:
                await client.delete_range(prefix="k")
            found.append(item.key)
        assert found == [f"k{number:04}" for number in range(1_200)]
        assert [item async for item in client.scan("k")] == []


async def test_a_lease_is_lost_when_its_client_is_closed(node: RestNode) -> None:
    async with AsyncClient(node.url, learn=False) as client:
        lease = client.kept_lease(ttl=6)
        await lease.start()
    await asyncio.wait_for(lease.wait_lost(), DEADLINE_S)
    assert "this client is closed" in lease.why_lost
