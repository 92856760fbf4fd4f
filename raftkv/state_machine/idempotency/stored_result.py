"""What is stored for an idempotency key: the request's fingerprint, where it was applied, and its result.

In a sharded store, a result moves along with its shard. So a *mark* follows the fingerprint:

- No mark: the result is older than the shards, or belongs to no shard.
- One byte: the result's shard.
- A bit for each shard: the result belongs to a batch. A batch is applied shard by shard, always with the key
  and the fingerprint of the whole batch, because any shard may move before a retry. The bits say where it was
  applied. The result is then ``[revision, [results of each of these shards ...] | nil]`` (decision 38).
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

import msgpack

from raftkv.state_machine.commands.results import (
    MAX_KEPT_BYTES,
    BatchResult,
    Result,
    pack_for_retry,
    pack_result,
    unpack_result,
    unpack_results,
)
from raftkv.state_machine.store.ring import SHARDS

FINGERPRINT_BYTES = 16
_BITS_BYTES = SHARDS // 8
_ENTRY_BYTES = 200
_EMPTY_BYTES = len(pack_result(()))


class StoredResult(NamedTuple):
    # The cluster time at which the command was applied.
    time_ms: int
    # The request's fingerprint, followed by the mark.
    fingerprint: bytes
    result: bytes

    @staticmethod
    def of_command(time_ms: int, fingerprint: bytes, shard: int | None, result: bytes) -> StoredResult:
        """Returns what is stored for a single command. ``result`` is encoded by ``pack_for_retry``."""
        return StoredResult(time_ms, fingerprint if shard is None else fingerprint + bytes([shard]), result)

    @staticmethod
    def of_batch(time_ms: int, fingerprint: bytes, shard: int, result: BatchResult) -> StoredResult:
        """Returns what is stored for a batch's operations in one shard."""
        kept = unpack_result(pack_for_retry(result, result.revision))
        assert isinstance(kept, BatchResult)
        results = None if kept.results is None else [pack_result(kept.results)]
        return _StoredBatch(1 << shard, result.revision, results).stored(time_ms, fingerprint)

    @property
    def size_bytes(self) -> int:
        """The approximate memory use."""
        return len(self.fingerprint) + len(self.result) + _ENTRY_BYTES

    @property
    def has_shard(self) -> bool:
        """Whether the result has a mark. Results from before the store was sharded have none."""
        return len(self.fingerprint) > FINGERPRINT_BYTES

    def first_of(self, shards: Collection[int]) -> int | None:
        """Returns the first of ``shards`` that this result must move with.

        Without a mark, it moves with all.
        """
        mark = self.fingerprint[FINGERPRINT_BYTES:]
        if len(mark) == 1:
            return mark[0] if mark[0] in shards else None
        bits = int.from_bytes(mark) if mark else -1
        return next((shard for shard in shards if bits >> shard & 1), None)

    def for_retry(self, batch_shard: int | None) -> Result | None:
        """Returns the result for a retry.

        With ``batch_shard``, it is only the result of a batch's operations in that shard, or None if they
        weren't applied yet.
        """
        if not self._is_by_shard:
            result = unpack_result(self.result)
            # Without bits, a batch's result covers all shards.
            if batch_shard is not None and isinstance(result, BatchResult):
                return BatchResult(None, result.revision)
            return result
        batch = _StoredBatch.of(self)
        if batch_shard is not None and not batch.bits >> batch_shard & 1:
            return None
        if batch_shard is None or batch.results is None:
            return BatchResult(None, batch.revision)
        return BatchResult(unpack_results(batch.results[batch.position(batch_shard)]), batch.revision)

    def joined(self, other: StoredResult) -> StoredResult:
        """Returns this result plus the shards in which ``other`` says that the same batch was applied.

        If the two aren't results of the same batch, this result is returned unchanged.
        """
        fingerprint = self.fingerprint[:FINGERPRINT_BYTES]
        if not (self._is_by_shard and other._is_by_shard and other.fingerprint.startswith(fingerprint)):
            return self
        return _StoredBatch.of(self).joined(_StoredBatch.of(other)).stored(self.time_ms, fingerprint)

    def checked(self) -> StoredResult:
        """Validates a result from a snapshot or another group, and returns it.

        Raises ValueError if it couldn't be joined with another result.
        """
        if self._is_by_shard:
            _StoredBatch.of(self)
        return self

    @property
    def _is_by_shard(self) -> bool:
        return len(self.fingerprint) == FINGERPRINT_BYTES + _BITS_BYTES


class _StoredBatch(NamedTuple):
    bits: int
    # The highest revision of all these shards.
    revision: int
    # An encoded tuple of results for each bit, lowest first, or None if they are too large.
    results: list[bytes] | None

    @staticmethod
    def of(stored: StoredResult) -> _StoredBatch:
        """Decodes the stored result of a batch. Raises ValueError if it is invalid."""
        bits = int.from_bytes(stored.fingerprint[FINGERPRINT_BYTES:])
        match msgpack.unpackb(stored.result, max_array_len=SHARDS):
            case [int(revision), None]:
                return _StoredBatch(bits, revision, None)
            case [int(revision), list(results)] if list(map(type, results)) == [bytes] * bits.bit_count():
                return _StoredBatch(bits, revision, results)
            case _:
                raise ValueError("not the stored result of a batch")

    def stored(self, time_ms: int, fingerprint: bytes) -> StoredResult:
        marked = fingerprint + self.bits.to_bytes(_BITS_BYTES)
        return StoredResult(time_ms, marked, msgpack.packb((self.revision, self.results)))

    def position(self, shard: int) -> int:
        return (self.bits & ((1 << shard) - 1)).bit_count()

    def joined(self, other: _StoredBatch) -> _StoredBatch:
        new = other.bits & ~self.bits
        if not new:
            return self
        both = _StoredBatch(self.bits | new, max(self.revision, other.revision), None)
        if self.results is None or other.results is None:
            return both
        results = self.results.copy()
        while new:
            # This is the lowest bit that is set.
            shard = (new & -new).bit_length() - 1
            results.insert(both.position(shard), other.results[other.position(shard)])
            new &= new - 1
        # Count the size as if the results were one tuple, as they are in a store with a single group.
        size_bytes = sum(map(len, results)) - _EMPTY_BYTES * len(results)
        return both._replace(results=results) if size_bytes <= MAX_KEPT_BYTES else both
