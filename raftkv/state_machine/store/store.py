"""The keys and their rows in order, the revision, and the history. It knows nothing of commands, sessions or
logs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import compress

from raftkv.state_machine.store.history import Change, ChangeHistory
from raftkv.state_machine.store.leased_keys import LeasedKeyIndex
from raftkv.state_machine.store.lock_order import LockOrderIndex
from raftkv.state_machine.store.ordered import CopyOnWriteRows, OrderedRows
from raftkv.state_machine.store.row import (
    FIRST_KEY,
    Item,
    has_lease,
    pack_header,
    pack_row,
    unpack_header,
    unpack_item,
    unpack_lease_id,
    unpack_mod_revision,
)
from raftkv.state_machine.store.slices import SLICE_ROWS, Sliced, batched
from raftkv.state_machine.store.store_snapshot import StoreSnapshot

__all__ = ["Item", "ItemPage", "Store", "prefix_end"]

# Snapshots can be open at the same time for the node's own snapshot file and for backups.
MAX_OPEN_SNAPSHOTS = 4

Row = bytes | None
PlainWrite = tuple[bytes, bytes | None, str | None]
"""(key, value, content type). A value of None deletes the key."""
NewRows = Mapping[bytes, Row]
"""New rows by key. A row of None deletes the key."""


@dataclass(frozen=True, slots=True)
class ItemPage:
    """Some keys in order. ``more`` says whether the range has more of them."""

    items: list[tuple[bytes, Item]]
    more: bool


class Store:
    """The keys with their rows, the revision, and the history.

    NB: every change of a row must take a new revision, except in ``import_rows``. It must also show the old row to
    open snapshots (``_open_snapshots``) before they are read any further.
    """

    def __init__(self) -> None:
        self.revision = 0
        # The first revision of a cluster that was restored or recovered; 0 for others. Smaller ones belong to
        # the previous cluster, which may have continued after the backup.
        self.restored_revision = 0
        self.history = ChangeHistory(0)
        # How often an import has added changes to a revision that watchers may have passed.
        self.late_change_count = 0
        # How often accounts may have changed without a new revision.
        self.unversioned_change_count = 0
        # The size of all keys and rows.
        self.size_bytes = 0
        self._rows = OrderedRows()
        self._open_snapshots: list[StoreSnapshot] = []
        # The simulator sets a smaller number of rows per slice.
        self.slice_rows = SLICE_ROWS
        self.leased_keys = LeasedKeyIndex()
        # The leases that have just lost their last key.
        self.emptied_leases: list[int] = []
        self.lock_order = LockOrderIndex()
        # This callback gets the changes of whole revisions.
        self.on_changes: Callable[[list[Change]], None] = lambda changes: None

    def __len__(self) -> int:
        return len(self._rows)

    # -- reading -------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> Item | None:
        row = self._rows.find_bucket(key).get(key)
        return None if row is None else unpack_item(row)

    def get_row(self, key: bytes) -> Row:
        return self._rows.find_bucket(key).get(key)

    def mod_revision(self, key: bytes) -> int:
        """The key's mod_revision; 0 if it doesn't exist."""
        row = self._rows.find_bucket(key).get(key)
        return 0 if row is None else unpack_mod_revision(row)

    def get_at(self, key: bytes, revision: int) -> Item | None:
        """The item at ``revision``, which must not be in the future. Raises ``history.CompactedError``."""
        row = self.history.row_at(key, self.get_row(key), revision)
        return None if row is None else unpack_item(row)

    def changes_since(self, revision: int) -> Iterator[Change]:
        """The changes in order. The store must not change meanwhile. Raises ``history.CompactedError``."""
        return self.history.changes_since(revision)

    def count(self, start: bytes, end: bytes | None) -> int:
        """The number of keys from ``start`` to before ``end`` (None: no end)."""
        return self._rows.count(start, end)

    def read_page(
        self,
        start: bytes,
        end: bytes | None,
        limit: int,
        *,
        reverse: bool = False,
        max_bytes: int | None = None,
    ) -> ItemPage:
        """Up to ``limit`` items with ``start <= key < end`` (None: no end), optionally in reverse order.

        The page ends early when its keys and values reach ``max_bytes``, but has at least one item.
        """
        items: list[tuple[bytes, Item]] = []
        size_bytes = 0
        for key, row in self.rows(start, end, reverse=reverse):
            # Check the limit before the row's value is copied.
            if len(items) == limit:
                return ItemPage(items, more=True)
            item = unpack_item(row)
            size_bytes += len(key) + len(item.value)
            if max_bytes is not None and items and size_bytes > max_bytes:
                return ItemPage(items, more=True)
            items.append((key, item))
        return ItemPage(items, more=False)

    def rows(
        self, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """The rows of a range in order. The store must not change meanwhile."""
        return self._rows.iter_descending(end, start) if reverse else self._rows.iter_ascending(start, end)

    def list_leased_keys(self, lease: int) -> list[bytes]:
        """The keys attached to ``lease``, in order."""
        return list(self.leased_keys.iter_keys(lease))

    def count_leased_keys(self, lease: int) -> int:
        """The number of keys attached to ``lease``."""
        return self.leased_keys.counts.get(lease, 0)

    # -- writing -------------------------------------------------------------------------------------------

    def put(self, key: bytes, value: bytes, content_type: str | None) -> int:
        """Set ``key`` at a new revision. Returns its new version: the number of puts since its creation."""
        return self.put_all([(key, value, content_type)])[0]

    def put_all(self, puts: Iterable[PlainWrite]) -> list[int]:
        """Does several writes in order. Returns each put's new version, and for a deletion 1 if the key
        existed.
        """
        # Nearly all the work of a busy node happens in this loop.
        rows = self._rows
        changes: list[Change] = []
        versions: list[int] = []
        revision = self.revision
        added_bytes = 0
        removes = False
        for key, value, content_type in puts:
            if value is None:
                old = rows.remove(key)
                versions.append(int(old is not None))
                if old is not None:
                    revision += 1
                    added_bytes -= len(key) + len(old)
                    changes.append((revision, key, old, None))
                    removes = True
                continue
            bucket = rows.find_bucket(key)
            old = bucket.get(key)
            revision += 1
            if old is None:
                create_revision = revision
                version = 1
            else:
                create_revision, _, version, _ = unpack_header(old)
                version += 1
            if content_type is None:
                new = pack_header(create_revision, revision, version, 0) + value
            else:
                new = pack_row(value, create_revision, revision, version, content_type)
            if old is None:
                rows.add(key, new)
                added_bytes += len(key) + len(new)
            else:
                bucket[key] = new
                added_bytes += len(new) - len(old)
            changes.append((revision, key, old, new))
            versions.append(version)
        self.revision = revision
        self.size_bytes += added_bytes
        _preserve_old_rows(changes, self._open_snapshots)
        if self.leased_keys.counts:
            self._update_lease_indexes(changes)
        (self.history.extend if removes else self.history.extend_puts)(changes)
        self.on_changes(changes)
        return versions

    def delete(self, key: bytes) -> bool:
        """Delete ``key``. Takes a new revision only if it existed."""
        return bool(self.put_all([(key, None, None)])[0])

    def commit(self, changes: NewRows) -> None:
        """Apply all of ``changes`` at one new revision, which is already set in their rows."""
        self.revision += 1
        made = self._apply_changes(changes)
        _preserve_old_rows(made, self._open_snapshots)
        self.on_changes(made)

    def commit_in_slices(self, changes: NewRows) -> Sliced[None]:
        """Like ``commit``, for any number of changes. Meanwhile, the store may only be read.

        A large number of changes is made in a draft, which readers see all at once after the last slice.
        """
        if len(changes) <= self.slice_rows:
            self.commit(changes)
            return
        draft = self._create_draft()
        made: list[Change] = []
        for some in batched(changes.items(), self.slice_rows):
            made += draft._apply_changes(dict(some))
            yield
        shown: list[StoreSnapshot] = []
        while snapshots := [each for each in self._open_snapshots if each not in shown]:
            for replaced in batched(made, self.slice_rows):
                _preserve_old_rows(replaced, snapshots)
                yield
            shown += snapshots
        self._publish_draft(draft)
        self.on_changes(made)

    def _create_draft(self) -> Store:
        """A copy-on-write copy for the changes of the next revision."""
        draft = Store()
        draft.revision, draft.size_bytes = self.revision + 1, self.size_bytes
        draft._rows, draft.history = CopyOnWriteRows(self._rows), self.history.create_draft()
        draft.leased_keys, draft.lock_order = self.leased_keys.create_draft(), self.lock_order.create_draft()
        return draft

    def _publish_draft(self, draft: Store) -> None:
        self.revision, self.size_bytes = draft.revision, draft.size_bytes
        self._rows.publish_draft(draft._rows)
        self.history.publish_draft(draft.history)
        self.leased_keys.publish_draft(draft.leased_keys)
        self.lock_order.publish_draft(draft.lock_order)
        self.emptied_leases += draft.emptied_leases

    def _apply_changes(self, changes: NewRows) -> list[Change]:
        """Add ``changes`` to the current revision."""
        revision = self.revision
        rows = self._rows
        made: list[Change] = []
        deleted = [key for key, new in changes.items() if new is None]
        removed = iter(rows.remove_all(deleted) if deleted else ())
        added_bytes = 0
        for key, new in changes.items():
            if new is None:
                if (old := next(removed)) is None:
                    continue
                added_bytes -= len(key) + len(old)
            elif (old := (bucket := rows.find_bucket(key)).get(key)) is None:
                rows.add(key, new)
                added_bytes += len(key) + len(new)
            else:
                bucket[key] = new
                added_bytes += len(new) - len(old)
            made.append((revision, key, old, new))
        self.size_bytes += added_bytes
        self._update_lease_indexes(made)
        (self.history.extend if deleted else self.history.extend_puts)(made)
        return made

    def import_rows(self, rows: Iterable[tuple[bytes, Row]]) -> list[Row]:
        """Set rows as they were in another store, or remove them (None). This takes no revision, and isn't
        part of the history. Returns the rows that they replace.
        """
        former: list[Row] = []
        made: list[Change] = []
        for key, new in rows:
            bucket = self._rows.find_bucket(key)
            old = bucket.get(key)
            former.append(old)
            if new is old:
                continue
            for snapshot in self._open_snapshots:
                snapshot.exclude_imported_row(key, old)
            if new is None:
                self._rows.remove(key)
            elif old is None:
                self._rows.add(key, new)
            else:
                bucket[key] = new
            self.size_bytes += (len(key) + len(new) if new else 0) - (len(key) + len(old) if old else 0)
            made.append((self.revision, key, old, new))
        self._update_lease_indexes(made)
        return former

    def _update_lease_indexes(self, changes: Iterable[Change]) -> None:
        for _, key, old, new in changes:
            before = 0 if old is None else unpack_lease_id(old)
            lease = 0 if new is None else unpack_lease_id(new)
            if not (before or lease):
                continue
            if key < FIRST_KEY:
                self.lock_order.on_row_replaced(key, old if before else None, new if lease else None)
            if before and before != lease and not self.leased_keys.remove(before, key):
                self.emptied_leases.append(before)
            if lease and before != lease:
                self.leased_keys.add(lease, key)

    # -- snapshots -----------------------------------------------------------------------------------------

    def snapshot(self) -> StoreSnapshot:
        """A copy-on-write snapshot, to be released after use. Raises RuntimeError if too many are open."""
        if len(self._open_snapshots) == MAX_OPEN_SNAPSHOTS:
            raise RuntimeError(
                f"there are {MAX_OPEN_SNAPSHOTS} open snapshots of the store already; release one first"
            )
        snapshot = StoreSnapshot(self._rows, self.revision)
        self._open_snapshots.append(snapshot)
        return snapshot

    def release_snapshot(self, snapshot: StoreSnapshot) -> None:
        """End the use of ``snapshot``. Can be called repeatedly."""
        if snapshot in self._open_snapshots:
            self._open_snapshots.remove(snapshot)

    def replace_contents(self, other: Store) -> OrderedRows:
        """Take over the content of ``other``. Returns the previous rows, which open snapshots still use."""
        former = self._rows
        self.revision, self.history, self.size_bytes = other.revision, other.history, other.size_bytes
        self.restored_revision = other.restored_revision
        self._rows, self.leased_keys, self.lock_order = other._rows, other.leased_keys, other.lock_order
        self._open_snapshots = []
        # Discard the emptied leases of a command that was only applied in part.
        self.emptied_leases = []
        self.unversioned_change_count += 1
        return former

    def extend(self, keys: Sequence[bytes], rows: Sequence[bytes]) -> None:
        """Add rows after all others, when reading a snapshot. This takes no new revision."""
        self._rows.extend(keys, rows)
        self.size_bytes += sum(map(len, keys)) + sum(map(len, rows))
        leased = compress(zip(keys, rows, strict=True), map(has_lease, rows))
        self._update_lease_indexes((self.revision, key, None, row) for key, row in leased)


def _preserve_old_rows(changes: list[Change], snapshots: list[StoreSnapshot]) -> None:
    """Pass the replaced rows to open snapshots."""
    for snapshot in snapshots:
        for _, key, old, _ in changes:
            if old is not None:
                snapshot.retain_row(key, old)


def prefix_end(prefix: bytes) -> bytes | None:
    """The first key after all keys with ``prefix``; None if there is none (empty or all 0xff)."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else None
