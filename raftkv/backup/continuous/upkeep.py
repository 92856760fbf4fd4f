"""Keeps a continuous backup small: merges segments, and deletes what no kept moment needs.

Each step may be interrupted, or done by two processes at once: an object is deleted only when others replace
it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import replace
from itertools import groupby

from raftkv.backup.continuous.bucket import Bucket, Unusable
from raftkv.backup.continuous.catalog import Chain, Segment, runs
from raftkv.backup.continuous.objects import read_segments, write_segment
from raftkv.consensus.types import Entry
from raftkv.replica.excerpt import LogExcerpt

# The segments within each period of this length are merged.
MERGED_MS = 600_000

# At least this many snapshots are kept, in case one is damaged.
KEPT_SNAPSHOTS = 2

_MERGED_BYTES = 4 << 20  # after compression

# After this time, a snapshot that lacks its last piece is considered abandoned.
_ABANDONED_MS = 86_400_000
_ABANDONED_IF_FULL_MS = 600_000


def expired(
    chain: Chain, oldest_ms: int, now_ms: int, *, is_followed: bool, is_full: bool = False
) -> list[str]:
    """Return the objects that no moment from ``oldest_ms`` on needs, in the order in which to delete them.

    ``is_followed`` says whether the cluster is still a group of the store. Then its newest restorable moment
    is always kept. With ``is_full``, the spare snapshot is given up too, and so are the expired segments that
    follow a loss.
    """
    kept = chain.snapshots
    segments = []
    periods = chain.periods()
    abandoned_ms = max(oldest_ms, now_ms - _ABANDONED_IF_FULL_MS) if is_full else now_ms - _ABANDONED_MS
    if not is_followed and chain.segments and all(each.until_ms < oldest_ms for each in chain.segments):
        kept = []
        segments = list(chain.segments)
    elif periods and (first := chain.before(min(oldest_ms, periods[-1].last_ms))) is not None:
        usable = [at for at, each in enumerate(kept) if each.last <= first.after]
        if usable:
            kept = kept[max(0, min(usable[-1], len(kept) - (1 if is_full else KEPT_SNAPSHOTS))) :]
            segments = [
                each
                for each in chain.segments
                if each.last <= kept[0].last and each.until_ms < first.since_ms
            ]
    if is_full and is_followed:
        # The newest segment stays, so that a restore reports the loss.
        end_ms = periods[-1].last_ms if periods else 0
        segments += [each for each in chain.segments[:-1] if end_ms < each.until_ms < oldest_ms]
    complete = {(each.last, each.taken_ms) for each in chain.snapshots}
    old = complete - {(each.last, each.taken_ms) for each in kept}

    # A snapshot's last piece is deleted first, so that an incomplete snapshot never seems complete.
    pieces = [
        name
        for name, of in reversed(chain.pieces.items())
        if of in old or (of not in complete and of[1] < abandoned_ms)
    ]
    return [*pieces, *map(chain.segment_name, segments)]


def merge(bucket: Bucket, chain: Chain, now_ms: int) -> list[Unusable]:
    """Replace small segments, except the newest, by larger segments.

    Returns the errors of the objects that can't be read, and removes these objects from ``chain``.
    """
    problems = []
    for lot in list(_merge_groups(chain.segments, now_ms)):
        try:
            _merge(bucket, chain, lot)
        except Unusable as error:
            problems.append(error)

    # A missing segment is no problem here, because another process may have merged it.
    if problems:
        present = bucket.sizes()
        problems = [each for each in problems if each.name in present]
    for problem in problems:
        chain.forget(problem.name)
    return problems


def _merge_groups(segments: Sequence[Segment], now_ms: int) -> Iterator[list[Segment]]:
    """Yield the lists of segments that are each merged into one segment."""
    for period, within in groupby(segments, lambda each: each.until_ms // MERGED_MS):
        if period >= now_ms // MERGED_MS - 1:
            continue
        for run in runs(within):
            lots: list[list[Segment]] = [[]]
            size_bytes = 0
            for segment in run:
                size_bytes += segment.size_bytes
                if size_bytes > _MERGED_BYTES:
                    lots.append([])
                    size_bytes = segment.size_bytes
                lots[-1].append(segment)
            # NB: a lot can have gaps, because the segments that cover them may be in the previous lot.
            yield from (each for lot in lots for each in runs(lot) if len(each) > 1)


def _merge(bucket: Bucket, chain: Chain, lot: Sequence[Segment]) -> None:
    excerpts = list(read_segments(bucket, chain, lot))
    previous = excerpts[0].previous
    entries: list[Entry] = []
    for excerpt in excerpts:
        entries += excerpt.entries[previous.index + len(entries) - excerpt.previous.index :]
    level = max(each.level for each in excerpts)
    until_ms = max(each.until_ms for each in lot)
    since_ms = min(each.since_ms for each in lot)
    whole = Segment(previous.index, previous.index + len(entries), since_ms, until_ms)
    write_segment(bucket, chain, LogExcerpt(previous, tuple(entries), level, until_ms), since_ms)
    bucket.delete([name for name in map(chain.segment_name, lot) if name != chain.segment_name(whole)])


def without(chain: Chain, damaged: AbstractSet[str]) -> Chain:
    """Return a copy of ``chain`` without damaged segments, and without damaged or incomplete snapshots."""
    return replace(
        chain,
        segments=[each for each in chain.segments if not damaged or chain.segment_name(each) not in damaged],
        snapshots=[
            each
            for each in chain.snapshots
            if all(name in chain.pieces and name not in damaged for name in chain.piece_names(each))
        ],
    )
