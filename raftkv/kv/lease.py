"""Leases: keys attached to a lease are deleted when it expires, unless it is renewed. Leases run on cluster
time, which stops while there is no leader, because then nobody can renew them.

For the same reason, leases are *held* while their shard moves, during an import, and after a restore. When
they *resume*, each has its whole TTL. There may be 200,000, so only the time is noted for the shard. Its
leases are then ordered by their TTLs, until they are renewed.

This module only knows when leases expire; the store knows their keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from struct import Struct
from typing import NamedTuple

from raftkv.kv.ordered import OrderedRows
from raftkv.kv.ring import SHARDS

MIN_TTL_MS = 100
MAX_TTL_MS = 100 * 365 * 24 * 3_600_000
MAX_ETCD_TTL_MS = 9_000_000_000_000
MAX_LEASES = 200_000
NO_SHARD = -1  # the shard of leases in a store without shards, and of those that are older than the shards
HELD_MS, HELD_WITHOUT_SHARD_MS = 1 << 62, 0  # instead of the time at which a lease expires
MIN_ID, MAX_ID = -(1 << 63), (1 << 63) - 1  # only etcd's API makes use of all of these
MAX_OWN_ID = (1 << 53) - 1  # of other leases: exact also for JSON readers that only have floats
MAX_CHOSEN_ID = 1 << 52  # chosen by clients; automatic ids continue after it, and must not run out

_ROW = Struct("<QQ?")  # a ``Lease``
_END = Struct(">QQ")  # a time and an id, so that the order of the bytes is that of the numbers


class Lease(NamedTuple):
    ttl_ms: int
    expires_ms: int  # cluster time
    own: bool  # created for one key with a TTL; removed with that key


class Leases:
    def __init__(self) -> None:
        self.next_id = 1
        self.first_sharded: int | None = None  # from this id on, an id modulo 256 is the lease's shard
        self.due_ms = float("inf")  # cluster time; no lease expires before it
        self._leases = OrderedRows()  # by id
        self._by_shard: list[set[int]] = [set() for _ in range(SHARDS)]  # by their ids modulo 256
        self._resumed_ms: dict[int, int] = {}  # by shard; HELD_MS: not yet
        # Each lease is a key in one of these two.
        self._ends = OrderedRows()  # when it expires, unless it was held since, and its id
        self._ttls: dict[int, OrderedRows] = {}  # by shard: its TTL, and its id
        self._first_ends: dict[int, tuple[int, int]] = {}  # of those by TTL that have resumed: time and id

    def __len__(self) -> int:
        return len(self._leases)

    def get(self, lease: int) -> Lease | None:
        if not MIN_ID <= lease <= MAX_ID:
            return None
        key = _key(lease)
        row = self._leases.bucket(key).get(key)
        return None if row is None else self._unpack(lease, row, self._resumed_ms)

    def grant(
        self, ttl_ms: int, time_ms: int, *, own: bool = False, lease: int = 0, shard: int | None = None
    ) -> int:
        """Grant a lease from ``time_ms`` on, and return its id. ``lease``: an unused id; 0: choose one.
        ``shard``: that it is for.
        """
        while not lease or self.get(lease):  # NB: a client of etcd's API may have taken the next id
            is_sharded = self.first_sharded is not None
            lease = -(-self.next_id // SHARDS) * SHARDS + (shard or 0) if is_sharded else self.next_id
            self.next_id = lease + 1
        self.add(lease, Lease(ttl_ms, time_ms + ttl_ms, own))
        return lease

    def keep_alive(self, lease: int, time_ms: int) -> Lease | None:
        """Renew a lease: its whole TTL counts from ``time_ms``. Returns None if it doesn't exist."""
        known = self.get(lease)
        if known is None:
            return None
        self._put(lease, renewed := Lease(known.ttl_ms, time_ms + known.ttl_ms, known.own))
        return renewed

    def add(self, lease: int, row: Lease) -> None:
        """Add or replace a lease, such as one of ``rows``. If it is held, so is its shard."""
        self._by_shard[lease % SHARDS].add(lease)
        if lease <= MAX_CHOSEN_ID or self.first_sharded is not None:
            self.next_id = max(self.next_id, lease + 1)
        if (shard := _held_with(lease, row.expires_ms)) is not None:
            self.hold(shard)
        self._put(lease, row)

    def remove(self, lease: int) -> None:
        self._by_shard[lease % SHARDS].discard(lease)
        if (row := self._leases.remove(_key(lease))) is not None:
            self._remove_end(lease, row)

    def remove_own(self, leases: Iterable[int]) -> None:
        """Remove those of ``leases`` that were created for one key. Faster than ``remove`` for many."""
        keys, ends = [], []
        for lease in leases:
            row = self._leases.bucket(key := _key(lease)).get(key)
            _, expires_ms, own = (0, 0, False) if row is None else _ROW.unpack(row)
            if own and expires_ms in (HELD_MS, HELD_WITHOUT_SHARD_MS):
                self.remove(lease)
            elif own:
                self._by_shard[lease % SHARDS].discard(lease)
                keys.append(key)
                ends.append(_END.pack(expires_ms, lease - MIN_ID))
        self._leases.remove_all(keys)
        self._ends.remove_all(ends)

    def first_ended(self, time_ms: int) -> int | None:
        """The lease that expired first by ``time_ms``. It stays until it is removed. None: none has."""
        while (first := _first_of(self._ends)) is not None and first[0] <= time_ms:
            known = self.get(first[1])
            assert known is not None
            if known.expires_ms == first[0]:
                break
            self._order_by_ttl(first[1], known)
        self.due_ms, lease = min([first or (float("inf"), 0), *self._first_ends.values()])
        return lease if self.due_ms <= time_ms else None

    def page(self, after: int, limit: int) -> list[tuple[int, Lease]]:
        """The first ``limit`` leases with an id above ``after``, in the order of their ids."""
        if after >= MAX_ID:
            return []
        return list(islice(self._read(self._leases, max(MIN_ID, after + 1)), limit))

    def rows(self) -> Iterator[tuple[int, Lease]]:
        """All leases in the order of their ids, as they are now, however long the iteration takes."""
        return self._read(self._leases.copy(), MIN_ID)

    def without_keys(self, shard: int, keys_by_lease: dict[int, set[bytes]]) -> list[int]:
        """Of the leases for ``shard``, in order."""
        unused = self._by_shard[shard].difference(keys_by_lease)
        return sorted(lease for lease in unused if self.shard_of(lease) == shard)

    def shard_of(self, lease: int) -> int:
        return NO_SHARD if self.first_sharded is None or lease < self.first_sharded else lease % SHARDS

    # -- holding them --------------------------------------------------------------------------------------

    def is_held(self, shard: int) -> bool:
        return self._resumed_ms.get(shard) == HELD_MS

    def hold(self, shard: int) -> None:
        """The leases of ``shard`` don't expire until ``resume``."""
        self._resumed_ms[shard] = HELD_MS
        self._first_ends.pop(shard, None)

    def hold_all(self) -> None:
        """For a long time. This visits all leases: otherwise the first entry afterwards would."""
        for lease, row in self.rows():
            self.hold(self.shard_of(lease))
            self._order_by_ttl(lease, row)

    def resume(self, shard: int, time_ms: int) -> None:
        """The whole TTL of each lease of ``shard`` counts from ``time_ms``."""
        self._resumed_ms[shard] = time_ms
        self._find_first_end(shard)

    # -- the rows and their order --------------------------------------------------------------------------

    def _read(self, leases: OrderedRows, first: int) -> Iterator[tuple[int, Lease]]:
        resumed_ms = self._resumed_ms.copy()
        rows = ((int.from_bytes(key) + MIN_ID, row) for key, row in leases.ascending(_key(first)))
        return ((lease, self._unpack(lease, row, resumed_ms)) for lease, row in rows)

    def _unpack(self, lease: int, row: bytes, resumed_ms: Mapping[int, int]) -> Lease:
        ttl_ms, expires_ms, own = _ROW.unpack(row)
        if resumed_ms and (from_ms := resumed_ms.get(self.shard_of(lease))) is not None:
            if from_ms == HELD_MS:
                expires_ms = self._held_ms(lease)
            elif expires_ms == HELD_MS or expires_ms < from_ms + ttl_ms:
                expires_ms = from_ms + ttl_ms
        return Lease(ttl_ms, expires_ms, own)

    def _held_ms(self, lease: int) -> int:
        return HELD_WITHOUT_SHARD_MS if self.shard_of(lease) == NO_SHARD else HELD_MS

    def _order_by_ttl(self, lease: int, row: Lease) -> None:
        """It was held since it was last renewed."""
        self._put(lease, Lease(row.ttl_ms, self._held_ms(lease), row.own))

    def _put(self, lease: int, row: Lease) -> None:
        key, packed = _key(lease), _ROW.pack(*row)
        bucket = self._leases.bucket(key)
        if key in bucket:
            self._remove_end(lease, bucket[key])
            bucket[key] = packed
        else:
            self._leases.add(key, packed)
        if (shard := _held_with(lease, row.expires_ms)) is None:
            self._ends.add(_END.pack(row.expires_ms, lease - MIN_ID), b"")
            self.due_ms = min(self.due_ms, row.expires_ms)
            return
        if shard not in self._ttls:
            self._ttls[shard] = OrderedRows()
        self._ttls[shard].add(_END.pack(row.ttl_ms, lease - MIN_ID), b"")
        if not self.is_held(shard):  # NB: ``_find_first_end`` would sort them again each time
            end = self._resumed_ms[shard] + row.ttl_ms, lease
            self._first_ends[shard] = min(end, self._first_ends.get(shard, end))

    def _remove_end(self, lease: int, row: bytes) -> None:
        ttl_ms, expires_ms, _ = _ROW.unpack(row)
        if (shard := _held_with(lease, expires_ms)) is None:
            self._ends.remove(_END.pack(expires_ms, lease - MIN_ID))
            return
        self._ttls[shard].remove(_END.pack(ttl_ms, lease - MIN_ID))
        if shard in self._first_ends and self._first_ends[shard][1] == lease:
            self._find_first_end(shard)

    def _find_first_end(self, shard: int) -> None:
        self._first_ends.pop(shard, None)
        if shard in self._ttls and (first := _first_of(self._ttls[shard])) is not None:
            self._first_ends[shard] = end = self._resumed_ms[shard] + first[0], first[1]
            self.due_ms = min(self.due_ms, end[0])


def _key(lease: int) -> bytes:
    return (lease - MIN_ID).to_bytes(8)


def _first_of(ends: OrderedRows) -> tuple[int, int] | None:
    """Its time or TTL, and its id."""
    if (key := ends.first()) is None:
        return None
    time_ms, number = _END.unpack(key)
    return time_ms, number + MIN_ID


def _held_with(lease: int, expires_ms: int) -> int | None:
    """The shard that a row says it is held with; None: the row has a time. NB: a snapshot's leases are read
    before it is known whether there are shards.
    """
    if expires_ms == HELD_WITHOUT_SHARD_MS:
        return NO_SHARD
    return lease % SHARDS if expires_ms == HELD_MS else None
