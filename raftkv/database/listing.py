"""Lists and counts of large ranges: read in small steps, with other requests served between them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from operator import itemgetter
from typing import Any, Protocol

from raftkv.archive.archive import Archive, make_versions_removed_error
from raftkv.archive.records import HistoricalRange
from raftkv.database.consistency import make_compacted_error
from raftkv.database.large_requests import ARCHIVE_READ_BYTES, yield_to_event_loop
from raftkv.errors import RevisionCompacted
from raftkv.state_machine.store.history import CompactedError
from raftkv.state_machine.store.range_reader import ListingPage, RangeReader, extract_folder
from raftkv.state_machine.store.row import FIRST_KEY, Item, has_lease
from raftkv.state_machine.store.store import Store, prefix_end

__all__ = [
    "ListingPage",
    "RangeView",
    "extract_folder",
    "get_item_at_revision",
    "merge_listings",
    "oldest_readable_revision",
]

# One step lists at most this many folders, because each may be in a bucket that must still be sorted.
_FOLDERS_PER_STEP = 40
_ITEMS_PER_STEP = 1_000


class RangeView:
    """A range of keys at one revision. All methods raise ``RevisionCompacted`` once that can't be read."""

    def __init__(
        self,
        store: Store,
        revision: int,
        start: bytes,
        end: bytes | None,
        hides: Callable[[bytes], bool] | None = None,
        *,
        check: Callable[[], None] = lambda: None,
        archive: Archive | None = None,
    ) -> None:
        """``hides`` says which keys to leave out, if any. ``check`` raises if the store no longer has the
        keys: the history doesn't show that rows have moved.
        """
        self._check_ownership = check
        self.revision = revision
        self._store = store
        self._hidden_key_filter = hides
        self._start = start
        self._end = end
        self._archive = archive if start >= FIRST_KEY else None
        self._reader = RangeReader(store, revision, start, end, hides)

    @property
    def is_in_memory(self) -> bool:
        """Whether the range can be read without the archive now."""
        return self.revision >= self._store.history.compacted

    async def count(self) -> int:
        """How many keys there are."""
        if self._hidden_key_filter is None and await self._catch_up():
            return self._reader.count()

        # Counting page by page is rare: it happens while shards move, or from the archive.
        count = 0
        bound = None
        while True:
            page = await self.read_page(_ITEMS_PER_STEP, bound=bound, keys_only=True)
            count += len(page.items)
            if (bound := page.next_bound) is None:
                return count
            await yield_to_event_loop()

    async def read_page(
        self,
        limit: int | None,
        *,
        bound: bytes | None = None,
        reverse: bool = False,
        delimiter: bytes = b"",
        prefix: bytes = b"",
        max_bytes: int | None = None,
        keys_only: bool = False,
    ) -> ListingPage:
        """Returns a page like ``RangeReader.read_page``, but of any length. ``limit`` may be None for all keys."""
        items: list[tuple[bytes, Item]] = []
        folders: list[bytes] = []
        size_bytes = 0
        while True:
            wanted = _FOLDERS_PER_STEP if delimiter else _ITEMS_PER_STEP
            if limit is not None:
                wanted = min(wanted, limit - len(items) - len(folders))
            part = await self._read_partial_page(
                wanted,
                bound=bound,
                reverse=reverse,
                delimiter=delimiter,
                prefix=prefix,
                max_bytes=None if max_bytes is None else max_bytes - size_bytes,
                keys_only=keys_only,
            )
            items += part.items
            folders += part.folders
            size_bytes += part.size_bytes
            bound = part.next_bound
            # A part ends early when it reaches the limit on bytes.
            ended_early = len(part.items) + len(part.folders) < wanted
            has_enough = len(items) + len(folders) == limit or size_bytes == max_bytes
            if bound is None or ((ended_early or has_enough) and not part.is_paused):
                return ListingPage(items, folders, bound, size_bytes)
            await yield_to_event_loop()

    async def read_rows(
        self, limit: int, bound: bytes | None, *, reverse: bool
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """Returns rows and where the range continues, like ``state_machine.store.range_reader.RangeReader.read_rows``."""
        if await self._catch_up():
            return self._reader.read_rows(limit, bound, reverse=reverse)
        start, end = self._remaining_range(bound, reverse=reverse)
        reader, beyond = await self._open_archive_reader(start, end, limit, reverse=reverse)
        rows, rest = reader.read_rows(limit, None, reverse=reverse)
        return rows, rest or beyond

    def _remaining_range(self, bound: bytes | None, *, reverse: bool) -> tuple[bytes, bytes | None]:
        if bound is None:
            return self._start, self._end
        return (self._start, bound) if reverse else (bound, self._end)

    async def _catch_up(self) -> bool:
        """Accounts for the changes since the last step. Returns False if they are no longer in memory."""
        try:
            while not self._reader.catch_up():
                await yield_to_event_loop()
        except CompactedError:
            return False
        self._check_ownership()
        return True

    async def _read_partial_page(
        self, limit: int, *, bound: bytes | None, reverse: bool, **options: Any
    ) -> ListingPage:
        if await self._catch_up():
            return self._reader.read_page(limit, bound=bound, reverse=reverse, **options)
        start, end = self._remaining_range(bound, reverse=reverse)
        reader, rest = await self._open_archive_reader(
            start, end, min(_ITEMS_PER_STEP, limit + 1), reverse=reverse
        )
        part = reader.read_page(limit, bound=end if reverse else start, reverse=reverse, **options)
        if part.next_bound is not None or rest is None:
            return part

        # The last folder may continue beyond this step.
        if part.folders:
            beyond = part.folders[-1] if reverse else prefix_end(part.folders[-1])
            rest = beyond and (min if reverse else max)(rest, beyond)
        return replace(part, next_bound=rest, is_paused=rest is not None)

    async def _open_archive_reader(
        self, start: bytes, end: bytes | None, limit: int, *, reverse: bool
    ) -> tuple[RangeReader, bytes | None]:
        """A reader for about ``limit`` keys at the beginning of a range, and where the range continues."""
        store = self._store
        archive = self._archive
        while archive is not None and await archive.can_read(self.revision):
            now = store.revision
            only_row = store.get_row(start) if end == start + b"\0" else None
            rows = islice(store.rows(start, end, reverse=reverse), max(limit, _FOLDERS_PER_STEP), None)
            rest = next((key + b"\0" * reverse for key, _ in rows), None)
            low, high = (rest or start, end) if reverse else (start, rest or end)
            former = await archive.read_range_at(
                low, high, self.revision, max(limit, _FOLDERS_PER_STEP), reverse=reverse
            )
            if former.unknown_keys:
                raise make_versions_removed_error(former.unknown_keys[0])
            rest = former.next_key or rest
            low, high = (rest or start, end) if reverse else (start, rest or end)
            _check_range_gaps(former, low, high, only_row)
            reader = RangeReader(store, now, low, high, self._hidden_key_filter)
            reader.override_rows(
                (each.key, each.old) for each in former.records if not self._is_hidden(each.key)
            )
            # If the history in memory was trimmed meanwhile, try again.
            with suppress(CompactedError):
                while not reader.catch_up():
                    await yield_to_event_loop()
                self._check_ownership()
                return reader, rest
        raise make_compacted_error(store, self.revision, oldest_readable_revision(store, archive))

    def _is_hidden(self, key: bytes) -> bool:
        return self._hidden_key_filter is not None and self._hidden_key_filter(key)


def _check_range_gaps(
    former: HistoricalRange, start: bytes, end: bytes | None, only_row: bytes | None
) -> None:
    """Raises ``RevisionCompacted`` if a range gap may hide a key.

    ``only_row`` is the current row, if the range is a single key.
    """
    row = former.records[0].old if former.records else only_row
    is_permanent = end == start + b"\0" and row is not None and not has_lease(row)
    for gap in former.range_gaps:
        key = max(start, gap.start)
        if gap.contains_key(key) and (end is None or key < end) and not (gap.is_leased and is_permanent):
            raise make_versions_removed_error(key)


class ReadableDatabase(Protocol):
    """The part of ``Database`` that ``get_item_at_revision`` needs."""

    def get_local(self, key: bytes, revision: int = 0) -> Item | None: ...

    def open_range(self, start: bytes, end: bytes | None, revision: int = 0) -> RangeView: ...


async def get_item_at_revision(
    database: ReadableDatabase, key: bytes, revision: int, reserve: Callable[[int], None] = lambda _: None
) -> Item | None:
    """Returns ``database.item``, even if only the archive has that revision.

    Before the archive is read, ``reserve`` is called with the number of bytes that this may need.
    """
    with suppress(RevisionCompacted):
        return database.get_local(key, revision)
    view = database.open_range(key, key + b"\0", revision)
    reserve(ARCHIVE_READ_BYTES)
    page = await view.read_page(1)
    return next((item for _, item in page.items), None)


def oldest_readable_revision(store: Store, archive: Archive | None) -> int:
    """Returns the oldest revision that can be read by its number."""
    in_memory = store.history.compacted
    return in_memory if archive is None else min(in_memory, archive.oldest_revision)


def merge_listings(
    parts: Sequence[ListingPage], limit: int, max_bytes: int | None, *, reverse: bool
) -> ListingPage:
    """Merges the pages that several groups have read with the same options into one page."""
    if len(parts) == 1:
        return parts[0]
    # A part that has more ends the page where it ended.
    rest = (max if reverse else min)(
        (part.next_bound for part in parts if part.next_bound is not None), default=None
    )
    # A folder has no item, and may have keys in several groups.
    elements: dict[bytes, Item | None] = {folder: None for part in parts for folder in part.folders}
    elements |= {key: item for part in parts for key, item in part.items}
    found: list[tuple[bytes, Item | None]] = []
    size_bytes = 0
    for name, item in sorted(elements.items(), key=itemgetter(0), reverse=reverse):
        if rest is not None and (name < rest if reverse else name >= rest):
            break
        more_bytes = len(name) + (0 if item is None else len(item.value))
        if len(found) == limit or (max_bytes is not None and found and size_bytes + more_bytes > max_bytes):
            last, last_item = found[-1]
            rest = last if reverse else prefix_end(last) if last_item is None else last + b"\0"
            break
        found.append((name, item))
        size_bytes += more_bytes
    items = [(name, item) for name, item in found if item is not None]
    return ListingPage(items, [name for name, item in found if item is None], rest, size_bytes)
