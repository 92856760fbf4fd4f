"""Converts the snapshot chunks of a state machine into those of a new cluster, for a restore or recovery.

The new cluster lacks the writes that the old one made after the backup, but clients may have seen them. So
nothing that clients remember may have another meaning in the new cluster:

- Revisions continue ``bump_revision`` later, and all earlier ones count as compacted.
- Lease ids continue as much later, so that no client renews or revokes another client's lease.
- There are no alarms of etcd's API, and no import is running.
- There are no sessions: the new nodes have no batches yet, and the old nodes may have had the same names.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

import msgpack

from raftkv.kv.lease import MAX_CHOSEN_ID
from raftkv.kv.levels import FEATURE_LEVEL
from raftkv.kv.row import MAX_REVISION
from raftkv.kv.snapshot import HEAD_VALUES, PIECE_VALUES, PLAIN_VERSION, VERSION, read_head, unpack


def founding_chunks(chunks: Iterable[bytes], bump_revision: int) -> Iterator[bytes]:
    """Convert the chunks of a state machine into the first chunks of a new cluster. Raises ValueError if the
    revision would become too large or the first chunk is invalid. The other chunks aren't checked here
    (``snapshot.SnapshotChecker`` does that).
    """
    rest = filter(None, chunks)
    version, revision, keys, nodes, *more = read_head(next(rest, b""))
    begins_at = revision + bump_revision
    if not revision <= begins_at <= MAX_REVISION:
        raise ValueError(f"revision {revision} can't be raised by {bump_revision}")
    more = more or [0] * (HEAD_VALUES[PLAIN_VERSION] - 4)
    _, time_ms, _, _, next_lease, leases, tokens, changes, _, clients = more
    next_lease = max(1, next_lease, min(next_lease + bump_revision, MAX_CHOSEN_ID))
    head = [PLAIN_VERSION, begins_at, keys, 0]
    head += [FEATURE_LEVEL, time_ms, begins_at, 0, next_lease, leases, tokens, 0, begins_at, clients]
    yield bytes(msgpack.packb(head))
    for _ in islice(rest, (version == VERSION) + nodes):
        pass
    yield from _rows(rest, leases + tokens + clients)
    for _ in _rows(rest, changes, beginning=1):
        pass
    yield from rest


def _rows(chunks: Iterator[bytes], count: int, *, beginning: int = 0) -> Iterator[bytes]:
    """The next chunks with ``count`` rows of four values in total, each after ``beginning`` other values."""
    while count > 0:
        chunk = next(chunks)
        yield chunk
        count -= (len(unpack(chunk, 2 * PIECE_VALUES)) - beginning) // 4
