"""The store as etcd keeps it, for checksums and snapshot files: the keys as they were at the last compaction,
and every change since, ordered by revision and by *sub-revision*, the position within a revision.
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

# This many rows are sorted at once.
_SORT_RUN_ROWS = 1_500


class MvccSnapshot:
    """The versions of all keys, as of one moment. Create it with ``from_machine``, and call ``aclose`` when done."""

    def __init__(self, machine: KvMachine) -> None:
        history = machine.store.history
        self.revision = machine.store.revision
        self.compact_revision = history.compacted
        self.leases = machine.leases.rows()
        self._change_blocks = [
            some for _, changes in history.export_blocks() for some in batched(changes, SLICE_ROWS)
        ]
        # These are the rows as of the compaction, in sorted runs.
        self._sorted_runs: list[list[tuple[int, int, bytes, bytes]]] = [[]]
        # For each of those rows that has changed since, this has the revision of the change.
        self._replaced_at: dict[bytes, int] = {}

    @classmethod
    async def from_machine(cls, machine: KvMachine) -> MvccSnapshot:
        """Collects the versions of ``machine``. Raises ``TooManyRequests``."""
        found = cls(machine)
        pace = TimeSlicer()
        if not found.compact_revision:
            return found
        try:
            snapshot = machine.store.snapshot()
        except RuntimeError as error:
            raise TooManyRequests(str(error), retry_after_ms=1000) from None
        try:
            while not snapshot.is_exhausted:
                piece = snapshot.read_chunk()
                for key, row in zip(piece[::2], piece[1::2], strict=True):
                    found._maybe_add_base_row(key, row)
                    if pace.should_yield:
                        await pace.maybe_yield()
        finally:
            machine.store.release_snapshot(snapshot)
        for changes in found._change_blocks:
            for revision, key, old, _ in changes:
                if old is not None and found._maybe_add_base_row(key, old):
                    found._replaced_at[key] = revision
            await pace.maybe_yield()
        found._sorted_runs[-1].sort()
        return found

    async def aclose(self) -> None:
        """Frees the rows bit by bit, because freeing a million at once takes 300 ms."""
        pace = TimeSlicer()
        for run in self._sorted_runs:
            run.clear()
            await pace.maybe_yield()

    def _maybe_add_base_row(self, key: bytes, row: bytes) -> bool:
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
        keys = sum(map(len, self._sorted_runs))
        pace = TimeSlicer()
        if keys > len(self._replaced_at):
            return True
        for changes in self._change_blocks:
            keys += sum(
                [
                    bool(new) - bool(old)
                    for at, key, old, new in changes
                    if at <= revision and key >= FIRST_KEY
                ]
            )
            await pace.maybe_yield()
        return keys > 0

    def iter_versions(
        self, revision: int, *, is_pruned: bool = False
    ) -> Iterator[tuple[int, int, bytes, bytes | None]]:
        """Yields (revision, sub-revision, the client's key, row or None) up to ``revision``.

        ``is_pruned`` omits the rows from before the compaction that have changed by ``revision``.
        """
        last = position = 0
        for at, sub_revision, key, row in merge(*self._sorted_runs):
            # NB: transactions of the REST API record no sub-revisions.
            last, position = at, max(sub_revision, position + 1 if at == last else 0)
            if not is_pruned or self._replaced_at.get(key, revision + 1) > revision:
                yield at, position, key if key[0] else to_client_key(key), row
        for at, key, _, new in chain(*self._change_blocks):
            if at > revision:
                return
            if key >= FIRST_KEY:
                last, position = at, position + 1 if at == last else 0
                yield at, position, key if key[0] else to_client_key(key), new
