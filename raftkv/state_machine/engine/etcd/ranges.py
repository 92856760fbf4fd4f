"""etcd's range queries: filters, order and limit. Rows are added page by page, so that a large range can be
read in small steps. No value is copied before it is needed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cmp_to_key, partial
from heapq import heappop, heappush
from itertools import chain, islice
from typing import Any

from raftkv.state_machine.commands.etcd import EtcdRange, SortOrder, SortTarget
from raftkv.state_machine.store.row import MAX_REVISION, Item, unpack_header, unpack_item, value_offset

KeyItem = tuple[bytes, Item]
KeyRow = tuple[bytes, bytes]

# The limits of a page, which takes about a millisecond to encode.
PAGE_ROWS = 200
_PAGE_BYTES = 256 << 10
# The positions of these numbers in a row's header.
_HEADER_POSITIONS = {SortTarget.CREATE: 0, SortTarget.MOD: 1, SortTarget.VERSION: 2}
# Values are ranked by their first bytes. The rest is only compared if those are equal.
_SORT_PREFIX_BYTES = 128


@dataclass(frozen=True, slots=True)
class RowPage:
    """Keys with their rows, in two tuples: a tuple for each key would slow the garbage collector down."""

    keys: tuple[bytes, ...]
    rows: tuple[bytes, ...]
    keys_only: bool

    def __iter__(self) -> Iterator[KeyItem]:
        rows = [row[: value_offset(row)] for row in self.rows] if self.keys_only else self.rows
        return zip(self.keys, map(unpack_item, rows), strict=True)


def paginate_rows(rows: Iterable[KeyRow]) -> Iterator[list[KeyRow]]:
    """Divides ``rows`` into pages that are quickly sorted and encoded."""
    page: list[KeyRow] = []
    size_bytes = 0
    for pair in rows:
        page.append(pair)
        size_bytes += len(pair[0]) + len(pair[1])
        if size_bytes >= _PAGE_BYTES or len(page) == PAGE_ROWS:
            yield page
            page = []
            size_bytes = 0
    if page:
        yield page


class RangeCollector:
    """Collects the result of a range query.

    While rows are ``rows_needed``, ``add`` the next rows in the order of their keys, or backwards if
    ``is_reversed``.
    """

    def __init__(self, query: EtcdRange) -> None:
        self._query = query
        self._needs_sort = query.sort_by != SortTarget.KEY
        self._sign = -1 if query.order == SortOrder.DESCEND else 1
        self._has_filters = query.has_filters
        # Each page is sorted.
        self._pages: list[RowPage] = []
        # A heap of (rank, page, row). ``heapq.merge`` isn't used, because it would compare all first rows in
        # one step.
        self._merge_heap: list[tuple[Any, int, int]] = []
        self._match_count = 0
        self.is_reversed = self._sign < 0 and not self._needs_sort

    @property
    def rows_needed(self) -> int:
        """How many more rows may change the result."""
        query = self._query
        if query.count_only:
            return 0
        # NB: without an order, etcd 3.4 and 3.5 sort only the first ``limit + 1`` keys, and so does this.
        sorts_all = self._needs_sort and (query.order != SortOrder.NONE or self._has_filters)
        if query.limit <= 0 or sorts_all or (self._has_filters and not self.has_more):
            return MAX_REVISION
        return max(0, query.limit + 1 - self._match_count)

    @property
    def has_more(self) -> bool:
        """Whether the limit cuts keys off."""
        return 0 < self._query.limit < self._match_count

    def add(self, rows: Iterable[KeyRow]) -> RowPage:
        """Adds the next rows of the range. Returns the rows that are kept."""
        query = self._query
        kept = list(filter(self._matches_filters, rows) if self._has_filters else rows)
        self._match_count += len(kept)
        if self._needs_sort and kept:
            kept.sort(key=lambda pair: self._sort_key(pair[1]))
            heappush(self._merge_heap, (self._sort_key(kept[0][1]), len(self._pages), 0))
        if query.limit > 0:
            del kept[query.limit :]
        page = self._build_page(kept)
        if kept:
            self._pages.append(page)
        return page

    def page_size_bytes(self, page: RowPage) -> int:
        """Returns the size of the page's keys, and of the values that are returned or sorted."""
        rows = () if page.keys_only and self._query.sort_by != SortTarget.VALUE else page.rows
        return sum(map(len, page.keys + rows)) - sum(map(value_offset, rows))

    def _build_page(self, pairs: Sequence[KeyRow]) -> RowPage:
        keys, rows = zip(*pairs, strict=True) if pairs else ((), ())
        return RowPage(keys, rows, self._query.keys_only)

    def _matches_filters(self, pair: KeyRow) -> bool:
        query, (created, modified, _, _) = self._query, unpack_header(pair[1])
        is_modified = query.min_mod <= modified <= (query.max_mod or MAX_REVISION)
        return is_modified and query.min_create <= created <= (query.max_create or MAX_REVISION)

    def _sort_key(self, row: bytes) -> Any:
        """Returns the sort key of a row. Rows of a lower rank come first."""
        if self._query.sort_by != SortTarget.VALUE:
            return self._sign * unpack_header(row)[_HEADER_POSITIONS[self._query.sort_by]]
        at = value_offset(row)
        head = row[at : at + _SORT_PREFIX_BYTES]
        rank = int.from_bytes(head.ljust(_SORT_PREFIX_BYTES, b"\0")) << 8 | len(head)
        return self._sign * rank, _VALUE_SORT_KEYS[self._sign](row) if len(
            head
        ) == _SORT_PREFIX_BYTES else None

    def __len__(self) -> int:
        return self._query.limit if self.has_more else self._match_count

    def __contains__(self, pair: object) -> bool:
        return any(pair == each for each in self)

    def __iter__(self) -> Iterator[KeyItem]:
        return chain.from_iterable(self.pages())

    def pages(self) -> Iterator[RowPage]:
        """Yields the result in order. No page is empty."""
        left = len(self)
        if self._needs_sort:
            yield from map(self._build_page, paginate_rows(islice(self._merge_pages(), left)))
            return
        for page in self._pages:
            if left > 0:
                yield RowPage(page.keys[:left], page.rows[:left], page.keys_only)
            left -= len(page.keys)

    def _merge_pages(self) -> Iterator[KeyRow]:
        heads = self._merge_heap.copy()
        while heads:
            _, number, at = heappop(heads)
            page = self._pages[number]
            yield page.keys[at], page.rows[at]
            if at + 1 < len(page.rows):
                heappush(heads, (self._sort_key(page.rows[at + 1]), number, at + 1))


def _compare_values(sign: int, row: bytes, other: bytes) -> int:
    value = row[value_offset(row) :]
    others = other[value_offset(other) :]
    return 0 if value == others else -sign if value < others else sign


_VALUE_SORT_KEYS = {sign: cmp_to_key(partial(_compare_values, sign)) for sign in (1, -1)}
