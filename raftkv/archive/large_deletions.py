"""Recognizes range deletions that are too large for the archive.

Such a deletion can't be undone anyway, so its values are evicted before the history of other keys. Clients
delete a large range in pages, by repeating one request. Its size is therefore estimated from the pages so far
and the keys that remain: by the time that the pages alone are too large, they have displaced everything else.
"""

from collections import Counter
from typing import NamedTuple

from raftkv.archive.eviction import LowPriorityRange
from raftkv.archive.range_gaps import LAST_KEY
from raftkv.archive.records import ChangeEvent
from raftkv.archive.schema import estimate_change_bytes
from raftkv.state_machine.store.row import FIRST_CLIENT_KEY
from raftkv.state_machine.store.store import Store

# A deletion has ended if its next page doesn't arrive within this time.
_MAX_PAUSE_MS = 30_000
# The number of unfinished deletions, and of oversized ones, that are remembered.
_MAX_DELETIONS = 16

KeyRange = tuple[bytes, bytes | None]


class DeletedPage(NamedTuple):
    # The range that this page and the earlier ones have deleted.
    deleted: LowPriorityRange
    size_bytes: int


class _Deletion(NamedTuple):
    """The pages of a deletion so far."""

    deleted: LowPriorityRange
    key_count: int
    size_bytes: int
    # The estimated size of the pages to come.
    remaining_bytes: float
    last_page_ms: int


class LargeDeletionTracker:
    """Adds up the pages of range deletions. Sizes are those that the changes have in the file."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._unfinished: dict[KeyRange, _Deletion] = {}
        self._oversized: list[LowPriorityRange] = []

    def record_page(self, key_range: KeyRange, event: ChangeEvent, max_bytes: float) -> DeletedPage | None:
        """Record that ``event`` has deleted the first keys of ``key_range``, or all of them.

        Returns None if that is of no interest, like a small deletion that has no other pages.
        """
        start = max(key_range[0], FIRST_CLIENT_KEY)
        end = LAST_KEY if key_range[1] is None else key_range[1]
        is_whole = key_range not in self._unfinished and not self._store.count(start, end)
        # Changes take at most twice as much space in the file as in memory.
        if is_whole and 2 * event.size_bytes <= max_bytes:
            return None
        now_ms = event.cluster_ms
        sizes = {key: len(old or b"") for _, key, old, new in event.changes if not new and start <= key < end}
        if not sizes:
            return None
        self._end_paused_deletions(now_ms, max_bytes)
        revision = self._store.revision
        size_counts = Counter(zip(map(len, sizes), sizes.values(), strict=True))
        page_bytes = sum(count * estimate_change_bytes(*size) for size, count in size_counts.items())
        deleted_end = max(sizes) + b"\0"
        remaining_count = self._store.count(deleted_end, end)
        deleted = LowPriorityRange(start, deleted_end if remaining_count else end, revision, revision)
        # One page may be all that the client wants to delete, so estimates begin with the second.
        deletion = _Deletion(deleted, len(sizes), page_bytes, 0, now_ms)
        if (earlier := self._unfinished.pop(key_range, None)) is not None:
            key_count, size_bytes = earlier.key_count + len(sizes), earlier.size_bytes + page_bytes
            deleted = earlier.deleted._replace(
                end=max(deleted.end, earlier.deleted.end), last_revision=revision
            )
            deletion = _Deletion(
                deleted, key_count, size_bytes, remaining_count * size_bytes / key_count, now_ms
            )
        if remaining_count:
            self._unfinished[key_range] = deletion
        else:
            self._end(deletion, max_bytes)
        return DeletedPage(deleted, page_bytes)

    def find_oversized(self, now_ms: int, max_bytes: float) -> list[LowPriorityRange]:
        """Return the recent deletions that are larger than ``max_bytes``, or are going to be."""
        self._end_paused_deletions(now_ms, max_bytes)
        return self._oversized + [
            deletion.deleted
            for deletion in self._unfinished.values()
            if deletion.size_bytes + deletion.remaining_bytes > max_bytes
        ]

    def _end_paused_deletions(self, now_ms: int, max_bytes: float) -> None:
        # The longest pause is first.
        for key_range, deletion in list(self._unfinished.items()):
            if now_ms - deletion.last_page_ms > _MAX_PAUSE_MS or len(self._unfinished) > _MAX_DELETIONS:
                self._end(self._unfinished.pop(key_range), max_bytes)

    def _end(self, deletion: _Deletion, max_bytes: float) -> None:
        if deletion.size_bytes > max_bytes:
            self._oversized = [*self._oversized, deletion.deleted][-_MAX_DELETIONS:]
