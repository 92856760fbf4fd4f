"""A range of the store at one revision, which can be listed, grouped into folders and counted in small steps
while the store changes.

It keeps the old rows of keys that have changed since that revision; all others are read from the store.
Before each step it must catch up with the latest changes of the store.

A step visits a limited number of rows. The store may hold 100,000 keys that didn't exist at that revision.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice

from raftkv.state_machine.store.ordered import OrderedRows
from raftkv.state_machine.store.row import FIRST_KEY, Item, to_client_key, unpack_item
from raftkv.state_machine.store.store import Store, prefix_end

# One call of ``catch_up`` processes this many changes, which takes some milliseconds.
CATCH_UP_CHANGES = 2_000
# One call of ``read_page`` skips at most this many newer keys, which takes some milliseconds.
_MAX_SKIPPED_KEYS = 5_000
# This stands in for the row of a key that didn't exist.
_ABSENT = b""
_EMPTY_ITEM = Item(b"", 0, 0, 0, None)


@dataclass(frozen=True, slots=True)
class ListingPage:
    """A page of a listing. ``items`` and ``folders`` are each in the requested order."""

    items: list[tuple[bytes, Item]]
    folders: list[bytes]
    # The start of the next page, or its end in reverse order. It is None if there are no more pages.
    next_bound: bytes | None
    # The size of the page's keys and values.
    size_bytes: int = 0
    # Whether the page stopped before it was full. Call ``read_page`` again with ``next_bound``.
    is_paused: bool = False


class RangeReader:
    """The keys from ``start`` to before ``end`` (None: no end) at a current or earlier ``revision``."""

    def __init__(
        self,
        store: Store,
        revision: int,
        start: bytes,
        end: bytes | None,
        is_hidden: Callable[[bytes], bool] | None = None,
    ) -> None:
        """Prepares to read the range. Keys for which ``is_hidden`` returns True are left out of the pages."""
        self._store = store
        self._is_hidden = is_hidden
        self._start = start
        self._end = end
        # The changes up to this revision are processed, and ``_next_revision_offset`` changes of the next revision.
        self._processed_revision = revision
        self._next_revision_offset = 0
        # For each key that has changed since ``revision``, its row at that revision, or ``_ABSENT``.
        self._old_rows = OrderedRows()
        # How many more keys the range has now than at ``revision``.
        self._key_count_delta = 0

    def override_rows(self, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Show these earlier rows instead of the store's. A row is None if the key didn't exist.

        Call this before any other method, and don't use ``count`` afterwards.
        """
        for key, row in rows:
            self._old_rows.add(key, _ABSENT if row is None else row)

    def catch_up(self) -> bool:
        """Process some of the latest changes. Returns whether ``count`` and ``read_page`` may be called now."""
        if self._processed_revision == self._store.revision:
            return True
        at = self._processed_revision
        start = self._start
        end = self._end
        former = self._old_rows
        done = self._next_revision_offset
        for looked_at, (revision, key, old, new) in enumerate(self._store.history.changes_since(at, done)):
            if revision != at + 1:
                at = revision - 1
                done = 0
            if looked_at == CATCH_UP_CHANGES:
                self._processed_revision = at
                self._next_revision_offset = done
                return False
            done += 1
            if key < start or (end is not None and key >= end):
                continue
            if key not in former.find_bucket(key):
                former.add(key, _ABSENT if old is None else old)
            self._key_count_delta += (new is not None) - (old is not None)
        self._processed_revision = self._store.revision
        self._next_revision_offset = 0
        return True

    @property
    def changed_key_count(self) -> int:
        """How many keys of the range are known to have changed since the reader's revision."""
        return len(self._old_rows)

    def count(self) -> int:
        """The number of keys. Visits only a few keys at either end."""
        return self._store.count(self._start, self._end) - self._key_count_delta

    def read_page(
        self,
        limit: int,
        *,
        bound: bytes | None = None,
        reverse: bool = False,
        delimiter: bytes = b"",
        prefix: bytes = b"",
        max_bytes: int | None = None,
        keys_only: bool = False,
    ) -> ListingPage:
        """Up to ``limit`` items and folders, starting at ``bound``, the ``next_bound`` of the previous page. The
        page ends early when its keys and values reach ``max_bytes``, but has at least one element unless it
        is paused.

        A folder is the common beginning of keys up to the first ``delimiter`` after ``prefix``, as in
        ``extract_folder``. The content of a folder is skipped at no cost.
        """
        items: list[tuple[bytes, Item]] = []
        folders: list[bytes] = []
        size_bytes = skipped = 0
        rest: bytes | None = bound
        if bound is None:
            bound = self._end if reverse else self._start
        rows = self._iter_rows(bound, reverse=reverse)
        while (pair := next(rows, None)) is not None:
            key, row = pair
            if row == _ABSENT:
                rest = key if reverse else key + b"\0"
                skipped += 1
                if skipped == _MAX_SKIPPED_KEYS:
                    return ListingPage(items, folders, rest, size_bytes, is_paused=True)
                continue
            folder = extract_folder(key, prefix, delimiter) if delimiter else None
            item = _EMPTY_ITEM if keys_only or folder is not None else unpack_item(row)
            more_bytes = len(key) + len(item.value) if folder is None else len(folder)
            some = len(items) + len(folders)
            if some == limit or (max_bytes is not None and some and size_bytes + more_bytes > max_bytes):
                return ListingPage(items, folders, rest, size_bytes)
            size_bytes += more_bytes
            if folder is None:
                items.append((key, item))
                rest = key if reverse else key + b"\0"
                continue
            folders.append(folder)
            rest = folder if reverse else prefix_end(folder)
            if rest is None:
                break
            rows = self._iter_rows(rest, reverse=reverse)
        return ListingPage(items, folders, None, size_bytes)

    def read_rows(
        self, limit: int, bound: bytes | None, *, reverse: bool
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """Returns up to ``limit`` keys with their rows, and the ``next_bound``: like ``read_page``, but without copies.

        There may be a rest even if there are no rows.
        """
        if bound is None:
            bound = self._end if reverse else self._start
        rows = list(islice(self._iter_rows(bound, reverse=reverse), limit))
        rest = None
        if len(rows) == limit:
            rest = rows[-1][0] if reverse else rows[-1][0] + b"\0"
        if self._old_rows or self._is_hidden is not None:
            rows = [pair for pair in rows if pair[1] != _ABSENT]
        return rows, rest

    def _iter_rows(self, bound: bytes | None, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        """The rows from ``bound`` on; in reverse order, those before ``bound`` (None: from the end)."""
        start, end = (self._start, bound) if reverse else (bound or b"", self._end)
        rows = self._store.rows(start, end, reverse=reverse)
        if self._is_hidden is not None:
            hides = self._is_hidden
            rows = ((key, _ABSENT if hides(key) else row) for key, row in rows)
        if not self._old_rows:
            return rows
        return _merge_old_rows(
            rows,
            self._old_rows.iter_descending(bound) if reverse else self._old_rows.iter_ascending(start),
            reverse,
        )


def extract_folder(key: bytes, prefix: bytes, delimiter: bytes) -> bytes | None:
    """Returns a stored key up to the first ``delimiter`` after ``prefix``, or None if it has no delimiter.

    ``prefix`` and ``delimiter`` apply to the key as its client knows it, which begins with ``prefix``.
    """
    name = to_client_key(key) if key.startswith(FIRST_KEY) else key
    at = name.find(delimiter, len(prefix))
    return None if at < 0 else key[: at + len(delimiter) + len(key) - len(name)]


def _merge_old_rows(
    rows: Iterator[tuple[bytes, bytes]], former: Iterator[tuple[bytes, bytes]], reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Merges ``rows`` and ``former`` in order. Where both have a key, the row of ``former`` wins."""
    old = next(former, None)
    for row in rows:
        while old is not None and (old[0] > row[0] if reverse else old[0] < row[0]):
            yield old
            old = next(former, None)
        if old is not None and old[0] == row[0]:
            yield old
            old = next(former, None)
        else:
            yield row
    if old is not None:
        yield old
        yield from former
