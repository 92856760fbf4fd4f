"""What the archive stores, what the node tells it, and what it answers. All times are history times
(``kv/machine/timeline.py``), except for ``cluster_ms``.
"""

from __future__ import annotations

from typing import NamedTuple

from raftkv.kv.store.history import Change


class Record(NamedTuple):
    """One change of a key. Only the row that it has replaced is stored: its new row is the ``old`` one of the
    key's next change, or still in the store. So each value is written once, and only when it is replaced.
    """

    revision: int
    key: bytes
    old: bytes | None  # None: the key was created
    is_deletion: bool
    wall_ms: int
    cluster_ms: int
    user: str  # "": none, as without access control, or if a lease has ended
    position: int  # orders the changes of a revision, alike on all members
    is_leased: bool = False  # The key had a lease or didn't exist, both before and after the change.


class Gap(NamedTuple):
    """The changes of ``key`` up to ``revision`` were removed: to make room, or to purge them."""

    key: bytes
    revision: int
    is_purged: bool


class RangeGap(NamedTuple):
    """Changes of any keys from ``start`` to before ``end`` were removed, up to ``revision`` at ``wall_ms``.

    If it ``is_leased``, so were all those changes. The remaining changes then still tell whether a key had
    a row without a lease, and which. They don't tell whether any other key existed.
    """

    start: bytes
    end: bytes
    revision: int
    wall_ms: int
    is_leased: bool

    def has(self, key: bytes) -> bool:
        return self.start <= key < self.end


class Span(NamedTuple):
    """The archive has all changes after the revision ``after`` up to ``until``, except for gaps."""

    after: int
    after_wall_ms: int  # no change up to ``after`` is later than this
    until: int
    is_final: bool  # False: the other members may have earlier changes
    missing: int = 0  # if the revision ``after`` is fetched in part: its positions below this one aren't


class Former(NamedTuple):
    """What keys were at some revision. ``records``: the first later change of each key that has one, in the
    order that was asked for. ``gone``: keys for which that isn't known; they have no record. ``rest``: where
    the range continues, as in ``Listing``; None: it doesn't. ``range_gaps``: the later ones that overlap the
    range. The records of keys within them may not be the first changes.
    """

    records: list[Record]
    gone: list[bytes]
    rest: bytes | None
    range_gaps: tuple[RangeGap, ...] = ()


class Older(NamedTuple):
    """One member's answer to another: all of its changes after the revision ``after``, up to the one asked
    for, and the gaps among them. If ``missing`` isn't 0, also those of ``after`` from that position on.
    """

    after: int
    after_wall_ms: int
    records: list[Record]
    gaps: list[Gap]
    range_gaps: list[RangeGap]
    missing: int


# -- what the node tells the archive, in the order in which it happened --------------------------------------


class Changed(NamedTuple):
    changes: list[Change]
    wall_ms: int
    cluster_ms: int
    user: str


class Skipped(NamedTuple):
    """The state is now that of ``revision``. Changes up to it may not have been told, nor the last purge,
    which has taken the revision ``purged``.
    """

    revision: int
    wall_ms: int
    purged: int


class Founded(NamedTuple):
    """The state of ``revision`` has no past: see ``Timeline.begins_after``."""

    revision: int


class Purged(NamedTuple):
    key: bytes
    # The purge has taken this revision.
    revision: int
    prefix: bytes = b""  # see ``Purge``


Note = Changed | Skipped | Founded | Purged
