"""Tests of a user's storage limit on one node. ``tests/unit/sim/test_storage_limits.py`` has several."""

import asyncio
from base64 import b64encode
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from random import Random
from typing import Any

import pytest

import raftkv
from raftkv import AsyncClient, Delete, Put, QuotaExceeded, Touch
from raftkv.client.requests import build_json_request
from raftkv.database import storage_limits
from raftkv.database.large_requests import TimeSlicer
from raftkv.database.storage_limits import RangeMeter
from raftkv.errors import RaftkvError
from raftkv.protocol.tenants import list_key_prefixes
from raftkv.state_machine.commands import commands, operations
from raftkv.state_machine.store.locks import LOCK, LockId
from raftkv.state_machine.store.store import prefix_end
from tests.support.client.tenants import SharedNode, shared  # noqa: F401
from tests.support.scale import scaled
from tests.support.virtual_time import advance
from tools.job_simulations.storage_limit_run import measure_tenant

# ruff: noqa: F811 - the fixture is imported

LIMIT = 500_000
VALUE = "x" * 20_000


def measure(shared: SharedNode) -> int:
    return measure_tenant(shared.node.service.machine, "acme/")


async def repeat_until_refused(write: Callable[[int], Awaitable[object]]) -> QuotaExceeded:
    with pytest.raises(QuotaExceeded) as refusal:  # noqa: PT012
        for number in range(2000):
            await write(number)
    return refusal.value


async def fill(client: AsyncClient) -> None:
    for value in VALUE, VALUE[:2000], "":
        await repeat_until_refused(lambda n, value=value: client.put(f"acme/fill/{len(value)}/{n}", value))  # type: ignore[misc]


async def call_etcd(client: AsyncClient, path: str, **body: Any) -> None:
    await client._executor.call(build_json_request("POST", f"/v3/{path}", body))


def name_keys(number: int) -> list[str]:
    return [f"acme/{number}/{index}" for index in range(50)]


async def add_keys_with_ttls(client: AsyncClient, number: int) -> None:
    await client.batch([Put(key, "") for key in name_keys(number)])
    await client.batch([Touch(key, ttl=3600) for key in name_keys(number)])


async def add_keys_with_lease(client: AsyncClient, number: int) -> None:
    lease = await client.grant(3600)
    await client.batch([Put(key, "", lease=lease.lease) for key in name_keys(number)])


async def add_lock(client: AsyncClient, number: int) -> None:
    await client.locks.acquire(f"acme/{number}", (await client.grant(3600)).lease, value=VALUE[:4000], wait=0)


async def add_claims(client: AsyncClient, number: int) -> None:
    if number == 0:
        await client.batch([Put(f"acme/{index}", "") for index in range(2400)])
    lease = await client.grant(3600)
    claims = [{"claim": {"prefix": "acme/", "lease": lease.lease}}] * 50
    await client._executor.call(build_json_request("POST", "/v1/batch", {"ops": claims}))


async def add_etcd_lock(client: AsyncClient, number: int) -> None:
    lease = await client.grant(3600)
    name = b64encode(b"acme/%d/%b" % (number, b"x" * 900)).decode()
    await call_etcd(client, "lock/lock", name=name, lease=lease.lease)


WRITES: dict[str, Callable[[AsyncClient, int], Awaitable[object]]] = {
    "values": lambda client, n: client.put(f"acme/{n}", VALUE),
    "concurrent values": lambda client, n: asyncio.gather(*(client.put(key, VALUE) for key in name_keys(n))),
    "small keys": lambda client, n: client.batch([Put(key, "") for key in name_keys(n)]),
    "large batches": lambda client, n: client.batch([Put(f"acme/{n}/{i}", "") for i in range(1000)]),
    "TTLs": lambda client, n: client.batch([Put(key, "", ttl=3600) for key in name_keys(n)]),
    "later TTLs": add_keys_with_ttls,
    "shared leases": add_keys_with_lease,
    "leases": lambda client, _: asyncio.gather(*(client.grant(3600) for _ in range(10))),
    "locks": add_lock,
    "claims": add_claims,
    "jobs": lambda client, _: client.queue("acme/jobs").put_many([VALUE[:500]] * 20),
    "else branches": lambda client, n: (
        client.txn().when(raftkv.exists("acme/no")).otherwise(Put(f"acme/{n}", VALUE)).commit()
    ),
    "growing renames": lambda client, n: (
        client.txn().then(Delete(f"acme/{n}"), Put(f"acme/{n + 1}", VALUE * 2 * n)).commit()
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", WRITES)
async def test_every_kind_of_write_stops_near_the_limit(shared: SharedNode, kind: str) -> None:
    client = await shared.add_tenant("acme/", LIMIT)
    error = await repeat_until_refused(lambda number: WRITES[kind](client, number))
    await advance(100)
    assert 0.9 * LIMIT < measure(shared) < 1.25 * LIMIT
    assert (error.status, error.extra["quota_bytes"]) == (507, LIMIT)
    assert error.extra["size_bytes"] == pytest.approx(measure(shared), rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["own writes", "a lowered limit", "another user's writes"])
async def test_a_full_tenant_can_do_what_frees_space(shared: SharedNode, cause: str) -> None:
    client = await shared.add_tenant("acme/", LIMIT)
    queue = client.queue("acme/jobs")
    await queue.put_many([VALUE[:1000]] * 5)
    await queue.set_max_running(5)
    await client.put("acme/session", "1", ttl=60)
    await fill(client)
    if cause == "a lowered limit":
        await shared.admin.tenants.create("acme/", max_bytes=LIMIT // 10)
    elif cause == "another user's writes":
        await shared.admin.queue("acme/other").put_many([VALUE] * 100)

    with pytest.raises(QuotaExceeded):
        await queue.put("one more")
    assert await client.get("acme/session")
    await client.touch("acme/session", ttl=120)
    async with client.lock("acme/l"), client.campaign("acme/e"), client.register("acme/s", "10.0.0.7:80"):
        jobs = [await queue.get() for _ in range(5)]
    await jobs[0].release()
    await jobs[1].retry(error="no" * 1000)
    await jobs[2].give_up("no" * 1000)
    await jobs[3].ack(*[Put("acme/result", "small")] * (cause != "another user's writes"))
    await jobs[4].ack()
    stats = await queue.stats()
    assert (stats.waiting + stats.delayed, stats.running, stats.dead) == (2, 0, 1)

    await queue.clear()
    await shared.admin.queue("acme/other").clear()
    await client.delete_prefix("acme/fill/")
    await client.put("acme/a", VALUE)


@pytest.mark.slow
async def test_failing_jobs_of_a_full_tenant_all_end_and_leave_room_for_locks(shared: SharedNode) -> None:
    client = await shared.add_tenant("acme/", 200_000)
    queue = client.queue("acme/jobs")
    await queue.put_many(["x"] * 200)
    await fill(client)
    for number in range(200):
        job = await queue.get()
        await (job.give_up("no" * 1000) if number % 2 else job.retry(3600, error="no" * 1000))
    assert measure(shared) < 250_000
    async with client.lock("acme/l"):
        assert (await queue.stats()).dead == 100


async def test_a_full_tenant_raises_no_alarm_and_its_retries_succeed(shared: SharedNode) -> None:
    client, other = await shared.add_tenant("acme/", 30_000), await shared.add_tenant("bolt/", 30_000)
    written = await client.put("acme/a", VALUE, idempotency_key="once")
    assert (await client.put("acme/a", VALUE, idempotency_key="once")).revision == written.revision
    with pytest.raises(RaftkvError, match="429"):
        await call_etcd(client, "kv/put", key=b64encode(b"acme/b").decode(), value="A" * 28_000)
    assert not shared.node.service.database.alarms
    await call_etcd(other, "kv/put", key=b64encode(b"bolt/b").decode(), value="A" * 28_000)


@pytest.mark.slow
async def test_a_full_tenant_takes_etcd_locks_until_its_reserve_is_used_up(shared: SharedNode) -> None:
    client = await shared.add_tenant("acme/", LIMIT)
    await fill(client)
    with suppress(RaftkvError):
        for number in range(1000):
            await add_etcd_lock(client, number)
    assert 1.1 * LIMIT < measure(shared) < 1.25 * LIMIT
    assert not shared.node.service.database.alarms


@pytest.mark.slow
@pytest.mark.parametrize("limit", [100_000, LIMIT])
async def test_the_reserve_stays_within_a_quarter_although_the_node_forgets_it(
    shared: SharedNode, limit: int
) -> None:
    client = await shared.add_tenant("acme/", limit)
    await fill(client)
    for change in range(1, 4):
        await repeat_until_refused(lambda _: client.grant(3600))
        assert 1.1 * limit < measure(shared) < 1.25 * limit
        # With a new limit, the node starts over as it does after a restart.
        await shared.admin.tenants.create("acme/", max_bytes=limit + change)


async def test_a_meter_notices_keys_that_bypass_the_history(shared: SharedNode) -> None:
    client = await shared.add_tenant("acme/", 30_000)
    await client.put("acme/a", VALUE)
    with pytest.raises(QuotaExceeded):
        await client.put("acme/b", VALUE)
    # This is how a shard's keys leave a group.
    shared.node.store.import_rows([(b"acme/a", None)])
    await advance(6000)
    await client.put("acme/b", VALUE)


async def test_expiry_frees_space_and_overwriting_uses_none(shared: SharedNode) -> None:
    client = await shared.add_tenant("acme/", 50_000)
    await client.put("acme/brief", VALUE, ttl=1)
    await client.put("acme/a", VALUE)
    with pytest.raises(QuotaExceeded):
        await client.put("acme/a", VALUE)
    await advance(1500)
    for _ in range(10):
        await client.put("acme/a", VALUE)


@pytest.mark.slow
async def test_writing_at_the_limit_scans_no_keys(
    shared: SharedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await shared.add_tenant("acme/", LIMIT)
    await repeat_until_refused(lambda number: WRITES["small keys"](client, number))
    await fill(client)
    monkeypatch.delattr(RangeMeter, "_scan_from")
    for key in name_keys(0):
        await shared.admin.put("bolt/a", key)
        await shared.admin.tokens.create("acme/")
        with pytest.raises(QuotaExceeded):
            await client.put("acme/a", VALUE)
        await client.delete(key)
        await client.put(key, "")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(4)))
async def test_a_meter_is_exact_although_keys_change_while_it_measures(
    shared: SharedNode, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    random, service = Random(seed), shared.node.service
    database = service.database
    # Implicit leases of locks, and explicit ones, count for their user instead.
    lease = (await database.execute(commands.GrantLease(0, 3_600_000), deadline=inf)).lease

    async def change_keys(_: object = None) -> None:
        for _ in range(random.randrange(3)):
            key = random.choice([b"acme/", b"acme2/", b"acme", b"queues/{acme/"]) + b"%d" % random.randrange(
                30
            )
            value = b"x" * random.randrange(100)
            choices = (
                operations.Put(key, value),
                operations.Put(key, value, ttl_ms=random.choice((100, 60_000))),
                operations.Put(key, value, lease=lease),
                operations.Put(LockId(LOCK, key).entry_key(b"1"), value, lease=lease),
                operations.Delete(key),
            )
            await database.execute(random.choice(choices), deadline=inf)

    monkeypatch.setattr(storage_limits, "_STEP_SIZE", 4)
    monkeypatch.setattr(TimeSlicer, "maybe_yield", change_keys)
    meter = RangeMeter(service.machine, [(key, prefix_end(key)) for key in list_key_prefixes("acme/")])
    for _ in range(60):
        for _ in range(random.choice((1, 3, 40))):
            await change_keys()
        if random.random() < 0.1:
            with suppress(RaftkvError):
                await database.execute(commands.Compact(database.revision), deadline=inf)
        await advance(random.choice((0, 200)))
        await meter.update()
        assert meter.size_bytes == measure(shared)
