"""Locks, elections and services, stored as keys that are attached to a lease: each is a *place* that ends
when its lease does.

They have a reserved part of the key space, which begins with a NUL byte and which key-value requests can't
access: ``kind NAME 00 SUFFIX``. A name has no NUL, so the places of different names never mix.

The places of a lock are its queue, ordered by creation: the one with the smallest ``create_revision`` holds
the lock, and that revision is its fencing token. An election is such a queue, too. The places of a service
are its instances.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import overload

from raftkv.kv.ring import shard_of
from raftkv.kv.row import item_of, lease_of, unpack_header
from raftkv.kv.store import Store, prefix_end

FIRST_KEY = b"\x01"  # smaller ones are reserved
LOCK, ELECTION, SERVICE = b"\x00lock/", b"\x00election/", b"\x00service/"


@dataclass(frozen=True, slots=True)
class Queue:
    """All places of a name. ``kind`` is one of the constants above."""

    kind: bytes
    name: bytes

    @property
    def prefix(self) -> bytes:
        return self.kind + self.name + b"\x00"

    @property
    def end(self) -> bytes:
        """The first key after all of its places."""
        return self.kind + self.name + b"\x01"

    def key(self, suffix: bytes) -> bytes:
        return self.prefix + suffix


@dataclass(frozen=True, slots=True)
class Place:
    key: bytes
    lease: int
    token: int  # the revision that made it
    mod_revision: int
    value: bytes


class Places(Sequence[Place]):
    """The places of a queue at one moment, in the order of their creation. There may be thousands, so each is
    unpacked only when it is used.
    """

    def __init__(self, store: Store, queue: Queue) -> None:
        # NB: only a transaction can create several at one revision, and it can't access reserved keys.
        self._rows = sorted(store.rows(queue.prefix, queue.end), key=lambda each: unpack_header(each[1])[0])

    def __len__(self) -> int:
        return len(self._rows)

    @overload
    def __getitem__(self, at: int) -> Place: ...
    @overload
    def __getitem__(self, at: slice) -> list[Place]: ...
    def __getitem__(self, at: int | slice) -> Place | list[Place]:
        if isinstance(at, slice):
            return [self[each] for each in range(len(self))[at]]
        key, row = self._rows[at]
        item = item_of(row)
        return Place(key, item.lease, item.create_revision, item.mod_revision, item.value)

    def position(self, *, key: bytes = b"", lease: int = 0, token: int = 0) -> int | None:
        """Of the first place that has one of these; None: there is none."""
        for at, (its_key, row) in enumerate(self._rows):
            if (
                its_key == key
                or (lease and lease_of(row) == lease)
                or (token and unpack_header(row)[0] == token)
            ):
                return at
        return None


def governing_keys(start: bytes, end: bytes | None) -> tuple[bytes, bytes | None] | None:
    """The keys that a range stands for. They are others only for reserved keys: those of a lock stand for the
    key that has its name. Permissions and shards follow from them. None: for what is no client's data.
    """
    if start and start[0]:
        return start, end
    for kind in (LOCK, ELECTION, SERVICE):
        if not start.startswith(kind) or end is None or end > (kind_end := prefix_end(kind) or b""):
            continue
        if (start, end) == (kind, kind_end):
            return FIRST_KEY, None
        name, separator, _ = start[len(kind) :].partition(b"\0")
        if separator and end <= kind + name + b"\x01":
            return name, name + b"\0"
    return None


def shard_of_row(key: bytes) -> int | None:
    """The shard of a row of the store: a place belongs to that of its name. None: it isn't clients' data, and
    never moves.
    """
    if key[:1] != b"\0":
        return shard_of(key)
    governing = governing_keys(key, key + b"\0")
    return None if governing is None else shard_of(governing[0])
