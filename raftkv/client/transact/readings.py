"""Notes as which classes a transaction reads its items, so that a put keeps the fields that they lack."""

from functools import partial
from typing import Any

from raftkv.client.encoding import Data, encode_key, encode_value
from raftkv.client.results import Item
lazy from raftkv.client.transact.merge.key_readings import KeyReadings


class Readings:
    """The typed reads of one run of a transaction. ``merge/`` has the rules."""

    def __init__(self) -> None:
        self._by_key: dict[bytes, KeyReadings] = {}
        # The results of reads that have skipped nothing, so that a field which they lack was removed.
        self._complete: dict[bytes, list[object]] = {}
        self._is_closed = False

    def observe(self, item: Item) -> Item:
        """Note the item's calls of ``json`` from now on, and return the item."""
        object.__setattr__(item, "_on_json_read", partial(self._add, item.key))
        return item

    def encode(self, key: bytes, value: Data) -> bytes:
        """Encode the value of a put. Raises like ``encode_value``."""
        readings = self._by_key.get(key)
        is_complete = any(value is each for each in self._complete.get(key, ()))
        if readings and not is_complete and (merged := readings.encode(value)) is not None:
            return merged
        self.forget(key)
        return encode_value(value)

    def forget(self, key: bytes) -> None:
        self._by_key.pop(key, None)
        self._complete.pop(key, None)

    def close(self) -> None:
        """Stop noting reads. The items may outlive the transaction."""
        self._is_closed = True
        self._by_key.clear()
        self._complete.clear()

    def _add(self, key: str, data: bytes, kind: Any, value: object) -> None:
        if self._is_closed:
            return
        raw_key = encode_key(key)
        if kind is None or not self._by_key.setdefault(raw_key, KeyReadings()).add(data, kind, value):
            self._complete.setdefault(raw_key, []).append(value)
