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

from raftkv.kv.store.row import MAX_REVISION, mod_revision_of
from raftkv.kv.store.slices import batched

Change = tuple[int, bytes, bytes | None, bytes | None]
"""(revision, key, old row, new row); None means that there is no row"""

BLOCK_BYTES = 256 << 10
MAX_CHANGES = 100_000
MAX_BYTES = 64 << 20  # of keys and new rows

_REVISION, _OLD = itemgetter(0), itemgetter(2)
_FREED_BYTES = 8 << 20  # at once, which takes about a millisecond
_FREED_CHANGE_BYTES = 2 << 10  # freeing a change takes as long as freeing so many bytes
_FREED_CHANGES = _FREED_BYTES // _FREED_CHANGE_BYTES
_MAX_LAST_COMPACTED = 10_000
_TUPLE_BYTES = 80
_MANY = 8  # fewer changes may have large values, and are cheaper to add one by one
_MAX_STEPS = 16  # back through a key's changes, before scanning all later changes instead


class Compacted(Exception):
    """The requested revision is compacted. ``oldest`` is the first one that can be read or watched from."""

    def __init__(self, oldest: int) -> None:
        super().__init__(f"revisions before {oldest} are compacted")
        self.oldest = oldest


class Allowance(NamedTuple):
    """How much more than usual is kept until ``revision`` is compacted: an imported history has any
    length.
    """

    revision: int = 0
    changes: int = 0
    size_bytes: int = 0


_UNLIMITED = Allowance(MAX_REVISION, MAX_REVISION, MAX_REVISION)


class History:
    """The changes with a revision above ``compacted``. ``checksum`` covers all changes since the history
    began, in order: two state machines with equal checksums at the same revision had the same changes.
    """

    def __init__(self, compacted: int, checksum: int = 0) -> None:
        self.compacted = compacted
        self.checksum = checksum
        self.mark: tuple[int, int] | None = None  # (revision, checksum) where the last block ended
        self.allowance = Allowance()
        # The changes at ``compacted``, where etcd's watches may start; as in etcd, without the old rows.
        # None: unknown, or too many. Not in snapshots.
        self.last_compacted: list[Change] | None = None
        self.time_ms = 0  # the current cluster time
        # NB: one entry per block. All changes of a revision are in one block. The first entry is never read.
        self._blocks: list[list[Change]] = [[]]
        self._firsts: list[int] = [0]  # the first revision in the block
        self._begun_ms: list[int] = [0]  # the cluster time when the block began
        self._sizes: list[int] = [0]  # that of the last block is set when it is full
        self._len = self._bytes = 0  # of all blocks but the last
        self._last: list[Change] = self._blocks[0]
        self._room = BLOCK_BYTES  # free bytes in the last block
        self._deleted: dict[bytes, int] = {}  # the last revision at which each key was deleted
        self._deleted_before: dict[bytes, list[int]] = {}  # the others. NB: a list for each key is too slow
        self._gone: deque[list[Change]] = deque()  # compacted changes that still use memory

    def __len__(self) -> int:
        return self._len + len(self._last)

    @property
    def size_bytes(self) -> int:
        return self._bytes + BLOCK_BYTES - self._room

    @property
    def last_revision(self) -> int:
        """The revision of the last change; ``compacted`` if there is none."""
        return self._last[-1][0] if self._last else self.compacted

    # -- changing it ---------------------------------------------------------------------------------------

    def extend(self, changes: Iterable[Change]) -> None:
        """Append ``changes``, which must be in order, and not before the last change."""
        last, room, checksum, deleted = self._last, self._room, self.checksum, self._deleted
        for change in changes:
            revision, key, _, new = change
            if room <= 0 and last[-1][0] != revision:
                self._room, self.checksum = room, checksum
                self._next_block(revision)
                last, room = self._last, self._room
            last.append(change)
            if new is None:
                room -= len(key) + _TUPLE_BYTES
                checksum = crc32(key, checksum ^ revision & 0xFFFFFFFF)
                if key in deleted:
                    self._deleted_before.setdefault(key, []).append(deleted[key])
                deleted[key] = revision
            else:
                room -= len(key) + len(new) + _TUPLE_BYTES
                checksum = crc32(new, crc32(key, checksum))
        self._room, self.checksum = room, checksum

    def extend_puts(self, changes: Sequence[Change]) -> None:
        """``extend`` for changes that delete no key, which are nearly all changes on a busy node."""
        if len(changes) >= _MANY:
            parts = [part for _, key, _, new in changes for part in (key, new) if part is not None]
            room = self._room - sum(map(len, parts)) - len(changes) * _TUPLE_BYTES
            if room > 0:  # else one of the changes begins a new block
                self._last += changes
                # NB: the CRC of joined parts equals that of the parts one after the other.
                self._room, self.checksum = room, crc32(b"".join(parts), self.checksum)
                return
        self.extend(changes)

    def draft(self) -> History:
        """An empty history, to ``extend`` with the changes of the next revision. NB: it shares the index of
        deletions, in which readers ignore later revisions.
        """
        draft = History(self.last_revision, self.checksum)
        draft._deleted, draft._deleted_before = self._deleted, self._deleted_before
        return draft

    def publish(self, draft: History) -> None:
        """Append the changes of ``draft``."""
        if self._room <= 0 and draft._last:
            self._next_block(draft.last_revision)
        self._last += draft._last
        self._room -= draft.size_bytes
        self.checksum = draft.checksum

    def adopt(self, changes: Sequence[Change], begun_ms: int | None = None) -> None:
        """``extend`` for changes from a snapshot or an import: nothing is discarded, and the checksum stays.
        ``begun_ms``: they begin one of ``blocks``.
        """
        before = self.checksum, self.mark, self.allowance, self.time_ms
        self.allowance = _UNLIMITED
        if begun_ms is not None and self._last:
            self.time_ms = begun_ms
            self._next_block(changes[0][0])
        self.extend(changes)
        self.checksum, self.mark, self.allowance, self.time_ms = before

    def _is_too_long(self) -> bool:
        more = self.allowance if self.compacted < self.allowance.revision else Allowance()
        return self._len > MAX_CHANGES + more.changes or self._bytes > MAX_BYTES + more.size_bytes

    def _next_block(self, revision: int) -> None:
        self.mark = max(self._last[-1][0], self.allowance.revision), self.checksum
        full_bytes = self._sizes[-1] = BLOCK_BYTES - self._room
        self._bytes += full_bytes
        self._len += len(self._last)
        self._last, self._room = [], BLOCK_BYTES
        self._blocks.append(self._last)
        self._firsts.append(revision)
        self._begun_ms.append(self.time_ms)
        self._sizes.append(0)
        # The block that has just ended stays, however large: watchers may not have read it yet.
        while self._is_too_long() and len(self._blocks) > 2:
            self.compact(self._blocks[0][-1][0])
        self.free_some(full_bytes)  # so that freeing keeps up, however large the entries are

    def compact(self, revision: int) -> None:
        """Discard the changes up to ``revision``. Does nothing if they are already gone. ``free_some`` frees
        the memory later: freeing 100,000 changes or 1,000 large values at once takes up to 100 ms.
        """
        if revision <= self.compacted:
            return
        self.compacted = revision
        last = takewhile(lambda change: change[0] == revision, self._from(revision))
        self.last_compacted = [
            (revision, key, None, new) for _, key, _, new in islice(last, _MAX_LAST_COMPACTED)
        ]
        if next(last, None) is not None:
            self.last_compacted = None
        while len(self._blocks) > 1 and self._blocks[0][-1][0] <= revision:
            self._gone.append(self._blocks[0])
            self._bytes -= self._sizes[0]
            self._len -= len(self._blocks[0])
            for each in (self._blocks, self._firsts, self._begun_ms, self._sizes):
                del each[0]
        self._cut_first(revision)

    def free_some(self, room: int = _FREED_BYTES) -> None:
        """Free about ``room`` bytes of compacted changes. Of the rows, only the old ones count: a new row is
        still in the store, or is the old row of a later change.
        """
        while self._gone and room > 0:
            block = self._gone.popleft()
            if len(block) > _FREED_CHANGES:  # a large revision
                self._gone.extendleft(reversed([*batched(block, _FREED_CHANGES)]))
                continue
            size_bytes = sum(map(len, filter(None, map(_OLD, block)))) + _FREED_CHANGE_BYTES * len(block)
            if size_bytes > _FREED_BYTES and (half := len(block) // 2):
                self._gone.extendleft((block[half:], block[:half]))
            else:
                self._forget(block)
                room -= size_bytes

    def _cut_first(self, revision: int) -> None:
        """Remove the compacted part of the first block. NB: an export may still use the old list."""
        block = self._blocks[0]
        at = bisect_right(block, revision, key=_REVISION)
        if not at:
            return
        self._gone.append(block[:at])
        # NB: a large revision ends its block, so it isn't visited.
        gone_bytes = self.size_bytes if at == len(self) else sum(map(_size_of, block[:at]))
        kept = self._blocks[0] = block[at:]
        if block is self._last:
            self._last = kept
            self._room += gone_bytes
        else:
            self._bytes -= gone_bytes
            self._sizes[0] -= gone_bytes
            self._len -= at

    def _forget(self, changes: list[Change]) -> None:
        if not self._deleted:
            return
        # NB: not one by one, as a key may have been deleted tens of thousands of times.
        for key, times in Counter([key for _, key, _, new in changes if new is None]).items():
            before = self._deleted_before.pop(key, ())
            if times > len(before):
                del self._deleted[key]
            elif times < len(before):
                self._deleted_before[key] = list(before[times:])

    # -- reading it ----------------------------------------------------------------------------------------

    def check(self, revision: int) -> None:
        """Raises ``Compacted`` if the store can't be read at ``revision`` any more."""
        if revision < self.compacted:
            raise Compacted(self.compacted)

    def since(self, revision: int, skipped: int = 0) -> Iterator[Change]:
        """The changes after ``revision``, in order, without the first ``skipped`` ones of the next revision.
        It must not change meanwhile. Raises ``Compacted``.
        """
        self.check(revision)
        return self._from(revision + 1, skipped)

    def _from(self, revision: int, skipped: int = 0) -> Iterator[Change]:
        at = max(0, bisect_right(self._firsts, revision) - 1)
        block = self._blocks[at]
        # NB: ``islice`` would visit all earlier changes of the block.
        rest = map(
            block.__getitem__, range(bisect_left(block, revision, key=_REVISION) + skipped, len(block))
        )
        return chain(rest, chain.from_iterable(islice(self._blocks, at + 1, None)))

    def changes_at(self, revision: int) -> list[Change]:
        """The changes of one revision that isn't compacted."""
        block = self._blocks[max(0, bisect_right(self._firsts, revision) - 1)]
        return block[
            bisect_left(block, revision, key=_REVISION) : bisect_right(block, revision, key=_REVISION)
        ]

    def row_at(self, key: bytes, now: bytes | None, revision: int) -> bytes | None:
        """``key``'s row at ``revision``, given its current row ``now``. Raises ``Compacted``."""
        self.check(revision)
        row, before = now, self.last_revision + 1
        for _ in range(_MAX_STEPS):
            if row is None:
                before = self._deleted_at(key, before)
                if before <= revision:
                    return None
            else:
                before = mod_revision_of(row)
                if before <= revision:
                    return row
            row = self._old_row(before, key)
        return next(old for _, changed, old, _ in self._from(revision + 1) if changed == key)

    def _deleted_at(self, key: bytes, before: int) -> int:
        """The last revision below ``before`` at which ``key`` was deleted; 0 if there is none."""
        if (last := self._deleted.get(key, 0)) < before:
            return last
        earlier = self._deleted_before.get(key, ())
        at = bisect_left(earlier, before)
        return earlier[at - 1] if at else 0

    def _old_row(self, revision: int, key: bytes) -> bytes | None:
        """The row that the change of ``key`` at ``revision`` replaced."""
        for changed_at, changed, old, _ in self._from(revision):
            if changed == key and changed_at == revision:
                return old
            if changed_at > revision:
                break
        raise KeyError(f"no change of {key!r} at {revision}")

    def compactable(self, keep: int, before_ms: float, max_bytes: float = inf) -> int:
        """The revision up to which whole blocks can be discarded, 0 if none. At least ``keep`` changes stay;
        beyond these, only those younger than ``before_ms`` (cluster time). But no more than ``max_bytes``
        stay, except in the last block.
        """
        left, left_bytes, upto = len(self), self.size_bytes, 0
        for block, size_bytes, next_begun_ms in zip(
            self._blocks, self._sizes, self._begun_ms[1:], strict=False
        ):
            left -= len(block)
            if left < keep and next_begun_ms >= before_ms and left_bytes <= max_bytes:
                break
            left_bytes -= size_bytes
            upto = block[-1][0]
        return upto

    # -- snapshots -----------------------------------------------------------------------------------------

    def blocks(self) -> list[tuple[int, list[Change]]]:
        """(begun_ms, changes) of each block. Changes that are appended later aren't included."""
        blocks = [*self._blocks[:-1], self._last.copy()]
        begun_ms = [0, *self._begun_ms[1:]]
        return [each for each in zip(begun_ms, blocks, strict=True) if each[1]]


def _size_of(change: Change) -> int:
    _, key, _, new = change
    return len(key) + (len(new) if new is not None else 0) + _TUPLE_BYTES
