"""Locks: which entries are removed, which stay, and whose lease is kept alive."""

from __future__ import annotations

import asyncio
from math import inf
from typing import Any

import pytest

from raftkv.database import locks
from raftkv.errors import (
    LockHeld,
    NoQuorum,
    NoSuchLease,
    ShuttingDown,
    TimedOut,
    TooManyRequests,
    Unauthenticated,
)
from tests.support.database.table import JOB, Table, waiting
from tests.support.state_machine.encoded import encode_delete, encode_put, encode_tick
from tests.support.virtual_time import advance, settle


async def test_who_has_waited_long_enough_leaves_the_queue() -> None:
    table = Table()
    held = await table.acquire(ttl_ms=10**6)
    for fields in ({"ttl_ms": 1000}, {"lease": table.grant(10**6)}, {"ttl_ms": 1000, "idempotency_key": "t"}):
        waiter = table.acquire(wait_ms=700, **fields)
        await advance(699)
        assert len(table.queued()) == 2
        await advance(2)
        with pytest.raises(LockHeld):
            await waiter
        assert table.queued() == [held.lease]


async def test_so_many_wait_on_a_node_and_whoever_is_done_makes_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "MAX_WAITERS_PER_NODE", 1)
    table = Table()
    held = await table.acquire(ttl_ms=10**6)  # and waits no more
    given_up = table.acquire(ttl_ms=1000, wait_ms=700)
    await waiting(given_up)
    with pytest.raises(TooManyRequests):
        await table.acquire(ttl_ms=1000)
    with pytest.raises(LockHeld):
        await table.acquire(ttl_ms=1000, wait_ms=0)
    await advance(701)
    with pytest.raises(LockHeld):
        await given_up
    waiter = table.acquire(ttl_ms=1000)
    await waiting(waiter)
    await table.release(held)
    await waiter


async def test_an_entry_that_cannot_be_given_up_is_told_of() -> None:
    table = Table()
    await table.acquire(ttl_ms=10**6)
    waiter = table.acquire(lease=table.grant(10**6), wait_ms=700)
    await waiting(waiter)
    table.failure = NoQuorum("no leader")
    await advance(701)
    with pytest.raises(TimedOut) as error:
        await waiter
    assert error.value.outcome == "unknown"


@pytest.mark.parametrize(
    ("fields", "leaves"),
    [({"ttl_ms": 1000}, True), ({"lease": 1}, True), ({"ttl_ms": 1000, "idempotency_key": "t"}, False)],
)
async def test_a_client_that_goes_away(fields: dict[str, Any], leaves: bool) -> None:
    """Who has an idempotency key may ask again, anywhere: until its lease ends its entry is kept."""
    table = Table()
    table.grant(10**6)
    await table.acquire(ttl_ms=10**6)
    waiter = table.acquire(**fields)
    await waiting(waiter)
    waiter.cancel()
    await settle()
    assert len(table.queued()) == (1 if leaves else 2)


async def test_an_entry_that_was_asked_for_again_is_not_taken_away_by_who_asked_before() -> None:
    table = Table()
    held = await table.acquire(ttl_ms=10**6)
    lease = table.grant(10**6)
    before = table.acquire(lease=lease)
    await waiting(before)
    behind = table.acquire(lease=table.grant(10**6))
    await waiting(behind)
    again = table.acquire(lease=lease)
    await waiting(again)
    before.cancel()
    await settle()
    await table.release(held)
    assert again.done()
    assert not behind.done(), "it has kept its entry in the queue"


async def test_a_request_repeated_with_its_token_finds_its_entry() -> None:
    table = Table()
    held = await table.acquire(ttl_ms=10**6)
    first = table.acquire(ttl_ms=1000, idempotency_key="t")
    await waiting(first)
    first.cancel()
    await settle()
    behind = table.acquire(lease=table.grant(10**6))
    await waiting(behind)
    again = table.acquire(ttl_ms=1000, idempotency_key="t")
    await waiting(again, behind)
    assert len(table.queued()) == 3
    await table.release(held)
    entry = await again
    assert entry == await table.acquire(ttl_ms=1000, idempotency_key="t"), "and again once it is had"
    await table.release(entry)
    await behind
    with pytest.raises(NoSuchLease):
        await table.acquire(ttl_ms=1000, idempotency_key="t")


async def test_a_wait_that_ends_on_a_node_that_is_behind_takes_no_lock_away() -> None:
    """A repetition with the same idempotency key may have been granted it elsewhere, without any write."""
    table = Table()
    held = await table.acquire(ttl_ms=10**6)
    first = table.acquire(ttl_ms=10**6, idempotency_key="t", wait_ms=1000)
    await waiting(first)
    _, lease = table.queued()
    table.elsewhere.append(encode_delete(held.key))
    await advance(1001)
    assert table.queued() == [lease]
    assert (await first).lease == lease


@pytest.mark.parametrize("fields", [{"idempotency_key": "t"}, {"keeps_entry": True}, {}])
async def test_revoked_credentials_only_end_an_entry_that_no_other_request_has(
    fields: dict[str, Any],
) -> None:
    def check() -> None:
        raise Unauthenticated("the token was replaced")

    table = Table()
    with pytest.raises(Unauthenticated):
        await table.acquire(lease=table.grant(10**6), check_permission=check, **fields)
    await settle()
    assert len(table.queued()) == len(fields)


async def test_a_lease_made_for_a_waiter_is_kept_alive_while_it_waits_and_whole_when_it_is_granted() -> None:
    table = Table()
    held = await table.acquire(ttl_ms=10**6)
    waiter = table.acquire(ttl_ms=900)
    await advance(10_000)
    await waiting(waiter)
    table.failure = NoQuorum("no leader")
    await advance(400)
    table.failure = None
    await advance(400)
    await table.release(held)
    entry = await waiter
    lease = table.machine.leases.get(entry.lease)
    assert lease is not None
    assert lease.expires_at_ms == round(asyncio.get_running_loop().time() * 1000) + 900
    await advance(900)
    table.apply(encode_tick())
    assert table.queued() == [], "from then on its holder keeps it alive"


async def test_a_lease_that_was_given_is_not_kept_alive_here() -> None:
    table = Table()
    await table.acquire(ttl_ms=10**6)
    waiter = table.acquire(lease=table.grant(900))
    await advance(900)
    table.apply(encode_tick())
    with pytest.raises(NoSuchLease):
        await waiter


async def test_releases() -> None:
    table = Table()
    first = await table.acquire(ttl_ms=10**6)
    waiter = table.acquire(lease=table.grant(10**6))
    await waiting(waiter)

    async def release(**of: int) -> int:
        of = {"lease": 0, "token": 0} | of
        return (await table.locks.release(JOB, deadline=inf, **of)).deleted

    assert await release(lease=99) == await release(token=99) == 0
    assert await release(token=first.fencing_token) == 1
    assert table.machine.leases.get(first.lease) is None, "a lease that was made for it goes too"
    second = await waiter
    assert await release(token=first.fencing_token) == 0, "the one who had it can't release it any more"
    assert await release(lease=second.lease) == 1
    assert table.machine.leases.get(second.lease) is not None
    assert await release(lease=second.lease) == 0


async def test_a_release_that_is_behind_does_not_take_a_later_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Between this node's look and the write the entry went, and one was made again under the same key."""
    table = Table()
    lease = table.grant(10**6)
    had = await table.acquire(lease=lease)

    async def barrier(timeout_ms: float) -> None:
        table.elsewhere = [encode_delete(had.key), encode_put(had.key, b"", lease=lease)]

    monkeypatch.setattr(table, "read_barrier", barrier)
    assert await table.release(had) == 0
    assert table.queued() == [lease]


async def test_a_node_that_stops_lets_its_waiters_go() -> None:
    table = Table()
    held = await table.acquire(ttl_ms=10**6)
    lease = table.grant(10**6)
    tasks = [
        table.acquire(ttl_ms=1000),
        table.acquire(lease=lease),
        table.acquire(ttl_ms=1000, idempotency_key="t"),
    ]
    await waiting(*tasks)
    table.hub.close()
    await settle()
    for task in tasks:
        with pytest.raises(ShuttingDown):
            await task
    assert table.queued()[:2] == [held.lease, lease], "who can find its entry elsewhere keeps it"
    assert len(table.queued()) == 3
