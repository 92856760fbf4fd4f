"""The record stored for an idempotency key: the request's fingerprint (hash), its shards, and its result.

In a sharded store, shards move between *groups* (Raft clusters). A result must move with its shard, so a
*shard suffix* is appended to the fingerprint. The suffix has one of three forms:

- Empty: the result predates sharding, or belongs to no shard.
- One byte: the result's shard.
- A bitmask with one bit per shard: the shards in which a *batch* (a request with many independent operations)
  has been applied. A batch is applied shard by shard, always with the key and fingerprint of the whole batch,
  because any shard may move before a retry (docs/decisions/38-requests-between-groups.md). The result is
  encoded as ``[revision, results]``: see ``_StoredBatch``.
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
_ENTRY_OVERHEAD_BYTES = 200
_EMPTY_TUPLE_BYTES = len(pack_result(()))


class StoredResult(NamedTuple):
    """The encoded result of an applied command, retained so that a retry can return it."""

    # The time at which the command was applied, on the cluster's replicated clock.
    time_ms: int
    # The request's fingerprint, followed by the shard suffix.
    fingerprint: bytes
    result: bytes

    @staticmethod
    def for_command(time_ms: int, fingerprint: bytes, shard: int | None, result: bytes) -> StoredResult:
        """Create the record for a single command. ``result`` must be encoded by ``pack_for_retry``."""
        return StoredResult(time_ms, fingerprint if shard is None else fingerprint + bytes([shard]), result)

    @staticmethod
    def for_batch(time_ms: int, fingerprint: bytes, shard: int, result: BatchResult) -> StoredResult:
        """Create the record for a batch's operations in one shard."""
        # This round trip replaces the operations' results by None if they are too large to store.
        retry_result = unpack_result(pack_for_retry(result, result.revision))
        assert isinstance(retry_result, BatchResult)
        results = None if retry_result.results is None else [pack_result(retry_result.results)]
        return _StoredBatch(1 << shard, result.revision, results).to_stored_result(time_ms, fingerprint)

    @property
    def size_bytes(self) -> int:
        """The approximate memory use."""
        return len(self.fingerprint) + len(self.result) + _ENTRY_OVERHEAD_BYTES

    @property
    def has_shard(self) -> bool:
        """Whether the fingerprint has a shard suffix. Results that predate sharding have none."""
        return len(self.fingerprint) > FINGERPRINT_BYTES

    def first_matching_shard(self, shards: Collection[int]) -> int | None:
        """Return the first of ``shards`` that this result must move with, or None.

        A result without a shard suffix moves with every shard.
        """
        suffix = self.fingerprint[FINGERPRINT_BYTES:]
        if len(suffix) == 1:
            return suffix[0] if suffix[0] in shards else None
        # -1 has all bits set.
        shard_mask = int.from_bytes(suffix) if suffix else -1
        return next((shard for shard in shards if shard_mask >> shard & 1), None)

    def decode_for_retry(self, batch_shard: int | None) -> Result | None:
        """Decode the result to return for a retry.

        If ``batch_shard`` is given, return only the result of the batch's operations in that shard, or None
        if they haven't been applied yet. ``BatchResult(None, ...)`` means that the operations were applied,
        but their individual results aren't available.
        """
        if not self._is_sharded_batch:
            result = unpack_result(self.result)
            # A batch result without a shard mask covers all shards, and can't be split by shard.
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
        """Combine two partial results of the same batch, adding the shards that only ``other`` covers.

        If they don't belong to the same batch, return this result unchanged.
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
        """Validate a result from a snapshot or another group, and return it.

        Raises ValueError if the result is malformed in a way that would make ``merge`` fail.
        """
        if self._is_sharded_batch:
            _StoredBatch.from_stored_result(self)
        return self

    @property
    def _is_sharded_batch(self) -> bool:
        return len(self.fingerprint) == FINGERPRINT_BYTES + _SHARD_MASK_BYTES


class _StoredBatch(NamedTuple):
    """The decoded ``StoredResult`` of a batch in a sharded store."""

    # One bit for each shard in which the batch has been applied.
    shard_mask: int
    # The highest revision among those shards.
    revision: int
    # An encoded tuple of results for each shard in the mask, in shard order. None if too large to store.
    results: list[bytes] | None

    @staticmethod
    def from_stored_result(stored: StoredResult) -> _StoredBatch:
        """Decode the stored result of a batch. Raises ValueError if it is invalid."""
        shard_mask = int.from_bytes(stored.fingerprint[FINGERPRINT_BYTES:])
        match msgpack.unpackb(stored.result, max_array_len=SHARDS):
            case [int(revision), None]:
                return _StoredBatch(shard_mask, revision, None)
            case [int(revision), list(results)] if (
                list(map(type, results)) == [bytes] * shard_mask.bit_count()
            ):
                return _StoredBatch(shard_mask, revision, results)
            case _:
                raise ValueError("not the stored result of a batch")

    def to_stored_result(self, time_ms: int, fingerprint: bytes) -> StoredResult:
        suffixed_fingerprint = fingerprint + self.shard_mask.to_bytes(_SHARD_MASK_BYTES)
        return StoredResult(time_ms, suffixed_fingerprint, msgpack.packb((self.revision, self.results)))

    def result_index(self, shard: int) -> int:
        """Return the position of ``shard`` in ``results``: the number of lower shards in the mask."""
        return (self.shard_mask & ((1 << shard) - 1)).bit_count()

    def merge(self, other: _StoredBatch) -> _StoredBatch:
        """Add the shards that only ``other`` covers. The results become None if they grow too large."""
        added_mask = other.shard_mask & ~self.shard_mask
        if not added_mask:
            return self
        merged = _StoredBatch(self.shard_mask | added_mask, max(self.revision, other.revision), None)
        if self.results is None or other.results is None:
            return merged
        results = self.results.copy()
        while added_mask:
            # Take the lowest set bit. The last line of the loop clears it.
            shard = (added_mask & -added_mask).bit_length() - 1
            results.insert(merged.result_index(shard), other.results[other.result_index(shard)])
            added_mask &= added_mask - 1
        # Count the size as if the results were one tuple, as they are in a store with a single group.
        size_bytes = sum(map(len, results)) - _EMPTY_TUPLE_BYTES * len(results)
        return merged._replace(results=results) if size_bytes <= MAX_STORED_RESULT_BYTES else merged
