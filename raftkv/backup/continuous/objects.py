"""Writes and reads the segments and snapshots of one cluster."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from math import ceil
from typing import IO

from raftkv.backup.continuous.bucket import Bucket
from raftkv.backup.continuous.catalog import Chain, Segment, Snapshot
from raftkv.backup.errors import BackupError
from raftkv.replica.excerpt import LogExcerpt

# Snapshots are stored in pieces, because an object that must not replace another is sent in one request.
PIECE_BYTES = 8 << 20

_READERS = 8


def write_segment(bucket: Bucket, chain: Chain, excerpt: LogExcerpt, since_ms: int) -> None:
    segment = Segment(excerpt.previous.index, excerpt.last.index, since_ms, excerpt.until_ms)
    bucket.create(chain.segment_name(segment), excerpt.encode())


def read_segments(bucket: Bucket, chain: Chain, segments: Iterable[Segment]) -> Iterator[LogExcerpt]:
    """Yield the content of each segment, in order. Raises ``Unusable``."""
    return map(LogExcerpt.decode, _read_all(bucket, map(chain.segment_name, segments)))


def write_snapshot(bucket: Bucket, chain: Chain, file: IO[bytes], last: int, taken_ms: int) -> None:
    snapshot = Snapshot(last, taken_ms, ceil(file.seek(0, os.SEEK_END) / PIECE_BYTES))
    file.seek(0)
    names = chain.piece_names(snapshot)
    for at, name in enumerate(names):
        try:
            bucket.create(name, file.read(PIECE_BYTES))
        except BackupError:
            # The pieces of failed attempts would take the space that the log needs.
            with suppress(BackupError):
                bucket.delete(names[at::-1])
            raise


def read_snapshot(bucket: Bucket, chain: Chain, snapshot: Snapshot) -> Iterator[bytes]:
    """Yield the pieces of a snapshot, in order. Raises ``Unusable``."""
    return _read_all(bucket, chain.piece_names(snapshot))


def _read_all(bucket: Bucket, names: Iterable[str]) -> Iterator[bytes]:
    """Yield the content of each object, in order. A few are read ahead, because each request is slow."""
    with ThreadPoolExecutor(_READERS) as readers:
        pending = deque[Future[bytes]]()
        for name in names:
            pending.append(readers.submit(bucket.read, name))
            if len(pending) == _READERS:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
