"""Reading and writing a cluster's log segments and snapshots as objects of a continuous backup.

A *segment* is an object that holds a range of log entries (a ``LogExcerpt``). A ``BackupChain`` is the
catalog of one cluster's objects, and provides their names.
"""

import os
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from math import ceil
from typing import IO

from raftkv.backup.continuous.bucket import BackupBucket
from raftkv.backup.continuous.catalog import BackupChain, LogSegmentInfo, StoredSnapshotInfo
from raftkv.backup.errors import BackupError
from raftkv.replica.excerpt import LogExcerpt

# Snapshots are stored in chunks, because a create-if-absent upload is sent as a single request.
CHUNK_BYTES = 8 << 20

_READER_THREADS = 8


def write_segment(bucket: BackupBucket, chain: BackupChain, data: bytes, since_ms: int) -> None:
    """Store an encoded excerpt, unchanged. By the time ``since_ms``, all earlier entries were committed."""
    excerpt = LogExcerpt.decode(data)
    segment = LogSegmentInfo(
        excerpt.previous_position.index, excerpt.last_position.index, since_ms, excerpt.until_ms
    )
    bucket.create(chain.segment_name(segment), data)


def read_segments(
    bucket: BackupBucket, chain: BackupChain, segments: Iterable[LogSegmentInfo]
) -> Iterator[LogExcerpt]:
    """Yield the content of each segment, in order. Raises ``UnreadableObjectError``."""
    return map(LogExcerpt.decode, read_encoded_segments(bucket, chain, segments))


def read_encoded_segments(
    bucket: BackupBucket, chain: BackupChain, segments: Iterable[LogSegmentInfo]
) -> Iterator[bytes]:
    """Like ``read_segments``, but without decoding."""
    return _read_objects(bucket, map(chain.segment_name, segments))


def write_snapshot(
    bucket: BackupBucket, chain: BackupChain, file: IO[bytes], last_index: int, taken_at_ms: int
) -> None:
    """Upload the snapshot in ``file`` in chunks.

    ``last_index`` is the last log entry that the snapshot includes. ``taken_at_ms`` is a Unix time.
    """
    size_bytes = file.seek(0, os.SEEK_END)
    snapshot = StoredSnapshotInfo(last_index, taken_at_ms, chunk_count=ceil(size_bytes / CHUNK_BYTES))
    file.seek(0)
    names = chain.chunk_names(snapshot)
    for position, name in enumerate(names):
        try:
            bucket.create(name, file.read(CHUNK_BYTES))
        except BackupError:
            # Delete this chunk and all earlier ones, so that failed attempts don't use up the space that the
            # log needs.
            with suppress(BackupError):
                bucket.delete(names[position::-1])
            raise


def read_snapshot(bucket: BackupBucket, chain: BackupChain, snapshot: StoredSnapshotInfo) -> Iterator[bytes]:
    """Yield the chunks of a snapshot, in order. Raises ``UnreadableObjectError``."""
    return _read_objects(bucket, chain.chunk_names(snapshot))


def _read_objects(bucket: BackupBucket, names: Iterable[str]) -> Iterator[bytes]:
    """Yield the content of each object, in order. A thread pool reads ahead to hide request latency."""
    with ThreadPoolExecutor(_READER_THREADS) as executor:
        pending = deque[Future[bytes]]()
        for name in names:
            pending.append(executor.submit(bucket.read, name))
            if len(pending) == _READER_THREADS:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
