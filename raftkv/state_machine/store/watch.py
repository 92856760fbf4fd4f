"""Watches: the watchers of keys, and how far each has read the history.

- A watcher has no queue, but a position: the revision up to which it knows all changes. When it is woken, it
  pulls later changes from the history. So a slow watcher costs no memory. It gets an error if the changes
  that it needs next are already discarded.
- A watcher that is up to date shares the hub's position. So a write costs nothing for watchers of other keys.
- A pull always returns all changes of a revision together. A large revision may take several pulls to gather.
- Checking for changes, pulling and waking are done in small pieces, so that other tasks can run in between.

Pure: the caller decides when to check, and schedules the callbacks.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from raftkv.state_machine.store.history import Change, CompactedError
from raftkv.state_machine.store.row import MAX_REVISION
from raftkv.state_machine.store.store import Store

__all__ = ["Change", "ChangeBatch", "CompactedError", "WatchHub", "Watcher"]

# ``WatchHub.poll_changes`` examines at most this many changes one by one, which takes about a millisecond.
_MAX_EXAMINED = 2_000
# ``WatchHub.poll_changes`` looks up each changed key once for each length of watched prefixes. It makes at most this many
# lookups, which takes some milliseconds.
_MAX_COMPARISONS = 20_000
# A pull scans about this many changes.
_SCANNED_PER_PULL = 2_000
# A pull returns this size of keys and rows, plus the rest of the last revision.
_MAX_PULL_BYTES = 64 << 10
# This many watchers are woken at a time.
_WAKE_BATCH_SIZE = 32


class ChangeBatch(NamedTuple):
    """Changes of complete revisions, in order. ``more`` says that there may already be further changes."""

    changes: list[Change]
    more: bool


@dataclass(slots=True)
class _LargeRevision:
    """A revision with so many changes that watchers search it in parts.

    The smallest and largest key of each part are computed once, for all watchers. The keys of a large
    deletion are in order, so most watchers can skip most parts without looking at their changes.
    """

    revision: int
    changes: list[Change]
    # The smallest and the largest key of each part, by the index at which the part starts.
    bounds: dict[int, tuple[bytes, bytes]] = field(default_factory=dict)

    def search(self, start: bytes, end: bytes | None) -> Iterator[list[Change]]:
        """Yields the changes within a range of keys. Each step looks at the changes of one part."""
        for at in range(0, len(self.changes), _SCANNED_PER_PULL):
            if at not in self.bounds:
                keys = [change[1] for change in self.changes[at : at + _SCANNED_PER_PULL]]
                self.bounds[at] = min(keys), max(keys)
                yield []
            low, high = self.bounds[at]
            if high >= start and (end is None or low < end):
                part = self.changes[at : at + _SCANNED_PER_PULL]
                yield [each for each in part if each[1] >= start and (end is None or each[1] < end)]


class _RevisionScan(NamedTuple):
    """A watcher's progress through a large revision."""

    revision: int
    steps: Iterator[list[Change]]
    matches: list[Change]


class Watcher:
    """Watches the keys from ``start`` to before ``end`` (None: no end). Created by a hub."""

    __slots__ = (
        "_hub",
        "_late_change_count",
        "_position",
        "_scan",
        "end",
        "group",
        "is_notified",
        "is_queued",
        "start",
        "wake",
    )  # fmt: skip

    def __init__(
        self, hub: WatchHub, start: bytes, end: bytes | None, after: int | None, wake: Callable[[], None]
    ) -> None:
        self.start = start
        self.end = end
        self.wake = wake
        # The hub's group of all watchers of the same keys.
        self.group: dict[Watcher, None] = {}
        self._hub = hub
        self._late_change_count = hub.store.late_change_count
        # The watcher's position, or None if it is up to date.
        self._position = after
        self._scan: _RevisionScan | None = None
        # Whether the watcher is waiting to be woken.
        self.is_queued = False
        # Whether the watcher was woken, and has not pulled yet.
        self.is_notified = False

    @property
    def position(self) -> int:
        """The revision up to which the watcher has pulled all of its changes. It may be in the future."""
        return self._hub.revision if self._position is None else self._position

    @property
    def is_behind(self) -> bool:
        """Whether the changes that the watcher needs next are no longer in memory."""
        return self._scan is None and self.position < self._hub.store.history.compacted

    def mark_changed(self, first: int, last: int) -> bool:
        """Notes that the watched keys may have changed from the revision ``first`` to ``last``.

        Returns whether the watcher must be woken.
        """
        if self._position is None:
            self._position = first - 1
        return last > self._position and not (self.is_queued or self.is_notified)

    def pull(self, until: int = MAX_REVISION) -> ChangeBatch:
        """Returns the next changes, up to the revision ``until``, and advances the position.

        Raises ``CompactedError`` if some changes are already discarded, or if the watcher may have missed some.
        """
        self._hub.poll_changes()
        self.is_notified = False
        if self._late_change_count != self._hub.store.late_change_count:
            raise CompactedError(self._hub.revision)
        if self._position is None:
            return ChangeBatch([], more=False)
        if self._scan is not None:
            return ChangeBatch(self._continue_scan(self._scan, until), more=True)
        large = 0 if self._hub.cached_large_revision is None else self._hub.cached_large_revision.revision
        changes: list[Change] = []
        size_bytes = 0
        revision = self._position
        for scanned, change in enumerate(self._hub.changes_since(revision)):
            if change[0] != revision:
                if change[0] > until:
                    self._position = max(revision, until)
                    return ChangeBatch(changes, more=True)
                if scanned >= _SCANNED_PER_PULL or size_bytes >= _MAX_PULL_BYTES:
                    self._position = revision
                    return ChangeBatch(changes, more=True)
                revision = change[0]
            if revision == large or scanned == 2 * _SCANNED_PER_PULL:
                steps = self._hub.get_large_revision(revision).search(self.start, self.end)
                self._position, self._scan = revision - 1, _RevisionScan(revision, steps, [])
                return ChangeBatch([each for each in changes if each[0] < revision], more=True)
            key = change[1]
            row = change[3]
            if key >= self.start and (self.end is None or key < self.end):
                changes.append(change)
                size_bytes += len(key) + (len(row) if row is not None else 0)
        if self._position <= self._hub.revision:
            self._position = None
        return ChangeBatch(changes, more=False)

    def _continue_scan(self, gathering: _RevisionScan, until: int) -> list[Change]:
        """Searches the next part of a large revision. Only the final step returns the changes that were
        found.
        """
        if gathering.revision > until:
            return []
        if (part := next(gathering.steps, None)) is not None:
            gathering.matches.extend(part)
            return []
        self.seek(gathering.revision)
        return gathering.matches

    def seek(self, revision: int) -> None:
        """Sets the position to ``revision``, because the changes up to there were found elsewhere."""
        self.is_notified = False
        self._position = revision
        self._scan = None

    def skip_to_latest(self) -> None:
        """Skip all changes that the watcher hasn't pulled yet."""
        self._hub.poll_changes()
        self.is_notified = False
        self._position = None
        self._scan = None


@dataclass(slots=True)
class _KeySubscription:
    """The key that was given to ``WatchHub.subscribe_key``, and the callback that is called when that key changes."""

    key: bytes = b""
    # The revision at which the key was last changed.
    revision: int = 0
    callback: Callable[[], None] = lambda: None


class WatchHub:
    """The watchers of one store. Call ``poll_changes`` whenever the store may have changed.

    ``call_soon`` must call its argument soon, after other tasks had a chance to run.
    """

    def __init__(self, store: Store, call_soon: Callable[[Callable[[], None]], object]) -> None:
        self.store = store
        self._call_soon = call_soon
        # All changes up to this revision have been checked.
        self.revision = store.revision
        self._subscription = _KeySubscription()
        self._late_change_count = store.late_change_count
        self._unversioned_change_count = store.unversioned_change_count
        # The last large revision that was searched, until it is compacted.
        self.cached_large_revision: _LargeRevision | None = None
        self.heartbeat_count = 0
        # ``lock_watcher_count`` counts the watchers of requests that wait for locks. The limit on watches excludes
        # them, because such requests have a limit of their own.
        self.lock_watcher_count = 0
        self.is_closed = False
        # This is called for each new watcher.
        self.on_watch: Callable[[], None] = lambda: None
        self._watchers: dict[Watcher, None] = {}
        self._keys: dict[bytes, dict[Watcher, None]] = {}
        # The watched prefixes, grouped by their length.
        self._prefixes: dict[int, dict[bytes, dict[Watcher, None]]] = {}
        self._ranges: dict[tuple[bytes, bytes | None], dict[Watcher, None]] = {}
        self._wake_queue: deque[Watcher] = deque()
        self._is_waking = False

    def __len__(self) -> int:
        return len(self._watchers)

    # -- watchers ------------------------------------------------------------------------------------------

    def watch_key(self, key: bytes, after: int | None, wake: Callable[[], None]) -> Watcher:
        """Watch one key. ``wake`` is called when there may be something to pull: changes after the revision
        ``after`` (None: from now on), a heartbeat (``send_heartbeat``), or the end of the hub. It isn't called again
        before the next pull.
        """
        return self._add_watcher(self._keys.setdefault(key, {}), key, key + b"\0", after, wake)

    def watch_prefix(
        self, prefix: bytes, end: bytes | None, after: int | None, wake: Callable[[], None]
    ) -> Watcher:
        """Like ``watch_key``, for all keys with ``prefix``; ``end`` is its ``store.prefix_end``."""
        group = self._prefixes.setdefault(len(prefix), {}).setdefault(prefix, {})
        return self._add_watcher(group, prefix, end, after, wake)

    def watch_range(
        self, start: bytes, end: bytes | None, after: int | None, wake: Callable[[], None]
    ) -> Watcher:
        """Like ``watch_key``, for a range. Each different range costs a binary search in every ``poll_changes``."""
        return self._add_watcher(self._ranges.setdefault((start, end), {}), start, end, after, wake)

    def _add_watcher(
        self,
        group: dict[Watcher, None],
        start: bytes,
        end: bytes | None,
        after: int | None,
        wake: Callable[[], None],
    ) -> Watcher:
        self.poll_changes()
        self.on_watch()
        watcher = Watcher(self, start, end, None if after == self.revision else after, wake)
        watcher.group = group
        group[watcher] = self._watchers[watcher] = None
        if self.is_closed or watcher.position < self.revision:
            self._schedule_wake(watcher)
        return watcher

    def remove(self, watcher: Watcher) -> None:
        """Stop waking ``watcher``. Can be called repeatedly."""
        if self._watchers.pop(watcher, watcher) is watcher:
            return
        del watcher.group[watcher]
        if not watcher.group:
            self._remove_group(watcher)

    def _remove_group(self, watcher: Watcher) -> None:
        """Remove the group whose last member was ``watcher``."""
        start = watcher.start
        group = watcher.group
        if self._keys.get(start) is group:
            del self._keys[start]
        elif self._prefixes.get(len(start), {}).get(start) is group:
            del self._prefixes[len(start)][start]
            if not self._prefixes[len(start)]:
                del self._prefixes[len(start)]
        else:
            del self._ranges[start, watcher.end]

    def subscribe_key(self, key: bytes, then: Callable[[], None]) -> None:
        """Call ``then`` when ``key`` has changed, before any watcher is woken. Only one key can be noted.

        Unlike a watcher, this costs nothing for each change of other keys, but a little for each ``poll_changes``.
        """
        self._subscription = _KeySubscription(key, self.store.mod_revision(key), then)

    # -- changes -------------------------------------------------------------------------------------------

    def changes_since(self, revision: int) -> Iterator[Change]:
        """The changes after ``revision``, which may be in the future. Otherwise like ``ChangeHistory.changes_since``."""
        history = self.store.history
        return iter(()) if revision >= self.store.revision else history.changes_since(revision)

    def get_large_revision(self, revision: int) -> _LargeRevision:
        if self.cached_large_revision is None or self.cached_large_revision.revision != revision:
            self.cached_large_revision = _LargeRevision(revision, self.store.history.changes_at(revision))
        return self.cached_large_revision

    def poll_changes(self) -> None:
        """Wake the watchers whose keys have changed since the last call."""
        # This runs in every turn of a node, so it must be cheap.
        revision = self.store.revision
        if self._late_change_count != self.store.late_change_count:
            self._late_change_count = self.store.late_change_count
            self.cached_large_revision = None
            self.send_heartbeat()
        if (
            self.cached_large_revision is not None
            and self.cached_large_revision.revision <= self.store.history.compacted
        ):
            self.cached_large_revision = None
        if self._unversioned_change_count != self.store.unversioned_change_count:
            self._unversioned_change_count = self.store.unversioned_change_count
            self._subscription.callback()
        if revision == self.revision:
            return
        after, self.revision = self.revision, revision
        noted = self._subscription
        if noted.revision != (changed_at := self.store.mod_revision(noted.key)):
            noted.revision = changed_at
            noted.callback()
        if not self._watchers:
            return
        try:
            changes = self.changes_since(after)
        except CompactedError:
            # It is no longer known which keys have changed.
            self._notify_group(self._watchers, after + 1, revision)
            return
        most = min(_MAX_EXAMINED, max(1, _MAX_COMPARISONS // (1 + len(self._prefixes))))
        seen = list(islice(changes, most + 1))
        # With too many changes, such as after installing a snapshot, all watchers are woken.
        if len(seen) > most:
            self._notify_group(self._watchers, seen[0][0], revision)
            return
        # Touch each group only once: it may have thousands of watchers, and thousands of changes. One watcher
        # stands for each group, with the revisions of the group's first and last change.
        touched: dict[Watcher, tuple[int, int]] = {}
        for changed_at, key, _, _ in seen:
            # Skip empty groups: a new group is still empty during ``_add_watcher``.
            for group in filter(None, self._iter_matching_groups(key)):
                known = touched.get(one := next(iter(group)))
                touched[one] = changed_at if known is None else known[0], changed_at
        for one, (first, last) in touched.items():
            self._notify_group(one.group, first, last)
        keys = sorted([key for _, key, _, _ in seen]) if self._ranges else []
        for (start, end), group in self._ranges.items():
            if (at := bisect_left(keys, start)) < len(keys) and (end is None or keys[at] < end):
                self._notify_group(group, seen[0][0], revision)

    def _iter_matching_groups(self, key: bytes) -> Iterator[dict[Watcher, None]]:
        """Yields the groups that watch ``key`` itself or a prefix of it, but not the groups of ranges."""
        if (group := self._keys.get(key)) is not None:
            yield group
        for length, groups in self._prefixes.items():
            if (group := groups.get(key[:length])) is not None:
                yield group

    def _notify_group(self, group: dict[Watcher, None], first: int, last: int) -> None:
        """Tells the group's watchers that their keys may have changed from the revision ``first`` to
        ``last``.
        """
        for watcher in group:
            if watcher.mark_changed(first, last):
                self._schedule_wake(watcher)

    def send_heartbeat(self) -> None:
        """Wake all watchers, so that each can report its progress."""
        self.heartbeat_count += 1
        for watcher in self._watchers:
            self._schedule_wake(watcher)

    def close(self) -> None:
        """Wake all current and future watchers: they must continue on another node."""
        self.is_closed = True
        self.send_heartbeat()

    # -- waking --------------------------------------------------------------------------------------------

    def _schedule_wake(self, watcher: Watcher) -> None:
        if watcher.is_queued or watcher.is_notified:
            return
        watcher.is_queued = True
        self._wake_queue.append(watcher)
        if not self._is_waking:
            self._is_waking = True
            self._call_soon(self._wake_batch)

    def _wake_batch(self) -> None:
        for _ in range(min(_WAKE_BATCH_SIZE, len(self._wake_queue))):
            watcher = self._wake_queue.popleft()
            watcher.is_queued = False
            if watcher in self._watchers:
                watcher.is_notified = True
                watcher.wake()
        self._is_waking = bool(self._wake_queue)
        if self._is_waking:
            self._call_soon(self._wake_batch)
