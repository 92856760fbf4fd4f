"""Puts the groups' parts of the history together. Pure.

A key's revisions only grow when it moves. So its state at a moment is the row that was replaced by its later
change with the smallest revision, in any group; if there is none, its current row.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import NamedTuple

from raftkv.archive.records import ChangeRecord, HistoricalRange, RangeGap
from raftkv.database.history.point_in_time import PointInTime, make_foreign_history_error
from raftkv.database.history.reading import HistoryPage, KeyChanges
from raftkv.state_machine.engine.sharding.owners import FIRST_EPOCH
from raftkv.state_machine.store.ring import shard_of_key
from raftkv.state_machine.store.row import Item, unpack_item, unpack_mod_revision

_BY_REVISION = attrgetter("revision")


class KeyAtTime(NamedTuple):
    """A key's state at a moment. ``item`` is None if the key didn't exist, or that version ``is_unavailable``."""

    item: Item | None
    is_unavailable: bool = False
    # This is the key's next change. Without a moment, it is the key's last deletion.
    change: ChangeRecord | None = None
    # For a version that ``is_unavailable``, this says that the key is known to have had a lease, or no row.
    was_leased: bool = False

    @property
    def may_be_permanent(self) -> bool:
        """Whether the key had a row without a lease, or that isn't known."""
        return not self.was_leased if self.is_unavailable else self.item is not None and not self.item.lease


class KeyStatesOverTime(NamedTuple):
    key: bytes
    current: Item | None
    # This has one state for each moment.
    past: list[KeyAtTime]


class KeyVersion(NamedTuple):
    """A version of a key.

    ``item`` is None for a deletion. ``record`` is None if the change is older than the history.
    """

    revision: int
    item: Item | None
    record: ChangeRecord | None


def pin_points_in_time(pages: Sequence[HistoryPage]) -> tuple[PointInTime, ...]:
    """The moments of a question, with the pin of each group. Raises ``RevisionCompacted``."""
    first = pages[0]
    groups = {each.cluster_id for each in pages}
    if not all(groups.issuperset(moment.pins) for moment in first.moments):
        raise make_foreign_history_error()
    return tuple(
        moment
        if moment.revision is not None
        else PointInTime(
            first.now_ms if moment.wall_ms is None else moment.wall_ms,
            {each.cluster_id: each.pins[at] for each in pages},
        )
        for at, moment in enumerate(first.moments)
    )


def merge_key_states(
    pages: Sequence[HistoryPage], start: bytes, end: bytes | None, *, reverse: bool
) -> tuple[list[KeyStatesOverTime], bytes | None]:
    """The keys of a range that all pages cover, in order, and where the range continues.

    Range gaps hide which keys there were. So each gap adds its first key, which ``is_unavailable``. For a prefix
    that has given way, that is the only key.
    """
    rest = (max if reverse else min)((each.rest for each in pages if each.rest is not None), default=None)
    rows = {key: row for each in pages for key, row in each.rows}
    pasts = [
        _MergedPastRange.from_ranges(formers, has_point_in_time=bool(pages[0].moments))
        for formers in zip(*(each.formers for each in pages), strict=True)
    ]
    if not pages[0].moments:
        _drop_uncertain_deletions(pasts[0].changes, pages)
    keys = set(rows).union(*(each.changes for each in pasts), *(each.unavailable_keys for each in pasts))
    prefixes = sorted(gap for each in pasts for gap in each.gaps if not gap.is_leased)
    for gap in prefixes:
        keys = {key for key in keys if not gap.contains_key(key)}
        if not reverse and rest is not None and gap.start < rest < gap.end:
            rest = gap.end if end is None or gap.end < end else None
    low = rest if reverse and rest is not None else start
    keys.update(
        key for each in pasts for key in each.iter_first_unknown_keys(rows, low) if end is None or key < end
    )
    found = []
    for key in sorted(keys, reverse=reverse):
        if rest is not None and (key >= rest) != reverse:
            break
        now = _decode_optional_row(rows.get(key))
        found.append(KeyStatesOverTime(key, now, [each.resolve_key(key, now) for each in pasts]))
    return found, rest


def _drop_uncertain_deletions(deletions: dict[bytes, ChangeRecord], pages: Sequence[HistoryPage]) -> None:
    """Remove the deletions that may not be their key's last.

    A key whose shard has moved may have been created and deleted again in another group. That is only ruled
    out from the time on for which all groups have their history.
    """
    since_ms = max(each.since_ms for each in pages)
    epochs = [max(of_shard) for of_shard in zip(*(each.epochs for each in pages), strict=True)]
    for key, deletion in list(deletions.items()):
        has_moved = bool(epochs) and epochs[shard_of_key(key)] > FIRST_EPOCH
        if has_moved and deletion.wall_ms < since_ms:
            del deletions[key]


class _MergedPastRange(NamedTuple):
    """What all groups know about one moment."""

    changes: dict[bytes, ChangeRecord]
    unavailable_keys: set[bytes]
    gaps: list[RangeGap]

    @staticmethod
    def from_ranges(formers: Sequence[HistoricalRange], *, has_point_in_time: bool) -> _MergedPastRange:
        records = [record for each in formers for record in each.records]

        # The last record of each key wins below.
        records.sort(key=_BY_REVISION, reverse=has_point_in_time)
        return _MergedPastRange(
            {each.key: each for each in records},
            {key for each in formers for key in each.unknown_keys},
            [gap for each in formers for gap in each.range_gaps] if has_point_in_time else [],
        )

    def resolve_key(self, key: bytes, now: Item | None) -> KeyAtTime:
        gaps = [each for each in self.gaps if each.contains_key(key)]
        if key in self.unavailable_keys or not all(each.is_leased for each in gaps):
            return KeyAtTime(None, is_unavailable=True)
        change = self.changes.get(key)
        then = (
            KeyAtTime(now) if change is None else KeyAtTime(_decode_optional_row(change.old), change=change)
        )
        return (
            KeyAtTime(None, is_unavailable=True, was_leased=True)
            if gaps and not then.may_be_permanent
            else then
        )

    def iter_first_unknown_keys(self, rows: dict[bytes, bytes], start: bytes) -> Iterator[bytes]:
        """Yields, for each gap, the first key from ``start`` on whose state the gap hides."""
        for gap in self.gaps:
            key = max(start, gap.start)
            while (
                gap.contains_key(key)
                and not self.resolve_key(key, _decode_optional_row(rows.get(key))).is_unavailable
            ):
                key += b"\0"
            if gap.contains_key(key):
                yield key


def _decode_optional_row(row: bytes | None) -> Item | None:
    return None if row is None else unpack_item(row)


def has_same_content(one: Item | None, other: Item | None) -> bool:
    """Returns whether two items differ at most in their revisions."""
    if one is None or other is None:
        return one is other
    return (one.value, one.content_type, one.lease) == (other.value, other.content_type, other.lease)


def merge_versions(
    parts: Sequence[KeyChanges], until: int | None, limit: int
) -> tuple[list[KeyVersion], int | None]:
    """Returns up to ``limit`` versions of a key, newest first, and the ``until`` of the next page or None.

    The versions end where a change is missing. The version at ``until`` was on the previous page.
    """
    known = max((each.records[-1].revision for each in parts if each.has_more), default=0)
    records = [record for each in parts for record in each.records if record.revision >= known]
    records.sort(key=_BY_REVISION, reverse=True)
    row = next((each.row for each in parts if each.row is not None), None)
    if until is not None:
        if not records or records[0].revision != until:
            # The version at ``until`` was removed meanwhile.
            return [], None
        row = records.pop(0).old
    found: list[KeyVersion] = []
    removed = max((each.gap.revision for each in parts if each.gap), default=0)
    for record in records:
        if len(found) == limit:
            return found, found[-1].revision
        if not (record.is_deletion if row is None else unpack_mod_revision(row) == record.revision):
            break
        if record.is_deletion and record.revision < removed:
            # The key may have been created and deleted again since.
            break
        found.append(KeyVersion(record.revision, _decode_optional_row(row), record))
        row = record.old
    else:
        if found and (known or (row is not None and len(found) == limit)):
            return found, found[-1].revision
    if row is not None:
        found.append(KeyVersion(unpack_mod_revision(row), unpack_item(row), None))
    return found, None
