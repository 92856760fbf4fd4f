"""Leases: keys attached to a lease are deleted when it expires, unless it is renewed. Leases run on cluster
time, which stops while there is no leader, because then nobody can renew them.

This module only knows when leases expire; the store knows their keys. Only ``restart`` visits all
leases at once: with 200,000, that takes a second.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from struct import Struct
from typing import NamedTuple

from raftkv.kv.ordered import OrderedRows
from raftkv.kv.ring import SHARDS

MIN_TTL_MS = 100
MAX_TTL_MS = 100 * 365 * 24 * 3_600_000
MAX_ETCD_TTL_MS = 9_000_000_000_000
MAX_LEASES = 200_000
HELD_MS = 1 << 62  # when a lease expires that stands still, because its shard is moving
IMPORTED_MS = 0  # instead of a time: the lease's TTL begins at the end of the import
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
        self.tell_shards = False  # whether an id modulo 256 is the shard that the lease is for
        self.is_paused = False  # none expires: the store was restored or imported, and has no clients yet
        self._due_ms: float = float("inf")
        self._leases = OrderedRows()  # by id
        self._by_shard: list[set[int]] = [set() for _ in range(SHARDS)]  # by their ids modulo 256
        self._ends = OrderedRows()  # only keys: when each expires, and its id
        self._imported_ends = OrderedRows()  # of imported leases until they are renewed, from ``_begun_ms``
        self._begun_ms = 0

    def __len__(self) -> int:
        return len(self._leases)

    @property
    def due_ms(self) -> float:
        """Cluster time; no lease expires before it."""
        return float("inf") if self.is_paused else self._due_ms

    def get(self, lease: int) -> Lease | None:
        if not MIN_ID <= lease <= MAX_ID:
            return None
        key = _key(lease)
        row = self._leases.bucket(key).get(key)
        return None if row is None else _unpack(row, None if self.is_paused else self._begun_ms)

    def grant(
        self, ttl_ms: int, time_ms: int, *, own: bool = False, lease: int = 0, shard: int | None = None
    ) -> int:
        """Grant a lease from ``time_ms`` on, and return its id. ``lease``: an unused id; 0: choose one.
        ``shard``: that it is for.
        """
        while not lease or self.get(lease):  # NB: a client of etcd's API may have taken the next id
            lease = -(-self.next_id // SHARDS) * SHARDS + (shard or 0) if self.tell_shards else self.next_id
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
        """Add or replace a lease, such as one of ``rows``, or of another group's."""
        self._by_shard[lease % SHARDS].add(lease)
        if lease <= MAX_CHOSEN_ID or self.tell_shards:
            self.next_id = max(self.next_id, lease + 1)
        self._put(lease, row)

    def remove(self, lease: int) -> None:
        self._by_shard[lease % SHARDS].discard(lease)
        if (row := self._leases.remove(_key(lease))) is not None:
            ends, end = self._end_of(lease, row)
            ends.remove(end)

    def first_ended(self, time_ms: int) -> int | None:
        """The lease that expired first by ``time_ms``. It stays until it is removed. None: none has."""
        firsts = [(float("inf"), 0)]
        for ends, from_ms in ((self._ends, 0), (self._imported_ends, self._begun_ms)):
            if (end := ends.first()) is not None:
                after_ms, number = _END.unpack(end)
                firsts.append((from_ms + after_ms, number + MIN_ID))
        self._due_ms, lease = min(firsts)
        return lease if self._due_ms <= time_ms else None

    def begin_imported(self, time_ms: int) -> None:
        """An import has ended: the TTLs of its leases count from ``time_ms``."""
        self._begun_ms, self.is_paused = time_ms, False
        self.first_ended(time_ms)

    def page(self, after: int, limit: int) -> list[tuple[int, Lease]]:
        """The first ``limit`` leases with an id above ``after``, in the order of their ids."""
        if after >= MAX_ID:
            return []
        return list(islice(self._read(self._leases, max(MIN_ID, after + 1)), limit))

    def rows(self) -> Iterator[tuple[int, Lease]]:
        """All leases in the order of their ids, as they are now, however long the iteration takes."""
        return self._read(self._leases.copy(), MIN_ID)

    def _read(self, leases: OrderedRows, first: int) -> Iterator[tuple[int, Lease]]:
        begun_ms = None if self.is_paused else self._begun_ms
        rows = leases.ascending(_key(first))
        return ((int.from_bytes(key) + MIN_ID, _unpack(row, begun_ms)) for key, row in rows)

    def _put(self, lease: int, row: Lease) -> None:
        key, packed = _key(lease), _ROW.pack(*row)
        bucket = self._leases.bucket(key)
        if key in bucket:
            ends, end = self._end_of(lease, bucket[key])
            ends.remove(end)
            bucket[key] = packed
        else:
            self._leases.add(key, packed)
        ends, end = self._end_of(lease, packed)
        ends.add(end, b"")
        self._due_ms = min(self._due_ms, row.expires_ms)

    def _end_of(self, lease: int, row: bytes) -> tuple[OrderedRows, bytes]:
        """Where the end of a lease is noted, and its key there."""
        ttl_ms, expires_ms, _ = _ROW.unpack(row)
        if expires_ms == IMPORTED_MS:
            return self._imported_ends, _END.pack(ttl_ms, lease - MIN_ID)
        return self._ends, _END.pack(expires_ms, lease - MIN_ID)

    # -- moving shards -------------------------------------------------------------------------------------

    def of_shard(self, shard: int, first: int) -> list[int]:
        """The leases for ``shard``. ``first``: see ``Shards.first_lease``."""
        return sorted(lease for lease in self._by_shard[shard] if lease >= first)

    def hold(self, shard: int, first: int) -> None:
        """The leases of ``shard`` don't expire until ``resume``: they can't be renewed."""
        for lease in self.of_shard(shard, first):
            known = self.get(lease)
            assert known is not None
            self._put(lease, known._replace(expires_ms=HELD_MS))

    def resume(self, shard: int, time_ms: int, first: int) -> None:
        """The whole TTL of each lease of ``shard`` counts from ``time_ms``."""
        for lease in self.of_shard(shard, first):
            self.keep_alive(lease, time_ms)

    def restart(self, serving: bytes, time_ms: int, first: int) -> None:
        """After a restore, before the group serves: as ``resume`` for the shards that are served, and
        ``hold`` for the others.
        """
        self.is_paused = False
        for lease, (ttl_ms, _, own) in self.rows():
            runs = lease < first or serving[lease % SHARDS]
            self._put(lease, Lease(ttl_ms, time_ms + ttl_ms if runs else HELD_MS, own))

    def remove_shard(self, shard: int, first: int) -> None:
        for lease in self.of_shard(shard, first):
            self.remove(lease)


def _key(lease: int) -> bytes:
    return (lease - MIN_ID).to_bytes(8)


def _unpack(row: bytes, begun_ms: int | None) -> Lease:
    """``begun_ms``: when the TTLs of imported leases began; None: not yet."""
    ttl_ms, expires_ms, own = _ROW.unpack(row)
    if expires_ms == IMPORTED_MS and begun_ms is not None:
        expires_ms = begun_ms + ttl_ms
    return Lease(ttl_ms, expires_ms, own)
