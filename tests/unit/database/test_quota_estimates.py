"""Tests that compare the growth that an exempt write claims with the store's own count."""

from contextlib import suppress
from math import inf
from random import Random
from typing import Any

import pytest

from raftkv.database import types
from raftkv.database.quota_exemptions import QuotaExemptionKind, QuotaExemptionPolicy, QuotaExemptWrite
from raftkv.database.types import Quota
from raftkv.errors import RaftkvError
from raftkv.state_machine.commands.commands import BatchCommand, GrantLease, RequestCommand, encode
from raftkv.state_machine.commands.operations import (
    BoundedIncrement,
    Claim,
    Delete,
    Increment,
    Operation,
    Put,
    PutKeepingTtl,
    Touch,
    Txn,
)
from raftkv.state_machine.engine.etcd.state import ACCOUNTS_CHANGED_MARKER
from raftkv.state_machine.store.locks import LOCK
from raftkv.state_machine.store.row import ACCOUNTS_PREFIX, unpack_lease_id
from tests.support.api.node import FakeService

KEYS = [b"a", b"b", b"c", b"d", b"e"]
LEASE = 7
TTL_MS = 60_000


class FullStore:
    """A store that is always at its quota, whatever it holds."""

    def __init__(self, limiting_member: str | None) -> None:
        self.service = FakeService()
        self.quota = Quota(0, limiting_member)
        self._policy = QuotaExemptionPolicy(self.service.machine, self.quota)

    async def apply(self, command: RequestCommand) -> int:
        """Apply ``command``, whether exempt or not, and return how much the store has grown."""
        machine = self.service.machine
        with suppress(RaftkvError):
            await self.service.propose(encode(command), inf)
        self.quota.update_overhead(len(machine.store), len(machine.leases), machine.leases.key_ttl_count)
        old_bytes = self.quota.limit_bytes
        self.quota.limit_bytes = machine.store.size_bytes + self.quota.overhead_bytes - 1
        return int(self.quota.limit_bytes - old_bytes)

    def find_exemption(self, command: RequestCommand) -> QuotaExemptWrite | None:
        writes: list[Any] = [part for part in command.walk() if isinstance(part, Put | Increment)]
        adds_bytes = sum(len(write.key) + len(getattr(write, "value", b"")) for write in writes)
        is_account_change = ACCOUNTS_CHANGED_MARKER in writes
        return self._policy.observe_size_and_find_exemption(
            command, 0 if is_account_change else adds_bytes, 0
        )

    def get_lease(self, key: bytes) -> int:
        row = self.service.machine.store.get_row(key)
        return 0 if row is None else unpack_lease_id(row)


@pytest.fixture(params=["n1", None], ids=["quota from memory", "--quota-bytes"])
async def store(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> FullStore:
    monkeypatch.setattr(types, "FREE_KEY_TTLS", 1)
    store = FullStore(request.param)
    await store.apply(GrantLease(LEASE, TTL_MS))
    return store


def draw_operation(random: Random, store: FullStore) -> Operation:
    key = random.choice(KEYS)
    value = random.choice([b"1", b"12345", b"v" * 300, b"v" * 305, b"v" * 1000])
    content_type = random.choice([None, None, "text/plain"])
    if random.random() < 0.1:
        return Txn([], [draw_operation(random, store)], [])
    operations: list[Operation] = [
        Put(key, value, content_type),
        Put(key, value, content_type, ttl_ms=TTL_MS),
        Put(key, value, content_type, lease=random.choice([LEASE, store.get_lease(random.choice(KEYS))])),
        PutKeepingTtl(key, value, content_type),
        Delete(key),
        Touch(key, TTL_MS),
        random.choice([Increment(key, 10**12), BoundedIncrement(key, 1, ttl_ms=TTL_MS)]),
    ]
    return random.choice(operations)


def draw_command(random: Random, store: FullStore) -> RequestCommand:
    operations = [draw_operation(random, store) for _ in range(random.randint(1, 3))]
    if random.random() < 0.8:
        return Txn([], operations, [])
    name = b"%02d" % random.randrange(20)
    commands: list[RequestCommand] = [
        GrantLease(0, TTL_MS),
        Put(LOCK + name, b"holder", ttl_ms=TTL_MS),
        Put(b"q/" + name, b"job"),
        Claim(b"q/", b"q0", LEASE),
        BatchCommand([Claim(b"q/", b"q0", LEASE), Touch(random.choice(KEYS), TTL_MS)]),
        Txn([], [Delete(random.choice(KEYS)), Put(b"moved/" + name, b"v" * 300, ttl_ms=TTL_MS)], []),
        Txn([], [Put(ACCOUNTS_PREFIX + name, b"r" * random.randint(1, 99)), ACCOUNTS_CHANGED_MARKER], []),
    ]
    return random.choice(commands)


@pytest.mark.slow
async def test_no_exempt_write_grows_the_store_by_more_than_its_estimate(store: FullStore) -> None:
    random = Random(1)
    await store.apply(Txn([], [ACCOUNTS_CHANGED_MARKER], []))
    kinds = set()
    for _ in range(6000):
        command = draw_command(random, store)
        exemption = store.find_exemption(command)
        growth_bytes = await store.apply(command)
        if exemption is not None:
            kinds.add(exemption.kind)
            assert growth_bytes <= exemption.growth_bytes, command
    assert kinds == set(QuotaExemptionKind)


@pytest.mark.parametrize("key_count", [1, 2, 3])
@pytest.mark.parametrize(("size", "is_exempt"), [(9, True), (10, True), (11, False)])
async def test_update_of_key_with_ttl_is_exempt_only_if_value_does_not_grow(
    store: FullStore, key_count: int, size: int, is_exempt: bool
) -> None:
    for key in KEYS[:key_count]:
        await store.apply(Put(key, b"v" * 10, ttl_ms=TTL_MS))
    value = b"w" * size
    updates: list[list[Operation]] = [
        [PutKeepingTtl(b"a", value)],
        [PutKeepingTtl(b"a", value), Touch(b"a", 2 * TTL_MS)],
        [Put(b"a", value, ttl_ms=TTL_MS)],
        [Put(b"a", value, lease=store.get_lease(b"a"))],
    ]
    for operations in updates:
        assert (store.find_exemption(Txn([], operations, [])) is not None) is is_exempt, operations
