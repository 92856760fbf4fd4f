"""Notifying a node's lock waiters when their entries become holders.

New entries are only appended to a lock's queue, so a waiting entry can only become a holder when an entry at
the *front* of the queue is deleted: a holder, or the first entry that waits. The node's waiters for a lock
share one watcher for each of these keys. A handover therefore takes time in proportion to the holders, and
wakes no waiter that remains blocked.

The watchers are for single keys, which add no work to writes of other keys, unlike prefixes and ranges. They
never read the change history, so compactions and snapshots need no special handling.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice

from raftkv.state_machine.store.locks import LockId, LockQueue
from raftkv.state_machine.store.store import Store
from raftkv.state_machine.store.watch import Watcher, WatchHub


class GrantNotifier:
    """Watches the locks for which requests wait on this node."""

    def __init__(self, hub: WatchHub, unguarded_store: Store) -> None:
        self._hub = hub
        self._unguarded_store = unguarded_store
        self._fronts: dict[LockId, _QueueFront] = {}

    @contextmanager
    def subscribe(self, lock: LockId, key: bytes, on_grant: Callable[[], None]) -> Iterator[None]:
        """Within the block, call ``on_grant`` at least once when the entry at ``key`` holds the lock locally.

        The entry must exist. If it is deleted and created again, the caller must subscribe again.
        """
        if lock not in self._fronts:
            self._fronts[lock] = _QueueFront(self._hub, LockQueue(self._unguarded_store, lock))
        front = self._fronts[lock]
        callbacks = front.callbacks_by_key.setdefault(key, [])
        callbacks.append(on_grant)
        try:
            # If no entry was waiting at the last refresh, the first one that waits now isn't watched yet.
            front.refresh()
            yield
        finally:
            callbacks.remove(on_grant)
            if not callbacks:
                del front.callbacks_by_key[key]
            if not front.callbacks_by_key:
                self._fronts.pop(lock).close()


class _QueueFront:
    """Watches a lock's holders and its first waiting entry, and calls the holders' callbacks."""

    def __init__(self, hub: WatchHub, queue: LockQueue) -> None:
        # The subscribers of each entry. Several requests may share an entry.
        self.callbacks_by_key: dict[bytes, list[Callable[[], None]]] = {}
        self._hub = hub
        self._queue = queue
        self._watchers: dict[bytes, Watcher] = {}
        # The hub's revision and heartbeat count at the last refresh.
        self._refreshed_at: tuple[int, int] | None = None

    def refresh(self) -> None:
        """Watch the current front of the queue, and notify the subscribers that hold the lock."""
        self._refreshed_at = self._hub.revision, self._hub.heartbeat_count
        holder_keys = self._queue.list_holder_keys()
        self._set_watched_keys(list(islice(self._queue.iter_keys(), len(holder_keys) + 1)))
        for key in holder_keys:
            for on_grant in self.callbacks_by_key.get(key, ()):
                on_grant()

    def close(self) -> None:
        self._set_watched_keys([])

    def _set_watched_keys(self, keys: list[bytes]) -> None:
        hub = self._hub
        hub.limit_exempt_watcher_count += len(keys) - len(self._watchers)
        wanted_keys = set(keys)
        for key in [key for key in self._watchers if key not in wanted_keys]:
            hub.remove(self._watchers.pop(key))
        for key in keys:
            if key not in self._watchers:
                self._watchers[key] = hub.watch_key(key, after=None, wake=partial(self._on_wake, key))

    def _on_wake(self, key: bytes) -> None:
        self._watchers[key].skip_to_latest()
        # A heartbeat or a large batch of changes wakes all of the watchers, and one refresh is enough.
        if self._refreshed_at != (self._hub.revision, self._hub.heartbeat_count):
            self.refresh()
