"""The writes that a full store still accepts, although they may add to it. See docs/reference/memory.md.

Rules:

- Each exemption has a limit: how much the store may have grown since it became full. An exemption that makes
  room has a higher limit than one that doesn't, so the latter can't block it.
- Growth is measured from the size at which this node found the store full, and not from the quota. So workers
  can also empty a store whose quota was lowered.
- A transaction is credited for the keys that it deletes or replaces. While it is in progress, no other
  transaction of this node is credited for them. Other nodes can't know that, so credits have a limit, too.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import NamedTuple, assert_never

from raftkv.base.text import format_size
from raftkv.database.types import KEY_OVERHEAD_BYTES, LEASE_OVERHEAD_BYTES, Quota
from raftkv.errors import QuotaExceeded
from raftkv.state_machine.commands.commands import (
    Batch,
    Compact,
    Custom,
    Etcd,
    Grant,
    KeepAlive,
    Purge,
    Revoke,
    Tick,
    UserCommand,
)
from raftkv.state_machine.commands.etcd import EtcdGrant
from raftkv.state_machine.commands.operations import (
    CLAIM_SUFFIX,
    MAX_RECEIPT_BYTES,
    Claim,
    Delete,
    DeleteRange,
    Get,
    GetRange,
    Increment,
    Put,
    Txn,
)
from raftkv.state_machine.engine.etcd_state import ACCOUNTS_CHANGED
from raftkv.state_machine.store.row import pack_row
from raftkv.state_machine.store.store import Store

# A smaller quota gets the same exemption limits as this quota.
_MIN_QUOTA_BYTES = 16 << 20
_LONGEST_NUMBER = b"%d" % -(1 << 63)


class ExemptionKind(IntEnum):
    """A kind of exempt write. The value is its limit, in percent of the quota."""

    LEASES_AND_WAITERS = 2
    CLAIMS_AND_MOVED_VALUES = 4
    ACCOUNTS = 5
    CREDITED_TRANSACTIONS = 8


class ExemptWrite(NamedTuple):
    """A write that needs an exemption.

    ``growth_bytes`` is about what it adds to the store, at least 0. ``credited_keys`` has the keys that it frees.
    """

    exemption: ExemptionKind
    growth_bytes: int
    credited_keys: frozenset[bytes] = frozenset()


class QuotaExemptionPolicy:
    """The exempt writes of one node."""

    def __init__(self, store: Store, quota: Quota) -> None:
        self._store = store
        self._quota = quota
        # ``_baseline_bytes`` is the store's smallest size since it became full.
        self._baseline_bytes: int | None = None
        # The writes in progress will add this many bytes to the store.
        self._pending_bytes = 0
        self._credited_keys: set[bytes] = set()

    @property
    def _used_bytes(self) -> int:
        """The size of the store, as the quota counts it."""
        return self._store.size_bytes + self._quota.overhead_bytes

    def find_exemption(self, command: UserCommand, adds_bytes: int) -> ExemptWrite | None:
        """Returns the exemption that ``command`` needs, or None if it fits, adds nothing, or isn't exempt.

        ``adds_bytes`` is the size of the keys and values that the command may store, without what is exempt.
        """
        if self._store.size_bytes + self._quota.overhead_bytes + adds_bytes <= self._quota.limit_bytes:
            self._baseline_bytes = None
            return None
        if adds_bytes:
            txn = _unwrap_single_txn(command, adds_bytes)
            return None if txn is None else self._find_credit_exemption(txn, adds_bytes)
        if isinstance(command, Txn) and ACCOUNTS_CHANGED in command.then:
            return self._find_account_exemption(command)
        if (
            exemption := min(map(_classify_exemption, _iter_claims_and_grants(command)), default=None)
        ) is None:
            return None
        return ExemptWrite(exemption, self._estimate_stored_bytes(command))

    def can_admit(self, write: ExemptWrite) -> bool:
        """Whether ``write`` is within the limit of its exemption."""
        used_bytes = self._used_bytes
        quota_bytes = self._quota.limit_bytes
        self._baseline_bytes = min(used_bytes, self._baseline_bytes or used_bytes)
        size_bytes = used_bytes + self._pending_bytes + write.growth_bytes
        return size_bytes <= max(self._baseline_bytes, quota_bytes) + self._exemption_limit_bytes(write)

    def make_quota_error(self, write: ExemptWrite) -> QuotaExceeded:
        """The error for a write that isn't admitted."""
        quota = self._quota
        what = write.exemption.name.lower().replace("_", " ")
        return QuotaExceeded(
            f"the store holds {format_size(self._used_bytes)}. Its quota of {format_size(quota.limit_bytes)} and "
            f"its reserve of {format_size(self._exemption_limit_bytes(write))} for {what} are used up: delete keys, "
            f"revoke leases, or {quota.increase_hint}",
            extra={"size_bytes": self._used_bytes, "quota_bytes": quota.limit_bytes},
        )

    @contextmanager
    def reserve(self, write: ExemptWrite) -> Iterator[None]:
        """Within the block, the growth of ``write`` counts, and its credit is taken."""
        self._pending_bytes += write.growth_bytes
        self._credited_keys |= write.credited_keys
        try:
            yield
        finally:
            self._pending_bytes -= write.growth_bytes
            self._credited_keys -= write.credited_keys

    def _exemption_limit_bytes(self, write: ExemptWrite) -> int:
        return int(max(self._quota.limit_bytes, _MIN_QUOTA_BYTES)) * write.exemption // 100

    def _find_credit_exemption(self, txn: Txn, adds_bytes: int) -> ExemptWrite | None:
        """Returns the exemption that ``txn`` earns by freeing keys, or None.

        Only single keys count, and only if ``txn`` frees them whenever it writes anything.
        """
        if any(span.writes for each in txn.otherwise for span in each.spans()):
            return None
        sizes = {
            each.key: size_bytes
            for each in txn.then
            if isinstance(each, Put | Delete)
            and each.key not in self._credited_keys
            and (size_bytes := self._existing_row_bytes(each.key))
        }
        growth_bytes = (
            self._estimate_stored_bytes(txn)
            - sum(sizes.values())
            - self._counted_overhead_bytes(KEY_OVERHEAD_BYTES) * len(sizes)
        )
        if growth_bytes <= max(0, self._quota.limit_bytes - self._used_bytes - self._pending_bytes):
            return ExemptWrite(ExemptionKind.CREDITED_TRANSACTIONS, max(0, growth_bytes), frozenset(sizes))

        # A value that moves may need a little more, for a longer key or for a lease.
        deleted = {each.key for each in txn.then if isinstance(each, Delete)}
        if adds_bytes > sum(sizes.get(key, 0) for key in deleted):
            return None
        exemption = min(
            [ExemptionKind.CLAIMS_AND_MOVED_VALUES, *map(_classify_exemption, _iter_claims_and_grants(txn))]
        )
        return ExemptWrite(exemption, growth_bytes, frozenset(sizes))

    def _find_account_exemption(self, txn: Txn) -> ExemptWrite | None:
        """Returns the exemption that a change of accounts needs.

        A change that enlarges no user, role or token needs none, so access can always be revoked.
        """
        puts = [each for each in txn.then if isinstance(each, Put) and each != ACCOUNTS_CHANGED]
        growth_bytes = sum(
            _estimate_row_bytes(put.key, put.value) - self._existing_row_bytes(put.key)
            for put in puts
            if put.value
        )
        return ExemptWrite(ExemptionKind.ACCOUNTS, growth_bytes) if growth_bytes > 0 else None

    def _estimate_stored_bytes(self, command: UserCommand) -> int:
        """What all branches of ``command`` store, regardless of what that replaces."""
        key_bytes = self._counted_overhead_bytes(KEY_OVERHEAD_BYTES)
        match command:
            case Put(key, value, content_type, _, lease, ttl_ms):
                lease_bytes = self._counted_overhead_bytes(LEASE_OVERHEAD_BYTES) if ttl_ms else 0
                return (
                    _estimate_row_bytes(key, value, content_type, lease or ttl_ms) + key_bytes + lease_bytes
                )
            case Increment():
                return _estimate_row_bytes(command.key, _LONGEST_NUMBER) + key_bytes
            case Claim():
                # The key that it will claim isn't known. The first one of its range stands for that key.
                first = next((key for key, _ in self._store.rows(command.start, command.end)), b"")
                claim_bytes = _estimate_row_bytes(
                    max(first + CLAIM_SUFFIX, command.waiter_prefix + command.waiter, key=len)
                )

                # A receipt takes the place of its waiter's key, so only its value counts.
                return claim_bytes + key_bytes + (0 if command.lease else MAX_RECEIPT_BYTES)
            case Txn():
                return sum(map(self._estimate_stored_bytes, (*command.then, *command.otherwise)))
            case Batch():
                return sum(map(self._estimate_stored_bytes, command.commands))
            case Grant() | Etcd(EtcdGrant()):
                return self._counted_overhead_bytes(LEASE_OVERHEAD_BYTES)
            case Get() | GetRange() | Delete() | DeleteRange() | Purge() | Compact():
                return 0
            case KeepAlive() | Revoke() | Tick() | Custom() | Etcd():
                return 0
            case _:
                assert_never(command)

    def _existing_row_bytes(self, key: bytes) -> int:
        return 0 if (row := self._store.get_row(key)) is None else len(key) + len(row)

    def _counted_overhead_bytes(self, size_bytes: int) -> int:
        """Returns ``size_bytes`` if the quota follows from memory, else 0: only then Python's overhead
        counts.
        """
        return 0 if self._quota.limiting_member is None else size_bytes


def _unwrap_single_txn(command: UserCommand, adds_bytes: int) -> Txn | None:
    """Returns the transaction that a whole request consists of, or None.

    The first part of a batch asks for the room of all parts, so ``adds_bytes`` may exceed its own size.
    """
    match command:
        case Txn():
            return command
        case Batch([Txn() as txn]):
            own_bytes = sum(len(each.key) + len(each.value) for each in txn.then if isinstance(each, Put))
            return txn if adds_bytes <= own_bytes else None
        case _:
            return None


def _estimate_row_bytes(
    key: bytes, value: bytes = b"", content_type: str | None = None, lease: int = 0
) -> int:
    return len(key) + len(value) + len(pack_row(b"", 1, 1, 1, content_type, lease))


def _iter_claims_and_grants(command: UserCommand) -> Iterator[UserCommand]:
    """The claims and the grants of leases in ``command``."""
    match command:
        case Claim() | Grant() | Etcd(EtcdGrant()):
            yield command
        case Txn():
            for each in (*command.then, *command.otherwise):
                yield from _iter_claims_and_grants(each)
        case Batch():
            for single in command.commands:
                yield from _iter_claims_and_grants(single)


def _classify_exemption(part: UserCommand) -> ExemptionKind:
    is_plain_claim = isinstance(part, Claim) and not part.waiter
    return ExemptionKind.CLAIMS_AND_MOVED_VALUES if is_plain_claim else ExemptionKind.LEASES_AND_WAITERS
