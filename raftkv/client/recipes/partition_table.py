"""The partitions of a name and their owners, as keys:

| key | value |
|---|---|
| ``partitions/{NAME}/count`` | the number of partitions that the live workers use |
| ``partitions/{NAME}/table`` | JSON: for each partition, the worker that is to own it |
| ``partitions/{NAME}/workers/WORKER`` | what the worker shows to others |
| ``partitions/{NAME}/owned/NUMBER`` | empty; its create revision is the owner's fencing token |

A worker's id is that of its lease, and its keys are attached to it. The braces are a tag
(``kv/store/ring.py``), so all of them are in one shard.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftkv.client.encoding import Key, key_bytes
from raftkv.client.results import Holder, Item
from raftkv.kv.store.ring import shard_of


class PartitionTable:
    """Reads ``items``, the keys below ``prefix``. It is up to date if they are, as a view is."""

    def __init__(self, name: str, items: Mapping[str, Item]) -> None:
        self.prefix = prefix_of(name)
        self._items = items

    @property
    def key(self) -> str:
        """Of the table itself."""
        return f"{self.prefix}table"

    @property
    def count_key(self) -> str:
        return f"{self.prefix}count"

    @property
    def worker_range(self) -> tuple[str, str]:
        """The start and the end of the keys of all workers."""
        return f"{self.prefix}workers/", f"{self.prefix}workers0"

    @property
    def revision(self) -> int:
        """At which the table was last changed; 0: there is none."""
        item = self._items.get(self.key)
        return 0 if item is None else item.mod_revision

    @property
    def assigned(self) -> list[str]:
        """For each partition, the worker that is to own it."""
        item = self._items.get(self.key)
        return [] if item is None else list(map(str, item.json()))

    @property
    def workers(self) -> dict[str, bytes]:
        """The live workers, and what they show to others."""
        start, _ = self.worker_range
        return {
            key.removeprefix(start): self._items[key].value for key in self._items if key.startswith(start)
        }

    @property
    def owners(self) -> dict[int, Holder]:
        """The current owners. A partition has none between two of them."""
        found = ((number, self.owner(number)) for number in range(len(self.assigned)))
        return {number: owner for number, owner in found if owner is not None}

    def owner(self, partition: int) -> Holder | None:
        item = self._items.get(self.owned_key(partition))
        if item is None or item.lease is None:
            return None
        worker = self._items.get(self.worker_key(item.lease))
        return Holder(item.lease, item.create_revision, b"" if worker is None else worker.value)

    def partition_of(self, key: Key) -> int:
        """The number of the partition that ``key`` belongs to. Raises ``LookupError`` without a table."""
        count = len(self.assigned)
        if not count:
            raise LookupError(f"there is no table at {self.key}: no worker has ever joined")
        return shard_of(key_bytes(key), count)

    def owner_of(self, key: Key) -> Holder | None:
        """The worker that owns the partition of ``key`` now."""
        return self.owner(self.partition_of(key)) if self.assigned else None

    def worker_key(self, worker: int | str) -> str:
        return f"{self.prefix}workers/{worker}"

    def owned_key(self, number: int) -> str:
        return f"{self.prefix}owned/{number}"


def prefix_of(name: str) -> str:
    """Raises ``ValueError`` for a name with braces, or without any characters."""
    if not name or "{" in name or "}" in name:
        raise ValueError(f"a name of partitions has at least one character, and no braces: {name!r}")
    return f"partitions/{{{name}}}/"
