"""A cache of key ranges that hold only running jobs, so that the search for the next job can jump over them.

A key is *unclaimed* if it isn't a claim's marker, and has none (see ``Claim``). A *run* is a key range
without unclaimed keys. Searches add runs, and a write that leaves an unclaimed key in a run splits it.

The cache is local to a node, so the state machine's results and costs must never depend on what it holds.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain

from raftkv.state_machine.store.history import Change
from raftkv.state_machine.store.ordered import OrderedRows
from raftkv.state_machine.store.row import CLAIM_SUFFIX

# Scanning fewer keys is cheaper than keeping their run up to date.
MIN_RUN_KEYS = 32
# The number of keys outside runs that one search visits, so that it doesn't block the node.
MAX_SCAN_KEYS = 2_000
_MAX_RUNS = 256
# Runs whose jobs have finished are dropped after this many changes.
_PRUNE_INTERVAL_CHANGES = 20_000


class ClaimedRuns:
    """The known runs of ``rows``. Every change of the rows must be followed by ``update`` or ``clear``."""

    def __init__(self, rows: OrderedRows) -> None:
        self._rows = rows
        # The runs are ``[starts[i], _ends[i])``. They are sorted, and don't overlap.
        self.starts: list[bytes] = []
        self._ends: list[bytes] = []
        self._changes_since_pruning = 0

    def skip(self, start: bytes, end: bytes | None) -> tuple[bytes, Iterator[tuple[bytes, bytes]]]:
        """Skip the running jobs at the start of a range, or some of them.

        Return a position such that ``[start, position)`` has no unclaimed key, and the range's other rows.
        """
        position = start
        scanned_count = 0
        has_jumped = False
        rest: Iterator[tuple[bytes, bytes]] | None = None
        while rest is None:
            next_index = bisect_right(self.starts, position)
            if next_index and position < self._ends[next_index - 1]:
                position = self._ends[next_index - 1]
                has_jumped = True
            if end is not None and position >= end:
                position = max(start, end)
                rest = iter(())
                break
            next_start = self.starts[next_index] if next_index < len(self.starts) else None
            rows = self._rows.iter_ascending(position, end)
            for key, row in rows:
                if next_start is not None and key >= next_start:
                    position = key
                    break
                if scanned_count == MAX_SCAN_KEYS or self._lacks_marker(key):
                    position = key
                    rest = chain([(key, row)], rows)
                    break
                scanned_count += 1
                position = key + b"\0"
            else:
                rest = rows
        if has_jumped or scanned_count >= MIN_RUN_KEYS:
            self._add(start, position)
        return position, rest

    def _lacks_marker(self, key: bytes) -> bool:
        if key.endswith(CLAIM_SUFFIX):
            return False
        marker_key = key + CLAIM_SUFFIX
        return marker_key not in self._rows.find_bucket(marker_key)

    def _add(self, start: bytes, end: bytes) -> None:
        """Add a run, and merge it with those that it touches."""
        first = bisect_left(self._ends, start)
        stop = bisect_right(self.starts, end)
        if first < stop:
            start = min(start, self.starts[first])
            end = max(end, self._ends[stop - 1])
        elif len(self.starts) >= _MAX_RUNS:
            return
        self.starts[first:stop] = [start]
        self._ends[first:stop] = [end]

    def update(self, changes: Sequence[Change]) -> None:
        """Split the runs in which ``changes``, which the rows already have, have left an unclaimed key."""
        for _, changed_key, old_row, new_row in changes:
            if old_row is not None and new_row is not None:
                continue
            key = changed_key.removesuffix(CLAIM_SUFFIX)
            index = bisect_right(self.starts, key) - 1
            is_in_run = index >= 0 and key < self._ends[index]
            if is_in_run and key in self._rows.find_bucket(key) and self._lacks_marker(key):
                start, end = self.starts.pop(index), self._ends.pop(index)
                self._add_if_long(start, key)
                self._add_if_long(key + b"\0", end)
        self._changes_since_pruning += len(changes)
        if self._changes_since_pruning >= _PRUNE_INTERVAL_CHANGES:
            runs = list(zip(self.starts, self._ends, strict=True))
            self.clear()
            for start, end in runs:
                self._add_if_long(start, end)

    def _add_if_long(self, start: bytes, end: bytes) -> None:
        if self._rows.count(start, end) >= MIN_RUN_KEYS:
            self._add(start, end)

    def clear(self) -> None:
        self.starts.clear()
        self._ends.clear()
        self._changes_since_pruning = 0
