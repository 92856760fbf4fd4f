"""An index of leases by expiry time, for ``LeaseTable``, which explains base expiries and shifts."""

from collections.abc import Callable, Iterator, Mapping
from heapq import merge
from itertools import islice
from math import inf
from struct import Struct

from raftkv.state_machine.store.ordered import OrderedRows
from raftkv.state_machine.store.slices import Sliced

# Added to a signed 64-bit number to make it unsigned, which preserves the order.
UNSIGNED_BIAS = 1 << 63
# Base expiry and lease id. Big-endian, so that the bytes sort like the numbers.
_EXPIRY_KEY = Struct(">QQ")


class ExpiryIndex:
    """Lease ids, sorted by expiry time and then by id.

    Base expiries with different shifts aren't comparable, so each shifted shard has its own sorted set. Each
    lease is in exactly one set: it leaves the main one lazily, when it is rewritten or ``list_expired``
    reaches it.
    """

    def __init__(self, shift_ms_by_shard: Mapping[int, int], shard_of_lease: Callable[[int], int]) -> None:
        """``shift_ms_by_shard`` isn't copied. Call ``on_shift_changed`` after changing it."""
        # No lease expires before this cluster time. It is in the far future if all leases are paused.
        self.next_expiry_at_ms: float = inf
        self._shift_ms_by_shard = shift_ms_by_shard
        self._shard_of_lease = shard_of_lease
        # Sorted sets of ``_EXPIRY_KEY`` (the values are empty).
        self._main_set = OrderedRows()
        self._sets_by_shard: dict[int, OrderedRows] = {}
        # No lease in the shard's set expires before this cluster time.
        self._next_expiry_at_ms_by_shard: dict[int, float] = {}

    def add(self, lease_id: int, expires_at_ms: int) -> None:
        """Add a lease to which no shift applies."""
        self._main_set.add(_encode_key(expires_at_ms, lease_id), b"")
        self.next_expiry_at_ms = min(self.next_expiry_at_ms, expires_at_ms)

    def add_shifted(self, lease_id: int, base_expiry_ms: int, shard: int) -> None:
        """Add a lease that expires at ``base_expiry_ms`` plus the shift of ``shard``."""
        if shard not in self._sets_by_shard:
            self._sets_by_shard[shard] = OrderedRows()
        self._sets_by_shard[shard].add(_encode_key(base_expiry_ms, lease_id), b"")
        expires_at_ms = base_expiry_ms + self._shift_ms_by_shard[shard]
        self._set_next_expiry(shard, min(expires_at_ms, self._next_expiry_at_ms_by_shard.get(shard, inf)))

    def remove(self, lease_id: int, base_expiry_ms: int) -> None:
        key = _encode_key(base_expiry_ms, lease_id)
        if self._main_set.remove(key) is None:
            self._sets_by_shard[self._shard_of_lease(lease_id)].remove(key)

    def remove_many(self, base_expiry_ms_by_id: Mapping[int, int]) -> None:
        """Remove leases in bulk, which is faster than calling ``remove`` repeatedly."""
        keys = list(map(_encode_key, base_expiry_ms_by_id.values(), base_expiry_ms_by_id, strict=True))
        removed_values = self._main_set.remove_many(keys)
        for lease_id, key, removed_value in zip(base_expiry_ms_by_id, keys, removed_values, strict=True):
            if removed_value is None:
                self._sets_by_shard[self._shard_of_lease(lease_id)].remove(key)

    def on_shift_changed(self, shard: int) -> None:
        if shard in self._sets_by_shard:
            self._set_next_expiry(shard, self._peek_expiry(shard))

    def list_expired(self, time_ms: int, limit: int) -> Sliced[list[int]]:
        """Return the ids of the first ``limit`` leases that have expired by ``time_ms``, in order.

        This updates ``next_expiry_at_ms``, but doesn't remove the leases.
        """
        while True:
            first_in_main_set = list(islice(_iter_expired(self._main_set, 0, time_ms), limit))
            if not self._move_shifted_to_shard_sets(first_in_main_set):
                break
            yield
        next_expiry_by_shard = self._next_expiry_at_ms_by_shard
        expired_by_shard = []
        for shard in [shard for shard, at_ms in next_expiry_by_shard.items() if at_ms <= time_ms]:
            next_expiry_by_shard[shard] = self._peek_expiry(shard)
            shift_ms = self._shift_ms_by_shard[shard]
            expired_by_shard.append(_iter_expired(self._sets_by_shard[shard], shift_ms, time_ms))
        self.next_expiry_at_ms = min([_peek_base_expiry(self._main_set), *next_expiry_by_shard.values()])
        return [lease_id for _, lease_id in islice(merge(first_in_main_set, *expired_by_shard), limit)]

    def _move_shifted_to_shard_sets(self, leases: list[tuple[int, int]]) -> bool:
        """Move those of the main set's (base expiry, id) pairs whose shard was shifted after they were added.

        Return whether there were any. They may only have appeared to be expired.
        """
        if not self._shift_ms_by_shard:
            return False
        has_moved = False
        for base_expiry_ms, lease_id in leases:
            if (shard := self._shard_of_lease(lease_id)) in self._shift_ms_by_shard:
                self._main_set.remove(_encode_key(base_expiry_ms, lease_id))
                self.add_shifted(lease_id, base_expiry_ms, shard)
                has_moved = True
        return has_moved

    def _peek_expiry(self, shard: int) -> float:
        return _peek_base_expiry(self._sets_by_shard[shard]) + self._shift_ms_by_shard[shard]

    def _set_next_expiry(self, shard: int, expires_at_ms: float) -> None:
        # A paused shard's shift puts this time into the far future.
        self._next_expiry_at_ms_by_shard[shard] = expires_at_ms
        self.next_expiry_at_ms = min(self.next_expiry_at_ms, expires_at_ms)


def _encode_key(base_expiry_ms: int, lease_id: int) -> bytes:
    return _EXPIRY_KEY.pack(base_expiry_ms + UNSIGNED_BIAS, lease_id + UNSIGNED_BIAS)


def _peek_base_expiry(sorted_set: OrderedRows) -> float:
    """Return the earliest base expiry in the set, or infinity if it is empty."""
    key = sorted_set.first_key()
    return inf if key is None else _EXPIRY_KEY.unpack(key)[0] - UNSIGNED_BIAS


def _iter_expired(sorted_set: OrderedRows, shift_ms: int, time_ms: int) -> Iterator[tuple[int, int]]:
    """Yield the set's (expiry time, lease id) pairs up to ``time_ms``, in order."""
    for key, _ in sorted_set.iter_ascending(b""):
        unsigned_expiry_ms, unsigned_id = _EXPIRY_KEY.unpack(key)
        expires_at_ms = unsigned_expiry_ms - UNSIGNED_BIAS + shift_ms
        if expires_at_ms > time_ms:
            return
        yield expires_at_ms, unsigned_id - UNSIGNED_BIAS
