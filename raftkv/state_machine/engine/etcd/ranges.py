"""Filtering, sorting and limiting the results of etcd range queries.

A *row* is a key's metadata followed by its value, packed into bytes, and an ``Item`` is a decoded row. Rows
are collected page by page, so that a large range can be read incrementally. Values aren't copied until they
are needed.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cmp_to_key, partial
from heapq import heappop, heappush
from itertools import chain, islice
from typing import Any

from raftkv.state_machine.commands.etcd import EtcdRange, SortOrder, SortTarget
from raftkv.state_machine.store.row import MAX_REVISION, Item, unpack_header, unpack_item, value_offset

KeyAndItem = tuple[bytes, Item]
KeyAndRow = tuple[bytes, bytes]

# Page size limits. A full page takes about a millisecond to encode.
PAGE_ROWS = 200
_PAGE_BYTES = 256 << 10
# The index of each sort field in an unpacked row header.
_HEADER_POSITIONS = {SortTarget.CREATE: 0, SortTarget.MOD: 1, SortTarget.VERSION: 2}
# Values are sorted by a prefix of this length. Full values are compared only to break ties.
_SORT_PREFIX_BYTES = 128
# Enough bits for the length of such a prefix.
_PREFIX_LENGTH_BITS = 8
# A row count that no range reaches.
_UNLIMITED_ROWS = MAX_REVISION


@dataclass(frozen=True, slots=True)
class RowPage:
    """A page of keys and rows, in parallel tuples because a tuple per key would slow garbage collection."""

    keys: tuple[bytes, ...]
    rows: tuple[bytes, ...]
    keys_only: bool

    def __iter__(self) -> Iterator[KeyAndItem]:
        rows = [row[: value_offset(row)] for row in self.rows] if self.keys_only else self.rows
        return zip(self.keys, map(unpack_item, rows), strict=True)


def paginate_rows(rows: Iterable[KeyAndRow]) -> Iterator[list[KeyAndRow]]:
    """Split ``rows`` into pages that are small enough to sort and encode quickly."""
    page: list[KeyAndRow] = []
    size_bytes = 0
    for key_and_row in rows:
        key, row = key_and_row
        page.append(key_and_row)
        size_bytes += len(key) + len(row)
        if size_bytes >= _PAGE_BYTES or len(page) == PAGE_ROWS:
            yield page
            page = []
            size_bytes = 0
    if page:
        yield page


class RangeCollector:
    """Collects the result of a range query.

    While ``rows_needed`` is nonzero, pass the next rows to ``add_rows`` in key order, or in descending key
    order if ``needs_reverse_scan``. Then iterate over the collector or over ``iter_pages``.

    Sorting by anything but the key is a merge sort, so that no single call takes long: ``add_rows`` sorts
    each page, and ``iter_pages`` merges the pages lazily.
    """

    def __init__(self, query: EtcdRange) -> None:
        self._query = query
        self._needs_sort = query.sort_by != SortTarget.KEY
        # Sort keys are multiplied by this sign.
        self._sort_sign = -1 if query.order == SortOrder.DESCEND else 1
        self._has_filters = query.has_filters
        # Each page is sorted individually.
        self._pages: list[RowPage] = []
        # A heap of (sort key, page index, row index) for merging the pages. It is built incrementally,
        # whereas ``heapq.merge`` would compare the first rows of all pages in a single step.
        self._merge_heap: list[tuple[Any, int, int]] = []
        self._match_count = 0
        self.needs_reverse_scan = query.order == SortOrder.DESCEND and not self._needs_sort

    @property
    def rows_needed(self) -> int:
        """The number of further rows that could affect the result, or ``_UNLIMITED_ROWS``."""
        query = self._query
        if query.count_only:
            return 0
        if query.limit <= 0:
            return _UNLIMITED_ROWS
        # Sorting normally needs every row. But without a sort order or filters, etcd 3.4 and 3.5 sort only
        # the first ``limit + 1`` keys, and so does this class.
        if self._needs_sort and (query.order != SortOrder.NONE or self._has_filters):
            return _UNLIMITED_ROWS
        # With filters, any number of rows may be needed to find enough matches.
        if self._has_filters and not self.has_more:
            return _UNLIMITED_ROWS
        # One match beyond the limit establishes ``has_more``.
        return max(0, query.limit + 1 - self._match_count)

    @property
    def has_more(self) -> bool:
        """Whether more keys match than the limit allows."""
        return 0 < self._query.limit < self._match_count

    def add_rows(self, rows: Iterable[KeyAndRow]) -> RowPage:
        """Add the next rows of the range. Return those that pass the filters, at most ``limit`` per call."""
        query = self._query
        matches = list(filter(self._matches_filters, rows) if self._has_filters else rows)
        self._match_count += len(matches)
        if self._needs_sort and matches:
            matches.sort(key=lambda key_and_row: self._sort_key(key_and_row[1]))
            _, first_row = matches[0]
            page_index = len(self._pages)
            heappush(self._merge_heap, (self._sort_key(first_row), page_index, 0))
        if query.limit > 0:
            del matches[query.limit :]
        page = self._build_page(matches)
        if matches:
            self._pages.append(page)
        return page

    def count_payload_bytes(self, page: RowPage) -> int:
        """Return the size of the page's keys, plus its values if they are returned or used for sorting."""
        key_bytes = sum(map(len, page.keys))
        if page.keys_only and self._query.sort_by != SortTarget.VALUE:
            return key_bytes
        row_bytes = sum(map(len, page.rows))
        metadata_bytes = sum(map(value_offset, page.rows))
        return key_bytes + row_bytes - metadata_bytes

    def _build_page(self, keys_and_rows: Sequence[KeyAndRow]) -> RowPage:
        keys, rows = zip(*keys_and_rows, strict=True) if keys_and_rows else ((), ())
        return RowPage(keys, rows, self._query.keys_only)

    def _matches_filters(self, key_and_row: KeyAndRow) -> bool:
        query = self._query
        _, row = key_and_row
        create_revision, mod_revision, _, _ = unpack_header(row)
        # A maximum of 0 means no upper bound.
        if not query.min_mod_revision <= mod_revision <= (query.max_mod_revision or MAX_REVISION):
            return False
        return query.min_create_revision <= create_revision <= (query.max_create_revision or MAX_REVISION)

    def _sort_key(self, row: bytes) -> Any:
        """Return a row's sort key. It is negated for a descending order, so the lowest comes first.

        For a revision or a version, that is the number itself. For a value, it is a tuple: the value's prefix
        as an integer, and a tie breaker that compares the full values.
        """
        if self._query.sort_by != SortTarget.VALUE:
            return self._sort_sign * unpack_header(row)[_HEADER_POSITIONS[self._query.sort_by]]
        offset = value_offset(row)
        prefix = row[offset : offset + _SORT_PREFIX_BYTES]

        # Bytes can't be negated, so convert the prefix to an integer that sorts the same way: pad it, and
        # append its length, which tells trailing NULs from padding. For example, with 3-byte prefixes:
        #   b"a" -> 0x610000_01,  b"a\0" -> 0x610000_02,  b"b" -> 0x620000_01
        padded_prefix = prefix.ljust(_SORT_PREFIX_BYTES, b"\0")
        prefix_as_int = (int.from_bytes(padded_prefix) << _PREFIX_LENGTH_BITS) | len(prefix)
        may_be_truncated = len(prefix) == _SORT_PREFIX_BYTES
        tie_breaker = _FULL_VALUE_SORT_KEY_BY_SIGN[self._sort_sign](row) if may_be_truncated else None
        return self._sort_sign * prefix_as_int, tie_breaker

    def __len__(self) -> int:
        return self._query.limit if self.has_more else self._match_count

    def __contains__(self, wanted: object) -> bool:
        return any(wanted == key_and_item for key_and_item in self)

    def __iter__(self) -> Iterator[KeyAndItem]:
        return chain.from_iterable(self.iter_pages())

    def iter_pages(self) -> Iterator[RowPage]:
        """Yield the result in order, as non-empty pages."""
        remaining_rows = len(self)
        if self._needs_sort:
            yield from map(self._build_page, paginate_rows(islice(self._merge_pages(), remaining_rows)))
            return
        for page in self._pages:
            if remaining_rows > 0:
                yield RowPage(page.keys[:remaining_rows], page.rows[:remaining_rows], page.keys_only)
            remaining_rows -= len(page.keys)

    def _merge_pages(self) -> Iterator[KeyAndRow]:
        heap = self._merge_heap.copy()
        while heap:
            _, page_index, row_index = heappop(heap)
            page = self._pages[page_index]
            yield page.keys[row_index], page.rows[row_index]
            if row_index + 1 < len(page.rows):
                heappush(heap, (self._sort_key(page.rows[row_index + 1]), page_index, row_index + 1))


def _compare_rows_by_value(sign: int, row: bytes, other_row: bytes) -> int:
    """Compare two rows by their full values, for ``cmp_to_key``. A ``sign`` of -1 reverses the order."""
    value = row[value_offset(row) :]
    other_value = other_row[value_offset(other_row) :]
    if value == other_value:
        return 0
    return -sign if value < other_value else sign


# Key functions that sort rows by full value, ascending (1) or descending (-1). They copy a value only when it
# is compared.
_FULL_VALUE_SORT_KEY_BY_SIGN = {sign: cmp_to_key(partial(_compare_rows_by_value, sign)) for sign in (1, -1)}
