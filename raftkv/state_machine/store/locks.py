"""Locks, elections and services, stored as keys that are attached to a lease: each is an *entry* that
ends when its lease does.

They have reserved keys (``row.py``), which key-value requests can't access: ``kind NAME 00 SUFFIX``.
A name has no NUL, so the entries of different names never mix.

The entries of a lock are ordered by creation: the one with the smallest ``create_revision`` holds the lock,
and that revision is its fencing token. The others wait. An election is such a lock, too. The entries of a
service are its instances.

Several entries may hold a lock together: those of a semaphore up to its limit, and those of readers. Their
keys end with ``/LIMIT``, so an entry never changes its limit. An entry holds the lock when all entries before
it hold it, are of its kind, and are fewer than its limit. So the entries of a semaphore may have different
limits. Entries are only added at the end, so an entry holds the lock until it ends.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice

from raftkv.state_machine.store.ring import shard_of_key
from raftkv.state_machine.store.row import FIRST_KEY, MAX_REVISION, to_client_key
from raftkv.state_machine.store.store import Store, prefix_end

LOCK = b"\x00lock/"
ELECTION = b"\x00election/"
SERVICE = b"\x00service/"

# A waiter watches as many entries as its limit, so the limits are small. A plain lock or a writer has
# EXCLUSIVE instead of a limit, a semaphore has at most MAX_LIMIT, and readers have SHARED.
EXCLUSIVE = 0
MAX_LIMIT = 100
SHARED = 250


@dataclass(frozen=True, slots=True)
class LockId:
    """Names a lock, an election or a service, and the keys of its entries. ``kind`` is a constant above."""

    kind: bytes
    name: bytes

    @property
    def prefix(self) -> bytes:
        return self.kind + self.name + b"\x00"

    @property
    def range_end(self) -> bytes:
        """The first key after all of its entries."""
        return self.kind + self.name + b"\x01"

    def entry_key(self, suffix: bytes, limit: int = EXCLUSIVE) -> bytes:
        return self.prefix + suffix + (b"/%d" % limit if limit else b"")


@dataclass(frozen=True, slots=True)
class LockEntry:
    """A holder of a lock, a waiter for it, or an instance of a service."""

    key: bytes
    lease: int
    # The fencing token, which is the revision that created the entry.
    token: int
    mod_revision: int
    value: bytes

    @property
    def limit(self) -> int:
        return parse_holder_limit(self.key)


def parse_holder_limit(key: bytes) -> int:
    """The limit in the key of an entry of a lock or election."""
    return int(key.rpartition(b"\0")[2].partition(b"/")[2] or EXCLUSIVE)


def is_semaphore(limit: int) -> bool:
    return 0 < limit <= MAX_LIMIT


def find_blockers(limit: int, earlier: Iterable[LockEntry]) -> list[LockEntry]:
    """Returns some of the ``earlier`` entries that block an entry with this ``limit`` while all of them
    exist.

    The list is empty if that entry holds the lock.
    """
    found: list[LockEntry] = []
    for entry in earlier:
        if not _is_same_lock_mode(entry.limit, limit):
            return [entry]
        found.append(entry)
        if len(found) >= limit:
            return found
    # An entry with a smaller limit may still wait, and is served first.
    found.sort(key=lambda each: each.token)
    holders = count_holders(found)
    return found[: holders + 1] if holders < len(found) else []


def count_holders(entries: Iterable[LockEntry]) -> int:
    """How many of a lock's entries, which are given in order, hold it."""
    count = 0
    previous = EXCLUSIVE
    for entry in entries:
        limit = entry.limit
        if count and (count >= limit or not _is_same_lock_mode(limit, previous)):
            break
        count = count + 1
        previous = limit
    return count


def _is_same_lock_mode(limit: int, other: int) -> bool:
    return limit == other or (is_semaphore(limit) and is_semaphore(other))


class LockQueue:
    """The entries of a lock as they are now, in the order of their creation. There may be thousands, and
    only iterating visits them all.
    """

    def __init__(self, store: Store, lock: LockId) -> None:
        self._store = store
        self._prefix = lock.prefix

    def __len__(self) -> int:
        return self._store.lock_order.count(self._prefix)

    def __iter__(self) -> Iterator[LockEntry]:
        """Iterates over the entries in order. The store must not change meanwhile."""
        return filter(None, map(self.get, self._store.lock_order.keys_since(self._prefix, 0)))

    @property
    def size_bytes(self) -> int:
        """The size of the entries' keys and rows."""
        return self._store.lock_order.size_bytes(self._prefix)

    @property
    def first(self) -> LockEntry | None:
        return next(iter(self), None)

    def get(self, key: bytes | None) -> LockEntry | None:
        if key is None or (item := self._store.get(key)) is None:
            return None
        return LockEntry(key, item.lease, item.create_revision, item.mod_revision, item.value)

    def entries_before(self, entry: LockEntry) -> Iterator[LockEntry]:
        """The earlier entries, the last one first."""
        # No two entries have the same token: only a transaction can create several keys at one revision, and
        # it can't access reserved keys.
        return filter(None, map(self.get, self._store.lock_order.keys_before(self._prefix, entry.token)))

    def find(self, *, lease: int = 0, token: int = 0) -> LockEntry | None:
        """Returns the first entry that has this ``lease`` or this ``token``."""
        keys = list(self._store.leased_keys.iter_keys(lease, self._prefix, prefix_end(self._prefix)))
        if 0 < token <= MAX_REVISION:
            keys += islice(self._store.lock_order.keys_since(self._prefix, token), 1)
        found = [
            each for each in map(self.get, keys) if each and (each.lease == lease or each.token == token)
        ]
        return min(found, key=lambda each: each.token, default=None)


def effective_key_range(start: bytes, end: bytes | None) -> tuple[bytes, bytes | None] | None:
    """Returns the range of keys that decides the permissions and the shard of a range.

    That is the range itself, except for reserved keys: the keys of a lock stand for the key that has the
    lock's name. Returns None for keys that aren't clients' data.
    """
    if start >= FIRST_KEY:
        return start, end
    for kind in (LOCK, ELECTION, SERVICE):
        if not start.startswith(kind) or end is None or end > (kind_end := prefix_end(kind) or b""):
            continue
        if (start, end) == (kind, kind_end):
            return FIRST_KEY, None
        name, separator, _ = start[len(kind) :].partition(b"\0")
        if name and separator and end <= kind + name + b"\x01":
            return name, name + b"\0"
    return None


def shard_of_row(key: bytes) -> int | None:
    """Returns the shard of a row of the store. A lock entry belongs to the shard of the lock's name.

    Returns None for a row that isn't clients' data, and so never moves.
    """
    if key[:1] != b"\0":
        return shard_of_key(key)
    governing = effective_key_range(key, key + b"\0")
    return None if governing is None else shard_of_key(to_client_key(governing[0]))
