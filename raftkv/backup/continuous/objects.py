"""Writes and reads the segments and snapshots of one cluster."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from math import ceil
from typing import IO

from raftkv.backup.continuous.bucket import BackupBucket
from raftkv.backup.continuous.catalog import BackupChain, BackupSnapshot, LogSegment
from raftkv.backup.errors import BackupError
from raftkv.replica.excerpt import LogExcerpt

# Snapshots are stored in pieces, because an object that must not replace another is sent in one request.
CHUNK_BYTES = 8 << 20

_READER_THREADS = 8


def write_segment(bucket: BackupBucket, chain: BackupChain, excerpt: LogExcerpt, since_ms: int) -> None:
    segment = LogSegment(excerpt.previous.index, excerpt.last.index, since_ms, excerpt.until_ms)
    bucket.create(chain.segment_name(segment), excerpt.encode())


def read_segments(
    bucket: BackupBucket, chain: BackupChain, segments: Iterable[LogSegment]
) -> Iterator[LogExcerpt]:
    """Yield the content of each segment, in order. Raises ``UnreadableObjectError``."""
    return map(LogExcerpt.decode, _read_objects(bucket, map(chain.segment_name, segments)))


def write_snapshot(
    bucket: BackupBucket, chain: BackupChain, file: IO[bytes], last: int, taken_ms: int
) -> None:
    snapshot = BackupSnapshot(last, taken_ms, ceil(file.seek(0, os.SEEK_END) / CHUNK_BYTES))
    file.seek(0)
    names = chain.chunk_names(snapshot)
    for at, name in enumerate(names):
        try:
            bucket.create(name, file.read(CHUNK_BYTES))
        except BackupError:
            # The pieces of failed attempts would take the space that the log needs.
            with suppress(BackupError):
                bucket.delete(names[at::-1])
            raise


def read_snapshot(bucket: BackupBucket, chain: BackupChain, snapshot: BackupSnapshot) -> Iterator[bytes]:
    """Yield the pieces of a snapshot, in order. Raises ``UnreadableObjectError``."""
    return _read_objects(bucket, chain.chunk_names(snapshot))


def _read_objects(bucket: BackupBucket, names: Iterable[str]) -> Iterator[bytes]:
    """Yield the content of each object, in order. A few are read ahead, because each request is slow."""
    with ThreadPoolExecutor(_READER_THREADS) as readers:
        pending = deque[Future[bytes]]()
        for name in names:
            pending.append(readers.submit(bucket.read, name))
            if len(pending) == _READER_THREADS:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
