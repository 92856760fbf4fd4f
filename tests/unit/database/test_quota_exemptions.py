"""Tests for the limits on writes that a store still accepts when it is over quota."""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Any

import pytest

from raftkv.database.auth.permissions import Action, Permission
from raftkv.database.quota_exemptions import QuotaExemptionKind
from raftkv.errors import QuotaExceeded
from raftkv.protocol.quota import KEY_OVERHEAD_BYTES, LEASE_OVERHEAD_BYTES
from raftkv.state_machine.commands.commands import BatchCommand, EtcdEnvelope, GrantLease, RequestCommand
from raftkv.state_machine.commands.etcd import EtcdGrant
from raftkv.state_machine.commands.operations import Claim, Delete, Operation, Put, Txn
from tests.support.api.node import FakeService

PERCENT = (16 << 20) // 100
LEASE = 7
LONG = b"w" * 4000


class FullService(FakeService):
    """A service with slow writes, whose size far exceeds its memory-derived quota."""

    async def fill(self) -> FullService:
        await self.database.execute(GrantLease(LEASE, 60_000), deadline=inf)
        for key in (b"a", b"b"):
            await self.database.execute(Put(key, b"v" * 500_000), deadline=inf)
        self.database.quota.limit_bytes = 1000
        self.database.quota.limiting_member = "n1"
        self.full_bytes = self.database.statistics().size_bytes
        return self

    async def propose(self, command: bytes, deadline: float = inf) -> Any:
        await asyncio.sleep(0.01)
        result = await super().propose(command, deadline)
        machine = self.machine
        self.database.quota.overhead_bytes = KEY_OVERHEAD_BYTES * len(
            machine.store
        ) + LEASE_OVERHEAD_BYTES * len(machine.leases)
        return result

    @property
    def growth_bytes(self) -> int:
        return self.database.statistics().size_bytes - self.full_bytes

    async def accepts(self, command: RequestCommand, key: str | None = None) -> bool:
        puts = [operation for operation in getattr(command, "then", ()) if isinstance(operation, Put)]
        adds_bytes = sum(len(put.key) + len(put.value) for put in puts)
        try:
            await self.database.execute(command, deadline=inf, adds_bytes=adds_bytes, idempotency_key=key)
        except QuotaExceeded:
            return False
        return True


def make_waiting_claim(number: int) -> Claim:
    return Claim(b"q%d/" % number, b"q%d0" % number, LEASE, LONG)


def txn(*operations: Operation) -> Txn:
    return Txn([], operations, [])


GROWING_COMMANDS: dict[str, Callable[[int], RequestCommand]] = {
    "waiter": make_waiting_claim,
    "in a batch": lambda number: BatchCommand([make_waiting_claim(number)]),
    "nested": lambda number: txn(txn(make_waiting_claim(number))),
    "lease": lambda _: GrantLease(0, 60_000),
    "lease of etcd": lambda number: EtcdEnvelope(EtcdGrant(100 + number, 60_000)),
}


@pytest.mark.mostly_slow
@pytest.mark.parametrize("kind", GROWING_COMMANDS)
async def test_concurrent_leases_and_waiters_may_exceed_quota_by_only_2_percent(kind: str) -> None:
    service = await FullService().fill()
    count = 600 if "lease" in kind else 100
    accepted = await asyncio.gather(
        *(service.accepts(GROWING_COMMANDS[kind](number)) for number in range(count))
    )
    assert not all(accepted)
    assert 1.9 * PERCENT < service.growth_bytes < 2.01 * PERCENT
    assert await service.accepts(Claim(b"a", b"c", LEASE)), "workers can go on"
    assert await service.accepts(txn(Delete(b"b"), Put(b"c", b"v")))
    assert await service.accepts(GROWING_COMMANDS[kind](count)) is (service.growth_bytes < 0)


async def test_job_claims_may_exceed_quota_by_only_4_percent_but_retried_claim_is_accepted() -> None:
    service = await FullService().fill()
    for number in range(200):
        service.machine.store.put(b"q/%d%b" % (number, LONG), b"", None)
    await service.accepts(Delete(b"none"))
    service.full_bytes = service.database.statistics().size_bytes
    accepted = [await service.accepts(Claim(b"q/", b"q0", LEASE), f"key {number}") for number in range(170)]
    assert not all(accepted)
    assert 3.9 * PERCENT < service.growth_bytes < 4.01 * PERCENT
    assert await service.accepts(Claim(b"q/", b"q0", LEASE), "key 0"), "a retry gets its result"


async def test_only_one_concurrent_transaction_may_reuse_space_freed_by_deleting_same_key() -> None:
    service = await FullService().fill()
    moves = [txn(Delete(b"a"), Put(b"%d" % number, b"v" * 500_000)) for number in range(5)]
    assert sum(await asyncio.gather(*map(service.accepts, moves))) == 1
    assert service.growth_bytes == 0
    assert await service.accepts(txn(Delete(b"0"), Put(b"a", b"v" * 500_000))), "the credit was returned"


async def test_full_store_accepts_overwrite_in_transaction_only_if_value_is_no_larger() -> None:
    service = await FullService().fill()
    assert not await service.accepts(txn(Put(b"a", b"v" * 500_001)))
    assert await service.accepts(txn(Put(b"a", b"w" * 500_000)))
    assert not await service.accepts(txn(Delete(b"none"), Put(b"c", b"v")))


async def test_full_store_rejects_transaction_whose_per_key_overhead_exceeds_space_it_frees() -> None:
    service = await FullService().fill()
    small = [Put(b"%d" % number, b"", "x" * 250, ttl_ms=60_000) for number in range(1500)]
    assert not await service.accepts(txn(Delete(b"a"), *small))
    assert await service.accepts(txn(Delete(b"a"), Put(b"dead/a", b"v" * 500_000, ttl_ms=60_000)))


async def test_size_neutral_transaction_is_rejected_once_other_writes_exhaust_quota_reserve() -> None:
    service = await FullService().fill()
    assert await service.accepts(txn(Put(b"a", b"w" * 500_000)))
    service.machine.store.put(
        b"moved by others", b"v" * (QuotaExemptionKind.CREDITED_TRANSACTIONS * PERCENT + 100), None
    )
    assert not await service.accepts(txn(Delete(b"a"), Put(b"c", b"v" * 500_000)))


async def test_roles_stop_growing_when_quota_reserve_is_exhausted_but_can_shrink_or_be_deleted() -> None:
    service = await FullService().fill()
    accounts = service.database.accounts
    permissions = [Permission(frozenset({Action.READ}), b"%d%b" % (number, LONG * 5)) for number in range(10)]
    for number in range(4):
        await accounts.put_role(f"r{number}", permissions, deadline=inf)
    with pytest.raises(QuotaExceeded, match=r"reserve of 819\.2 KiB for accounts"):
        await accounts.put_role("more", permissions, deadline=inf)
    service.machine.store.put(b"c", b"v" * 10 * PERCENT, None)
    await accounts.put_role("r0", permissions[:1], deadline=inf)
    assert await accounts.delete_role("r1", deadline=inf)
