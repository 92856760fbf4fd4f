"""The recent changes of the store, for reads at an earlier revision and for watches.

The changes of a revision are adjacent, with at most one per key. A write appends one tuple. A read at an
earlier revision starts from the current row: its mod_revision leads to the change that made it, which has the
row before, and so on.

The last ``MAX_CHANGES`` changes are kept, up to ``MAX_BYTES``. Older ones are discarded in whole blocks. The
garbage collector visits the blocks, and each new tuple only once, because it doesn't track tuples of bytes.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, takewhile
from math import inf
from operator import itemgetter
from typing import NamedTuple
from zlib import crc32

from raftkv.state_machine.store.row import MAX_REVISION, unpack_mod_revision
from raftkv.state_machine.store.slices import batched

Change = tuple[int, bytes, bytes | None, bytes | None]
"""(revision, key, old row, new row). A row is None if the key doesn't exist."""

BLOCK_BYTES = 256 << 10
MAX_CHANGES = 100_000
# The keys and the new rows in the history may take at most this many bytes.
MAX_BYTES = 64 << 20

_REVISION = itemgetter(0)
_OLD = itemgetter(2)
# This much is freed at once, which takes about a millisecond.
_FREE_BATCH_BYTES = 8 << 20
# Freeing a change takes as long as freeing this many bytes.
_FREE_COST_PER_CHANGE_BYTES = 2 << 10
_FREE_BATCH_CHANGES = _FREE_BATCH_BYTES // _FREE_COST_PER_CHANGE_BYTES
_MAX_LAST_COMPACTED = 10_000
_TUPLE_BYTES = 80
# Fewer changes than this may have large values, and are cheaper to add one by one.
_MIN_BULK_CHANGES = 8
# A read goes back through this many changes of a key. Then it scans all later changes instead.
_MAX_LOOKBACK_STEPS = 16


class CompactedError(Exception):
    """The requested revision is compacted. ``oldest`` is the first one that can be read or watched from."""

    def __init__(self, oldest: int) -> None:
        super().__init__(f"revisions before {oldest} are compacted")
        self.oldest = oldest


class ExtraRetention(NamedTuple):
    """How much more history than usual is kept until ``revision`` is compacted.

    An imported history can have any length.
    """

    revision: int = 0
    changes: int = 0
    size_bytes: int = 0


_UNLIMITED = ExtraRetention(MAX_REVISION, MAX_REVISION, MAX_REVISION)


class ChangeHistory:
    """The changes with a revision above ``compacted``. ``checksum`` covers all changes since the history
    began, in order: two state machines with equal checksums at the same revision had the same changes.
    """

    def __init__(self, compacted: int, checksum: int = 0) -> None:
        self.compacted = compacted
        self.checksum = checksum
        # The revision and the checksum at the end of the last full block.
        self.checksum_checkpoint: tuple[int, int] | None = None
        self.extra_retention = ExtraRetention()
        # The changes at ``compacted``, where etcd's watches may start. As in etcd, they lack the old rows.
        # This is None if they are unknown or too many, and it isn't in snapshots.
        self.last_compacted_changes: list[Change] | None = None
        # The current cluster time.
        self.time_ms = 0
        # The next four lists have one element per block. All changes of a revision are in one block. The
        # first block's first revision and time are never read.
        self._blocks: list[list[Change]] = [[]]
        # The first revision in each block.
        self._first_revisions: list[int] = [0]
        # The cluster time at which each block began.
        self._start_times_ms: list[int] = [0]
        # The size of each block. The last block's size is only set when it is full.
        self._sizes: list[int] = [0]
        # The number and the size of the changes in all blocks but the last.
        self._len = self._bytes = 0
        self._last_block: list[Change] = self._blocks[0]
        # The free bytes in the last block.
        self._free_bytes = BLOCK_BYTES
        # The last revision at which each key was deleted.
        self._last_deletions: dict[bytes, int] = {}
        # The revisions of earlier deletions. They are kept apart, because a list for every key is too slow.
        self._earlier_deletions: dict[bytes, list[int]] = {}
        # Compacted changes that still use memory.
        self._blocks_to_free: deque[list[Change]] = deque()

    def __len__(self) -> int:
        return self._len + len(self._last_block)

    @property
    def size_bytes(self) -> int:
        return self._bytes + BLOCK_BYTES - self._free_bytes

    @property
    def last_revision(self) -> int:
        """The revision of the last change; ``compacted`` if there is none."""
        return self._last_block[-1][0] if self._last_block else self.compacted

    # -- changing the history ------------------------------------------------------------------------------

    def extend(self, changes: Iterable[Change]) -> None:
        """Append ``changes``, which must be in order, and not before the last change."""
        last = self._last_block
        room = self._free_bytes
        checksum = self.checksum
        deleted = self._last_deletions
        for change in changes:
            revision, key, _, new = change
            if room <= 0 and last[-1][0] != revision:
                self._free_bytes = room
                self.checksum = checksum
                self._start_block(revision)
                last = self._last_block
                room = self._free_bytes
            last.append(change)
            if new is None:
                room -= len(key) + _TUPLE_BYTES
                checksum = crc32(key, checksum ^ revision & 0xFFFFFFFF)
                if key in deleted:
                    self._earlier_deletions.setdefault(key, []).append(deleted[key])
                deleted[key] = revision
            else:
                room -= len(key) + len(new) + _TUPLE_BYTES
                checksum = crc32(new, crc32(key, checksum))
        self._free_bytes = room
        self.checksum = checksum

    def extend_puts(self, changes: Sequence[Change]) -> None:
        """A faster ``extend`` for changes that delete no key, which are nearly all changes on a busy node."""
        if len(changes) >= _MIN_BULK_CHANGES:
            parts = [part for _, key, _, new in changes for part in (key, new) if part is not None]
            room = self._free_bytes - sum(map(len, parts)) - len(changes) * _TUPLE_BYTES
            # Without room, one of the changes begins a new block, which ``extend`` handles.
            if room > 0:
                self._last_block += changes
                # The CRC of the joined parts equals the CRC of the parts one after the other.
                self._free_bytes, self.checksum = room, crc32(b"".join(parts), self.checksum)
                return
        self.extend(changes)

    def create_draft(self) -> ChangeHistory:
        """Returns an empty history, to ``extend`` with the changes of the next revision.

        NB: the draft shares the index of deletions with this history. Readers ignore later revisions in that
        index.
        """
        draft = ChangeHistory(self.last_revision, self.checksum)
        draft._last_deletions, draft._earlier_deletions = self._last_deletions, self._earlier_deletions
        return draft

    def publish_draft(self, draft: ChangeHistory) -> None:
        """Append the changes of ``draft``."""
        if self._free_bytes <= 0 and draft._last_block:
            self._start_block(draft.last_revision)
        self._last_block += draft._last_block
        self._free_bytes -= draft.size_bytes
        self.checksum = draft.checksum

    def import_changes(self, changes: Sequence[Change], begun_ms: int | None = None) -> None:
        """Append changes from a snapshot or an import. Nothing is discarded, and the checksum doesn't change.

        With ``begun_ms``, the changes begin a new block with that time (see ``export_blocks``).
        """
        before = self.checksum, self.checksum_checkpoint, self.extra_retention, self.time_ms
        self.extra_retention = _UNLIMITED
        if begun_ms is not None and self._last_block:
            self.time_ms = begun_ms
            self._start_block(changes[0][0])
        self.extend(changes)
        self.checksum, self.checksum_checkpoint, self.extra_retention, self.time_ms = before

    def _is_too_long(self) -> bool:
        more = self.extra_retention if self.compacted < self.extra_retention.revision else ExtraRetention()
        return self._len > MAX_CHANGES + more.changes or self._bytes > MAX_BYTES + more.size_bytes

    def _start_block(self, revision: int) -> None:
        self.checksum_checkpoint = max(self._last_block[-1][0], self.extra_retention.revision), self.checksum
        full_bytes = self._sizes[-1] = BLOCK_BYTES - self._free_bytes
        self._bytes += full_bytes
        self._len += len(self._last_block)
        self._last_block = []
        self._free_bytes = BLOCK_BYTES
        self._blocks.append(self._last_block)
        self._first_revisions.append(revision)
        self._start_times_ms.append(self.time_ms)
        self._sizes.append(0)
        # The block that has just ended stays, however large: watchers may not have read it yet.
        while self._is_too_long() and len(self._blocks) > 2:
            self.compact(self._blocks[0][-1][0])
        # Free as much as was added, so that freeing keeps up, however large the entries are.
        self.free_compacted(full_bytes)

    def compact(self, revision: int) -> None:
        """Discard the changes up to ``revision``. Does nothing if they are already gone. ``free_compacted`` frees
        the memory later: freeing 100,000 changes or 1,000 large values at once takes up to 100 ms.
        """
        if revision <= self.compacted:
            return
        self.compacted = revision
        last = takewhile(lambda change: change[0] == revision, self._iter_changes_from(revision))
        self.last_compacted_changes = [
            (revision, key, None, new) for _, key, _, new in islice(last, _MAX_LAST_COMPACTED)
        ]
        if next(last, None) is not None:
            self.last_compacted_changes = None
        while len(self._blocks) > 1 and self._blocks[0][-1][0] <= revision:
            self._blocks_to_free.append(self._blocks[0])
            self._bytes -= self._sizes[0]
            self._len -= len(self._blocks[0])
            for each in (self._blocks, self._first_revisions, self._start_times_ms, self._sizes):
                del each[0]
        self._trim_first_block(revision)

    def free_compacted(self, room: int = _FREE_BATCH_BYTES) -> None:
        """Free about ``room`` bytes of compacted changes. Of the rows, only the old ones count: a new row is
        still in the store, or is the old row of a later change.
        """
        while self._blocks_to_free and room > 0:
            block = self._blocks_to_free.popleft()
            # A block with a large revision is freed in parts.
            if len(block) > _FREE_BATCH_CHANGES:
                self._blocks_to_free.extendleft(reversed([*batched(block, _FREE_BATCH_CHANGES)]))
                continue
            size_bytes = sum(map(len, filter(None, map(_OLD, block)))) + _FREE_COST_PER_CHANGE_BYTES * len(
                block
            )
            if size_bytes > _FREE_BATCH_BYTES and (half := len(block) // 2):
                self._blocks_to_free.extendleft((block[half:], block[:half]))
            else:
                self._prune_deletion_index(block)
                room -= size_bytes

    def _trim_first_block(self, revision: int) -> None:
        """Remove the compacted part of the first block. NB: an export may still use the old list."""
        block = self._blocks[0]
        at = bisect_right(block, revision, key=_REVISION)
        if not at:
            return
        self._blocks_to_free.append(block[:at])
        # A large revision ends its block, so its changes aren't visited here.
        gone_bytes = self.size_bytes if at == len(self) else sum(map(_change_size_bytes, block[:at]))
        kept = self._blocks[0] = block[at:]
        if block is self._last_block:
            self._last_block = kept
            self._free_bytes += gone_bytes
        else:
            self._bytes -= gone_bytes
            self._sizes[0] -= gone_bytes
            self._len -= at

    def _prune_deletion_index(self, changes: list[Change]) -> None:
        if not self._last_deletions:
            return
        # Count the deletions first, because a key may have been deleted tens of thousands of times.
        for key, times in Counter([key for _, key, _, new in changes if new is None]).items():
            before = self._earlier_deletions.pop(key, ())
            if times > len(before):
                del self._last_deletions[key]
            elif times < len(before):
                self._earlier_deletions[key] = list(before[times:])

    # -- reading the history -------------------------------------------------------------------------------

    def check_not_compacted(self, revision: int) -> None:
        """Raises ``CompactedError`` if the store can't be read at ``revision`` any more."""
        if revision < self.compacted:
            raise CompactedError(self.compacted)

    def changes_since(self, revision: int, skipped: int = 0) -> Iterator[Change]:
        """Returns the changes after ``revision`` in order, without the first ``skipped`` of the next
        revision.

        The history must not change during the iteration. Raises ``CompactedError``.
        """
        self.check_not_compacted(revision)
        return self._iter_changes_from(revision + 1, skipped)

    def _iter_changes_from(self, revision: int, skipped: int = 0) -> Iterator[Change]:
        at = max(0, bisect_right(self._first_revisions, revision) - 1)
        block = self._blocks[at]
        # ``islice`` isn't used, because it would visit all earlier changes of the block.
        rest = map(
            block.__getitem__, range(bisect_left(block, revision, key=_REVISION) + skipped, len(block))
        )
        return chain(rest, chain.from_iterable(islice(self._blocks, at + 1, None)))

    def changes_at(self, revision: int) -> list[Change]:
        """The changes of one revision that isn't compacted."""
        block = self._blocks[max(0, bisect_right(self._first_revisions, revision) - 1)]
        return block[
            bisect_left(block, revision, key=_REVISION) : bisect_right(block, revision, key=_REVISION)
        ]

    def row_at(self, key: bytes, now: bytes | None, revision: int) -> bytes | None:
        """``key``'s row at ``revision``, given its current row ``now``. Raises ``CompactedError``."""
        self.check_not_compacted(revision)
        row = now
        before = self.last_revision + 1
        for _ in range(_MAX_LOOKBACK_STEPS):
            if row is None:
                before = self._find_last_deletion(key, before)
                if before <= revision:
                    return None
            else:
                before = unpack_mod_revision(row)
                if before <= revision:
                    return row
            row = self._find_old_row(before, key)
        return next(old for _, changed, old, _ in self._iter_changes_from(revision + 1) if changed == key)

    def _find_last_deletion(self, key: bytes, before: int) -> int:
        """The last revision below ``before`` at which ``key`` was deleted; 0 if there is none."""
        if (last := self._last_deletions.get(key, 0)) < before:
            return last
        earlier = self._earlier_deletions.get(key, ())
        at = bisect_left(earlier, before)
        return earlier[at - 1] if at else 0

    def _find_old_row(self, revision: int, key: bytes) -> bytes | None:
        """The row that the change of ``key`` at ``revision`` replaced."""
        for changed_at, changed, old, _ in self._iter_changes_from(revision):
            if changed == key and changed_at == revision:
                return old
            if changed_at > revision:
                break
        raise KeyError(f"no change of {key!r} at {revision}")

    def compactable_revision(self, keep: int, before_ms: float, max_bytes: float = inf) -> int:
        """Returns the revision up to which whole blocks can be discarded, or 0 if none can.

        At least ``keep`` changes stay. Beyond these, only changes younger than ``before_ms`` (cluster time)
        stay. But no more than ``max_bytes`` stay, except in the last block.
        """
        left = len(self)
        left_bytes = self.size_bytes
        upto = 0
        for block, size_bytes, next_begun_ms in zip(
            self._blocks, self._sizes, self._start_times_ms[1:], strict=False
        ):
            left -= len(block)
            if left < keep and next_begun_ms >= before_ms and left_bytes <= max_bytes:
                break
            left_bytes -= size_bytes
            upto = block[-1][0]
        return upto

    # -- snapshots -----------------------------------------------------------------------------------------

    def export_blocks(self) -> list[tuple[int, list[Change]]]:
        """Returns (begun_ms, changes) for each block. Changes that are appended later aren't included."""
        blocks = [*self._blocks[:-1], self._last_block.copy()]
        begun_ms = [0, *self._start_times_ms[1:]]
        return [each for each in zip(begun_ms, blocks, strict=True) if each[1]]


def _change_size_bytes(change: Change) -> int:
    _, key, _, new = change
    return len(key) + (len(new) if new is not None else 0) + _TUPLE_BYTES
