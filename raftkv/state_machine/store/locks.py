"""How locks, elections and services are represented in the store.

Each holder, waiter or service instance is an *entry*: a key that is attached to a lease, and is deleted with
it. Entries use reserved keys (``row.py``), which key-value requests can't access, of the form
``kind NAME NUL SUFFIX``. Names can't contain NUL, so the entries of different names never interleave.

A lock's entries are ordered by creation. The entry with the smallest ``create_revision`` holds the lock, and
that revision is its fencing token. The other entries wait. An election works the same way.

Semaphores and read locks allow several holders, up to a *limit*. Their keys end with ``/LIMIT``, so an
entry's limit never changes. An entry holds the lock if all earlier entries hold it, have the same mode
(semaphore or reader), and number fewer than this entry's limit. This rule lets the entries of one semaphore
have different limits. New entries are only appended, so a holder keeps the lock until its entry is deleted.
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

# An entry's limit also encodes its mode: EXCLUSIVE for a plain lock or a writer, 1 to MAX_LIMIT for a
# semaphore, and SHARED for a reader, which is thus also the maximum number of concurrent readers. Limits are
# small because a waiter watches as many entries as its limit.
EXCLUSIVE = 0
MAX_LIMIT = 100
SHARED = 250


@dataclass(frozen=True, slots=True)
class LockId:
    """Identifies a lock, an election or a service. ``kind`` is ``LOCK``, ``ELECTION`` or ``SERVICE``."""

    kind: bytes
    name: bytes

    @property
    def prefix(self) -> bytes:
        return self.kind + self.name + b"\x00"

    @property
    def range_end(self) -> bytes:
        """The exclusive upper bound of this lock's entry keys."""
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
    """Return the limit encoded in the key of a lock or election entry, or ``EXCLUSIVE`` if it has none."""
    _, _, suffix = key.rpartition(b"\0")
    _, _, limit_digits = suffix.partition(b"/")
    return int(limit_digits or EXCLUSIVE)


def is_semaphore(limit: int) -> bool:
    return 0 < limit <= MAX_LIMIT


def find_blockers(limit: int, earlier: Iterable[LockEntry]) -> list[LockEntry]:
    """Return a subset of the ``earlier`` entries that is enough to block an entry with this ``limit``.

    The entry can't acquire the lock as long as all of the returned entries exist. An empty list means that it
    holds the lock.
    """
    predecessors: list[LockEntry] = []
    for entry in earlier:
        if not _is_same_lock_mode(entry.limit, limit):
            return [entry]
        predecessors.append(entry)
        if len(predecessors) >= limit:
            return predecessors
    # This entry's limit isn't reached, but an earlier entry with a smaller limit may still be waiting, and
    # must be served first.
    predecessors.sort(key=lambda entry: entry.token)
    holder_count = count_holders(predecessors)
    return predecessors[: holder_count + 1] if holder_count < len(predecessors) else []


def count_holders(entries: Iterable[LockEntry]) -> int:
    """Return how many of a lock's entries hold it. ``entries`` must be in creation order."""
    count = 0
    previous_limit = EXCLUSIVE
    for entry in entries:
        limit = entry.limit
        # The first entry always holds the lock.
        if count and (count >= limit or not _is_same_lock_mode(limit, previous_limit)):
            break
        count += 1
        previous_limit = limit
    return count


def _is_same_lock_mode(limit: int, other_limit: int) -> bool:
    return limit == other_limit or (is_semaphore(limit) and is_semaphore(other_limit))


class LockQueue:
    """A live view of a lock's entries, in creation order.

    There may be thousands of entries, so no operation except iteration visits them all.
    """

    def __init__(self, store: Store, lock: LockId) -> None:
        self._store = store
        self._prefix = lock.prefix

    def __len__(self) -> int:
        return self._store.lock_order.count(self._prefix)

    def __iter__(self) -> Iterator[LockEntry]:
        """Iterate over the entries, oldest first. The store must not change during the iteration."""
        return filter(None, map(self.get, self._store.lock_order.keys_since(self._prefix, 0)))

    @property
    def size_bytes(self) -> int:
        """The size of the entries' keys, values and metadata."""
        return self._store.lock_order.size_bytes(self._prefix)

    @property
    def first(self) -> LockEntry | None:
        return next(iter(self), None)

    def get(self, key: bytes | None) -> LockEntry | None:
        if key is None or (item := self._store.get(key)) is None:
            return None
        return LockEntry(key, item.lease, item.create_revision, item.mod_revision, item.value)

    def entries_before(self, entry: LockEntry) -> Iterator[LockEntry]:
        """Iterate over the entries that were created before ``entry``, newest first."""
        # No two entries have the same token: only a transaction can create several keys at one revision, and
        # it can't access reserved keys.
        return filter(None, map(self.get, self._store.lock_order.keys_before(self._prefix, entry.token)))

    def find(self, *, lease: int = 0, token: int = 0) -> LockEntry | None:
        """Return the oldest entry that has this ``lease`` or this ``token``, or None. 0 means not given."""
        keys = list(self._store.leased_keys.iter_keys(lease, self._prefix, prefix_end(self._prefix)))
        if 0 < token <= MAX_REVISION:
            keys += islice(self._store.lock_order.keys_since(self._prefix, token), 1)
        matches = [
            entry for entry in map(self.get, keys) if entry and (entry.lease == lease or entry.token == token)
        ]
        return min(matches, key=lambda entry: entry.token, default=None)


def effective_key_range(start: bytes, end: bytes | None) -> tuple[bytes, bytes | None] | None:
    """Return the key range that determines the permissions and the shard for ``[start, end)``.

    For ordinary keys, which start at ``FIRST_KEY``, that is the range itself. A lock's reserved keys are
    treated like the ordinary key with the lock's name. Return None for any other range of reserved keys. An
    ``end`` of None means no upper bound.
    """
    if start >= FIRST_KEY:
        return start, end
    for kind in (LOCK, ELECTION, SERVICE):
        if not start.startswith(kind) or end is None:
            continue
        kind_end = prefix_end(kind) or b""
        if end > kind_end:
            continue
        # A range over all names of one kind is treated like a range over all keys.
        if (start, end) == (kind, kind_end):
            return FIRST_KEY, None
        name, separator, _ = start[len(kind) :].partition(b"\0")
        if name and separator and end <= kind + name + b"\x01":
            # The range ends within this lock's entries (see ``LockId.range_end``). Map it to the single key.
            return name, name + b"\0"
    return None


def shard_of_row(key: bytes) -> int | None:
    """Return the shard of a stored key. A lock entry belongs to the shard of the lock's name.

    Return None for a key that isn't client data, and therefore never moves.
    """
    if key[:1] != b"\0":
        return shard_of_key(key)
    # The key is either reserved, or a client's key with an escaped NUL, which ``to_client_key`` unescapes.
    key_range = effective_key_range(key, key + b"\0")
    if key_range is None:
        return None
    effective_key, _ = key_range
    return shard_of_key(to_client_key(effective_key))
