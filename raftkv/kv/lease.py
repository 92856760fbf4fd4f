"""Leases: keys attached to a lease are deleted when it expires, unless it is renewed. Leases run on cluster
time, which stops while there is no leader, because then nobody can renew them.

This module only knows when leases expire; the store knows their keys.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush, heapreplace, nsmallest
from typing import NamedTuple

from raftkv.kv.ring import SHARDS

MIN_TTL_MS = 100
MAX_TTL_MS = 100 * 365 * 24 * 3_600_000
MAX_ETCD_TTL_MS = 9_000_000_000_000
MAX_LEASES = 200_000
HELD_MS = 1 << 62  # when a lease expires that stands still, because its shard is moving
_PASSED_OVER = 5_000  # outdated expiry times of renewed leases, until all are dropped; some milliseconds
MIN_ID, MAX_ID = -(1 << 63), (1 << 63) - 1  # only etcd's API makes use of all of these
MAX_OWN_ID = (1 << 53) - 1  # of other leases: exact also for JSON readers that only have floats
MAX_CHOSEN_ID = 1 << 52  # chosen by clients; automatic ids continue after it, and must not run out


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
        self._leases: dict[int, Lease] = {}
        self._by_shard: list[set[int]] = [set() for _ in range(SHARDS)]  # by their ids modulo 256
        self._ends: list[tuple[int, int]] = []  # a heap of (time, id), including outdated times

    def __len__(self) -> int:
        return len(self._leases)

    @property
    def due_ms(self) -> float:
        """Cluster time; no lease expires before it."""
        return float("inf") if self.is_paused else self._due_ms

    def get(self, lease: int) -> Lease | None:
        return self._leases.get(lease)

    def grant(
        self, ttl_ms: int, time_ms: int, *, own: bool = False, lease: int = 0, shard: int | None = None
    ) -> int:
        """Grant a lease from ``time_ms`` on, and return its id. ``lease``: an unused id; 0: choose one.
        ``shard``: that it is for.
        """
        while not lease or lease in self._leases:  # NB: a client of etcd's API may have taken the next id
            lease = -(-self.next_id // SHARDS) * SHARDS + (shard or 0) if self.tell_shards else self.next_id
            self.next_id = lease + 1
        self.add(lease, Lease(ttl_ms, time_ms + ttl_ms, own))
        return lease

    def keep_alive(self, lease: int, time_ms: int) -> Lease | None:
        """Renew a lease: its whole TTL counts from ``time_ms``. Returns None if it doesn't exist."""
        known = self._leases.get(lease)
        if known is None:
            return None
        renewed = self._leases[lease] = known._replace(expires_ms=time_ms + known.ttl_ms)
        if renewed.expires_ms < known.expires_ms:  # a later time is noticed when the former one has come
            self._ends_at(renewed.expires_ms, lease)
        return renewed

    def remove(self, lease: int) -> bool:
        """Returns whether the lease existed."""
        self._by_shard[lease % SHARDS].discard(lease)
        return self._leases.pop(lease, None) is not None

    def first_ended(self, time_ms: int) -> int | None:
        """The lease that expired first by ``time_ms``. It stays until it is removed. None: none has."""
        passed_over = 0
        while self._ends and self._ends[0][0] <= time_ms:
            at_ms, lease = self._ends[0]
            known = self._leases.get(lease)
            if known is not None and known.expires_ms == at_ms:
                return lease
            if known is not None and known.expires_ms > at_ms:
                heapreplace(self._ends, (known.expires_ms, lease))
            else:
                heappop(self._ends)
            passed_over += 1
            if passed_over == _PASSED_OVER:  # NB: stopping here would make nodes differ that were restarted
                self._drop_outdated()
        self._due_ms = self._ends[0][0] if self._ends else float("inf")
        return None

    def _ends_at(self, at_ms: int, lease: int) -> None:
        if len(self._ends) > 2 * len(self._leases) + 64:
            self._drop_outdated()
        else:
            heappush(self._ends, (at_ms, lease))
        self._due_ms = self._ends[0][0]

    def _drop_outdated(self) -> None:
        self._ends = [(each.expires_ms, lease) for lease, each in self._leases.items()]
        heapify(self._ends)

    def page(self, after: int, limit: int) -> list[tuple[int, Lease]]:
        """The first ``limit`` leases with an id above ``after``, in the order of their ids."""
        ids = nsmallest(limit, filter(after.__lt__, self._leases))  # NB: those of etcd's API are random
        return [(lease, self._leases[lease]) for lease in ids]

    def rows(self) -> dict[int, Lease]:
        """A copy of all leases."""
        return self._leases.copy()

    def add(self, lease: int, row: Lease) -> None:
        """Add one of ``rows``, or of another group's."""
        self._leases[lease] = row
        self._by_shard[lease % SHARDS].add(lease)
        if lease <= MAX_CHOSEN_ID or self.tell_shards:
            self.next_id = max(self.next_id, lease + 1)
        self._ends_at(row.expires_ms, lease)

    # -- moving shards -------------------------------------------------------------------------------------

    def of_shard(self, shard: int, first: int) -> list[int]:
        """The leases for ``shard``. ``first``: see ``Shards.first_lease``."""
        return sorted(lease for lease in self._by_shard[shard] if lease >= first)

    def hold(self, shard: int, first: int) -> None:
        """The leases of ``shard`` don't expire until ``resume``: they can't be renewed."""
        for lease in self.of_shard(shard, first):
            self._leases[lease] = self._leases[lease]._replace(expires_ms=HELD_MS)

    def resume(self, shard: int, time_ms: int, first: int) -> None:
        """The whole TTL of each lease of ``shard`` counts from ``time_ms``."""
        for lease in self.of_shard(shard, first):
            self.keep_alive(lease, time_ms)

    def restart(self, serving: bytes, time_ms: int, first: int) -> None:
        """After a restore: as ``resume`` for the shards that are served, and ``hold`` for the others."""
        self.is_paused = False
        for lease, row in self.rows().items():
            if lease < first or serving[lease % SHARDS]:
                self.keep_alive(lease, time_ms)
            else:
                self._leases[lease] = row._replace(expires_ms=HELD_MS)

    def remove_shard(self, shard: int, first: int) -> None:
        for lease in self.of_shard(shard, first):
            self.remove(lease)
