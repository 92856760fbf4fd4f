"""The data types of the archive, a node's on-disk history: stored records, query results, and input events.

- A *row* is a key's encoded value and metadata.
- A *span* is a contiguous range of revisions whose changes the archive contains. Skipping revisions, for
  example by installing a snapshot, starts a new span. "The span" is the newest one, which serves reads.
- A *gap* marks a key or key range whose changes up to some revision were removed, either by eviction (to free
  space) or by a purge (a request to erase a key's old versions).
- The *backfill* fetches missing changes from other members, newest first.
- *History time* is wall-clock time, adjusted so that it never decreases
  (``state_machine/engine/timeline.py``). All times here are history times, including ``wall_ms``. The only
  exception is ``cluster_ms``, by which changes expire: it advances only while the cluster has a leader.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from raftkv.state_machine.store.history import Change


class ChangeRecord(NamedTuple):
    """One change of a key.

    Only the replaced row is stored. The new row is either the ``old`` field of the key's next change, or
    still in the store. Each value is therefore written once, and only when it is replaced.
    """

    revision: int
    key: bytes
    # The replaced row. None if the change created the key, or if the row was purged.
    old: bytes | None
    is_deletion: bool
    wall_ms: int
    cluster_ms: int
    # Empty if no user made the change: access control is off, or a lease ended.
    user: str
    # The order of the change within its revision, which is the same on all members.
    position: int
    # Whether the key was leased or absent, both before and after the change.
    is_leased: bool = False


class KeyGap(NamedTuple):
    """A marker that the changes of ``key`` up to ``revision`` were evicted or purged.

    ``is_purged`` is true only if all of them were purged. Otherwise, the gap counts as missing history.
    Release 0.1.0 leaves the flag set even if later changes are evicted.
    """

    key: bytes
    revision: int
    is_purged: bool


class RangeGap(NamedTuple):
    """A marker that changes of keys in [``start``, ``end``) were evicted, up to ``revision`` at ``wall_ms``.

    If ``is_leased`` is true, only changes with ``ChangeRecord.is_leased`` were evicted. A key's past state is
    then still known for the times when it existed without a lease. At other times, it may have been either
    leased or absent.
    """

    start: bytes
    end: bytes
    revision: int
    wall_ms: int
    is_leased: bool

    def contains_key(self, key: bytes) -> bool:
        return self.start <= key < self.end


# The ``resume_position`` of a span or page that doesn't start in the middle of a revision.
NO_PARTIAL_REVISION = 0


class RevisionSpan(NamedTuple):
    """A range of revisions for which the archive has all changes, except for gaps.

    For example, ``after_revision=40`` and ``until_revision=90`` cover revisions 41 to 90. With
    ``resume_position=3``, the backfill has also fetched revision 40, except for positions 0 to 2.
    """

    after_revision: int
    # An upper bound on the time of the changes before the span.
    after_wall_ms: int
    until_revision: int
    # Whether the backfill has ended. Until then, other members may have earlier changes.
    is_final: bool
    resume_position: int = NO_PARTIAL_REVISION

    def with_end(self, revision: int) -> RevisionSpan:
        return RevisionSpan(
            self.after_revision, self.after_wall_ms, revision, self.is_final, self.resume_position
        )


class HistoricalRangePage(NamedTuple):
    """One page of a key range's state at a past revision.

    ``ArchiveFile.read_deletions`` also returns this type, with each deleted key's deletion in ``records``.

    Attributes:
        records: The first later change of each key that has changed since, in the requested order. The
            change's ``old`` row is the key's state at the revision.
        unknown_keys: The keys whose first later change is unknown. They have no record.
        next_key: The inclusive start of the next page (in reverse order, its exclusive end), or None on the
            last page.
        range_gaps: The later gaps that overlap the range. For a key within such a gap, the record may not be
            its first later change.
    """

    records: list[ChangeRecord]
    unknown_keys: list[bytes]
    next_key: bytes | None
    range_gaps: tuple[RangeGap, ...] = ()


class BackfillPage(NamedTuple):
    """The response to a backfill request.

    The page contains all changes above ``after_revision`` up to the requested revision, and the gaps among
    them. Unless ``resume_position`` is ``NO_PARTIAL_REVISION``, it also contains the changes of
    ``after_revision`` from that position on.
    """

    after_revision: int
    after_wall_ms: int
    records: list[ChangeRecord]
    key_gaps: list[KeyGap]
    range_gaps: list[RangeGap]
    resume_position: int


class ArchiveReport(NamedTuple):
    """A summary of a member's archive, which the member sends to its peers periodically."""

    # Increases when the member has backfilled changes, which makes it worth querying again.
    backfill_count: int
    # The start of the member's ``RevisionSpan``, or 0 if it has no archive.
    after_revision: int
    after_wall_ms: int


class LossCause(StrEnum):
    """The reason why an archive lacks changes. The values are stored in the archive file."""

    # The node is new, installed a snapshot, or has no archive file.
    MISSED = "missed"
    # The file was erased because it was corrupt.
    DAMAGE = "damage"
    # The file was erased because it missed a purge.
    PURGE = "purge"
    # Changes were evicted or dropped, or the file was erased, for lack of space.
    SPACE = "space"
    # Pending changes were dropped because the archive was blocked or too slow.
    BLOCKED = "blocked"


class HistoryLoss(NamedTuple):
    """A record that the archive lacks changes that it should have, none of them newer than ``until_ms``."""

    cause: LossCause
    until_ms: int
    # Whether all other members have responded that they lack these changes too.
    is_cluster_wide: bool = False


# -- events that the node reports to the archive, in the order in which they occur ---------------------------


class ChangeEvent(NamedTuple):
    """The state machine applied ``changes``."""

    changes: list[Change]
    wall_ms: int
    cluster_ms: int
    user: str


class RevisionSkipEvent(NamedTuple):
    """The store jumped to ``revision``, for example by installing a snapshot.

    The archive may have missed the changes up to that revision, as well as the latest purge, whose revision
    is ``purged_revision``.
    """

    revision: int
    wall_ms: int
    purged_revision: int
    cause: LossCause = LossCause.MISSED


class HistoryStartEvent(NamedTuple):
    """The history now starts after ``revision``, as after a restore. Changes up to it are deleted."""

    revision: int


class PurgeEvent(NamedTuple):
    """The old versions of ``key`` must be erased."""

    key: bytes
    # The revision of the purge itself.
    revision: int
    # If not empty, all keys with this prefix are purged too. Only releases up to 0.2.0 wrote such purges.
    prefix: bytes = b""


ArchiveEvent = ChangeEvent | RevisionSkipEvent | HistoryStartEvent | PurgeEvent
