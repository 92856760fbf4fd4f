"""What a continuous backup contains. The names of its objects say so, and one listing is enough.

Each name begins with the ids of the store's home cluster and of the cluster that the object is from::

    HOME-CLUSTER-AFTER-LAST-SINCE-UNTIL.log     a segment of the log
    HOME-CLUSTER-INDEX-TIME-NUMBER.part         a piece of a snapshot
    HOME-CLUSTER-INDEX-TIME-NUMBER.snap         its last piece, which is written last

Segments may overlap: a committed entry is the same, whichever process has copied it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

_IDS_PATTERN = r"([0-9a-f]{16})-([0-9a-f]{16})"
_SEGMENT_PATTERN = re.compile(_IDS_PATTERN + r"-(\d{19})-(\d{19})-(\d{15})-(\d{15})\.log")
_CHUNK_PATTERN = re.compile(_IDS_PATTERN + r"-(\d{19})-(\d{15})-(\d{6})\.(part|snap)")


class LogSegment(NamedTuple):
    """An object with the log entries after the index ``after`` up to ``last``. It may have no entries.

    The times are by the cluster's clock, in milliseconds since 1970.
    """

    after_index: int
    last_index: int

    # The entries up to ``after`` were committed by this time.
    since_ms: int

    # No entry after ``last`` was acknowledged before this time.
    until_ms: int

    size_bytes: int = 0


class BackupSnapshot(NamedTuple):
    """A stored snapshot, which has the state after the entry ``last``."""

    last_index: int

    # The time is by the clock of the process that stored the snapshot.
    taken_ms: int

    chunk_count: int


class RestoreWindow(NamedTuple):
    """A range of moments that can be restored, including both ends."""

    first_ms: int
    last_ms: int


@dataclass
class BackupChain:
    """The objects of a continuous backup that are from one cluster.

    ``segments`` and ``snapshots`` are sorted. A snapshot is listed only if its last piece exists. ``pieces``
    maps the name of each piece to its snapshot's ``last`` and ``taken_ms``.
    """

    home_id: str
    cluster_id: str
    segments: list[LogSegment] = field(default_factory=list)
    snapshots: list[BackupSnapshot] = field(default_factory=list)
    chunks: dict[str, tuple[int, int]] = field(default_factory=dict)

    def segment_name(self, segment: LogSegment) -> str:
        after, last, since_ms, until_ms, _ = segment
        return f"{self.home_id}-{self.cluster_id}-{after:019}-{last:019}-{since_ms:015}-{until_ms:015}.log"

    def chunk_names(self, snapshot: BackupSnapshot) -> list[str]:
        last, taken_ms, pieces = snapshot
        stem = f"{self.home_id}-{self.cluster_id}-{last:019}-{taken_ms:015}"
        return [f"{stem}-{at:06}.{'snap' if at == pieces else 'part'}" for at in range(1, pieces + 1)]

    def discard_object(self, name: str) -> None:
        """Stop using the object ``name``, because it is damaged or missing."""
        self.segments = [each for each in self.segments if self.segment_name(each) != name]
        self.snapshots = [each for each in self.snapshots if name not in self.chunk_names(each)]

    @property
    def newest_segment(self) -> LogSegment | None:
        return max(self.segments, key=_segment_end_key, default=None)

    def find_segment_before(self, moment_ms: int) -> LogSegment | None:
        """Return the last segment that begins by the moment. All earlier entries belong to that moment."""
        earlier = (each for each in self.segments if 0 < each.since_ms <= moment_ms)
        return max(earlier, key=lambda each: (each.since_ms, each.after_index), default=None)

    def find_index_bounds(self, moment_ms: int) -> tuple[int, int] | None:
        """Return the lowest and the highest possible index of the moment's last entry, or None if unknown."""
        if (begin := self.find_segment_before(moment_ms)) is None:
            return None
        later = (
            each
            for each in self.segments
            if each.until_ms >= moment_ms and each.last_index >= begin.last_index
        )
        end = min(later, key=lambda each: (each.until_ms, each.last_index), default=None)
        return None if end is None else (begin.after_index, end.last_index)

    def find_covering_segments(self, after: int, last: int) -> list[LogSegment] | None:
        """Return segments with all entries after ``after`` up to ``last``, in order, or None after a gap."""
        found: list[LogSegment] = []
        for segment in self.segments:
            if after >= last or segment.after_index > after:
                break
            if segment.last_index > after:
                # A segment replaces the shorter segments that begin at the same entry.
                while found and found[-1].after_index == segment.after_index:
                    found.pop()
                found.append(segment)
                after = segment.last_index
        return found if after >= last else None

    def plan_restore(self, index: int) -> tuple[BackupSnapshot, list[LogSegment]] | None:
        """Return the snapshot and the segments that give the state after the entry ``index``.

        Returns None if a needed object is missing.
        """
        snapshot = max((each for each in self.snapshots if each.last_index <= index), default=None)
        segments = None if snapshot is None else self.find_covering_segments(snapshot.last_index, index)
        return None if snapshot is None or segments is None else (snapshot, segments)

    def list_restore_windows(self) -> list[RestoreWindow]:
        """Return the periods that can be restored, oldest first."""
        found = []
        for run in split_at_gaps(self.segments):
            bases = [each.last_index for each in self.snapshots if each.last_index >= run[0].after_index]
            if first := next((each for each in run if bases and each.after_index >= bases[0]), None):
                found.append(RestoreWindow(first.since_ms, max(run, key=_segment_end_key).until_ms))
        return found


def _segment_end_key(segment: LogSegment) -> tuple[int, int]:
    return segment.last_index, segment.until_ms


def split_at_gaps(segments: Iterable[LogSegment]) -> list[list[LogSegment]]:
    """Split sorted segments wherever entries are missing."""
    found: list[list[LogSegment]] = []
    last = -1
    for segment in segments:
        if segment.after_index > last:
            found.append([])
        found[-1].append(segment)
        last = max(last, segment.last_index)
    return found


def is_backup_object(name: str) -> bool:
    """Whether this is the name of a segment or of a snapshot's piece."""
    return bool(_SEGMENT_PATTERN.fullmatch(name) or _CHUNK_PATTERN.fullmatch(name))


def group_into_chains(sizes: Mapping[str, int]) -> dict[str, BackupChain]:
    """Group a listing into chains, by cluster id. Objects with unknown names are ignored."""
    chains: dict[str, BackupChain] = {}
    for name in sorted(sizes):
        if not (match := _SEGMENT_PATTERN.fullmatch(name) or _CHUNK_PATTERN.fullmatch(name)):
            continue
        home_id, cluster_id, *rest = match.groups()
        chain = chains.setdefault(cluster_id, BackupChain(home_id, cluster_id))
        if match.re is _SEGMENT_PATTERN:
            after, last, since_ms, until_ms = map(int, rest)
            chain.segments.append(LogSegment(after, last, since_ms, until_ms, sizes[name]))
        else:
            last, taken_ms, number = map(int, rest[:3])
            chain.chunks[name] = last, taken_ms
            if rest[3] == "snap":
                chain.snapshots.append(BackupSnapshot(last, taken_ms, number))
    return chains
