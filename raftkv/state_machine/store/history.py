"""The in-memory history of recent changes, which serves watches and reads at earlier revisions.

Each write appends one ``Change``, with the key's old and new *row*: its value and metadata, packed into
bytes. The changes of a revision are adjacent, with at most one per key. Changes are plain tuples, because the
garbage collector stops tracking a tuple of numbers and bytes after its first visit.

Changes are stored in *blocks*, which go through four stages:

1. The last block receives new changes. A revision never spans blocks.
2. At about ``BLOCK_BYTES``, the block is *closed*, and a new one starts.
3. When the closed blocks exceed ``MAX_CHANGES`` or ``MAX_BYTES``, the oldest is *compacted*: it can no longer
   be read.
4. Its memory is *freed* later, in small batches.

To skip the changes of other keys, ``search`` builds a *key index* of each block: the sorted keys of each
*chunk* of consecutive changes. Writes don't maintain it. It depends on what a node has read, so it must never
affect the state machine.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, takewhile
from math import inf
from operator import itemgetter
from typing import NamedTuple
from zlib import crc32

from raftkv.state_machine.store.range_changes import RangeChangesCache
from raftkv.state_machine.store.row import MAX_REVISION, unpack_mod_revision
from raftkv.state_machine.store.slices import batched

Change = tuple[int, bytes, bytes | None, bytes | None]
"""(revision, key, old row, new row). A row is None if the key doesn't exist."""

BLOCK_BYTES = 256 << 10
MAX_CHANGES = 100_000
# The size limit of the closed blocks: their keys, new rows, and ``_CHANGE_OVERHEAD_BYTES`` per change.
MAX_BYTES = 64 << 20

_get_revision = itemgetter(0)
_get_key = itemgetter(1)
_get_old_row = itemgetter(2)
# The amount of memory freed in one batch, which takes about a millisecond.
_FREE_BATCH_BYTES = 8 << 20
# Freeing a change takes as long as freeing this many bytes.
_FREE_COST_PER_CHANGE_BYTES = 2 << 10
_FREE_BATCH_CHANGES = _FREE_BATCH_BYTES // _FREE_COST_PER_CHANGE_BYTES
# The limit on ``ChangeHistory.last_compacted_changes``.
_MAX_LAST_COMPACTED_CHANGES = 10_000
# The memory overhead of one change, in addition to its key and new row.
_CHANGE_OVERHEAD_BYTES = 80
# From this many changes on, ``extend_with_puts`` joins the rows to checksum them in one call. Smaller batches
# may have large values, and are cheaper to append one by one.
_MIN_BULK_CHANGES = 8
# A read walks back through at most this many changes of a key. It then falls back to scanning forward from
# the requested revision.
_MAX_LOOKBACK_STEPS = 16
# The number of changes that ``search`` either skips or yields together.
_CHUNK_CHANGES = 256
# The memory of a key index for each change: a pointer to the key, and a share of the chunk's overhead.
_KEY_INDEX_BYTES_PER_CHANGE = 9


class CompactedError(Exception):
    """The requested revision is compacted. Reads and watches can start at ``oldest_revision``."""

    def __init__(self, oldest_revision: int) -> None:
        super().__init__(f"revisions before {oldest_revision} are compacted")
        self.oldest_revision = oldest_revision


class ExtraRetention(NamedTuple):
    """An allowance on top of ``MAX_CHANGES`` and ``MAX_BYTES``. It ends when ``until_revision`` is compacted.

    It is needed because a history imported from etcd can have any length.
    """

    until_revision: int = 0
    change_count: int = 0
    size_bytes: int = 0


# ``MAX_REVISION`` also serves as a count and a size that are never reached.
_UNLIMITED_RETENTION = ExtraRetention(MAX_REVISION, MAX_REVISION, MAX_REVISION)


class ChangeHistory:
    """The store's changes after ``compacted_revision``.

    ``checksum`` is a running CRC-32 of the changes, in order, except for those added by ``import_changes``.
    Two state machines with different checksums at the same revision have diverged.
    """

    def __init__(self, compacted_revision: int, checksum: int = 0) -> None:
        self.compacted_revision = compacted_revision
        self.checksum = checksum
        # (revision, checksum) at the end of the last closed block. Nodes compare it to detect divergence.
        self.checksum_checkpoint: tuple[int, int] | None = None
        self.extra_retention = ExtraRetention()
        # The changes at ``compacted_revision``, where etcd watches may still start. As in etcd, they omit the
        # old rows. None if they are unknown or too numerous. Not stored in snapshots.
        self.last_compacted_changes: list[Change] | None = None
        # The current cluster time, which the state machine keeps up to date.
        self.time_ms = 0
        # What recent listings have derived from the changes. Not replicated, and not stored in snapshots.
        self.range_cache = RangeChangesCache()

        # The blocks, oldest first, with their metadata in parallel lists.
        self._blocks: list[list[Change]] = [[]]
        # Where and when each block starts. Meaningless for the first block, which may be partly compacted.
        self._block_first_revisions: list[int] = [0]
        self._block_start_times_ms: list[int] = [0]
        self._block_sizes_bytes: list[int] = [0]  # 0 until the block is closed.
        # A key index maps the offset of a chunk to its sorted keys. It only has chunks that can't grow.
        self._block_key_indexes: list[dict[int, tuple[bytes, ...]]] = [{}]

        self._closed_change_count = 0
        self._closed_blocks_bytes = 0
        self._last_block: list[Change] = self._blocks[0]
        self._last_block_free_bytes = BLOCK_BYTES  # Negative if the block has overflowed.

        # The deletion index: the last revision at which each key was deleted. Reads of earlier revisions need
        # it, because a deleted key has no row to walk back from.
        self._last_deletions: dict[bytes, int] = {}
        # Earlier deletions of keys that were deleted repeatedly. A list for every key would be too slow.
        self._earlier_deletions: dict[bytes, list[int]] = {}
        # Compacted changes whose memory hasn't been freed yet.
        self._blocks_to_free: deque[list[Change]] = deque()

    def __len__(self) -> int:
        return self._closed_change_count + len(self._last_block)

    @property
    def size_bytes(self) -> int:
        return self._closed_blocks_bytes + BLOCK_BYTES - self._last_block_free_bytes

    @property
    def last_revision(self) -> int:
        """The revision of the last change; ``compacted_revision`` if there is none."""
        if not self._last_block:
            return self.compacted_revision
        revision, _, _, _ = self._last_block[-1]
        return revision

    # -- changing the history ------------------------------------------------------------------------------

    def extend(self, changes: Iterable[Change]) -> None:
        """Append ``changes``, which must be in revision order, and not older than the last change."""
        # This is a hot loop, so it works on local copies of the attributes.
        block = self._last_block
        free_bytes = self._last_block_free_bytes
        checksum = self.checksum
        last_deletions = self._last_deletions
        for change in changes:
            revision, key, _, new_row = change
            # A full block still accepts the remaining changes of its last revision (``block[-1][0]``).
            if free_bytes <= 0 and block[-1][0] != revision:
                self._last_block_free_bytes = free_bytes
                self.checksum = checksum
                self._rotate_block(revision)
                block = self._last_block
                free_bytes = self._last_block_free_bytes
            block.append(change)
            if new_row is None:
                free_bytes -= len(key) + _CHANGE_OVERHEAD_BYTES
                # A row contains its revision. A deletion has no row, so mix in the revision's low 32 bits.
                checksum = crc32(key, checksum ^ (revision & 0xFFFFFFFF))
                if key in last_deletions:
                    self._earlier_deletions.setdefault(key, []).append(last_deletions[key])
                last_deletions[key] = revision
            else:
                free_bytes -= len(key) + len(new_row) + _CHANGE_OVERHEAD_BYTES
                checksum = crc32(new_row, crc32(key, checksum))
        self._last_block_free_bytes = free_bytes
        self.checksum = checksum

    def extend_with_puts(self, changes: Sequence[Change]) -> None:
        """Append changes that include no deletions. This is the fast path for nearly all writes."""
        if len(changes) >= _MIN_BULK_CHANGES:
            # [key, row, key, row, ...]. A put always has a row, so the None test only narrows the type.
            keys_and_rows = [part for _, key, _, row in changes for part in (key, row) if part is not None]
            added_bytes = sum(map(len, keys_and_rows)) + len(changes) * _CHANGE_OVERHEAD_BYTES
            free_bytes = self._last_block_free_bytes - added_bytes
            # If the block fills up, fall back to ``extend``, which starts a new block.
            if free_bytes > 0:
                self._last_block += changes
                self._last_block_free_bytes = free_bytes
                # One CRC over the joined parts equals the incremental CRC that ``extend`` computes.
                self.checksum = crc32(b"".join(keys_and_rows), self.checksum)
                return
        self.extend(changes)

    def create_draft(self) -> ChangeHistory:
        """Return an empty history in which to stage a revision that is too large to write in one step.

        Readers don't see the staged changes until ``publish_draft``. The draft shares this history's deletion
        index. That is safe because readers ignore later revisions in the index.
        """
        draft = ChangeHistory(self.last_revision, self.checksum)
        draft._last_deletions = self._last_deletions
        draft._earlier_deletions = self._earlier_deletions
        return draft

    def publish_draft(self, draft: ChangeHistory) -> None:
        """Append the changes of ``draft``."""
        if self._last_block_free_bytes <= 0 and draft._last_block:
            self._rotate_block(draft.last_revision)
        self._last_block += draft._last_block
        self._last_block_free_bytes -= draft.size_bytes
        self.checksum = draft.checksum

    def import_changes(self, changes: Sequence[Change], block_start_ms: int | None = None) -> None:
        """Append changes from a snapshot or an import, without compacting or changing the checksum.

        If ``block_start_ms`` is given, the changes go into a new block with that start time (see
        ``export_blocks``).
        """
        # An import may add changes to a revision that a cached range has already processed.
        self.range_cache.clear()
        # Lift the retention limits while appending, and undo the updates of the checksum afterwards.
        saved_state = self.checksum, self.checksum_checkpoint, self.extra_retention, self.time_ms
        self.extra_retention = _UNLIMITED_RETENTION
        if block_start_ms is not None and self._last_block:
            self.time_ms = block_start_ms
            self._rotate_block(_get_revision(changes[0]))
        self.extend(changes)
        self.checksum, self.checksum_checkpoint, self.extra_retention, self.time_ms = saved_state

    def _exceeds_retention(self) -> bool:
        has_allowance = self.compacted_revision < self.extra_retention.until_revision
        extra = self.extra_retention if has_allowance else ExtraRetention()
        return (
            self._closed_change_count > MAX_CHANGES + extra.change_count
            or self._closed_blocks_bytes > MAX_BYTES + extra.size_bytes
        )

    def _rotate_block(self, revision: int) -> None:
        """Close the last block, start a new block at ``revision``, and enforce the size limits."""
        # An import from etcd may have raised the store's revision beyond that of the last change.
        etcd_import_revision = self.extra_retention.until_revision
        checkpoint_revision = max(_last_revision_in(self._last_block), etcd_import_revision)
        self.checksum_checkpoint = checkpoint_revision, self.checksum

        closed_block_bytes = BLOCK_BYTES - self._last_block_free_bytes
        self._block_sizes_bytes[-1] = closed_block_bytes
        self._closed_blocks_bytes += closed_block_bytes
        self._closed_change_count += len(self._last_block)

        self._last_block = []
        self._last_block_free_bytes = BLOCK_BYTES
        self._blocks.append(self._last_block)
        self._block_first_revisions.append(revision)
        self._block_start_times_ms.append(self.time_ms)
        self._block_sizes_bytes.append(0)
        self._block_key_indexes.append({})

        # Always retain two blocks: the new block, and the block that was just closed, however large, because
        # watchers may not have read it yet.
        while self._exceeds_retention() and len(self._blocks) > 2:
            self.compact(_last_revision_in(self._blocks[0]))
        # Free as many bytes as were added, so that freeing keeps up even with large log entries.
        self.free_compacted(closed_block_bytes)

    def compact(self, revision: int) -> None:
        """Discard the changes up to and including ``revision``, unless they are already compacted.

        ``free_compacted`` frees their memory later, because freeing 100,000 changes or 1,000 large values in
        one go takes up to 100 ms.
        """
        if revision <= self.compacted_revision:
            return
        self.compacted_revision = revision
        self.range_cache.discard_before(revision)
        self.last_compacted_changes = self._copy_changes_without_old_rows(revision)
        while len(self._blocks) > 1 and _last_revision_in(self._blocks[0]) <= revision:
            self._drop_first_block()
        self._trim_first_block(revision)

    def _copy_changes_without_old_rows(self, revision: int) -> list[Change] | None:
        """Return the changes at ``revision``, or None if they exceed ``_MAX_LAST_COMPACTED_CHANGES``."""
        changes = takewhile(
            lambda change: _get_revision(change) == revision, self._iter_changes_from(revision)
        )
        copies: list[Change] = [
            (revision, key, None, new_row)
            for _, key, _, new_row in islice(changes, _MAX_LAST_COMPACTED_CHANGES)
        ]
        has_more = next(changes, None) is not None
        return None if has_more else copies

    def add_last_compacted_changes(self, changes: Iterable[Change]) -> None:
        """Extend ``last_compacted_changes``, for an import, whose compaction precedes its changes."""
        if self.last_compacted_changes is not None:
            self.last_compacted_changes += changes
            if len(self.last_compacted_changes) > _MAX_LAST_COMPACTED_CHANGES:
                self.last_compacted_changes = None

    def _drop_first_block(self) -> None:
        block = self._blocks.pop(0)
        self._blocks_to_free.append(block)
        self._closed_blocks_bytes -= self._block_sizes_bytes.pop(0)
        self._closed_change_count -= len(block)
        del self._block_first_revisions[0]
        del self._block_start_times_ms[0]
        del self._block_key_indexes[0]

    def free_compacted(self, budget_bytes: int = _FREE_BATCH_BYTES) -> None:
        """Free about ``budget_bytes`` of compacted changes.

        Each change counts with its old row, plus a fixed cost. A new row doesn't count, because it is still
        referenced by the store, or as the old row of a later change.
        """
        while self._blocks_to_free and budget_bytes > 0:
            block = self._blocks_to_free.popleft()
            # Split a block that has too many changes, or too many bytes, to be freed in one batch.
            if len(block) > _FREE_BATCH_CHANGES:
                smaller_blocks = list(batched(block, _FREE_BATCH_CHANGES))
                self._blocks_to_free.extendleft(reversed(smaller_blocks))
                continue
            old_rows = filter(None, map(_get_old_row, block))
            cost_bytes = sum(map(len, old_rows)) + _FREE_COST_PER_CHANGE_BYTES * len(block)
            if cost_bytes > _FREE_BATCH_BYTES and len(block) > 1:
                middle = len(block) // 2
                self._blocks_to_free.appendleft(block[middle:])
                self._blocks_to_free.appendleft(block[:middle])
            else:
                # The memory is freed implicitly, when the last reference to ``block`` is dropped.
                self._prune_deletion_index(block)
                budget_bytes -= cost_bytes

    def _trim_first_block(self, revision: int) -> None:
        """Remove the compacted part of the first block.

        The list is replaced rather than modified, because a snapshot export may still be reading it.
        """
        block = self._blocks[0]
        removed_count = bisect_right(block, revision, key=_get_revision)
        if not removed_count:
            return
        self._blocks_to_free.append(block[:removed_count])
        if removed_count == len(self):
            removed_bytes = self.size_bytes
        else:
            # This sum is cheap: only a block's last revision can be huge, and that revision remains.
            removed_bytes = sum(map(_change_size_bytes, block[:removed_count]))
        remainder = block[removed_count:]
        self._blocks[0] = remainder
        self._block_key_indexes[0] = {}
        if block is self._last_block:
            self._last_block = remainder
            self._last_block_free_bytes += removed_bytes
        else:
            self._closed_blocks_bytes -= removed_bytes
            self._block_sizes_bytes[0] -= removed_bytes
            self._closed_change_count -= removed_count

    def _prune_deletion_index(self, changes: list[Change]) -> None:
        """Remove the deletions among the compacted ``changes`` from the deletion index."""
        if not self._last_deletions:
            return
        # Count the deletions first, because a key may have been deleted tens of thousands of times.
        deletion_counts = Counter([key for _, key, _, new_row in changes if new_row is None])
        for key, compacted_count in deletion_counts.items():
            # The oldest deletions are compacted first, so the last deletion goes only after all earlier ones.
            earlier = self._earlier_deletions.pop(key, ())
            if compacted_count > len(earlier):
                del self._last_deletions[key]
            elif compacted_count < len(earlier):
                self._earlier_deletions[key] = list(earlier[compacted_count:])

    # -- reading the history -------------------------------------------------------------------------------

    def check_not_compacted(self, revision: int) -> None:
        """Raise ``CompactedError`` if the store can no longer be read at ``revision``."""
        if revision < self.compacted_revision:
            raise CompactedError(self.compacted_revision)

    def changes_since(self, revision: int, offset: int = 0) -> Iterator[Change]:
        """Iterate over the changes after ``revision``, skipping the first ``offset`` of the next revision.

        The history must not change during the iteration. Raises ``CompactedError``.
        """
        self.check_not_compacted(revision)
        return self._iter_changes_from(revision + 1, offset)

    def search(self, revision: int, start: bytes, end: bytes | None) -> Iterator[Change]:
        """Iterate like ``changes_since``, but omit most changes to keys outside [start, end).

        The caller must still filter the changes, and can limit its work by counting them: a skipped chunk is
        represented by its last change, and a chunk that had to be indexed first is yielded in full.
        """
        self.check_not_compacted(revision)
        return chain.from_iterable(self._search_chunks_from(revision + 1, start, end))

    def _search_chunks_from(self, revision: int, start: bytes, end: bytes | None) -> Iterator[list[Change]]:
        first_block_index = max(0, bisect_right(self._block_first_revisions, revision) - 1)
        offset = bisect_left(self._blocks[first_block_index], revision, key=_get_revision)
        for block_index in range(first_block_index, len(self._blocks)):
            block = self._blocks[block_index]
            key_index = self._block_key_indexes[block_index]
            while offset < len(block):
                chunk_start = offset - offset % _CHUNK_CHANGES
                chunk_end = chunk_start + _CHUNK_CHANGES
                if (keys := key_index.get(chunk_start)) is None:
                    # Index only what is read in full, which spares watchers that keep up with the writes.
                    can_grow = block is self._last_block and chunk_end > len(block)
                    if offset == chunk_start and not can_grow:
                        key_index[chunk_start] = tuple(sorted(map(_get_key, block[offset:chunk_end])))
                elif not has_key_in_range(keys, start, end):
                    offset = chunk_start + len(keys) - 1
                yield block[offset:chunk_end]
                offset = chunk_end
            offset = 0

    def _iter_changes_from(self, revision: int, offset: int = 0) -> Iterator[Change]:
        block_index = max(0, bisect_right(self._block_first_revisions, revision) - 1)
        block = self._blocks[block_index]
        start = bisect_left(block, revision, key=_get_revision) + offset
        # Avoid ``islice``, which would iterate over all earlier changes in the block.
        rest_of_block = map(block.__getitem__, range(start, len(block)))
        later_blocks = islice(self._blocks, block_index + 1, None)
        return chain(rest_of_block, chain.from_iterable(later_blocks))

    def changes_at(self, revision: int) -> list[Change]:
        """Return the changes made at ``revision``, which must not be compacted."""
        block_index = max(0, bisect_right(self._block_first_revisions, revision) - 1)
        block = self._blocks[block_index]
        start = bisect_left(block, revision, key=_get_revision)
        end = bisect_right(block, revision, key=_get_revision)
        return block[start:end]

    def row_at(self, key: bytes, current_row: bytes | None, revision: int) -> bytes | None:
        """Return the row that ``key`` had at ``revision``. Raises ``CompactedError``.

        This walks backwards from the current row. Suppose that the key was put at revision 3, deleted at 6
        and put again at 9. A read at revision 4 takes three steps:

        1. The current row was written at 9, which is too late. The change at 9 has no old row.
        2. The deletion index has a deletion at 6, which is also too late. The change at 6 has an old row.
        3. That row was written at 3, so it is the result.
        """
        self.check_not_compacted(revision)
        row = current_row
        change_revision = self.last_revision + 1
        for _ in range(_MAX_LOOKBACK_STEPS):
            if row is None:
                change_revision = self._find_last_deletion_revision(key, change_revision)
                if change_revision <= revision:
                    return None
            else:
                change_revision = unpack_mod_revision(row)
                if change_revision <= revision:
                    return row
            row = self._find_row_before_change(change_revision, key)
        # The key has changed too often. Use the old row of its first change after ``revision``.
        return next(
            old_row
            for _, changed_key, old_row, _ in self._iter_changes_from(revision + 1)
            if changed_key == key
        )

    def _find_last_deletion_revision(self, key: bytes, before_revision: int) -> int:
        """Return the revision of the key's last deletion below ``before_revision``, or 0 if there is none."""
        if (last := self._last_deletions.get(key, 0)) < before_revision:
            return last
        earlier = self._earlier_deletions.get(key, ())
        index = bisect_left(earlier, before_revision)
        return earlier[index - 1] if index else 0

    def _find_row_before_change(self, revision: int, key: bytes) -> bytes | None:
        """Return the row that ``key`` had just before its change at ``revision``."""
        for change_revision, changed_key, old_row, _ in self._iter_changes_from(revision):
            if changed_key == key and change_revision == revision:
                return old_row
            if change_revision > revision:
                break
        raise KeyError(f"no change of {key!r} at {revision}")

    def find_compactable_revision(self, keep_changes: int, before_ms: float, max_bytes: float = inf) -> int:
        """Return the revision up to which whole blocks can be discarded, or 0 if none can.

        The last block is always retained. Other blocks can be discarded, oldest first, while any of these
        conditions holds:

        - At least ``keep_changes`` changes would remain.
        - The block was closed before the cluster time ``before_ms``.
        - The history is still larger than ``max_bytes``. This includes complete key indexes, because any
          member may build them. ``size_bytes`` can't include them, because it is replicated state.
        """
        remaining_changes = len(self)
        remaining_bytes = self.size_bytes + len(self) * _KEY_INDEX_BYTES_PER_CHANGE
        revision = 0
        # A block is closed when the next one starts. The last block has no such time, so the loop omits it.
        close_times_ms = self._block_start_times_ms[1:]
        for block, size_bytes, closed_at_ms in zip(
            self._blocks, self._block_sizes_bytes, close_times_ms, strict=False
        ):
            remaining_changes -= len(block)
            can_discard = (
                remaining_changes >= keep_changes or closed_at_ms < before_ms or remaining_bytes > max_bytes
            )
            if not can_discard:
                break
            remaining_bytes -= size_bytes + len(block) * _KEY_INDEX_BYTES_PER_CHANGE
            revision = _last_revision_in(block)
        return revision

    # -- snapshots -----------------------------------------------------------------------------------------

    def export_blocks(self) -> list[tuple[int, list[Change]]]:
        """Return (start time, changes) for each non-empty block. Later appends don't affect the result."""
        blocks = [*self._blocks[:-1], self._last_block.copy()]
        start_times_ms = [0, *self._block_start_times_ms[1:]]
        return [(start_ms, block) for start_ms, block in zip(start_times_ms, blocks, strict=True) if block]


def has_key_in_range(sorted_keys: Sequence[bytes], start: bytes, end: bytes | None) -> bool:
    """Return whether any of ``sorted_keys`` is in [start, end). An ``end`` of None is unbounded."""
    index = bisect_left(sorted_keys, start)
    return index < len(sorted_keys) and (end is None or sorted_keys[index] < end)


def _last_revision_in(block: list[Change]) -> int:
    revision, _, _, _ = block[-1]
    return revision


def _change_size_bytes(change: Change) -> int:
    _, key, _, new_row = change
    return len(key) + (len(new_row) if new_row is not None else 0) + _CHANGE_OVERHEAD_BYTES
