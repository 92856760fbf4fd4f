"""Tests for ``AsyncClient`` locks, elections, views and scans against the real REST server."""

import asyncio

import pytest

from raftkv import AsyncClient, LockLost, Put
from tests.support.api.node import RestNode
from tools.harness.waiting import DEADLINE_S

TASKS = 8


async def test_lock_is_mutually_exclusive_with_increasing_fencing_tokens(node: RestNode) -> None:
    held = 0
    tokens = list[int]()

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


async def test_lock_abandoned_by_closed_client_is_reacquired_with_higher_fencing_token(
    node: RestNode,
) -> None:
    async with AsyncClient(node.url, learn=False) as client:
        dead = AsyncClient(node.url, learn=False)
        before = await dead.lock("l", ttl=4).acquire()
        await dead.close()  # stops lease renewal
        async with client.lock("l", ttl=10.0) as lock:
            assert lock.fencing_token > before


async def test_lock_held_txn_condition_succeeds_only_during_same_lock_acquisition(node: RestNode) -> None:
    async with AsyncClient(node.url, learn=False) as client:
        for lock in (client.lock("l/ö", ttl=10.0), client.campaign("e", ttl=10.0)):
            with pytest.raises(LockLost):
                lock.held()
            async with lock:
                still_held = lock.held()
                assert (await client.txn().when(still_held).then(Put("k", "1")).commit()).succeeded
            assert not (await client.txn().when(still_held).then(Put("k", "2")).commit()).succeeded
            async with lock:  # reacquire the same lock
                assert not (await client.txn().when(still_held).then(Put("k", "2")).commit()).succeeded


async def test_iterating_prefix_view_changes_yields_copy_of_all_items_at_latest_revision(
    node: RestNode,
) -> None:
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
            snapshot = await anext(changes)
            assert {key: item.text for key, item in snapshot.items()} == {"v/b": "2"}
            snapshot.clear()  # a copy, so the view is unaffected
            assert view.value("v/b") == b"2"
            waiting = [asyncio.ensure_future(call) for call in (anext(changes), view.changed())]
            await asyncio.sleep(0)
        for waiter in waiting:
            with pytest.raises(RuntimeError, match="closed"):
                await waiter


async def test_election_leader_and_service_instance_streams_yield_each_change(node: RestNode) -> None:
    async with AsyncClient(node.url, learn=False) as client:
        leaders = client.observe("e")
        instances = client.follow_instances("web")
        assert await anext(leaders) is None
        assert await anext(instances) == ()
        async with client.campaign("e", "one", ttl=10.0) as leadership:
            leader = await anext(leaders)
            assert leader is not None
            assert (leader.value, leader.fencing_token) == (b"one", leadership.fencing_token)
            await leadership.proclaim("two")
            proclaimed = await anext(leaders)
            assert proclaimed is not None
            assert proclaimed.value == b"two"
        assert await anext(leaders) is None
        async with client.register("web", "10.0.0.7:80", id="a", ttl=10.0) as registration:
            (instance,) = await anext(instances)
            assert (instance.id, instance.address) == ("a", "10.0.0.7:80")
            assert registration.listed
            assert (await client.deregister("web", "a")).deleted
            assert await anext(instances) == ()
        await leaders.aclose()
        await instances.aclose()


async def test_paginated_scan_is_unaffected_by_concurrent_delete(node: RestNode) -> None:
    async with AsyncClient(node.url, learn=False) as client:
        await client.batch(Put(f"k{number:04}", "v") for number in range(1_200))
        keys = []
        async for item in client.scan("k"):
            if not keys:
                await client.delete_range(prefix="k")
            keys.append(item.key)
        assert keys == [f"k{number:04}" for number in range(1_200)]
        assert [item async for item in client.scan("k")] == []


async def test_closing_client_marks_auto_renewed_lease_as_lost(node: RestNode) -> None:
    async with AsyncClient(node.url, learn=False) as client:
        lease = client.kept_lease(ttl=6)
        await lease.start()
    await asyncio.wait_for(lease.wait_lost(), DEADLINE_S)
    assert "this client is closed" in lease.why_lost
