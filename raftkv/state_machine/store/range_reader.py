"""Reading a key range at a fixed revision, incrementally, while the store keeps changing.

A ``RangeReader`` can list the range, group it into *folders* (common prefixes, as in S3), and count its keys.
It retains the old *rows* (packed values and metadata) of the keys that have changed since its revision, and
reads all other rows from the store. Before each read, it must ``catch_up`` with the store's latest changes.
Readers can share the old rows (``range_changes.py``).

Each call visits a bounded number of rows, because the store may hold 100,000 keys that didn't exist at the
reader's revision and must be skipped.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import accumulate, chain, islice
from operator import add, itemgetter

from raftkv.state_machine.store.range_changes import ABSENT, RangeChanges
from raftkv.state_machine.store.row import FIRST_CLIENT_KEY, Item, to_client_key, unpack_item
from raftkv.state_machine.store.store import Store, prefix_end

# Processing this many changes takes a few milliseconds.
MAX_CHANGES_PER_CATCH_UP = 2_000
# One call of ``read_page`` skips at most this many newer or hidden keys, which takes a few milliseconds.
_MAX_SKIPPED_KEYS = 5_000
# A placeholder item for keys-only listings, which don't decode rows.
_EMPTY_ITEM = Item(b"", 0, 0, 0, None)


@dataclass(frozen=True, slots=True)
class ListingPage:
    """A page of a listing. ``items`` and ``folders`` are each in the requested order."""

    items: list[tuple[bytes, Item]]
    folders: list[bytes]
    # The start of the next page, or its exclusive end when listing in reverse. None on the last page.
    resume_key: bytes | None
    # The size of the page's keys and values.
    size_bytes: int = 0
    # Whether reading stopped early, after skipping too many keys. Continue from ``resume_key``.
    is_interrupted: bool = False


class RangeReader:
    """A view of the keys with ``start <= key < end``, at the current or an earlier ``revision``.

    An ``end`` of None is unbounded.
    """

    def __init__(
        self,
        store: Store,
        revision: int,
        start: bytes,
        end: bytes | None,
        is_hidden: Callable[[bytes], bool] | None = None,
        *,
        use_cache: bool = False,
    ) -> None:
        """Prepare to read the range.

        Pages omit the keys for which ``is_hidden`` returns True, unless they have changed since ``revision``.

        With ``use_cache``, the reader shares its work with other readers of ``revision``. The state machine
        must not set it, because a command's cost can't depend on what a node has read before.
        """
        self._store = store
        self._is_hidden = is_hidden
        self._start = start
        self._end = end
        # A read at the current revision has no changes to share yet, and would only evict other entries.
        self._uses_cache = use_cache and store.history.compacted_revision <= revision < store.revision
        if self._uses_cache:
            self._changes = store.history.range_cache.get_or_create(revision, start, end)
        else:
            self._changes = RangeChanges(revision, start, end)
        # NB: With the cache, these may include keys outside this reader's range, which its user may not read.
        self._old_rows = self._changes.old_rows
        self._enforce_cache_limit()

    def preload_old_rows(self, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Substitute these earlier rows for the store's rows. A row is None if the key didn't exist.

        Call this before any other method, and don't use ``count`` afterwards. Not allowed with ``use_cache``.
        """
        for key, row in rows:
            self._old_rows.add(key, ABSENT if row is None else row)

    def catch_up(self) -> bool:
        """Process a batch of new changes, and return whether the reader has caught up, and may be read.

        Raises ``CompactedError`` if the history no longer has those changes.
        """
        if self._changes.processed_revision == self._store.revision:
            return True
        if self._uses_cache:
            self._skip_changes_to_other_keys()
        has_caught_up = self._process_changes()
        self._enforce_cache_limit()
        return has_caught_up

    def _skip_changes_to_other_keys(self) -> None:
        """Advance towards the next revision that changes the range, by a bounded amount of work.

        How far this gets depends on the node's key indexes, so the state machine must not call it.
        """
        changes = self._changes
        candidates = self._store.history.search(changes.processed_revision, changes.start, changes.end)
        for revision, key, _, _ in islice(candidates, MAX_CHANGES_PER_CATCH_UP // 4):
            if revision > changes.processed_revision + 1:
                changes.processed_revision = revision - 1
                changes.next_revision_offset = 0
            if changes.start <= key and (changes.end is None or key < changes.end):
                return

    def _process_changes(self) -> bool:
        """Record up to ``MAX_CHANGES_PER_CATCH_UP`` changes, and return whether none remain."""
        changes = self._changes
        processed_revision = changes.processed_revision
        offset = changes.next_revision_offset
        start = changes.start
        end = changes.end
        new_changes = self._store.history.changes_since(processed_revision, offset)
        for visited_count, (revision, key, old_row, new_row) in enumerate(new_changes):
            if revision != processed_revision + 1:
                # This is the first change of a later revision.
                processed_revision = revision - 1
                offset = 0
            if visited_count == MAX_CHANGES_PER_CATCH_UP:
                changes.processed_revision = processed_revision
                changes.next_revision_offset = offset
                return False
            offset += 1
            if start <= key and (end is None or key < end):
                changes.record(key, old_row, new_row)
        changes.processed_revision = self._store.revision
        changes.next_revision_offset = 0
        return True

    def _enforce_cache_limit(self) -> None:
        if self._uses_cache:
            self._store.history.range_cache.evict(self._store.max_range_cache_bytes)

    @property
    def changed_key_count(self) -> int:
        """The number of keys in the range that are known to have changed. Meaningless with ``use_cache``."""
        return len(self._old_rows)

    def count(self) -> int:
        """Count the keys in the range, including hidden keys, without visiting them all."""
        added_count = self._changes.count_added_keys(self._start, self._end)
        return self._store.count(self._start, self._end) - added_count

    def read_page(
        self,
        limit: int,
        *,
        resume_key: bytes | None = None,
        reverse: bool = False,
        delimiter: bytes = b"",
        prefix: bytes = b"",
        max_bytes: int | None = None,
        keys_only: bool = False,
    ) -> ListingPage:
        """Read up to ``limit`` items and folders, continuing from the previous page's ``resume_key``.

        The page ends early if its keys and values would exceed ``max_bytes``, but the first element is exempt
        from that limit. A page with ``is_interrupted`` may be empty even though more keys follow.

        A *folder* is a common prefix of keys, ending at the first ``delimiter`` after ``prefix`` (see
        ``extract_folder_prefix``). The keys within a folder are skipped without being visited.
        """
        items: list[tuple[bytes, Item]] = []
        folders: list[bytes] = []
        size_bytes = 0
        skipped_count = 0
        next_resume_key: bytes | None = resume_key
        if resume_key is None:
            resume_key = self._end if reverse else self._start
        rows = self._iter_rows(resume_key, reverse=reverse)
        if not (delimiter or self._old_rows or self._is_hidden):
            # Fast path: no row is skipped or grouped. The loop below only decides where the page ends.
            first_rows = list(islice(rows, limit))
            items, size_bytes = _unpack_rows_in_bulk(first_rows, max_bytes, keys_only=keys_only)
            rows = chain(first_rows[len(items) :], rows)
            if items:
                last_key, _ = items[-1]
                next_resume_key = last_key if reverse else last_key + b"\0"
        while (pair := next(rows, None)) is not None:
            key, row = pair
            if row == ABSENT:
                # Appending NUL gives the smallest key after ``key``.
                next_resume_key = key if reverse else key + b"\0"
                skipped_count += 1
                if skipped_count == _MAX_SKIPPED_KEYS:
                    return ListingPage(items, folders, next_resume_key, size_bytes, is_interrupted=True)
                continue
            folder = extract_folder_prefix(key, prefix, delimiter) if delimiter else None
            item = _EMPTY_ITEM if keys_only or folder is not None else unpack_item(row)
            added_bytes = len(key) + len(item.value) if folder is None else len(folder)
            count = len(items) + len(folders)
            exceeds_max_bytes = max_bytes is not None and size_bytes + added_bytes > max_bytes
            if count == limit or (count > 0 and exceeds_max_bytes):
                return ListingPage(items, folders, next_resume_key, size_bytes)
            size_bytes += added_bytes
            if folder is None:
                items.append((key, item))
                next_resume_key = key if reverse else key + b"\0"
                continue
            folders.append(folder)
            # Seek past the folder's other keys. ``prefix_end`` is None if no key can follow them.
            next_resume_key = folder if reverse else prefix_end(folder)
            if next_resume_key is None:
                break
            rows = self._iter_rows(next_resume_key, reverse=reverse)
        return ListingPage(items, folders, None, size_bytes)

    def read_rows(
        self, limit: int, resume_key: bytes | None, *, reverse: bool
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """Return up to ``limit`` (key, row) pairs, and the next call's ``resume_key`` (None at the end).

        Unlike ``read_page``, this copies no values. More rows may follow even if the list is empty.
        """
        if resume_key is None:
            resume_key = self._end if reverse else self._start
        rows = list(islice(self._iter_rows(resume_key, reverse=reverse), limit))
        next_resume_key = None
        if len(rows) == limit:
            last_key, _ = rows[-1]
            next_resume_key = last_key if reverse else last_key + b"\0"
        if self._old_rows or self._is_hidden is not None:
            rows = [pair for pair in rows if pair[1] != ABSENT]
        return rows, next_resume_key

    def _iter_rows(self, bound: bytes | None, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the rows from ``bound``, or in reverse over those before it (None: from the end)."""
        start = self._start if reverse else (bound or b"")
        end = bound if reverse else self._end
        rows = self._store.iter_rows(start, end, reverse=reverse)
        if self._is_hidden is not None:
            is_hidden = self._is_hidden
            rows = ((key, ABSENT if is_hidden(key) else row) for key, row in rows)
        if not self._old_rows:
            return rows
        if reverse:
            old_rows = self._old_rows.iter_descending(end, start)
        else:
            old_rows = self._old_rows.iter_ascending(start, end)
        return _merge_old_rows(rows, old_rows, reverse)


def _unpack_rows_in_bulk(
    pairs: list[tuple[bytes, bytes]], max_bytes: int | None, *, keys_only: bool
) -> tuple[list[tuple[bytes, Item]], int]:
    """Return the first (key, row) pairs that surely fit into ``max_bytes`` as items, and their size."""
    keys = list(map(itemgetter(0), pairs))
    rows = [] if keys_only else list(map(itemgetter(1), pairs))
    if max_bytes is not None:
        # A row is a little larger than its value.
        sizes = map(len, keys) if keys_only else map(add, map(len, keys), map(len, rows), strict=True)
        del keys[bisect_right(list(accumulate(sizes)), max_bytes) :]
    items = [_EMPTY_ITEM] * len(keys) if keys_only else list(map(unpack_item, rows[: len(keys)]))
    size_bytes = sum(map(len, keys)) + sum(map(len, map(itemgetter(0), items)))
    return list(zip(keys, items, strict=True)), size_bytes


def extract_folder_prefix(key: bytes, prefix: bytes, delimiter: bytes) -> bytes | None:
    """Return a stored key up to and including the first ``delimiter`` after ``prefix``, or None.

    A client key's leading NUL is stored in escaped form, as ``FIRST_CLIENT_KEY``. ``prefix`` and
    ``delimiter`` are matched against the unescaped key, which must start with ``prefix``.
    """
    client_key = to_client_key(key) if key.startswith(FIRST_CLIENT_KEY) else key
    index = client_key.find(delimiter, len(prefix))
    if index < 0:
        return None
    escape_length = len(key) - len(client_key)
    return key[: escape_length + index + len(delimiter)]


def _merge_old_rows(
    rows: Iterator[tuple[bytes, bytes]], old_rows: Iterator[tuple[bytes, bytes]], reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Merge two sorted iterators of (key, row) pairs. If both have a key, ``old_rows`` takes precedence."""
    old_pair = next(old_rows, None)
    for current_pair in rows:
        key, _ = current_pair
        # First yield the old rows that come before ``key``. Their keys are no longer in the store.
        while old_pair is not None and (old_pair[0] > key if reverse else old_pair[0] < key):
            yield old_pair
            old_pair = next(old_rows, None)
        if old_pair is not None and old_pair[0] == key:
            yield old_pair
            old_pair = next(old_rows, None)
        else:
            yield current_pair
    if old_pair is not None:
        yield old_pair
        yield from old_rows
