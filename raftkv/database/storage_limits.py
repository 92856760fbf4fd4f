"""A user's storage limit: a quota, in each group, for the keys and locks that the user may write.

No count is stored, and no write of another user pays for it. When the user writes, the node measures these
keys once, and from then on follows their changes in the history. So it also sees expiry, and the writes of
other users and through other nodes.

Like a full store (``quota_exemptions.py``), a user at the limit can still do what it takes to free space.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Iterable
from itertools import chain, islice
from math import inf

from raftkv.base.text import format_size
from raftkv.database.auth.accounts import AccountStore
from raftkv.database.auth.permissions import Action
from raftkv.database.executor import CommandExecutor
from raftkv.database.large_requests import TimeSlicer
from raftkv.database.quota_exemptions import QuotaExemptionPolicy
from raftkv.database.types import Quota
from raftkv.database.write_admission import may_be_lock_request
from raftkv.errors import QuotaExceeded, TimedOut
from raftkv.protocol.quota import KEY_OVERHEAD_BYTES, LEASE_OVERHEAD_BYTES, count_row_bytes
from raftkv.state_machine.commands.commands import BatchCommand, EtcdEnvelope, RequestCommand
from raftkv.state_machine.commands.nesting import LeafCommand, sum_leaves
from raftkv.state_machine.commands.operations import CLAIM_SUFFIX, Claim, Put, Touch
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.locks import iter_stored_ranges
from raftkv.state_machine.store.row import FIRST_CLIENT_KEY, has_lease, unpack_lease_id

# The keys, or revisions, of one step of a measurement.
_STEP_SIZE = 500
# Measuring a key takes as long as skipping this many changes of other keys.
_CHANGES_PER_KEY = 4
# Shard moves and imports bypass the history. So a node also starts over at intervals, which grow with the
# number of keys.
_RESCAN_INTERVAL_S = 5.0
_RESCAN_INTERVAL_S_PER_KEY = 200e-6
# A node doesn't see the writes in flight through other nodes. So each has at most this fraction of the limit
# in flight, or else a single write, and measures after it has admitted this fraction of the free space.
_UNSEEN_FRACTION = 1 / 32
# Locks and the ends of jobs may exceed the limit by this fraction. A small limit has a larger fraction, up
# to the given size.
_RESERVE_FRACTION = 1 / 8
_SMALL_RESERVE_FRACTION = 1 / 5
_SMALL_RESERVE_BYTES = 64 << 10

# A user's limit in bytes, and the ranges that the user may write.
type _Settings = tuple[int, list[tuple[bytes, bytes | None]]]


class RangeMeter:
    """Measures the keys in some ranges, and the entries of the locks named like them, as the quota does."""

    def __init__(self, machine: KvMachine, ranges: Iterable[tuple[bytes, bytes | None]]) -> None:
        self._machine = machine
        stored_ranges = chain.from_iterable(iter_stored_ranges(*bounds) for bounds in ranges)
        # Starts and ends in turn, so a key is in a range if an odd number of them is at or below it.
        self._bounds = sorted(bound for bound in chain.from_iterable(stored_ranges) if bound is not None)
        self._start_over()

    def _start_over(self) -> None:
        # The size includes ``held_bytes``, which are the entries of locks and the claims of jobs.
        self.size_bytes = self.held_bytes = self._key_count = 0
        self._revision = self._machine.store.revision
        # The keys from here on haven't been measured yet. None once all have.
        self._cursor: bytes | None = b""
        self._started_at_s = asyncio.get_running_loop().time()
        self._shared_leases: set[int] = set()

    @property
    def is_rescan_due(self) -> bool:
        age_s = asyncio.get_running_loop().time() - self._started_at_s
        interval_s = _RESCAN_INTERVAL_S + _RESCAN_INTERVAL_S_PER_KEY * self._key_count
        return self._cursor is None and age_s > interval_s

    async def update(self) -> None:
        """Catch up with the store, in time slices. If this is cancelled, the next call continues."""
        store, slicer = self._machine.store, TimeSlicer()
        is_far_behind = store.revision - self._revision > _CHANGES_PER_KEY * (self._key_count + _STEP_SIZE)
        if is_far_behind or self.is_rescan_due:
            self._start_over()
        while True:
            if not store.history.compacted_revision <= self._revision <= store.revision:
                # During a scan, rather miss a few changes than never finish.
                if self._cursor is None:
                    self._start_over()
                self._revision = store.revision
            if self._revision < store.revision:
                self._follow_changes(min(self._revision + _STEP_SIZE, store.revision))
            if self._revision == store.revision and self._cursor is not None:
                self._scan_from(self._cursor)
            if self._revision == store.revision and self._cursor is None:
                return
            await slicer.maybe_yield()

    def _follow_changes(self, last_revision: int) -> None:
        for revision, key, old_row, new_row in self._machine.store.changes_since(self._revision):
            if revision > last_revision:
                break
            if bisect_right(self._bounds, key) % 2 and (self._cursor is None or key < self._cursor):
                self._count(key, old_row, -1)
                self._count(key, new_row, 1)
        self._revision = last_revision

    def _scan_from(self, cursor: bytes) -> None:
        """Measure the next keys of the first range that ends after ``cursor``."""
        index = bisect_right(self._bounds, cursor) // 2 * 2
        start, end, *_ = *self._bounds[index : index + 2], None, None
        if start is None:
            self._cursor = None
            return
        rows = list(islice(self._machine.store.iter_rows(max(start, cursor), end), _STEP_SIZE))
        for key, row in rows:
            self._count(key, row, 1)
        self._cursor = rows[-1][0] + b"\0" if len(rows) == _STEP_SIZE else end

    def _count(self, key: bytes, row: bytes | None, sign: int) -> None:
        if row is None:
            return
        size_bytes = len(key) + len(row) + KEY_OVERHEAD_BYTES
        if has_lease(row) and self._is_key_ttl(unpack_lease_id(row)):
            size_bytes += LEASE_OVERHEAD_BYTES
        self._key_count += sign
        self.size_bytes += sign * size_bytes
        if key < FIRST_CLIENT_KEY or key.endswith(CLAIM_SUFFIX):
            self.held_bytes += sign * size_bytes

    def _is_key_ttl(self, lease_id: int) -> bool:
        """Return whether a key pays for its lease. The answer stays the same after the lease has ended."""
        if (lease := self._machine.leases.get(lease_id)) is not None and not lease.is_key_ttl:
            self._shared_leases.add(lease_id)
        return lease_id not in self._shared_leases


class StorageLimit:
    """Admits the writes of one user on this node."""

    def __init__(self, executor: CommandExecutor, machine: KvMachine, user: str, settings: _Settings) -> None:
        self.settings = settings
        self._limit_bytes, writable_ranges = settings
        self._executor = executor
        self._machine = machine
        self._user = user
        self._meter = RangeMeter(machine, writable_ranges)
        # The bytes of finished writes that the meter hasn't seen.
        self._unmeasured_bytes = inf
        self._in_flight_bytes = 0
        # The smallest usage since a write last fit. It may be far above a limit that has been lowered.
        self._min_bytes_while_full = inf
        self._turn = asyncio.Lock()
        self._write_finished = asyncio.Event()

    @property
    def _lease_bytes(self) -> int:
        return LEASE_OVERHEAD_BYTES * self._machine.leases.count_by_user[self._user]

    @property
    def _used_bytes(self) -> int:
        return self._meter.size_bytes + self._lease_bytes + self._in_flight_bytes

    async def reserve(
        self, command: RequestCommand, adds_bytes: int, deadline: float, idempotency_key: str | None
    ) -> int:
        """Admit a write, and return the bytes to ``release`` after it. Raises ``QuotaExceeded``."""
        data_bytes = 0
        # A feature's own changes, such as the end of a job, have no ``adds_bytes``, and store little.
        if adds_bytes or isinstance(command, Put | BatchCommand):
            data_bytes = sum_leaves(command, _estimate_value_bytes)
        data_bytes += sum_leaves(command, self._estimate_touch_bytes)
        if isinstance(command, BatchCommand):
            # The first part of a batch asks for all parts.
            data_bytes = max(data_bytes, adds_bytes)
        # The most that the write adds to the usage.
        growth_bytes = data_bytes + sum_leaves(command, _estimate_held_bytes)
        # This is now 0 only if the write adds nothing but leases and claims.
        adds_bytes = adds_bytes or data_bytes
        if not growth_bytes or await self._try_reserve(command, adds_bytes, growth_bytes, deadline):
            return growth_bytes
        # Keys may have been deleted through another node.
        await self._executor.node_interface.read_barrier(deadline)
        if self._executor.has_applied(idempotency_key, self._user):
            return 0
        if await self._try_reserve(command, adds_bytes, growth_bytes, deadline):
            return growth_bytes
        raise QuotaExceeded(
            f"user {self._user} stores {format_size(self._used_bytes)}, and this write doesn't fit into its "
            f"limit of {format_size(self._limit_bytes)}: delete keys or jobs, or have the limit raised "
            "(raftkv user set --max-bytes)",
            extra={"user": self._user, "size_bytes": self._used_bytes, "quota_bytes": self._limit_bytes},
        )

    def release(self, reserved_bytes: int) -> None:
        self._in_flight_bytes -= reserved_bytes
        self._unmeasured_bytes += reserved_bytes
        self._write_finished.set()

    def _estimate_touch_bytes(self, leaf: LeafCommand) -> int:
        """Return the size of a TTL that an operation gives to an existing key. Renewing one adds nothing."""
        if not isinstance(leaf, Touch) or not leaf.ttl_ms:
            return 0
        row = self._machine.store.get_row(leaf.key)
        return 0 if row is not None and has_lease(row) else LEASE_OVERHEAD_BYTES

    async def _try_reserve(
        self, command: RequestCommand, adds_bytes: int, growth_bytes: int, deadline: float
    ) -> bool:
        try:
            async with asyncio.timeout_at(deadline), self._turn:
                while self._in_flight_bytes > max(0, _UNSEEN_FRACTION * self._limit_bytes - growth_bytes):
                    self._write_finished.clear()
                    await self._write_finished.wait()
                allowance_bytes = _UNSEEN_FRACTION * (self._limit_bytes - self._used_bytes)
                if self._unmeasured_bytes + growth_bytes > allowance_bytes or self._meter.is_rescan_due:
                    await self._meter.update()
                    self._unmeasured_bytes = 0
        except TimeoutError:
            raise TimedOut(f"the write waited too long for other writes of user {self._user}") from None
        if self._used_bytes + growth_bytes <= self._limit_bytes:
            self._min_bytes_while_full = inf
        elif not self._may_use_reserve(command, adds_bytes, growth_bytes):
            return False
        self._in_flight_bytes += growth_bytes
        return True

    def _may_use_reserve(self, command: RequestCommand, adds_bytes: int, growth_bytes: int) -> bool:
        used_bytes = self._used_bytes
        self._min_bytes_while_full = min(self._min_bytes_while_full, used_bytes)
        small_reserve_bytes = min(_SMALL_RESERVE_FRACTION * self._limit_bytes, _SMALL_RESERVE_BYTES)
        reserve_bytes = max(_RESERVE_FRACTION * self._limit_bytes, small_reserve_bytes)
        # The reserve begins at the limit, so that a restart doesn't grant it again. It begins higher only at
        # a usage that it can't explain, as after the limit was lowered.
        is_far_above = self._min_bytes_while_full > self._limit_bytes + 2 * reserve_bytes
        excess_bytes = used_bytes - (self._min_bytes_while_full if is_far_above else self._limit_bytes)
        if not adds_bytes or may_be_lock_request(command, adds_bytes):
            # Workers must get leases and claims even if another user keeps adding jobs. But to the meter,
            # etcd's locks are ordinary keys.
            if not (adds_bytes and isinstance(command, EtcdEnvelope)):
                held_bytes = self._meter.held_bytes + self._lease_bytes + self._in_flight_bytes
                excess_bytes = min(excess_bytes, held_bytes)
            return excess_bytes + growth_bytes <= reserve_bytes

        # A transaction may also free space. Ask what a store with this usage and limit would allow.
        quota = Quota(self._limit_bytes, "", overhead_bytes=used_bytes - self._machine.store.size_bytes)
        exempt = QuotaExemptionPolicy(self._machine, quota).observe_size_and_find_exemption(
            command, adds_bytes, lease_bytes=growth_bytes - adds_bytes
        )
        if exempt is None:
            return False
        # One that grows, as by the error of a failed job, must leave room for locks.
        allowed_bytes = reserve_bytes / 2 if exempt.growth_bytes else 2 * reserve_bytes
        return excess_bytes + exempt.growth_bytes <= allowed_bytes


def _estimate_value_bytes(leaf: LeafCommand) -> int:
    footprint = leaf.footprint
    if footprint.value is None:
        return 0
    row_bytes = count_row_bytes(footprint.key, footprint.value, footprint.content_type)
    overhead_bytes = KEY_OVERHEAD_BYTES + LEASE_OVERHEAD_BYTES * footprint.sets_ttl
    return row_bytes + footprint.computed_bytes + overhead_bytes


def _estimate_held_bytes(leaf: LeafCommand) -> int:
    """Return the size of the lease that an operation grants, or roughly that of its claim."""
    if isinstance(leaf, Claim):
        return count_row_bytes(leaf.start + CLAIM_SUFFIX) + KEY_OVERHEAD_BYTES if leaf.lease else 0
    return LEASE_OVERHEAD_BYTES * leaf.footprint.grants_lease


class StorageLimits:
    """The ``StorageLimit`` of each user, which follows the user's account."""

    def __init__(self, executor: CommandExecutor, machine: KvMachine, accounts: AccountStore) -> None:
        self._executor = executor
        self._machine = machine
        self._accounts = accounts
        self._accounts_version = -1
        self._limits_by_user: dict[str, StorageLimit] = {}
        # The users whose limits match this version of the accounts.
        self._checked_users: set[str] = set()

    def find(self, user: str) -> StorageLimit | None:
        """Return the user's limit, or None if there is none."""
        accounts, limits = self._accounts, self._limits_by_user
        if self._accounts_version != accounts.version:
            self._accounts_version = accounts.version
            self._checked_users.clear()
            for deleted_user in limits.keys() - accounts.iter_names() if limits else ():
                del limits[deleted_user]
        if user not in self._checked_users:
            self._checked_users.add(user)
            limit = limits.pop(user, None)
            if (account := accounts.get_user(user)) is not None and account.limits.bytes:
                ranges = accounts.get_permissions(user).permitted_ranges(Action.WRITE)
                settings = account.limits.bytes, list(ranges)
                if limit is None or limit.settings != settings:
                    limit = StorageLimit(self._executor, self._machine, user, settings)
                limits[user] = limit
        return limits.get(user)
