"""A view of the store in etcd's MVCC layout, for etcd's checksums and snapshot files.

A *row* is a key's encoded value and metadata. The view consists of the *base rows* (the keys as of the last
compaction) and every later change. Both are ordered by revision and then by *sub-revision*, the position
within a revision. Internal keys, which sort below ``FIRST_KEY``, are omitted.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from itertools import chain

from raftkv.database.large_requests import TimeSlicer
from raftkv.errors import TooManyRequests
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.row import FIRST_KEY, to_client_key, unpack_revisions
from raftkv.state_machine.store.slices import SLICE_ROWS, batched

# Number of rows in one sorted run. The runs are merged during iteration.
_SORT_RUN_ROWS = 1_500


class MvccSnapshot:
    """A point-in-time snapshot of the versions of all keys.

    Create it with ``from_machine``, and call ``aclose`` when done.
    """

    def __init__(self, machine: KvMachine) -> None:
        history = machine.store.history
        self.revision = machine.store.revision
        self.compact_revision = history.compacted
        self.leases = machine.leases.rows()
        # The changes since the compaction as (revision, key, old row, new row), in small blocks.
        self._change_blocks = [
            block for _, changes in history.export_blocks() for block in batched(changes, SLICE_ROWS)
        ]
        # The base rows as (revision, sub-revision, key, row), in sorted runs.
        self._sorted_runs: list[list[tuple[int, int, bytes, bytes]]] = [[]]
        # For each base row that has since been replaced or deleted, the revision of that change.
        self._replaced_at: dict[bytes, int] = {}

    @classmethod
    async def from_machine(cls, machine: KvMachine) -> MvccSnapshot:
        """Collect the key versions. Raises ``TooManyRequests`` if too many snapshots are open."""
        mvcc = cls(machine)
        slicer = TimeSlicer()
        if not mvcc.compact_revision:
            # Nothing was compacted, so there are no base rows.
            return mvcc
        try:
            store_snapshot = machine.store.snapshot()
        except RuntimeError as error:
            raise TooManyRequests(str(error), retry_after_ms=1000) from None
        # The base rows of unchanged keys are still in the store.
        try:
            while not store_snapshot.is_exhausted:
                chunk = store_snapshot.read_chunk()
                # A chunk alternates between keys and rows.
                for key, row in zip(chunk[::2], chunk[1::2], strict=True):
                    mvcc._maybe_add_base_row(key, row)
                    if slicer.should_yield:
                        await slicer.maybe_yield()
        finally:
            machine.store.release_snapshot(store_snapshot)
        # The base rows of changed keys are the old rows of their changes.
        for changes in mvcc._change_blocks:
            for revision, key, old, _ in changes:
                if old is not None and mvcc._maybe_add_base_row(key, old):
                    mvcc._replaced_at[key] = revision
            await slicer.maybe_yield()
        mvcc._sorted_runs[-1].sort()
        return mvcc

    async def aclose(self) -> None:
        """Free the rows incrementally, because freeing a million in one step takes 300 ms."""
        slicer = TimeSlicer()
        for run in self._sorted_runs:
            run.clear()
            await slicer.maybe_yield()

    def _maybe_add_base_row(self, key: bytes, row: bytes) -> bool:
        """Add ``row`` unless it is internal or newer than the compaction. Return whether it was added."""
        revision, sub_revision = unpack_revisions(row)
        if revision > self.compact_revision or key < FIRST_KEY:
            return False
        run = self._sorted_runs[-1]
        run.append((revision, sub_revision, key, row))
        if len(run) == _SORT_RUN_ROWS:
            run.sort()
            self._sorted_runs.append([])
        return True

    async def has_keys_at(self, revision: int) -> bool:
        """Return whether any key existed at ``revision``, which must not be before the compaction."""
        key_count = sum(map(len, self._sorted_runs))
        slicer = TimeSlicer()
        if key_count > len(self._replaced_at):
            # At least one base row has never changed.
            return True
        for changes in self._change_blocks:
            for change_revision, key, old, new in changes:
                if change_revision <= revision and key >= FIRST_KEY:
                    if new and not old:
                        key_count += 1
                    elif old and not new:
                        key_count -= 1
            await slicer.maybe_yield()
        return key_count > 0

    def iter_versions(
        self, revision: int, *, omit_replaced: bool = False
    ) -> Iterator[tuple[int, int, bytes, bytes | None]]:
        """Yield (revision, sub-revision, client key, row) up to ``revision``. A deletion's row is None.

        With ``omit_replaced``, omit the base rows that were replaced or deleted at or before ``revision``.
        """
        last_revision = 0
        position = 0
        for row_revision, sub_revision, key, row in merge(*self._sorted_runs):
            # REST API transactions record no sub-revisions, so number their rows consecutively.
            next_position = position + 1 if row_revision == last_revision else 0
            position = max(sub_revision, next_position)
            last_revision = row_revision
            is_omitted = omit_replaced and key in self._replaced_at and self._replaced_at[key] <= revision
            if not is_omitted:
                # Only a key that starts with NUL is stored in an escaped form, and needs converting.
                yield row_revision, position, key if key[0] else to_client_key(key), row
        for change_revision, key, _, new in chain(*self._change_blocks):
            if change_revision > revision:
                return
            if key >= FIRST_KEY:
                position = position + 1 if change_revision == last_revision else 0
                last_revision = change_revision
                yield change_revision, position, key if key[0] else to_client_key(key), new
