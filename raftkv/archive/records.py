"""What the archive stores, what the node tells it, and what it answers. All times are history times
(``state_machine/engine/timeline.py``), except for ``cluster_ms``.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from raftkv.state_machine.store.history import Change


class ChangeRecord(NamedTuple):
    """One change of a key. Only the row that it has replaced is stored: its new row is the ``old`` one of the
    key's next change, or still in the store. So each value is written once, and only when it is replaced.
    """

    revision: int
    key: bytes
    # ``old`` is None if the change has created the key.
    old: bytes | None
    is_deletion: bool
    wall_ms: int
    cluster_ms: int
    # ``user`` is "" if no user made the change: without access control, or when a lease has ended.
    user: str
    # The position orders the changes of a revision, in the same way on all members.
    position: int
    # ``is_leased`` is true if the key had a lease or didn't exist, both before and after the change.
    is_leased: bool = False


class KeyGap(NamedTuple):
    """The changes of ``key`` up to ``revision`` were removed: to make room, or to purge them.

    ``is_purged`` is only true if all of them were purged. Otherwise, history is missing. In release 0.1.0, it
    stays true when later changes are removed to make room.
    """

    key: bytes
    revision: int
    is_purged: bool


class RangeGap(NamedTuple):
    """Changes of any keys from ``start`` to before ``end`` were removed, up to ``revision`` at ``wall_ms``.

    With ``is_leased``, all the removed changes were leased. The remaining changes then still tell whether a
    key had a row without a lease, and which. They don't tell whether any other key existed.
    """

    start: bytes
    end: bytes
    revision: int
    wall_ms: int
    is_leased: bool

    def contains_key(self, key: bytes) -> bool:
        return self.start <= key < self.end


class RevisionSpan(NamedTuple):
    """The archive has all changes after the revision ``after`` up to ``until``, except for gaps."""

    after: int
    # No change up to ``after`` is later than this.
    after_wall_ms: int
    until: int
    # If this is false, the other members may have earlier changes.
    is_final: bool
    # If the revision ``after`` was fetched in part, its positions below this one are still missing.
    missing: int = 0


class HistoricalRange(NamedTuple):
    """Describes what the keys of a range were at some revision.

    ``records`` has the first later change of each key that has one, in the order that was asked for. ``unknown_keys``
    has the keys for which that change isn't known, and which have no record. ``next_key`` is where the range
    continues, as in ``ListingPage``, or None at its end.

    ``range_gaps`` are the later gaps that overlap the range. The record of a key within such a gap may not be
    its first change.
    """

    records: list[ChangeRecord]
    unknown_keys: list[bytes]
    next_key: bytes | None
    range_gaps: tuple[RangeGap, ...] = ()


class BackfillPage(NamedTuple):
    """One member's answer to another member's backfill.

    It has all changes after the revision ``after``, up to the requested revision, and the gaps among them. If
    ``missing`` isn't 0, it also has the changes of ``after`` from that position on.
    """

    after: int
    after_wall_ms: int
    records: list[ChangeRecord]
    gaps: list[KeyGap]
    range_gaps: list[RangeGap]
    missing: int


class ArchiveReport(NamedTuple):
    """What a member regularly tells the others about its archive."""

    # This number rises when the member has fetched changes, and so is worth asking again.
    backfill_count: int
    # These are the fields of its ``RevisionSpan``, or 0 if it has no archive.
    after: int
    after_wall_ms: int


class LossCause(StrEnum):
    """Why an archive lacks changes. The values are stored in its file."""

    # The node is new, got a snapshot, or has no file.
    MISSED = "missed"
    DAMAGE = "damage"
    PURGE = "purge"
    SPACE = "space"
    BLOCKED = "blocked"


class HistoryLoss(NamedTuple):
    """The archive lacks changes that it should have. None of them is later than ``until_ms``."""

    cause: LossCause
    until_ms: int
    # All other members have answered that they lack these changes, too.
    is_cluster_wide: bool = False


# -- what the node tells the archive, in the order in which it happened --------------------------------------


class ChangeEvent(NamedTuple):
    changes: list[Change]
    wall_ms: int
    cluster_ms: int
    user: str


class RevisionSkipEvent(NamedTuple):
    """The state has jumped to ``revision``.

    The archive may not have been told the changes up to that revision, nor the last purge, which has the
    revision ``purged_revision``.
    """

    revision: int
    wall_ms: int
    purged_revision: int
    cause: LossCause = LossCause.MISSED


class HistoryStartEvent(NamedTuple):
    """The state of ``revision`` has no past: see ``Timeline.begins_after``."""

    revision: int


class PurgeEvent(NamedTuple):
    key: bytes
    # The purge has taken this revision.
    revision: int
    # See ``Purge``.
    prefix: bytes = b""


ArchiveEvent = ChangeEvent | RevisionSkipEvent | HistoryStartEvent | PurgeEvent
