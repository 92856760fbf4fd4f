"""Keeps a continuous backup small: merges segments, and deletes what no kept moment needs.

Each step may be interrupted, or done by two processes at once: an object is deleted only when others replace
it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import replace
from itertools import groupby

from raftkv.backup.continuous.bucket import BackupBucket, UnreadableObjectError
from raftkv.backup.continuous.catalog import BackupChain, LogSegment, split_at_gaps
from raftkv.backup.continuous.objects import read_segments, write_segment
from raftkv.consensus.types import Entry
from raftkv.replica.excerpt import LogExcerpt

# The segments within each period of this length are merged.
MERGE_WINDOW_MS = 600_000

# At least this many snapshots are kept, in case one is damaged.
MIN_RETAINED_SNAPSHOTS = 2

_MAX_MERGED_BYTES = 4 << 20  # after compression

# After this time, a snapshot that lacks its last piece is considered abandoned.
_ABANDONED_MS = 86_400_000
_ABANDONED_IF_FULL_MS = 600_000


def find_expired_objects(
    chain: BackupChain, oldest_ms: int, now_ms: int, *, is_followed: bool, is_full: bool = False
) -> list[str]:
    """Return the objects that no moment from ``oldest_ms`` on needs, in the order in which to delete them.

    ``is_followed`` says whether the cluster is still a group of the store. Then its newest restorable moment
    is always kept. With ``is_full``, the spare snapshot is given up too, and so are the expired segments that
    follow a loss.
    """
    kept = chain.snapshots
    segments = []
    periods = chain.list_restore_windows()
    abandoned_ms = max(oldest_ms, now_ms - _ABANDONED_IF_FULL_MS) if is_full else now_ms - _ABANDONED_MS
    if not is_followed and chain.segments and all(each.until_ms < oldest_ms for each in chain.segments):
        kept = []
        segments = list(chain.segments)
    elif periods and (first := chain.find_segment_before(min(oldest_ms, periods[-1].last_ms))) is not None:
        usable = [at for at, each in enumerate(kept) if each.last_index <= first.after_index]
        if usable:
            kept = kept[max(0, min(usable[-1], len(kept) - (1 if is_full else MIN_RETAINED_SNAPSHOTS))) :]
            segments = [
                each
                for each in chain.segments
                if each.last_index <= kept[0].last_index and each.until_ms < first.since_ms
            ]
    if is_full and is_followed:
        # The newest segment stays, so that a restore reports the loss.
        end_ms = periods[-1].last_ms if periods else 0
        segments += [each for each in chain.segments[:-1] if end_ms < each.until_ms < oldest_ms]
    complete = {(each.last_index, each.taken_ms) for each in chain.snapshots}
    old = complete - {(each.last_index, each.taken_ms) for each in kept}

    # A snapshot's last piece is deleted first, so that an incomplete snapshot never seems complete.
    pieces = [
        name
        for name, of in reversed(chain.chunks.items())
        if of in old or (of not in complete and of[1] < abandoned_ms)
    ]
    return [*pieces, *map(chain.segment_name, segments)]


def merge_segments(bucket: BackupBucket, chain: BackupChain, now_ms: int) -> list[UnreadableObjectError]:
    """Replace small segments, except the newest, by larger segments.

    Returns the errors of the objects that can't be read, and removes these objects from ``chain``.
    """
    problems = []
    for lot in list(_plan_merges(chain.segments, now_ms)):
        try:
            _merge_batch(bucket, chain, lot)
        except UnreadableObjectError as error:
            problems.append(error)

    # A missing segment is no problem here, because another process may have merged it.
    if problems:
        present = bucket.list_object_sizes()
        problems = [each for each in problems if each.name in present]
    for problem in problems:
        chain.discard_object(problem.name)
    return problems


def _plan_merges(segments: Sequence[LogSegment], now_ms: int) -> Iterator[list[LogSegment]]:
    """Yield the lists of segments that are each merged into one segment."""
    for period, within in groupby(segments, lambda each: each.until_ms // MERGE_WINDOW_MS):
        if period >= now_ms // MERGE_WINDOW_MS - 1:
            continue
        for run in split_at_gaps(within):
            lots: list[list[LogSegment]] = [[]]
            size_bytes = 0
            for segment in run:
                size_bytes += segment.size_bytes
                if size_bytes > _MAX_MERGED_BYTES:
                    lots.append([])
                    size_bytes = segment.size_bytes
                lots[-1].append(segment)
            # NB: a lot can have gaps, because the segments that cover them may be in the previous lot.
            yield from (each for lot in lots for each in split_at_gaps(lot) if len(each) > 1)


def _merge_batch(bucket: BackupBucket, chain: BackupChain, lot: Sequence[LogSegment]) -> None:
    excerpts = list(read_segments(bucket, chain, lot))
    previous = excerpts[0].previous
    entries: list[Entry] = []
    for excerpt in excerpts:
        entries += excerpt.entries[previous.index + len(entries) - excerpt.previous.index :]
    level = max(each.level for each in excerpts)
    until_ms = max(each.until_ms for each in lot)
    since_ms = min(each.since_ms for each in lot)
    whole = LogSegment(previous.index, previous.index + len(entries), since_ms, until_ms)
    write_segment(bucket, chain, LogExcerpt(previous, tuple(entries), level, until_ms), since_ms)
    bucket.delete([name for name in map(chain.segment_name, lot) if name != chain.segment_name(whole)])


def exclude_corrupt(chain: BackupChain, damaged: AbstractSet[str]) -> BackupChain:
    """Return a copy of ``chain`` without damaged segments, and without damaged or incomplete snapshots."""
    return replace(
        chain,
        segments=[each for each in chain.segments if not damaged or chain.segment_name(each) not in damaged],
        snapshots=[
            each
            for each in chain.snapshots
            if all(name in chain.chunks and name not in damaged for name in chain.chunk_names(each))
        ],
    )
