"""Lists and counts of large ranges: read in small steps, with other requests served between them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import itemgetter

from raftkv.database.consistency import compacted
from raftkv.database.large_requests import let_others_run
from raftkv.kv.store.history import Compacted
from raftkv.kv.store.range_reader import Listing, RangeReader
from raftkv.kv.store.row import Item
from raftkv.kv.store.store import Store, prefix_end

__all__ = ["Listing", "RangeView", "merged"]

_FOLDERS = 40  # at a time: each may be in a bucket that is still to be put in order
_ITEMS = 1_000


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
    ) -> None:
        """``hides``: tells keys that don't count; None: there are none. ``check``: raises if the store no
        longer has the keys. NB: the history doesn't tell that rows have moved.
        """
        self._check = check
        self.revision = revision
        self._store = store
        self._hides = hides
        self._view = RangeReader(store, revision, start, end, hides)

    async def count(self) -> int:
        """How many keys there are."""
        if self._hides is None:
            await self._catch_up()
            return self._view.count()
        page = await self.page(None, keys_only=True)  # rare: while shards move
        return len(page.items)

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
        """As ``kv.store.range_reader.RangeReader.page``, of any length. ``limit`` None: everything."""
        items: list[tuple[bytes, Item]] = []
        folders: list[bytes] = []
        size_bytes = 0
        while True:
            await self._catch_up()
            wanted = _FOLDERS if delimiter else _ITEMS
            if limit is not None:
                wanted = min(wanted, limit - len(items) - len(folders))
            part = self._view.page(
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
            bound = part.rest
            ended_early = len(part.items) + len(part.folders) < wanted  # by its bytes
            has_enough = len(items) + len(folders) == limit or size_bytes == max_bytes
            if bound is None or ((ended_early or has_enough) and not part.is_paused):
                return Listing(items, folders, bound, size_bytes)
            await let_others_run()

    async def _catch_up(self) -> None:
        """Take into account what has changed since the last step."""
        try:
            while not self._view.catch_up():
                await let_others_run()
        except Compacted as error:
            raise compacted(self._store, self.revision, error.oldest) from None
        self._check()


def merged(parts: Sequence[Listing], limit: int, max_bytes: int | None, *, reverse: bool) -> Listing:
    """One page of the pages that several groups have read with the same options."""
    if len(parts) == 1:
        return parts[0]
    # A part that has more ends the page where it ended.
    rest = (max if reverse else min)((part.rest for part in parts if part.rest is not None), default=None)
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
    return Listing(items, [name for name, item in found if item is None], rest, size_bytes)
