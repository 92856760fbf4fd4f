"""The store as etcd keeps it, for checksums and snapshot files: the keys as they were at the last compaction,
and every change since, ordered by revision and by *sub-revision*, the position within a revision.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from itertools import chain

from raftkv.database.large_requests import TimeSlice
from raftkv.errors import TooManyRequests
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.row import FIRST_KEY, to_client_key, unpack_revisions
from raftkv.state_machine.store.slices import SLICE_ROWS, batched

# This many rows are sorted at once.
_RUN_ROWS = 1_500


class Versions:
    """The versions of all keys, as of one moment. Create it with ``of``, and call ``aclose`` when done."""

    def __init__(self, machine: KvMachine) -> None:
        history = machine.store.history
        self.revision = machine.store.revision
        self.compacted = history.compacted
        self.leases = machine.leases.rows()
        self._blocks = [
            some for _, changes in history.export_blocks() for some in batched(changes, SLICE_ROWS)
        ]
        # These are the rows as of the compaction, in sorted runs.
        self._runs: list[list[tuple[int, int, bytes, bytes]]] = [[]]
        # For each of those rows that has changed since, this has the revision of the change.
        self._replaced: dict[bytes, int] = {}

    @classmethod
    async def of(cls, machine: KvMachine) -> Versions:
        """Collects the versions of ``machine``. Raises ``TooManyRequests``."""
        found = cls(machine)
        pace = TimeSlice()
        if not found.compacted:
            return found
        try:
            snapshot = machine.store.snapshot()
        except RuntimeError as error:
            raise TooManyRequests(str(error), retry_after_ms=1000) from None
        try:
            while not snapshot.is_exhausted:
                piece = snapshot.read_chunk()
                for key, row in zip(piece[::2], piece[1::2], strict=True):
                    found._maybe_add(key, row)
                    if pace.is_due:
                        await pace.step()
        finally:
            machine.store.release_snapshot(snapshot)
        for changes in found._blocks:
            for revision, key, old, _ in changes:
                if old is not None and found._maybe_add(key, old):
                    found._replaced[key] = revision
            await pace.step()
        found._runs[-1].sort()
        return found

    async def aclose(self) -> None:
        """Frees the rows bit by bit, because freeing a million at once takes 300 ms."""
        pace = TimeSlice()
        for run in self._runs:
            run.clear()
            await pace.step()

    def _maybe_add(self, key: bytes, row: bytes) -> bool:
        revision, sub_revision = unpack_revisions(row)
        if revision > self.compacted or key < FIRST_KEY:
            return False
        run = self._runs[-1]
        run.append((revision, sub_revision, key, row))
        if len(run) == _RUN_ROWS:
            run.sort()
            self._runs.append([])
        return True

    async def has_keys_at(self, revision: int) -> bool:
        keys = sum(map(len, self._runs))
        pace = TimeSlice()
        if keys > len(self._replaced):
            return True
        for changes in self._blocks:
            keys += sum(
                [
                    bool(new) - bool(old)
                    for at, key, old, new in changes
                    if at <= revision and key >= FIRST_KEY
                ]
            )
            await pace.step()
        return keys > 0

    def until(
        self, revision: int, *, is_pruned: bool = False
    ) -> Iterator[tuple[int, int, bytes, bytes | None]]:
        """Yields (revision, sub-revision, the client's key, row or None) up to ``revision``.

        ``is_pruned`` omits the rows from before the compaction that have changed by ``revision``.
        """
        last = position = 0
        for at, sub_revision, key, row in merge(*self._runs):
            # NB: transactions of the REST API record no sub-revisions.
            last, position = at, max(sub_revision, position + 1 if at == last else 0)
            if not is_pruned or self._replaced.get(key, revision + 1) > revision:
                yield at, position, key if key[0] else to_client_key(key), row
        for at, key, _, new in chain(*self._blocks):
            if at > revision:
                return
            if key >= FIRST_KEY:
                last, position = at, position + 1 if at == last else 0
                yield at, position, key if key[0] else to_client_key(key), new
