"""Compaction of a continuous backup: merging small log segments and selecting expired objects.

A restore loads a snapshot and replays the log segments after it, so older objects eventually become
unnecessary. Each cluster's objects (a ``BackupChain``) are compacted separately.

Every step is safe to interrupt or to run in two processes concurrently, because an object is deleted only
after it has expired or other objects supersede it.
"""

from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import replace
from itertools import groupby

from raftkv.backup.continuous.bucket import BackupBucket, UnreadableObjectError
from raftkv.backup.continuous.catalog import BackupChain, LogSegmentInfo, StoredSnapshotInfo, split_at_gaps
from raftkv.backup.continuous.objects import read_encoded_segments, write_segment
from raftkv.consensus.types import Entry
from raftkv.replica.excerpt import LogExcerpt, has_later_fields

# Segments that end in the same time window of this length are merged.
MERGE_WINDOW_MS = 600_000

# Retain a spare snapshot, in case one is corrupt.
MIN_RETAINED_SNAPSHOTS = 2

_MAX_MERGED_BYTES = 4 << 20  # after compression

# Snapshots are uploaded in chunks. An upload that lacks its final chunk at this age counts as abandoned.
_ABANDONED_UPLOAD_AGE_MS = 86_400_000
_FULL_BUCKET_ABANDONED_UPLOAD_AGE_MS = 600_000


def find_expired_objects(
    chain: BackupChain, cutoff_ms: int, now_ms: int, *, is_cluster_active: bool, is_bucket_full: bool = False
) -> list[str]:
    """Return the objects that aren't needed to restore the time ``cutoff_ms`` or later, in deletion order.

    ``is_cluster_active`` means that the cluster is still part of the store. Its latest restorable state is
    then always retained.

    With ``is_bucket_full``, no spare snapshot is retained, and incomplete uploads expire sooner. An active
    cluster's segments from before ``cutoff_ms`` then also expire if they follow its last restore window.
    """
    restore_windows = chain.list_restore_windows()
    restorable_until_ms = restore_windows[-1].until_ms if restore_windows else 0
    is_log_expired = bool(chain.segments) and all(segment.until_ms < cutoff_ms for segment in chain.segments)

    retained_snapshots = chain.snapshots
    expired_segments: list[LogSegmentInfo] = []
    if is_log_expired and not is_cluster_active:
        retained_snapshots = []
        expired_segments = list(chain.segments)
    elif restore_windows:
        retained_snapshots, expired_segments = _plan_retention(
            chain,
            retain_since_ms=min(cutoff_ms, restorable_until_ms),
            min_snapshots=1 if is_bucket_full else MIN_RETAINED_SNAPSHOTS,
        )

    if is_bucket_full and is_cluster_active:
        # Keep the newest segment even if it can't be restored, so that a restore reports the loss.
        unrestorable = [segment for segment in chain.segments[:-1] if segment.until_ms > restorable_until_ms]
        expired_segments += [segment for segment in unrestorable if segment.until_ms < cutoff_ms]

    if is_bucket_full:
        abandoned_before_ms = max(cutoff_ms, now_ms - _FULL_BUCKET_ABANDONED_UPLOAD_AGE_MS)
    else:
        abandoned_before_ms = now_ms - _ABANDONED_UPLOAD_AGE_MS
    expired_chunks = _find_expired_chunks(chain, retained_snapshots, abandoned_before_ms)
    return [*expired_chunks, *map(chain.segment_name, expired_segments)]


def _plan_retention(
    chain: BackupChain, retain_since_ms: int, min_snapshots: int
) -> tuple[list[StoredSnapshotInfo], list[LogSegmentInfo]]:
    """Return the snapshots to retain and the segments to delete, keeping ``retain_since_ms`` restorable."""
    first_needed = chain.find_last_segment_at_or_before(retain_since_ms)
    if first_needed is None:
        return chain.snapshots, []
    earlier_snapshots = [
        snapshot for snapshot in chain.snapshots if snapshot.last_index <= first_needed.after_index
    ]
    if not earlier_snapshots:
        return chain.snapshots, []

    # A restore starts from the newest of the earlier snapshots, so retain it and all later ones.
    needed_count = len(chain.snapshots) - chain.snapshots.index(earlier_snapshots[-1])
    retained_count = max(needed_count, min_snapshots)
    retained_snapshots = chain.snapshots[-retained_count:]
    expired_segments = [
        segment
        for segment in chain.segments
        if segment.last_index <= retained_snapshots[0].last_index and segment.until_ms < first_needed.since_ms
    ]
    return retained_snapshots, expired_segments


def _find_expired_chunks(
    chain: BackupChain, retained_snapshots: Sequence[StoredSnapshotInfo], abandoned_before_ms: int
) -> list[str]:
    """Return the chunk names of expired snapshots and abandoned uploads, in deletion order."""
    complete_ids = {snapshot.id for snapshot in chain.snapshots}
    expired_ids = complete_ids - {snapshot.id for snapshot in retained_snapshots}

    # Delete a snapshot's final chunk first, so that a partly deleted snapshot never looks complete.
    expired_chunks = []
    for name, snapshot_id in reversed(chain.snapshot_ids_by_chunk.items()):
        _, taken_at_ms = snapshot_id
        is_abandoned = snapshot_id not in complete_ids and taken_at_ms < abandoned_before_ms
        if snapshot_id in expired_ids or is_abandoned:
            expired_chunks.append(name)
    return expired_chunks


def merge_segments(bucket: BackupBucket, chain: BackupChain, now_ms: int) -> list[UnreadableObjectError]:
    """Merge small segments into larger ones, except in the current and previous merge windows.

    Returns an error for each unreadable segment it meets, and removes those segments from ``chain``.
    """
    read_errors = []
    for batch in list(_plan_merges(chain.segments, now_ms)):
        try:
            _merge_into_one_segment(bucket, chain, batch)
        except UnreadableObjectError as error:
            read_errors.append(error)

    # Ignore missing segments, because another process may have merged them.
    if read_errors:
        existing_objects = bucket.list_object_sizes()
        read_errors = [read_error for read_error in read_errors if read_error.name in existing_objects]
    for read_error in read_errors:
        chain.forget_unreadable_object(read_error.name)
    return read_errors


def _plan_merges(segments: Sequence[LogSegmentInfo], now_ms: int) -> Iterator[list[LogSegmentInfo]]:
    """Yield gap-free batches of segments, each of which is to be merged into one segment."""
    previous_window = now_ms // MERGE_WINDOW_MS - 1
    for window, window_segments in groupby(segments, lambda segment: segment.until_ms // MERGE_WINDOW_MS):
        if window >= previous_window:
            continue
        for contiguous_segments in split_at_gaps(window_segments):
            for batch in _split_by_size(contiguous_segments):
                # Split at gaps again: a long segment that bridged a gap may have gone to the previous batch.
                yield from (gap_free for gap_free in split_at_gaps(batch) if len(gap_free) > 1)


def _split_by_size(segments: Sequence[LogSegmentInfo]) -> list[list[LogSegmentInfo]]:
    """Split segments into batches of up to ``_MAX_MERGED_BYTES``. A larger segment gets its own batch."""
    batches: list[list[LogSegmentInfo]] = [[]]
    batch_bytes = 0
    for segment in segments:
        batch_bytes += segment.size_bytes
        if batch_bytes > _MAX_MERGED_BYTES:
            batches.append([])
            batch_bytes = segment.size_bytes
        batches[-1].append(segment)
    return batches


def _merge_into_one_segment(
    bucket: BackupBucket, chain: BackupChain, batch: Sequence[LogSegmentInfo]
) -> None:
    """Write the batch's entries as one segment, and then delete the original segments.

    A batch with a later release's fields stays as it is, because only that release knows how to merge them.
    """
    decoded_segments = []
    for data in read_encoded_segments(bucket, chain, batch):
        if has_later_fields(data):
            return
        decoded_segments.append(LogExcerpt.decode(data))
    preceding_entry = decoded_segments[0].previous_position
    entries: list[Entry] = []
    for decoded in decoded_segments:
        # Segments may overlap, so skip the entries that are already collected.
        last_collected_index = preceding_entry.index + len(entries)
        overlap_count = last_collected_index - decoded.previous_position.index
        entries += decoded.entries[overlap_count:]
    feature_level = max(decoded.feature_level for decoded in decoded_segments)
    until_ms = max(segment.until_ms for segment in batch)
    since_ms = min(segment.since_ms for segment in batch)
    merged_segment = LogExcerpt(preceding_entry, tuple(entries), feature_level, until_ms)
    write_segment(bucket, chain, merged_segment.encode(), since_ms)

    # A segment that already covered the whole batch may have the merged segment's name, and must then stay.
    last_index = preceding_entry.index + len(entries)
    merged_name = chain.segment_name(LogSegmentInfo(preceding_entry.index, last_index, since_ms, until_ms))
    bucket.delete([name for name in map(chain.segment_name, batch) if name != merged_name])


def exclude_unusable_objects(chain: BackupChain, corrupt_names: AbstractSet[str]) -> BackupChain:
    """Return a copy of ``chain`` without corrupt segments, and without corrupt or incomplete snapshots."""
    return replace(
        chain,
        segments=[
            segment
            for segment in chain.segments
            # The first test avoids formatting every segment's name when nothing is corrupt.
            if not corrupt_names or chain.segment_name(segment) not in corrupt_names
        ],
        snapshots=[
            snapshot
            for snapshot in chain.snapshots
            if all(
                name in chain.snapshot_ids_by_chunk and name not in corrupt_names
                for name in chain.chunk_names(snapshot)
            )
        ],
    )
