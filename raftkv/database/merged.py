"""Lists and batches across groups. Each group does its part, and the results are put together.

The parts of a list are each from one revision of their group; the whole isn't from one moment. They are read
again unless every shard is in exactly one of them, since a shard may move meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from heapq import merge
from typing import Any, NamedTuple

from raftkv.database.groups import GroupApi
from raftkv.database.listing import Listing
from raftkv.errors import NoQuorum
from raftkv.kv.ring import SHARDS
from raftkv.kv.row import Item
from raftkv.kv.store import prefix_end

_WAIT_S = 5.0
_PAUSE_S = 0.005


class _Element(NamedTuple):
    """A key with its item, or a folder."""

    name: bytes
    item: Item | None

    def after(self, *, reverse: bool) -> bytes | None:
        """Where the elements after this one begin; in reverse order, where they end. None: there are none."""
        if reverse:
            return self.name
        return prefix_end(self.name) if self.item is None else self.name + b"\0"


async def ask_all(groups: Callable[[], Mapping[str, GroupApi]], method: str, *arguments: Any) -> list[Any]:
    """The results of ``method`` of all groups, which begin with what each serves (``Shards.serving``)."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + _WAIT_S
    while True:
        found = await asyncio.gather(
            *(group.call(method, *arguments, deadline=deadline) for group in groups().values())
        )
        serving = [sum(each) for each in zip(*(serving for serving, *_ in found), strict=False)]
        if serving == [1] * SHARDS:  # NB: a node that doesn't know the groups yet has found nothing
            return [rest for _, *rest in found]
        if loop.time() + _PAUSE_S >= deadline:
            raise NoQuorum(
                "some keys are served by no group at the moment: shards are moving", retry_after_ms=100
            )
        await asyncio.sleep(_PAUSE_S)


class MergedView:
    """As ``listing.RangeView``, for keys of several groups. Its pages are of the time when they are read."""

    is_kept = False  # so later pages are of later revisions

    def __init__(
        self, groups: Callable[[], Mapping[str, GroupApi]], revision: int, start: bytes, end: bytes | None
    ) -> None:
        """``revision``: of this node's group."""
        self.revision = revision
        self._groups = groups
        self._start, self._end = start, end

    async def count(self) -> int:
        return sum(count for (count,) in await ask_all(self._groups, "count", self._start, self._end))

    async def page(
        self,
        limit: int | None,
        *,
        bound: bytes | None = None,
        reverse: bool = False,
        delimiter: bytes = b"",
        prefix: bytes = b"",
        max_bytes: int | None = None,
        keys_only: bool = False,
    ) -> Listing:
        options = (limit, bound, reverse, delimiter, prefix, max_bytes, keys_only)
        parts = await ask_all(self._groups, "page", self._start, self._end, *options)
        # A part that has more ends the page where it ended.
        end = (max if reverse else min)((rest for _, _, rest in parts if rest is not None), default=None)
        found: list[_Element] = []
        size_bytes = 0
        for element in _merged(parts, end, reverse=reverse):
            if found and element.name == found[-1].name:
                continue  # a folder with keys in several groups
            more_bytes = len(element.name) + (0 if element.item is None else len(element.item.value))
            is_full = max_bytes is not None and found and size_bytes + more_bytes > max_bytes
            if len(found) == limit or is_full:
                return _listing(found, found[-1].after(reverse=reverse), size_bytes)
            found.append(element)
            size_bytes += more_bytes
        return _listing(found, end, size_bytes)


def _merged(parts: Iterable[Sequence[Any]], end: bytes | None, *, reverse: bool) -> Iterable[_Element]:
    """The elements of all parts in order, up to ``end`` (None: all)."""
    lists = []
    for items, folders, _ in parts:
        elements = [_Element(key, Item(*item)) for key, item in items]
        elements += [_Element(folder, None) for folder in folders]
        within = [
            each for each in elements if end is None or (each.name >= end if reverse else each.name < end)
        ]
        lists.append(sorted(within, key=lambda each: each.name, reverse=reverse))
    return merge(*lists, key=lambda each: each.name, reverse=reverse)


def _listing(found: Sequence[_Element], rest: bytes | None, size_bytes: int) -> Listing:
    items = [(each.name, each.item) for each in found if each.item is not None]
    return Listing(items, [each.name for each in found if each.item is None], rest, size_bytes)
