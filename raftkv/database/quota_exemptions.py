"""Quota exemptions: the writes that a full store still accepts, even though they may add data.

Freeing space can itself require writes. For example, workers need leases to drain a queue. Such writes may
therefore exceed the quota by a few percent. ``QuotaExemptionKind`` lists them. See
docs/reference/limits.md#storage-quota.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import NamedTuple

from raftkv.base.text import format_size
from raftkv.database.types import Quota
from raftkv.errors import QuotaExceeded
from raftkv.protocol.quota import KEY_OVERHEAD_BYTES, LEASE_ID_BYTES, LEASE_OVERHEAD_BYTES, count_row_bytes
from raftkv.state_machine.commands.commands import BatchCommand, RequestCommand
from raftkv.state_machine.commands.nesting import LeafCommand, count_added_bytes, iter_leaves
from raftkv.state_machine.commands.operations import CLAIM_SUFFIX, MAX_RECEIPT_BYTES, Claim, Delete, Put, Txn
from raftkv.state_machine.engine.etcd.state import ACCOUNTS_CHANGED_MARKER
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.store.fair_share import NO_USER
from raftkv.state_machine.store.locks import ELECTION, LOCK
from raftkv.state_machine.store.row import unpack_lease_id

# Exemption limits are computed as if the quota were at least this large.
_MIN_QUOTA_BYTES = 16 << 20


class QuotaExemptionKind(IntEnum):
    """A kind of exempt write. The value is how far it may exceed the baseline, in percent of the quota.

    The *baseline* is the larger of the quota and the smallest size seen while the store has been full.
    Kinds that help to free space have higher limits, so that the others can't block them.
    """

    # Granting a lease, requesting a lock, or registering a queue worker as waiting for a job.
    LEASES_AND_WAITERS = 2
    # Claiming a queue's job, which stores a marker key, or moving a value from one key to another.
    CLAIMS_AND_MOVED_VALUES = 4
    # Changing users, roles or tokens.
    ACCOUNTS = 5
    # A transaction that fits once it gets *credit* for the keys that it deletes or replaces: their size is
    # subtracted from what it stores. For example, it stores 3 KB and deletes 5 KB. It still needs a limit,
    # because several nodes may count the same freed keys at once.
    CREDITED_TRANSACTIONS = 8

    @property
    def limit_percent(self) -> int:
        return self.value


class QuotaExemptWrite(NamedTuple):
    """A write that needs an exemption.

    ``growth_bytes`` is its estimated net addition to the store, and is never negative. ``freed_keys`` are
    the keys that it deletes or replaces.
    """

    kind: QuotaExemptionKind
    growth_bytes: int
    freed_keys: frozenset[bytes] = frozenset()


class QuotaExemptionPolicy:
    """Decides which writes may exceed the quota, and tracks those that are in flight on this node."""

    def __init__(self, machine: MachineState, quota: Quota) -> None:
        self._machine = machine
        self._store = machine.store
        self._quota = quota
        # The smallest store size seen by an exempt write since a write last fit in the quota, if any.
        self._min_bytes_while_full: int | None = None
        # The total growth of the in-flight exempt writes.
        self._pending_growth_bytes = 0
        # The keys that these writes free. No other write may count them as freed too.
        self._pending_freed_keys: set[bytes] = set()

    @property
    def _used_bytes(self) -> int:
        """The store size that counts towards the quota."""
        return self._store.size_bytes + self._quota.overhead_bytes

    def observe_size_and_find_exemption(
        self, command: RequestCommand, adds_bytes: int, lease_bytes: int
    ) -> QuotaExemptWrite | None:
        """Return the exemption that ``command`` needs, or None to leave it to the ordinary quota check.

        ``adds_bytes`` is the size of the client keys and values that the command may store. It doesn't
        include leases, job claims or accounts. ``lease_bytes`` is for the leases of its keys with a TTL. If
        the command fits, this also records that the store is no longer full.
        """
        # ``_used_bytes`` is inlined here, because this is on the hot path of writes.
        needed_bytes = self._store.size_bytes + self._quota.overhead_bytes + adds_bytes + lease_bytes
        if needed_bytes <= self._quota.limit_bytes:
            self._min_bytes_while_full = None
            return None
        if adds_bytes:
            # Client data is only exempt in a transaction that also frees space.
            txn = _unwrap_single_txn(command, adds_bytes)
            exemption = (
                None if txn is None else self._find_space_freeing_exemption(txn, adds_bytes, lease_bytes)
            )
            if exemption is None and _is_lock_request(command):
                return QuotaExemptWrite(
                    QuotaExemptionKind.LEASES_AND_WAITERS, self._estimate_growth_bytes(command)
                )
            return exemption
        # Every change of users, roles or tokens includes the marker write ``ACCOUNTS_CHANGED_MARKER``.
        if isinstance(command, Txn) and ACCOUNTS_CHANGED_MARKER in command.then:
            return self._find_account_exemption(command)
        # Any other command needs an exemption only if it claims jobs or grants leases.
        strictest_kind = min(_iter_claim_and_lease_exemptions(command), default=None)
        if strictest_kind is None:
            return None
        return QuotaExemptWrite(strictest_kind, self._estimate_growth_bytes(command))

    def observe_size_and_check_limit(self, write: QuotaExemptWrite, user: str) -> bool:
        """Record the full store's size, and return whether ``write`` is within its exemption's limit."""
        used_bytes = self._used_bytes
        quota_bytes = self._quota.limit_bytes
        self._min_bytes_while_full = min(used_bytes, self._min_bytes_while_full or used_bytes)
        # If the quota is lowered to 100 MB while the store holds 150 MB, measure the excess from 150 MB, so
        # that workers can still drain the store.
        baseline_bytes = max(self._min_bytes_while_full, quota_bytes)
        projected_bytes = used_bytes + self._pending_growth_bytes + write.growth_bytes
        return projected_bytes <= baseline_bytes + self._allowed_excess_bytes(write, user)

    def make_quota_error(self, write: QuotaExemptWrite, user: str) -> QuotaExceeded:
        """Build the error for a write that ``observe_size_and_check_limit`` has denied."""
        quota = self._quota
        exemption_name = write.kind.name.lower().replace("_", " ")
        return QuotaExceeded(
            f"the store holds {format_size(self._used_bytes)}. "
            f"Its quota of {format_size(quota.limit_bytes)} and "
            f"its reserve of {format_size(self._allowed_excess_bytes(write, user))} for {exemption_name} "
            f"are used up: delete keys, revoke leases, or {quota.limit_increase_advice}",
            extra={"size_bytes": self._used_bytes, "quota_bytes": quota.limit_bytes},
        )

    def may_grow_store(self, txn: Txn) -> bool:
        """Return whether the ``then`` branch of ``txn`` may store more than it frees."""
        return self._estimate_growth_bytes(txn, self._measure_freed_keys(txn)) > 0

    @contextmanager
    def track_pending(self, write: QuotaExemptWrite) -> Iterator[None]:
        """Count the growth and the freed keys of ``write`` as in flight during the ``with`` block."""
        self._pending_growth_bytes += write.growth_bytes
        self._pending_freed_keys |= write.freed_keys
        try:
            yield
        finally:
            self._pending_growth_bytes -= write.growth_bytes
            self._pending_freed_keys -= write.freed_keys

    def _allowed_excess_bytes(self, write: QuotaExemptWrite, user: str) -> int:
        quota_bytes = int(max(self._quota.limit_bytes, _MIN_QUOTA_BYTES))
        reserve_bytes = quota_bytes * write.kind.limit_percent // 100
        if write.kind is not QuotaExemptionKind.LEASES_AND_WAITERS or user == NO_USER:
            return reserve_bytes
        # As in ``FairShareQuota``, a user's leases count twice, but half of the reserve is open to everyone.
        held_bytes = LEASE_OVERHEAD_BYTES * self._machine.leases.count_by_user[user]
        return reserve_bytes - min(held_bytes, reserve_bytes // 2)

    def _find_space_freeing_exemption(
        self, txn: Txn, adds_bytes: int, lease_bytes: int
    ) -> QuotaExemptWrite | None:
        """Return the exemption that ``txn`` qualifies for by deleting or replacing keys, or None.

        Only puts and single-key deletes in the ``then`` branch count as freeing space. The ``otherwise``
        branch must be read-only, or it could store data without freeing any.
        """
        has_else_branch_writes = any(span.writes for operation in txn.otherwise for span in operation.spans())
        if has_else_branch_writes:
            return None
        freed_bytes_by_key = self._measure_freed_keys(txn)
        freed_keys = frozenset(freed_bytes_by_key)
        growth_bytes = self._estimate_growth_bytes(txn, freed_keys)
        if not self._quota.key_ttl_bytes(self._machine.leases.key_ttl_count + 1):
            # The next TTLs seem free, but in-flight writes may take them.
            growth_bytes += lease_bytes
        unused_quota_bytes = max(0, self._quota.limit_bytes - self._used_bytes - self._pending_growth_bytes)
        if growth_bytes <= unused_quota_bytes:
            return QuotaExemptWrite(
                QuotaExemptionKind.CREDITED_TRANSACTIONS, max(0, growth_bytes), freed_keys
            )

        # Moving a value to another key may grow the store by a few bytes, for a longer key or a lease. Treat
        # the transaction as such a move if its client data is no larger than what it deletes.
        deleted_keys = {operation.key for operation in txn.then if isinstance(operation, Delete)}
        deleted_bytes = sum(freed_bytes_by_key.get(key, 0) for key in deleted_keys)
        if adds_bytes > deleted_bytes:
            return None
        strictest_kind = min(
            [QuotaExemptionKind.CLAIMS_AND_MOVED_VALUES, *_iter_claim_and_lease_exemptions(txn)]
        )
        return QuotaExemptWrite(strictest_kind, growth_bytes, freed_keys)

    def _measure_freed_keys(self, txn: Txn) -> dict[bytes, int]:
        """Return the sizes of the keys that ``txn`` deletes or replaces, and that no other write counts."""
        freed_bytes_by_key: dict[bytes, int] = {}
        for operation in txn.then:
            if isinstance(operation, Put | Delete) and operation.key not in self._pending_freed_keys:
                existing_bytes = self._existing_row_bytes(operation.key)
                if existing_bytes:
                    freed_bytes_by_key[operation.key] = existing_bytes
        return freed_bytes_by_key

    def _find_account_exemption(self, txn: Txn) -> QuotaExemptWrite | None:
        """Return the exemption that an account change needs, or None.

        A change that enlarges no user, role or token needs no exemption, so access can always be revoked.
        """
        puts = [
            operation
            for operation in txn.then
            if isinstance(operation, Put) and operation != ACCOUNTS_CHANGED_MARKER
        ]
        # An empty value isn't an account, but the flag that turns on authentication.
        growth_bytes = sum(self._estimate_growth_bytes(put, {put.key}) for put in puts if put.value)
        return QuotaExemptWrite(QuotaExemptionKind.ACCOUNTS, growth_bytes) if growth_bytes > 0 else None

    def _estimate_growth_bytes(self, command: RequestCommand, freed_keys: Collection[bytes] = ()) -> int:
        """Estimate how much ``command`` grows the store at most, if it deletes or replaces ``freed_keys``."""
        operations = list(iter_leaves(command))
        footprints = [operation.footprint for operation in operations]
        ttl_keys = {footprint.key for footprint in footprints if footprint.sets_ttl}
        key_overhead = self._overhead_charged_to_quota(KEY_OVERHEAD_BYTES)
        freed_bytes = sum(size + key_overhead for size in map(self._existing_row_bytes, freed_keys) if size)

        # A key's TTL is freed or reused, unless the key keeps it, or the command attaches a key to its lease.
        kept_keys = {footprint.key for footprint in footprints if footprint.keeps_lease}
        attached_leases = {footprint.lease for footprint in footprints}
        ending_keys = ttl_keys.union(key for key in freed_keys if key not in kept_keys)
        ended_count = sum(
            self._has_unshared_key_ttl(key) and self._get_lease_id(key) not in attached_leases
            for key in ending_keys
        )
        old_count = self._machine.leases.key_ttl_count
        new_count = old_count + len(ttl_keys) - ended_count
        ttl_bytes = self._quota.key_ttl_bytes(new_count) - self._quota.key_ttl_bytes(old_count)
        stored_bytes = sum(self._estimate_stored_bytes(operation, ttl_keys) for operation in operations)
        return stored_bytes + ttl_bytes - freed_bytes

    def _estimate_stored_bytes(self, operation: LeafCommand, ttl_keys: Collection[bytes]) -> int:
        """Estimate the bytes that ``operation`` stores, ignoring any data that it replaces.

        ``ttl_keys`` are the keys that may get a TTL. Their leases aren't included.
        """
        key_overhead = self._overhead_charged_to_quota(KEY_OVERHEAD_BYTES)
        if isinstance(operation, Claim):
            return self._estimate_claim_bytes(operation) + key_overhead
        footprint = operation.footprint
        key = footprint.key
        if footprint.grants_lease:
            return self._overhead_charged_to_quota(LEASE_OVERHEAD_BYTES)
        if footprint.value is None:
            return LEASE_ID_BYTES if footprint.sets_ttl and not self._get_lease_id(key) else 0
        lease = self._get_lease_id(key) if footprint.keeps_lease else footprint.lease
        is_leased = bool(lease) or key in ttl_keys
        row_bytes = count_row_bytes(key, footprint.value, footprint.content_type, is_leased=is_leased)
        return row_bytes + footprint.computed_bytes + key_overhead

    def _estimate_claim_bytes(self, claim: Claim) -> int:
        # A claim stores one key: a marker next to the job or, if there is no job, an entry for the
        # waiting worker. The job isn't known yet, so estimate with the first key in the range.
        first_key = next((key for key, _ in self._store.iter_rows(claim.start, claim.end)), b"")
        longest_key = max(first_key + CLAIM_SUFFIX, claim.waiter_prefix + claim.waiter, key=len)

        # A command that has no lease hands the job to a waiting worker. The *receipt*, a copy of the
        # job, takes the place of that worker's key, so only its value counts.
        return count_row_bytes(longest_key, is_leased=True) + (0 if claim.lease else MAX_RECEIPT_BYTES)

    def _get_lease_id(self, key: bytes) -> int:
        return 0 if (row := self._store.get_row(key)) is None else unpack_lease_id(row)

    def _has_unshared_key_ttl(self, key: bytes) -> bool:
        """Return whether ``key`` is the only key of a key TTL's lease, which therefore ends with it."""
        lease_id = self._get_lease_id(key)
        lease = self._machine.leases.get(lease_id)
        return lease is not None and lease.is_key_ttl and self._store.count_leased_keys(lease_id) == 1

    def _existing_row_bytes(self, key: bytes) -> int:
        return 0 if (row := self._store.get_row(key)) is None else len(key) + len(row)

    def _overhead_charged_to_quota(self, size_bytes: int) -> int:
        """Return how much of ``size_bytes`` of Python object overhead counts towards the quota."""
        is_quota_based_on_memory = self._quota.limiting_member is not None
        return size_bytes if is_quota_based_on_memory else 0


def _is_lock_request(command: RequestCommand) -> bool:
    """Return whether ``command`` writes an entry of a lock or an election. Clients can't name such keys."""
    operations = command.then if isinstance(command, Txn) else [command]
    return any(isinstance(put, Put) and put.key.startswith((LOCK, ELECTION)) for put in operations)


def _unwrap_single_txn(command: RequestCommand, adds_bytes: int) -> Txn | None:
    """Return the transaction if the whole request consists of a single transaction, and otherwise None."""
    match command:
        case Txn():
            return command
        case BatchCommand([Txn() as txn]):
            # This may be only the first part of a large batch that was split. If so, ``adds_bytes`` also
            # covers the other parts.
            is_whole_batch = adds_bytes <= count_added_bytes(txn)
            return txn if is_whole_batch else None
        case _:
            return None


def _iter_claim_and_lease_exemptions(command: RequestCommand) -> Iterator[QuotaExemptionKind]:
    """Yield the kind of exemption for each job claim and lease grant in ``command``, even nested ones."""
    for operation in iter_leaves(command):
        if isinstance(operation, Claim) and not operation.waiter:
            yield QuotaExemptionKind.CLAIMS_AND_MOVED_VALUES
        elif isinstance(operation, Claim) or operation.footprint.grants_lease:
            yield QuotaExemptionKind.LEASES_AND_WAITERS
