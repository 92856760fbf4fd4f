"""etcd's range queries: filters, order and limit. Rows are added page by page, so that a large range can be
read in small steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from itertools import chain, islice
from typing import Any

from raftkv.kv.commands.etcd import EtcdRange, Order, SortBy
from raftkv.kv.store.row import MAX_REVISION, Item, without_value

Pair = tuple[bytes, Item]


_COLUMNS: dict[int, Callable[[Pair], Any]] = {
    SortBy.VERSION: lambda pair: pair[1].version,
    SortBy.CREATE: lambda pair: pair[1].create_revision,
    SortBy.MOD: lambda pair: pair[1].mod_revision,
    SortBy.VALUE: lambda pair: pair[1].value,
}


class Selection:
    """The result of a query. While rows are ``wanted``, ``add`` the next ones: by key, backwards if
    ``is_reversed``. ``keep``: returns how a page is stored.
    """

    def __init__(self, query: EtcdRange, keep: Callable[[list[Pair]], Iterable[Pair]] = list) -> None:
        self._keep = keep
        self._query = query
        self._column = _COLUMNS.get(query.sort_by)
        self._descends = query.order == Order.DESCEND
        self._filters = query.has_filters
        self._pages: list[Iterable[Pair]] = []  # each is sorted
        self._found = 0
        self.is_reversed = self._descends and self._column is None

    @property
    def wanted(self) -> int:
        """How many more rows may change the result."""
        query = self._query
        if query.count_only:
            return 0
        # NB: without an order, etcd 3.4 and 3.5 sort only the first ``limit + 1`` keys, and so does this.
        sorts_all = self._column is not None and (query.order != Order.NONE or self._filters)
        if query.limit <= 0 or sorts_all or (self._filters and not self.has_more):
            return MAX_REVISION
        return max(0, query.limit + 1 - self._found)

    @property
    def has_more(self) -> bool:
        """Whether the limit cuts keys off."""
        return 0 < self._query.limit < self._found

    def add(self, pairs: Iterable[Pair]) -> tuple[int, int]:
        """Returns how many of them it keeps, and their size in bytes."""
        query = self._query
        page = list(filter(self._passes, pairs) if self._filters else pairs)
        self._found += len(page)
        if self._column is not None:
            page.sort(key=self._column, reverse=self._descends)
        if query.limit > 0:
            del page[query.limit :]
        if query.keys_only and query.sort_by != SortBy.VALUE:
            page = [(key, without_value(item)) for key, item in page]
        self._pages.append(self._keep(page))
        return len(page), sum([len(key) + len(item.value) for key, item in page])

    def _passes(self, pair: Pair) -> bool:
        query, item = self._query, pair[1]
        is_modified = query.min_mod <= item.mod_revision <= (query.max_mod or MAX_REVISION)
        return is_modified and query.min_create <= item.create_revision <= (query.max_create or MAX_REVISION)

    def __len__(self) -> int:
        return self._query.limit if self.has_more else self._found

    def __contains__(self, pair: object) -> bool:
        return any(pair == each for each in self)

    def __iter__(self) -> Iterator[Pair]:
        query = self._query
        pairs: Iterable[Pair] = chain(*self._pages)
        if self._column is not None:
            pairs = merge(*self._pages, key=self._column, reverse=self._descends)
        if query.keys_only and query.sort_by == SortBy.VALUE:
            pairs = ((key, without_value(item)) for key, item in pairs)
        return islice(pairs, query.limit if self.has_more else None)
