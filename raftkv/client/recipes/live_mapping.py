"""A read-only mapping that another task or thread may change at any time."""

from abc import abstractmethod
from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView

from raftkv.client.encoding import Key, decode_key
from raftkv.client.results import Item


class LiveMapping(Mapping[str, Item]):
    """The base class of the blocking and async views, which are live local copies of a range of keys."""

    @property
    @abstractmethod
    def _items(self) -> dict[str, Item]:
        """The underlying dict, which may change concurrently."""

    @abstractmethod
    def copy(self) -> dict[str, Item]: ...

    def __getitem__(self, key: Key) -> Item:
        return self._items[key if isinstance(key, str) else decode_key(key)]

    def __iter__(self) -> Iterator[str]:
        return (key for key in list(self._items) if key in self._items)

    def __len__(self) -> int:
        return len(self._items)

    def keys(self) -> KeysView[str]:
        """Return the keys. Iteration skips keys that are deleted before it reaches them."""
        return KeysView(self)

    def items(self) -> ItemsView[str, Item]:
        """Return the keys and items, all from one revision."""
        return self.copy().items()

    def values(self) -> ValuesView[Item]:
        """Return the items, all from one revision."""
        return self.copy().values()
