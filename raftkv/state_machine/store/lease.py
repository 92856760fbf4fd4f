"""Leases: keys attached to a lease are deleted when it expires, unless it is renewed. Leases run on cluster
time, which stops while there is no leader, because then no client can renew them.

For the same reason, leases are *held* while their shard moves: they stand still, and *resume* with the time
that they had left. After an import or a restore, that is their whole TTL. There may be 200,000 leases, so
holding and resuming don't visit them: each shard has one number, its *shift*, that is added to the expiry
times (*ends*) of all its leases.

This module only knows when leases expire; the store knows their keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from struct import Struct
from typing import Any, NamedTuple

from raftkv.state_machine.store.fair_share import NO_USER, FairShareQuota
from raftkv.state_machine.store.ordered import OrderedRows
from raftkv.state_machine.store.ring import SHARDS

MIN_TTL_MS = 100
MAX_TTL_MS = 100 * 365 * 24 * 3_600_000
MAX_ETCD_TTL_MS = 9_000_000_000_000
MAX_LEASES = 200_000
# The shard of leases in a store without shards, and of leases that are older than the shards.
NO_SHARD = -1
# A held lease "expires" at HELD_MS plus the time that it has left. A held lease without a shard has
# HELD_WITHOUT_SHARD_MS instead, and its whole TTL left.
PAUSED_MS = 1 << 62
PAUSED_WITHOUT_SHARD_MS = 1 << 63
# Real times are nearer to 0 than this. NB: a time that comes from another group may be negative here.
MAX_TIME_MS = PAUSED_MS // 2
# Only etcd's API uses this whole range of ids.
MIN_ID = -(1 << 63)
MAX_ID = (1 << 63) - 1
# Outside of etcd's API, ids are at most this large, so they are exact even for JSON readers that only have
# floats.
MAX_NATIVE_ID = (1 << 53) - 1
# Ids that clients choose are at most this large. Automatic ids continue after a chosen id, and must not run
# out.
MAX_CHOSEN_ID = 1 << 52

# The layout of a ``Lease``, without the shift of its shard. The name of its user follows.
_ROW = Struct("<Qq?")
# A time and an id. They are big-endian, so that the bytes sort like the numbers.
_EXPIRY_KEY = Struct(">QQ")


class Lease(NamedTuple):
    ttl_ms: int
    # ``expires_ms`` is a cluster time, unless the lease is held: see ``PAUSED_MS``.
    expires_ms: int
    # Whether the lease was created for one key with a TTL. It is then removed with that key.
    is_implicit: bool
    # The user that was granted the lease. This only says in whose share it counts, and permits nothing.
    user: str = NO_USER

    @property
    def origin(self) -> bool | tuple[bool, str]:
        """Returns ``is_implicit`` and ``user`` as the one value that snapshots and moves store."""
        return self.is_implicit if self.user == NO_USER else (self.is_implicit, self.user)

    @staticmethod
    def from_origin(ttl_ms: int, expires_ms: int, origin: Any) -> Lease:
        """Returns a lease with ``is_implicit`` and ``user`` from ``origin``. Raises ValueError if that is invalid."""
        match origin:
            case bool(own):
                return Lease(ttl_ms, expires_ms, own)
            case [bool(own), str(user)]:
                return Lease(ttl_ms, expires_ms, own, user)
            case _:
                raise ValueError("not a lease")


class LeaseTable:
    def __init__(self) -> None:
        self.next_id = 1
        # The number of leases of each user.
        self.shares = FairShareQuota()
        # From this id on, an id modulo 256 is the lease's shard.
        self.first_sharded_id: int | None = None
        # No lease expires before this cluster time.
        self.next_expiry_ms = float("inf")
        # The rows of all leases, by id.
        self._leases = OrderedRows()
        # The ids of all leases, grouped by id modulo 256.
        self._by_shard: list[set[int]] = [set() for _ in range(SHARDS)]
        # Each shard that was ever held has a shift, which is added to the ends in its leases' rows.
        self._shifts_ms: dict[int, int] = {}
        # Each lease has one key, made of the end in its row and its id. The key is in ``_expiry_index`` if the
        # lease's shard had no shift when the row was written, and otherwise in the shard's ``_shifted_expiry_indexes``.
        self._expiry_index = OrderedRows()
        self._shifted_expiry_indexes: dict[int, OrderedRows] = {}
        # For each shard, a time before which none of its ``_shifted_expiry_indexes`` expires.
        self._shard_expiry_ms: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._leases)

    def get(self, lease: int) -> Lease | None:
        if not MIN_ID <= lease <= MAX_ID:
            return None
        key = _encode_lease_id(lease)
        row = self._leases.find_bucket(key).get(key)
        return None if row is None else self._unpack(lease, row, self._shifts_ms)

    def grant(
        self,
        ttl_ms: int,
        time_ms: int,
        *,
        is_implicit: bool = False,
        lease: int = 0,
        shard: int | None = None,
        user: str = NO_USER,
    ) -> int:
        """Grant a lease from ``time_ms`` on, and return its id.

        ``lease`` is an unused id, or 0 to choose an id that belongs to ``shard``.
        """
        # Taken ids are skipped, because a client of etcd's API may have chosen the next id.
        while not lease or self.get(lease):
            is_sharded = self.first_sharded_id is not None
            lease = -(-self.next_id // SHARDS) * SHARDS + (shard or 0) if is_sharded else self.next_id
            self.next_id = lease + 1
        self.add(lease, Lease(ttl_ms, time_ms + ttl_ms, is_implicit, user))
        return lease

    def keep_alive(self, lease: int, time_ms: int) -> Lease | None:
        """Renew a lease: its whole TTL counts from ``time_ms``. Returns None if it doesn't exist."""
        known = self.get(lease)
        if known is None:
            return None
        renewed = Lease(known.ttl_ms, time_ms + known.ttl_ms, known.is_implicit, known.user)
        if known.expires_ms != PAUSED_WITHOUT_SHARD_MS:
            self._put(lease, renewed)
        return renewed

    def add(self, lease: int, row: Lease) -> None:
        """Add or replace a lease, such as one that ``rows`` has returned.

        A held lease makes its shard held.
        """
        self._by_shard[lease % SHARDS].add(lease)
        if lease <= MAX_CHOSEN_ID or self.first_sharded_id is not None:
            self.next_id = max(self.next_id, lease + 1)
        self._put(lease, row)

    def remove(self, lease: int) -> None:
        self._by_shard[lease % SHARDS].discard(lease)
        if (row := self._leases.remove(_encode_lease_id(lease))) is not None:
            self.shares.add(_decode_user(row), -1)
            self._remove_expiry(lease, _expiry_key_from_row(lease, row))

    def remove_implicit(self, leases: Iterable[int]) -> None:
        """Remove those of ``leases`` that were created for one key. Faster than ``remove`` for many."""
        keys = []
        ends = {}
        for lease in leases:
            row = self._leases.find_bucket(key := _encode_lease_id(lease)).get(key)
            # The last byte of ``_ROW`` is ``is_implicit``.
            if row is not None and row[_ROW.size - 1]:
                self._by_shard[lease % SHARDS].discard(lease)
                self.shares.add(_decode_user(row), -1)
                keys.append(key)
                ends[lease] = _expiry_key_from_row(lease, row)
        self._leases.remove_all(keys)
        for (lease, end), found in zip(
            ends.items(), self._expiry_index.remove_all([*ends.values()]), strict=True
        ):
            if found is None:
                self._shifted_expiry_indexes[self.shard_of_lease(lease)].remove(end)

    def find_first_expired(self, time_ms: int) -> int | None:
        """Returns the lease that expired first by ``time_ms``, or None if none has.

        The lease isn't removed.
        """
        while (first := _peek_earliest_expiry(self._expiry_index)) is not None and first[0] <= time_ms:
            if (shard := self.shard_of_lease(first[1])) not in self._shifts_ms:
                break
            self._expiry_index.remove(_encode_expiry_key(*first))
            self._add_shifted_expiry(shard, *first)
        candidates = [first or (float("inf"), 0)]
        for shard, due_ms in list(self._shard_expiry_ms.items()):
            if due_ms > time_ms:
                candidates.append((due_ms, 0))
            elif (first := _peek_earliest_expiry(self._shifted_expiry_indexes[shard])) is None:
                del self._shard_expiry_ms[shard]
            else:
                self._shard_expiry_ms[shard] = first[0] + self._shifts_ms[shard]
                candidates.append((self._shard_expiry_ms[shard], first[1]))
        self.next_expiry_ms, lease = min(candidates)
        return lease if self.next_expiry_ms <= time_ms else None

    def list_page(self, after: int, limit: int) -> list[tuple[int, Lease]]:
        """The first ``limit`` leases with an id above ``after``, in the order of their ids."""
        if after >= MAX_ID:
            return []
        return list(islice(self._iter_leases(self._leases, max(MIN_ID, after + 1)), limit))

    def rows(self) -> Iterator[tuple[int, Lease]]:
        """All leases in the order of their ids, as they are now, however long the iteration takes."""
        return self._iter_leases(self._leases.copy(), MIN_ID)

    def list_without_keys(self, shard: int, key_counts: dict[int, int]) -> list[int]:
        """Returns the ids of the leases of ``shard`` that have no keys in ``key_counts``, in order."""
        unused = self._by_shard[shard].difference(key_counts)
        return sorted(lease for lease in unused if self.shard_of_lease(lease) == shard)

    def list_by_shard(self, shard: int) -> list[int]:
        """The leases for ``shard``, in order."""
        return self.list_without_keys(shard, {})

    def shard_of_lease(self, lease: int) -> int:
        return NO_SHARD if self.first_sharded_id is None or lease < self.first_sharded_id else lease % SHARDS

    # -- holding leases ------------------------------------------------------------------------------------

    def is_paused(self, shard: int) -> bool:
        return self._shifts_ms.get(shard, 0) > MAX_TIME_MS

    def pause(self, shard: int, time_ms: int) -> None:
        """Stop the time for the leases of ``shard`` at ``time_ms``, unless they are already held."""
        if not self.is_paused(shard):
            self._shifts_ms[shard] = self._shifts_ms.get(shard, 0) + PAUSED_MS - time_ms
            self._shard_expiry_ms.pop(shard, None)

    def pause_all(self) -> None:
        """Renew all leases, and hold them for a long time. This visits all of them."""
        for lease, row in self.rows():
            is_sharded = self.shard_of_lease(lease) != NO_SHARD
            self._put(
                lease,
                row._replace(expires_ms=PAUSED_MS + row.ttl_ms if is_sharded else PAUSED_WITHOUT_SHARD_MS),
            )

    def resume(self, shard: int, time_ms: int) -> None:
        """If the leases of ``shard`` are held, the time that they have left counts from ``time_ms``."""
        if self.is_paused(shard):
            self._shifts_ms[shard] += time_ms - PAUSED_MS
            if (
                shard in self._shifted_expiry_indexes
                and (first := _peek_earliest_expiry(self._shifted_expiry_indexes[shard])) is not None
            ):
                self._update_next_expiry(shard, first[0])

    # -- the rows and their order --------------------------------------------------------------------------

    def _iter_leases(self, leases: OrderedRows, first: int) -> Iterator[tuple[int, Lease]]:
        shifts_ms = self._shifts_ms.copy()
        rows = (
            (int.from_bytes(key) + MIN_ID, row) for key, row in leases.iter_ascending(_encode_lease_id(first))
        )
        return ((lease, self._unpack(lease, row, shifts_ms)) for lease, row in rows)

    def _unpack(self, lease: int, row: bytes, shifts_ms: Mapping[int, int]) -> Lease:
        ttl_ms, expires_ms, own = _ROW.unpack_from(row)
        if shifts_ms:
            expires_ms += shifts_ms.get(shard := self.shard_of_lease(lease), 0)
            if shard == NO_SHARD and expires_ms > MAX_TIME_MS:
                expires_ms = PAUSED_WITHOUT_SHARD_MS
        return Lease(ttl_ms, expires_ms, own, _decode_user(row))

    def _put(self, lease: int, row: Lease) -> None:
        ttl_ms, end_ms, own, user = row
        # NB: a snapshot's leases are read before it is known whether there are shards. The end of a held
        # lease tells whether it has a shard.
        shard = self.shard_of_lease(lease)
        is_shifted = True
        if end_ms > MAX_TIME_MS:
            is_sharded = end_ms != PAUSED_WITHOUT_SHARD_MS
            shard, end_ms = (lease % SHARDS, end_ms) if is_sharded else (NO_SHARD, PAUSED_MS + ttl_ms)
            self.pause(shard, 0)
        else:
            is_shifted = shard in self._shifts_ms and not self.is_paused(shard)
        if is_shifted:
            end_ms -= self._shifts_ms[shard]
        key = _encode_lease_id(lease)
        packed = _ROW.pack(ttl_ms, end_ms, own) + user.encode()
        bucket = self._leases.find_bucket(key)
        self.shares.add(user, 1)
        if key in bucket:
            self.shares.add(_decode_user(bucket[key]), -1)
            self._remove_expiry(lease, _expiry_key_from_row(lease, bucket[key]))
            bucket[key] = packed
        else:
            self._leases.add(key, packed)
        if is_shifted:
            self._add_shifted_expiry(shard, end_ms, lease)
        else:
            self._expiry_index.add(_encode_expiry_key(end_ms, lease), b"")
            self.next_expiry_ms = min(self.next_expiry_ms, end_ms)

    def _add_shifted_expiry(self, shard: int, end_ms: int, lease: int) -> None:
        if shard not in self._shifted_expiry_indexes:
            self._shifted_expiry_indexes[shard] = OrderedRows()
        self._shifted_expiry_indexes[shard].add(_encode_expiry_key(end_ms, lease), b"")
        if not self.is_paused(shard):
            self._update_next_expiry(shard, end_ms)

    def _update_next_expiry(self, shard: int, end_ms: int) -> None:
        expires_ms = end_ms + self._shifts_ms[shard]
        self._shard_expiry_ms[shard] = min(expires_ms, self._shard_expiry_ms.get(shard, expires_ms))
        self.next_expiry_ms = min(self.next_expiry_ms, expires_ms)

    def _remove_expiry(self, lease: int, end: bytes) -> None:
        if self._expiry_index.remove(end) is None:
            self._shifted_expiry_indexes[self.shard_of_lease(lease)].remove(end)


def _encode_lease_id(lease: int) -> bytes:
    return (lease - MIN_ID).to_bytes(8)


def _encode_expiry_key(end_ms: int, lease: int) -> bytes:
    return _EXPIRY_KEY.pack(end_ms - MIN_ID, lease - MIN_ID)


def _expiry_key_from_row(lease: int, row: bytes) -> bytes:
    return _EXPIRY_KEY.pack(_ROW.unpack_from(row)[1] - MIN_ID, lease - MIN_ID)


def _decode_user(row: bytes) -> str:
    return row[_ROW.size :].decode()


def _peek_earliest_expiry(ends: OrderedRows) -> tuple[int, int] | None:
    """Returns the end and the id of the first lease in ``ends``, or None if there is none."""
    if (key := ends.first_key()) is None:
        return None
    end_ms, number = _EXPIRY_KEY.unpack(key)
    return end_ms + MIN_ID, number + MIN_ID
