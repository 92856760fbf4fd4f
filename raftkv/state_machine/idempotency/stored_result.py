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
    MAX_STORED_RESULT_BYTES,
    BatchResult,
    Result,
    pack_for_retry,
    pack_result,
    unpack_result,
    unpack_results,
)
from raftkv.state_machine.store.ring import SHARDS

FINGERPRINT_BYTES = 16
_SHARD_MASK_BYTES = SHARDS // 8
_ENTRY_BYTES = 200
_EMPTY_BYTES = len(pack_result(()))


class StoredResult(NamedTuple):
    # The cluster time at which the command was applied.
    time_ms: int
    # The request's fingerprint, followed by the mark.
    fingerprint: bytes
    result: bytes

    @staticmethod
    def for_command(time_ms: int, fingerprint: bytes, shard: int | None, result: bytes) -> StoredResult:
        """Returns what is stored for a single command. ``result`` is encoded by ``pack_for_retry``."""
        return StoredResult(time_ms, fingerprint if shard is None else fingerprint + bytes([shard]), result)

    @staticmethod
    def for_batch(time_ms: int, fingerprint: bytes, shard: int, result: BatchResult) -> StoredResult:
        """Returns what is stored for a batch's operations in one shard."""
        kept = unpack_result(pack_for_retry(result, result.revision))
        assert isinstance(kept, BatchResult)
        results = None if kept.results is None else [pack_result(kept.results)]
        return _StoredBatch(1 << shard, result.revision, results).to_stored_result(time_ms, fingerprint)

    @property
    def size_bytes(self) -> int:
        """The approximate memory use."""
        return len(self.fingerprint) + len(self.result) + _ENTRY_BYTES

    @property
    def has_shard(self) -> bool:
        """Whether the result has a mark. Results from before the store was sharded have none."""
        return len(self.fingerprint) > FINGERPRINT_BYTES

    def first_matching_shard(self, shards: Collection[int]) -> int | None:
        """Returns the first of ``shards`` that this result must move with.

        Without a mark, it moves with all.
        """
        mark = self.fingerprint[FINGERPRINT_BYTES:]
        if len(mark) == 1:
            return mark[0] if mark[0] in shards else None
        bits = int.from_bytes(mark) if mark else -1
        return next((shard for shard in shards if bits >> shard & 1), None)

    def decode_for_retry(self, batch_shard: int | None) -> Result | None:
        """Returns the result for a retry.

        With ``batch_shard``, it is only the result of a batch's operations in that shard, or None if they
        weren't applied yet.
        """
        if not self._is_sharded_batch:
            result = unpack_result(self.result)
            # Without bits, a batch's result covers all shards.
            if batch_shard is not None and isinstance(result, BatchResult):
                return BatchResult(None, result.revision)
            return result
        batch = _StoredBatch.from_stored_result(self)
        if batch_shard is not None and not batch.shard_mask >> batch_shard & 1:
            return None
        if batch_shard is None or batch.results is None:
            return BatchResult(None, batch.revision)
        return BatchResult(unpack_results(batch.results[batch.result_index(batch_shard)]), batch.revision)

    def merge(self, other: StoredResult) -> StoredResult:
        """Returns this result plus the shards in which ``other`` says that the same batch was applied.

        If the two aren't results of the same batch, this result is returned unchanged.
        """
        fingerprint = self.fingerprint[:FINGERPRINT_BYTES]
        if not (
            self._is_sharded_batch and other._is_sharded_batch and other.fingerprint.startswith(fingerprint)
        ):
            return self
        return (
            _StoredBatch.from_stored_result(self)
            .merge(_StoredBatch.from_stored_result(other))
            .to_stored_result(self.time_ms, fingerprint)
        )

    def validate(self) -> StoredResult:
        """Validates a result from a snapshot or another group, and returns it.

        Raises ValueError if it couldn't be joined with another result.
        """
        if self._is_sharded_batch:
            _StoredBatch.from_stored_result(self)
        return self

    @property
    def _is_sharded_batch(self) -> bool:
        return len(self.fingerprint) == FINGERPRINT_BYTES + _SHARD_MASK_BYTES


class _StoredBatch(NamedTuple):
    shard_mask: int
    # The highest revision of all these shards.
    revision: int
    # An encoded tuple of results for each bit, lowest first, or None if they are too large.
    results: list[bytes] | None

    @staticmethod
    def from_stored_result(stored: StoredResult) -> _StoredBatch:
        """Decodes the stored result of a batch. Raises ValueError if it is invalid."""
        bits = int.from_bytes(stored.fingerprint[FINGERPRINT_BYTES:])
        match msgpack.unpackb(stored.result, max_array_len=SHARDS):
            case [int(revision), None]:
                return _StoredBatch(bits, revision, None)
            case [int(revision), list(results)] if list(map(type, results)) == [bytes] * bits.bit_count():
                return _StoredBatch(bits, revision, results)
            case _:
                raise ValueError("not the stored result of a batch")

    def to_stored_result(self, time_ms: int, fingerprint: bytes) -> StoredResult:
        marked = fingerprint + self.shard_mask.to_bytes(_SHARD_MASK_BYTES)
        return StoredResult(time_ms, marked, msgpack.packb((self.revision, self.results)))

    def result_index(self, shard: int) -> int:
        return (self.shard_mask & ((1 << shard) - 1)).bit_count()

    def merge(self, other: _StoredBatch) -> _StoredBatch:
        new = other.shard_mask & ~self.shard_mask
        if not new:
            return self
        both = _StoredBatch(self.shard_mask | new, max(self.revision, other.revision), None)
        if self.results is None or other.results is None:
            return both
        results = self.results.copy()
        while new:
            # This is the lowest bit that is set.
            shard = (new & -new).bit_length() - 1
            results.insert(both.result_index(shard), other.results[other.result_index(shard)])
            new &= new - 1
        # Count the size as if the results were one tuple, as they are in a store with a single group.
        size_bytes = sum(map(len, results)) - _EMPTY_BYTES * len(results)
        return both._replace(results=results) if size_bytes <= MAX_STORED_RESULT_BYTES else both
