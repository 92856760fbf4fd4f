"""What is stored for an idempotency key: the request's fingerprint, where it was applied, and its result.

In a sharded store, a result moves along with its shard. So a *mark* follows the fingerprint:

- none: it is older than the shards, or of none of them;
- a byte: its shard;
- a bit for each shard: it is of a batch. A batch is applied shard by shard, always with the key and the
  fingerprint of the whole, because any shard may move before a retry. The bits say where it was applied. The
  result is ``[revision, [results of each of these shards ...] | nil]`` then (decision 51).
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

import msgpack

from raftkv.kv.commands.results import (
    MAX_KEPT_BYTES,
    BatchResult,
    Result,
    pack_for_retry,
    pack_result,
    unpack_result,
    unpack_results,
)
from raftkv.kv.store.ring import SHARDS

FINGERPRINT_BYTES = 16
_BITS_BYTES = SHARDS // 8
_ENTRY_BYTES = 200
_EMPTY_BYTES = len(pack_result(()))


class StoredResult(NamedTuple):
    time_ms: int  # when the command was applied
    fingerprint: bytes  # with the mark
    result: bytes

    @staticmethod
    def of_command(time_ms: int, fingerprint: bytes, shard: int | None, result: bytes) -> StoredResult:
        """``result``: see ``pack_for_retry``."""
        return StoredResult(time_ms, fingerprint if shard is None else fingerprint + bytes([shard]), result)

    @staticmethod
    def of_batch(time_ms: int, fingerprint: bytes, shard: int, result: BatchResult) -> StoredResult:
        """Of a batch's operations in one shard."""
        kept = unpack_result(pack_for_retry(result, result.revision))
        assert isinstance(kept, BatchResult)
        results = None if kept.results is None else [pack_result(kept.results)]
        return _Batch(1 << shard, result.revision, results).stored(time_ms, fingerprint)

    @property
    def size_bytes(self) -> int:
        """The approximate memory use."""
        return len(self.fingerprint) + len(self.result) + _ENTRY_BYTES

    def first_of(self, shards: Collection[int]) -> int | None:
        """The first of ``shards`` that it has to move along with. Without a mark, that is each of them."""
        mark = self.fingerprint[FINGERPRINT_BYTES:]
        if len(mark) == 1:
            return mark[0] if mark[0] in shards else None
        bits = int.from_bytes(mark) if mark else -1
        return next((shard for shard in shards if bits >> shard & 1), None)

    def for_retry(self, batch_shard: int | None) -> Result | None:
        """The result. ``batch_shard``: only of a batch's operations in this shard; None if they weren't
        applied yet.
        """
        if not self._is_by_shard:
            result = unpack_result(self.result)
            if batch_shard is not None and isinstance(result, BatchResult):  # it is of all shards
                return BatchResult(None, result.revision)
            return result
        batch = _Batch.of(self)
        if batch_shard is not None and not batch.bits >> batch_shard & 1:
            return None
        if batch_shard is None or batch.results is None:
            return BatchResult(None, batch.revision)
        return BatchResult(unpack_results(batch.results[batch.position(batch_shard)]), batch.revision)

    def joined(self, other: StoredResult) -> StoredResult:
        """With the shards in which ``other`` says that the same batch was applied. Otherwise unchanged."""
        fingerprint = self.fingerprint[:FINGERPRINT_BYTES]
        if not (self._is_by_shard and other._is_by_shard and other.fingerprint.startswith(fingerprint)):
            return self
        return _Batch.of(self).joined(_Batch.of(other)).stored(self.time_ms, fingerprint)

    def checked(self) -> StoredResult:
        """Itself, for one from a snapshot or another group. Raises ValueError if it can't be joined."""
        if self._is_by_shard:
            _Batch.of(self)
        return self

    @property
    def _is_by_shard(self) -> bool:
        return len(self.fingerprint) == FINGERPRINT_BYTES + _BITS_BYTES


class _Batch(NamedTuple):
    bits: int
    revision: int  # the highest
    results: list[bytes] | None  # a packed tuple for each bit, lowest first. None: they are too large

    @staticmethod
    def of(stored: StoredResult) -> _Batch:
        """Raises ValueError."""
        bits = int.from_bytes(stored.fingerprint[FINGERPRINT_BYTES:])
        match msgpack.unpackb(stored.result, max_array_len=SHARDS):
            case [int(revision), None]:
                return _Batch(bits, revision, None)
            case [int(revision), list(results)] if list(map(type, results)) == [bytes] * bits.bit_count():
                return _Batch(bits, revision, results)
            case _:
                raise ValueError("not the stored result of a batch")

    def stored(self, time_ms: int, fingerprint: bytes) -> StoredResult:
        marked = fingerprint + self.bits.to_bytes(_BITS_BYTES)
        return StoredResult(time_ms, marked, msgpack.packb((self.revision, self.results)))

    def position(self, shard: int) -> int:
        return (self.bits & ((1 << shard) - 1)).bit_count()

    def joined(self, other: _Batch) -> _Batch:
        new = other.bits & ~self.bits
        if not new:
            return self
        both = _Batch(self.bits | new, max(self.revision, other.revision), None)
        if self.results is None or other.results is None:
            return both
        results = self.results.copy()
        while new:
            shard = (new & -new).bit_length() - 1  # the lowest
            results.insert(both.position(shard), other.results[other.position(shard)])
            new &= new - 1
        size_bytes = sum(map(len, results)) - _EMPTY_BYTES * len(results)  # as in a single group
        return both._replace(results=results) if size_bytes <= MAX_KEPT_BYTES else both
