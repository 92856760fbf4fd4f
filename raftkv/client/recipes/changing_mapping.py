"""A mapping that works like a dict although another task or thread changes it at any time.

``items`` and ``values`` use a copy. But ``dict(view)`` and ``for key in view: view[key]`` first get a key,
and then look it up, and it may be deleted in between. So a deleted key is still found by exactly that lookup,
which is recognized by the frame of its caller. For all other code, the key is gone at once.
"""

from __future__ import annotations

import inspect
import threading
from abc import abstractmethod
from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from typing import NamedTuple

from raftkv.client.encoding import Key, key_text
from raftkv.client.results import Item


class ChangingMapping(Mapping[str, Item]):
    """The base of both kinds of views."""

    @property
    @abstractmethod
    def _items(self) -> dict[str, Item]:
        """The dict that is being changed."""

    @abstractmethod
    def copy(self) -> dict[str, Item]: ...

    def __getitem__(self, key: Key) -> Item:
        name = key if isinstance(key, str) else key_text(key)
        item = self._items.get(name) or _listed(self, name, _caller())
        if item is None:
            raise KeyError(name)
        return item

    def __iter__(self) -> Iterator[str]:
        return self._existing(list(self._items))

    def _existing(self, keys: list[str]) -> Iterator[str]:
        """Yields those of ``keys`` that still exist when it is their turn."""
        listed, loop = dict[str, Item](), object()
        try:
            for key in keys:
                if (item := self._items.get(key)) is not None:
                    listed[key] = item
                    _loops[loop] = id(self), _caller().frame_id, item
                    yield key
            _last.listing = id(self), _caller(), listed
        finally:
            _loops.pop(loop, None)

    def __len__(self) -> int:
        return len(self._items)

    def keys(self) -> KeysView[str]:
        """Return the keys. A loop over them skips those that are deleted before it is their turn."""
        return _Keys(self)

    def items(self) -> ItemsView[str, Item]:
        """Return the keys with their items, all of one revision."""
        return self.copy().items()

    def values(self) -> ValuesView[Item]:
        """Return the items, all of one revision."""
        return self.copy().values()


class _Keys(KeysView[str]):
    def __init__(self, view: ChangingMapping) -> None:
        super().__init__(view)
        self._view = view

    def __iter__(self) -> Iterator[str]:
        # The base class would put a frame of its own between the mapping and the loop.
        return iter(self._view)


class _Place(NamedTuple):
    """An instruction of a running function."""

    frame_id: int
    code_id: int
    instruction: int


class _Last(threading.local):
    # This is the thread's last complete iteration: the mapping's id, where it was made, and its items.
    listing: tuple[int, _Place, dict[str, Item]] | None = None


_last = _Last()

# Each loop in progress has the id of its mapping, the id of its frame, and its current item.
_loops: dict[object, tuple[int, int, Item]] = {}


def _caller() -> _Place:
    """Returns the place that has called or resumed the caller of this function."""
    frame = inspect.currentframe()
    for _ in range(2):
        frame = frame and frame.f_back
    return _Place(0, 0, 0) if frame is None else _Place(id(frame), id(frame.f_code), frame.f_lasti)


def _listed(mapping: ChangingMapping, key: str, place: _Place) -> Item | None:
    """Returns the item of a deleted key, if the code at ``place`` has just got that key from ``mapping``."""
    for mapping_id, frame_id, item in _loops.copy().values():
        if (mapping_id, frame_id, item.key) == (id(mapping), place.frame_id, key):
            return item

    # Only a function such as ``dict`` both lists the keys and looks them up within one instruction.
    if _last.listing is not None and _last.listing[:2] == (id(mapping), place):
        return _last.listing[2].get(key)
    return None
