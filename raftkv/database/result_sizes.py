"""Estimation of the memory size of a command's result, before the command is proposed.

Estimates are based on the current local state, so writes that are applied before the command can make them
wrong.

A request may have to wait for the memory, or be refused it, which shows its client that the estimate is
large. So keys that the client may not read count as missing.
"""

from collections.abc import Callable
from itertools import islice

from raftkv.state_machine.commands.commands import RequestCommand
from raftkv.state_machine.commands.cost import MAX_READ_BYTES
from raftkv.state_machine.commands.nesting import LeafCommand, sum_leaves
from raftkv.state_machine.commands.operations import Claim, Put
from raftkv.state_machine.store.store import Store

# The budget of rows (stored values with their metadata) to sample per command. A range's further rows are
# assumed to have the average size of its sample.
_MAX_SAMPLED_ROWS = 2_000
# The memory used per row, in addition to the bytes of the key and the row.
_ROW_OVERHEAD_BYTES = 100
# A ``Claim`` returns the first unclaimed key of a range. Assume the largest of this many leading rows.
_CLAIM_CANDIDATES = 8

RangePredicate = Callable[[bytes, bytes | None], bool]
"""A test of the keys in ``[start, end)``. An ``end`` of None means no upper bound."""


def estimate_result_bytes(store: Store, command: RequestCommand, may_read: RangePredicate | None) -> int:
    """Estimate the size of the data that ``command`` reads. For a transaction, use the larger branch.

    ``may_read`` is None if the client may read all keys.
    """
    return min(MAX_READ_BYTES, sum_leaves(command, _ResultSizeEstimator(store, may_read).estimate))


class _ResultSizeEstimator:
    def __init__(self, store: Store, may_read: RangePredicate | None) -> None:
        self._store = store
        self._may_read = may_read
        self._remaining_samples = _MAX_SAMPLED_ROWS

    def estimate(self, operation: LeafCommand) -> int:
        # The first test is a fast path.
        if type(operation) is Put or not (footprint := operation.footprint).returns_values:
            return 0
        if (keys := footprint.key_range) is None:
            return len(self._get_row(footprint.key) or b"")
        if isinstance(operation, Claim):
            return max(self._sample_row_sizes(keys.start, keys.end, _CLAIM_CANDIDATES), default=0)
        return self._estimate_range_bytes(keys.start, keys.end, keys.limit, reverse=keys.reverse)

    def _estimate_range_bytes(
        self, start: bytes, end: bytes | None, limit: int, *, reverse: bool = False
    ) -> int:
        """Estimate the size of the first ``limit`` rows of a range, or of all rows if ``limit`` is 0."""
        # The range is a single key.
        if end == start + b"\0":
            row = self._get_row(start)
            return 0 if row is None else len(start) + len(row) + _ROW_OVERHEAD_BYTES
        # Sample two rows even if the budget is used up, to have something to extrapolate from.
        max_samples = max(2, self._remaining_samples)
        sizes = self._sample_row_sizes(start, end, min(limit or max_samples, max_samples), reverse=reverse)
        if len(sizes) < max_samples:
            return sum(sizes)
        count = self._store.count(start, end)
        return sum(sizes) * min(limit or count, count) // max_samples

    def _get_row(self, key: bytes) -> bytes | None:
        if self._may_read is not None and not self._may_read(key, key + b"\0"):
            return None
        return self._store.get_row(key)

    def _sample_row_sizes(
        self, start: bytes, end: bytes | None, max_samples: int, *, reverse: bool = False
    ) -> list[int]:
        if self._may_read is not None and not self._may_read(start, end):
            return []
        rows = islice(self._store.iter_rows(start, end, reverse=reverse), max_samples)
        sizes = [len(key) + len(row) + _ROW_OVERHEAD_BYTES for key, row in rows]
        self._remaining_samples -= len(sizes)
        return sizes
