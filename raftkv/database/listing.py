"""Listing and counting of key ranges at a fixed revision.

Large ranges are read in small steps, so that other requests are served in between. Revisions that are no
longer in memory are reconstructed from the on-disk archive.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import islice
from operator import itemgetter
from typing import Any

from raftkv.archive.archive import Archive
from raftkv.archive.reader import make_versions_removed_error
from raftkv.archive.records import HistoricalRangePage
from raftkv.database.consistency import make_compacted_error
from raftkv.database.large_requests import yield_to_event_loop
from raftkv.state_machine.store.history import CompactedError
from raftkv.state_machine.store.range_reader import ListingPage, RangeReader, extract_folder_prefix
from raftkv.state_machine.store.row import FIRST_CLIENT_KEY, Item, has_lease
from raftkv.state_machine.store.store import Store, prefix_end

__all__ = ["ListingPage", "RangeView", "extract_folder_prefix", "merge_listings", "oldest_readable_revision"]

# Kept low because the store sorts its keys lazily, so seeking to each folder may trigger a sort.
_FOLDERS_PER_STEP = 40
_ITEMS_PER_STEP = 1_000
# Appending this to a key gives the smallest key after it.
_NEXT_KEY_SUFFIX = b"\0"


class RangeView:
    """A key range as of one revision.

    Reads raise ``RevisionCompacted`` once neither memory nor the archive has that revision, and ``TimedOut``
    while the archive is blocked, or still fetching the revision from other members.
    """

    def __init__(
        self,
        store: Store,
        revision: int,
        start: bytes,
        end: bytes | None,
        hidden_key_filter: Callable[[bytes], bool] | None = None,
        *,
        check_ownership: Callable[[], None] = lambda: None,
        archive: Archive | None = None,
    ) -> None:
        """Create a view of ``[start, end)`` that omits the keys for which ``hidden_key_filter`` is true.

        In a sharded store, ``check_ownership`` must raise if the keys have moved to another Raft group,
        because the history doesn't record shard moves.
        """
        self._check_ownership = check_ownership
        self.revision = revision
        self._store = store
        self._hidden_key_filter = hidden_key_filter
        self._start = start
        self._end = end
        # The archive isn't used for internal keys, which sort below ``FIRST_CLIENT_KEY``.
        self._archive = archive if start >= FIRST_CLIENT_KEY else None
        self._memory_reader = RangeReader(store, revision, start, end, hidden_key_filter, use_cache=True)

    @property
    def is_in_memory(self) -> bool:
        """Whether the range can currently be read without the archive."""
        return self.revision >= self._store.history.compacted_revision

    async def count(self) -> int:
        """Return the number of keys in the range."""
        if self._hidden_key_filter is None and await self._try_refresh_memory_reader():
            return self._memory_reader.count()

        # Slow path, needed only during a shard move or when reading from the archive.
        count = 0
        resume_key = None
        while True:
            page = await self.read_page(_ITEMS_PER_STEP, resume_key=resume_key, keys_only=True)
            count += len(page.items)
            if (resume_key := page.resume_key) is None:
                return count
            await yield_to_event_loop()

    async def read_page(
        self,
        limit: int | None,
        *,
        resume_key: bytes | None = None,
        reverse: bool = False,
        delimiter: bytes = b"",
        prefix: bytes = b"",
        max_bytes: int | None = None,
        keys_only: bool = False,
    ) -> ListingPage:
        """Return a page of items and folders (common prefixes, as in S3), reading it in several steps.

        The arguments are as for ``RangeReader.read_page``, but ``limit`` may be None for no limit.

        ``resume_key`` comes from the previous page. For example, resuming the range ``[a, z)`` at ``m`` reads
        ``[m, z)``, or ``[a, m)`` in reverse.
        """
        items: list[tuple[bytes, Item]] = []
        folders: list[bytes] = []
        size_bytes = 0
        while True:
            step_limit = _FOLDERS_PER_STEP if delimiter else _ITEMS_PER_STEP
            if limit is not None:
                step_limit = min(step_limit, limit - len(items) - len(folders))
            step = await self._read_page_step(
                step_limit,
                resume_key=resume_key,
                reverse=reverse,
                delimiter=delimiter,
                prefix=prefix,
                max_bytes=None if max_bytes is None else max_bytes - size_bytes,
                keys_only=keys_only,
            )
            items += step.items
            folders += step.folders
            size_bytes += step.size_bytes
            resume_key = step.resume_key
            reached_limit = len(items) + len(folders) == limit
            # Unless it was interrupted or the range ended, a step is short because the next item didn't fit.
            is_short_step = len(step.items) + len(step.folders) < step_limit
            is_page_full = reached_limit or size_bytes == max_bytes or is_short_step
            if resume_key is None or (is_page_full and not step.is_interrupted):
                return ListingPage(items, folders, resume_key, size_bytes)
            await yield_to_event_loop()

    async def read_rows(
        self, limit: int, resume_key: bytes | None, *, reverse: bool
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """Return up to ``limit`` (key, encoded item) pairs, and the resume key (None at the end).

        As with ``RangeReader.read_rows``, more rows may follow even if the list is empty.
        """
        if await self._try_refresh_memory_reader():
            return self._memory_reader.read_rows(limit, resume_key, reverse=reverse)
        start, end = self._remaining_range(resume_key, reverse=reverse)
        reader, key_after_reader = await self._open_archive_reader(start, end, limit, reverse=reverse)
        rows, next_resume_key = reader.read_rows(limit, resume_key=None, reverse=reverse)
        return rows, next_resume_key or key_after_reader

    def _remaining_range(self, resume_key: bytes | None, *, reverse: bool) -> tuple[bytes, bytes | None]:
        if resume_key is None:
            return self._start, self._end
        return (self._start, resume_key) if reverse else (resume_key, self._end)

    async def _try_refresh_memory_reader(self) -> bool:
        """Update the in-memory reader with the changes since the last step, and return whether it is usable.

        False means that the changes are no longer in memory, so the caller must read from the archive.
        """
        try:
            while not self._memory_reader.catch_up():
                await yield_to_event_loop()
        except CompactedError:
            return False
        self._check_ownership()
        return True

    async def _read_page_step(
        self, limit: int, *, resume_key: bytes | None, reverse: bool, **options: Any
    ) -> ListingPage:
        """Perform one step of ``read_page``, from memory if possible, and otherwise from the archive."""
        if await self._try_refresh_memory_reader():
            return self._memory_reader.read_page(limit, resume_key=resume_key, reverse=reverse, **options)
        start, end = self._remaining_range(resume_key, reverse=reverse)
        # Cover one extra key, to learn whether the range has more.
        reader, key_after_reader = await self._open_archive_reader(
            start, end, min(_ITEMS_PER_STEP, limit + 1), reverse=reverse
        )
        step = reader.read_page(limit, resume_key=end if reverse else start, reverse=reverse, **options)
        if step.resume_key is not None or key_after_reader is None:
            return step

        # The reader's keys are exhausted, but the range continues. The last folder may continue too, so skip
        # the rest of it, or it would be listed twice.
        if step.folders:
            key_after_reader = _skip_past_folder(key_after_reader, step.folders[-1], reverse=reverse)
        return replace(step, resume_key=key_after_reader, is_interrupted=key_after_reader is not None)

    async def _open_archive_reader(
        self, start: bytes, end: bytes | None, limit: int, *, reverse: bool
    ) -> tuple[RangeReader, bytes | None]:
        """Return a reader for roughly the first ``limit`` keys of a range, and the key to resume at.

        The reader starts from the current rows, and substitutes the archived rows of the keys that have
        changed since ``self.revision``. For example, if the only change since then is a put of ``b``, it uses
        the row that this put replaced, and the current rows of all other keys.
        """
        store = self._store
        archive = self._archive
        # This loop repeats only if the in-memory history is compacted during an attempt.
        while archive is not None and await archive.reader.wait_until_readable(self.revision):
            current_revision = store.revision
            current_row = store.get_row(start) if _is_single_key_range(start, end) else None

            # Limit this step to ``max_keys`` current keys. Some may not have existed at ``self.revision``, so
            # a tiny ``limit`` is raised, to avoid a separate archive read for each of them.
            max_keys = max(limit, _FOLDERS_PER_STEP)
            resume_key = _find_resume_key(store, start, end, max_keys, reverse=reverse)
            step_start, step_end = _truncate_range(start, end, resume_key, reverse=reverse)
            archived = await archive.reader.read_range_at(
                step_start, step_end, self.revision, max_keys, reverse=reverse
            )
            if archived.unavailable_keys:
                raise make_versions_removed_error(archived.unavailable_keys[0])

            # Shorten the step further if the archive's page ends earlier.
            resume_key = archived.next_key or resume_key
            step_start, step_end = _truncate_range(start, end, resume_key, reverse=reverse)
            _raise_if_archive_gap_affects_range(archived, step_start, step_end, current_row)
            reader = RangeReader(store, current_revision, step_start, step_end, self._hidden_key_filter)
            reader.preload_old_rows(
                (record.key, record.old) for record in archived.records if not self._is_hidden(record.key)
            )
            try:
                while not reader.catch_up():
                    await yield_to_event_loop()
                self._check_ownership()
            except CompactedError:
                continue
            return reader, resume_key
        raise make_compacted_error(store, self.revision, oldest_readable_revision(store, archive))

    def _is_hidden(self, key: bytes) -> bool:
        return self._hidden_key_filter is not None and self._hidden_key_filter(key)


def _is_single_key_range(start: bytes, end: bytes | None) -> bool:
    return end == start + _NEXT_KEY_SUFFIX


def _find_resume_key(
    store: Store, start: bytes, end: bytes | None, key_count: int, *, reverse: bool
) -> bytes | None:
    """Return where to resume after a range's first ``key_count`` current keys, or None if it has no more."""
    remaining_rows = islice(store.iter_rows(start, end, reverse=reverse), key_count, None)
    next_key = next((key for key, _ in remaining_rows), None)
    if next_key is None:
        return None
    return next_key + _NEXT_KEY_SUFFIX if reverse else next_key


def _truncate_range(
    start: bytes, end: bytes | None, resume_key: bytes | None, *, reverse: bool
) -> tuple[bytes, bytes | None]:
    """Return the part of ``[start, end)`` that is listed before ``resume_key`` is reached."""
    if not resume_key:
        return start, end
    return (resume_key, end) if reverse else (start, resume_key)


def _skip_past_folder(resume_key: bytes, folder: bytes, *, reverse: bool) -> bytes | None:
    """Return ``resume_key``, moved past ``folder`` if needed, or None if no key can follow the folder."""
    if reverse:
        return min(resume_key, folder)
    folder_end = prefix_end(folder)
    return None if folder_end is None else max(resume_key, folder_end)


def _raise_if_archive_gap_affects_range(
    archived: HistoricalRangePage, start: bytes, end: bytes | None, current_row: bytes | None
) -> None:
    """Raise ``RevisionCompacted`` if changes to ``[start, end)`` may have been evicted from the archive.

    ``current_row`` is only used if the range is a single key.
    """
    # A single key's past row is the one that its next change replaced, or else its current row.
    past_row = archived.records[0].old if archived.records else current_row
    is_unleased_key = _is_single_key_range(start, end) and past_row is not None and not has_lease(past_row)
    for gap in archived.range_gaps:
        overlap_start = max(start, gap.start)
        overlaps_range = gap.contains_key(overlap_start) and (end is None or overlap_start < end)
        is_harmless = gap.is_leased_only and is_unleased_key
        if overlaps_range and not is_harmless:
            raise make_versions_removed_error(overlap_start)


def oldest_readable_revision(store: Store, archive: Archive | None) -> int:
    """Return the oldest revision that a read can request, from memory or from the archive."""
    oldest_in_memory = store.history.compacted_revision
    return oldest_in_memory if archive is None else min(oldest_in_memory, archive.reader.oldest_revision)


def merge_listings(
    parts: Sequence[ListingPage], limit: int, max_bytes: int | None, *, reverse: bool
) -> ListingPage:
    """Merge one page from each Raft group of a sharded store, all read with the same options."""
    if len(parts) == 1:
        return parts[0]
    # The merged page must not extend past the point where any group's page was truncated.
    resume_keys = (part.resume_key for part in parts if part.resume_key is not None)
    resume_key = max(resume_keys, default=None) if reverse else min(resume_keys, default=None)
    # Folders map to None. The dict deduplicates folders that have keys in several groups.
    elements: dict[bytes, Item | None] = {folder: None for part in parts for folder in part.folders}
    elements |= {key: item for part in parts for key, item in part.items}
    merged: list[tuple[bytes, Item | None]] = []
    size_bytes = 0
    for name, item in sorted(elements.items(), key=itemgetter(0), reverse=reverse):
        if resume_key is not None:
            belongs_to_next_page = name < resume_key if reverse else name >= resume_key
            if belongs_to_next_page:
                break
        element_bytes = len(name) + (0 if item is None else len(item.value))
        exceeds_max_bytes = max_bytes is not None and size_bytes + element_bytes > max_bytes
        # The first element is returned regardless of its size.
        if len(merged) == limit or (merged and exceeds_max_bytes):
            last_name, last_item = merged[-1]
            resume_key = _resume_key_after(last_name, is_folder=last_item is None, reverse=reverse)
            break
        merged.append((name, item))
        size_bytes += element_bytes
    items = [(name, item) for name, item in merged if item is not None]
    folders = [name for name, item in merged if item is None]
    return ListingPage(items, folders, resume_key, size_bytes)


def _resume_key_after(name: bytes, *, is_folder: bool, reverse: bool) -> bytes | None:
    """Return the key at which a listing resumes after the key or folder ``name``."""
    if reverse:
        return name
    return prefix_end(name) if is_folder else name + _NEXT_KEY_SUFFIX
