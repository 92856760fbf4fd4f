"""The catalog of a continuous backup: which log segments and snapshots exist, and what they can restore.

The catalog is encoded in the object names, so a single listing is enough to build it::

    HOME-CLUSTER-AFTER-LAST-SINCE-UNTIL.log     a log segment (see ``LogSegmentInfo`` for the fields)
    HOME-CLUSTER-INDEX-TIME-NUMBER.part         a snapshot chunk (see ``StoredSnapshotInfo``), numbered from 1
    HOME-CLUSTER-INDEX-TIME-NUMBER.snap         a snapshot's final chunk, which is written last

CLUSTER is the id of the object's source cluster. HOME identifies the store: it is the id of a sharded store's
home cluster, and otherwise equals CLUSTER. Numbers are zero-padded so that names sort numerically:
log indexes to 19 digits, timestamps to 15, and chunk numbers to 6.

Segments may overlap. That is safe because committed entries are identical, whichever process copied them.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

_IDS_PATTERN = r"([0-9a-f]{16})-([0-9a-f]{16})"
_SEGMENT_PATTERN = re.compile(_IDS_PATTERN + r"-(\d{19})-(\d{19})-(\d{15})-(\d{15})\.log")
_CHUNK_PATTERN = re.compile(_IDS_PATTERN + r"-(\d{19})-(\d{15})-(\d{6})\.(part|snap)")

_UNKNOWN_TIME_MS = 0

# A snapshot's ``(last_index, taken_at_ms)``, which all of its chunks have in their names.
SnapshotId = tuple[int, int]


class LogSegmentInfo(NamedTuple):
    """Describes a stored range of log entries, ``(after_index, last_index]``, which may be empty.

    Timestamps are Unix times in milliseconds, from the cluster's clock.
    """

    after_index: int
    last_index: int

    # The segment's start time, or ``_UNKNOWN_TIME_MS``. The entries up to ``after_index`` were committed by
    # then, and the segment's own entries may have been too.
    since_ms: int

    # The segment's end time, or ``_UNKNOWN_TIME_MS``. No entry after ``last_index`` was acknowledged earlier.
    until_ms: int

    size_bytes: int = 0


class StoredSnapshotInfo(NamedTuple):
    """Describes a stored snapshot of the state after applying entry ``last_index``."""

    last_index: int

    # Unix time, from the clock of the process that stored the snapshot.
    taken_at_ms: int

    chunk_count: int

    @property
    def id(self) -> SnapshotId:
        return self.last_index, self.taken_at_ms


class RestoreWindow(NamedTuple):
    """An inclusive time range in which any point in time can be restored."""

    since_ms: int
    until_ms: int


@dataclass
class BackupChain:
    """One cluster's log segments and snapshots in a continuous backup.

    ``segments`` and ``snapshots`` are sorted. ``snapshots`` has only those whose final chunk exists, whereas
    ``snapshot_ids_by_chunk`` has the name of every stored chunk.

    For example, take a snapshot at index 10 and these segments:

    - A has the entries (10, 20], and spans the times 100 to 200.
    - B has the entries (20, 30], and spans the times 300 to 400.

    The restore window is 100 to 400. At time 150, the last index was between 10 and 20. To restore index 25,
    load the snapshot, and replay A and the first half of B.
    """

    home_cluster_id: str
    cluster_id: str
    segments: list[LogSegmentInfo] = field(default_factory=list)
    snapshots: list[StoredSnapshotInfo] = field(default_factory=list)
    snapshot_ids_by_chunk: dict[str, SnapshotId] = field(default_factory=dict)

    def segment_name(self, segment: LogSegmentInfo) -> str:
        after, last, since_ms, until_ms, _ = segment
        prefix = f"{self.home_cluster_id}-{self.cluster_id}"
        return f"{prefix}-{after:019}-{last:019}-{since_ms:015}-{until_ms:015}.log"

    def chunk_names(self, snapshot: StoredSnapshotInfo) -> list[str]:
        last_index, taken_at_ms, chunk_count = snapshot
        stem = f"{self.home_cluster_id}-{self.cluster_id}-{last_index:019}-{taken_at_ms:015}"
        return [
            f"{stem}-{number:06}.{'snap' if number == chunk_count else 'part'}"
            for number in range(1, chunk_count + 1)
        ]

    def forget_unreadable_object(self, name: str) -> None:
        """Drop the segment or snapshot that needs the object ``name`` from this chain. Nothing is deleted."""
        self.segments = [segment for segment in self.segments if self.segment_name(segment) != name]
        self.snapshots = [snapshot for snapshot in self.snapshots if name not in self.chunk_names(snapshot)]

    @property
    def newest_segment(self) -> LogSegmentInfo | None:
        return max(self.segments, key=_segment_end_sort_key, default=None)

    def find_last_segment_at_or_before(self, time_ms: int) -> LogSegmentInfo | None:
        """Return the last segment that starts at or before ``time_ms``.

        All entries before that segment are part of the state at ``time_ms``.
        """
        earlier = (segment for segment in self.segments if _UNKNOWN_TIME_MS < segment.since_ms <= time_ms)
        return max(earlier, key=lambda segment: (segment.since_ms, segment.after_index), default=None)

    def find_log_index_bounds_at_time(self, time_ms: int) -> tuple[int, int] | None:
        """Return lower and upper bounds for the last log index at ``time_ms``, or None if unknown.

        Names only give the times of whole segments, so the catalog can't tell the exact index.
        """
        if (start_segment := self.find_last_segment_at_or_before(time_ms)) is None:
            return None
        end_candidates = (
            segment
            for segment in self.segments
            if segment.until_ms >= time_ms and segment.last_index >= start_segment.last_index
        )
        end_segment = min(
            end_candidates, key=lambda segment: (segment.until_ms, segment.last_index), default=None
        )
        return None if end_segment is None else (start_segment.after_index, end_segment.last_index)

    def find_covering_segments(self, after_index: int, last_index: int) -> list[LogSegmentInfo] | None:
        """Return segments that cover ``(after_index, last_index]`` in order, or None if there is a gap."""
        covering: list[LogSegmentInfo] = []
        covered_index = after_index
        for segment in self.segments:
            has_gap = segment.after_index > covered_index
            if covered_index >= last_index or has_gap:
                break
            if segment.last_index > covered_index:
                # A segment replaces the shorter segments that begin at the same entry.
                while covering and covering[-1].after_index == segment.after_index:
                    covering.pop()
                covering.append(segment)
                covered_index = segment.last_index
        return covering if covered_index >= last_index else None

    def plan_restore(self, index: int) -> tuple[StoredSnapshotInfo, list[LogSegmentInfo]] | None:
        """Return the snapshot to load and the segments to replay to restore the state at ``index``.

        Returns None if a needed object is missing.
        """
        snapshot = max((stored for stored in self.snapshots if stored.last_index <= index), default=None)
        if snapshot is None:
            return None
        segments = self.find_covering_segments(snapshot.last_index, index)
        if segments is None:
            return None
        return snapshot, segments

    def list_restore_windows(self) -> list[RestoreWindow]:
        """Return the restorable time ranges, oldest first.

        Each series of contiguous segments has at most one window. A restore needs a snapshot to start from,
        so the window begins with the first segment after the oldest snapshot in the series, and ends where
        the series ends.
        """
        windows = []
        for contiguous_segments in split_at_gaps(self.segments):
            snapshot_indexes = [
                snapshot.last_index
                for snapshot in self.snapshots
                if snapshot.last_index >= contiguous_segments[0].after_index
            ]
            if not snapshot_indexes:
                continue
            oldest_snapshot_index = snapshot_indexes[0]
            first_segment = next(
                (segment for segment in contiguous_segments if segment.after_index >= oldest_snapshot_index),
                None,
            )
            if first_segment is not None:
                last_segment = max(contiguous_segments, key=_segment_end_sort_key)
                windows.append(RestoreWindow(first_segment.since_ms, last_segment.until_ms))
        return windows


def _segment_end_sort_key(segment: LogSegmentInfo) -> tuple[int, int]:
    return segment.last_index, segment.until_ms


def split_at_gaps(segments: Iterable[LogSegmentInfo]) -> list[list[LogSegmentInfo]]:
    """Split sorted segments into contiguous series, in which no entries are missing."""
    contiguous_series: list[list[LogSegmentInfo]] = []
    covered_index = 0
    for segment in segments:
        if not contiguous_series or segment.after_index > covered_index:
            contiguous_series.append([])
        contiguous_series[-1].append(segment)
        covered_index = max(covered_index, segment.last_index)
    return contiguous_series


def is_backup_object(name: str) -> bool:
    """Return whether ``name`` is the name of a log segment or a snapshot chunk."""
    return bool(_SEGMENT_PATTERN.fullmatch(name) or _CHUNK_PATTERN.fullmatch(name))


def group_into_chains(sizes_by_name: Mapping[str, int]) -> dict[str, BackupChain]:
    """Group a listing (object sizes by name) into chains, by cluster id. Unknown names are ignored."""
    chains: dict[str, BackupChain] = {}
    for name in sorted(sizes_by_name):
        if not (match := _SEGMENT_PATTERN.fullmatch(name) or _CHUNK_PATTERN.fullmatch(name)):
            continue
        home_id, cluster_id, *fields = match.groups()
        chain = chains.setdefault(cluster_id, BackupChain(home_id, cluster_id))
        if match.re is _SEGMENT_PATTERN:
            after_index, last_index, since_ms, until_ms = map(int, fields)
            chain.segments.append(
                LogSegmentInfo(after_index, last_index, since_ms, until_ms, sizes_by_name[name])
            )
        else:
            *numbers, extension = fields
            last_index, taken_at_ms, chunk_number = map(int, numbers)
            chain.snapshot_ids_by_chunk[name] = last_index, taken_at_ms
            if extension == "snap":
                chain.snapshots.append(StoredSnapshotInfo(last_index, taken_at_ms, chunk_count=chunk_number))
    return chains
