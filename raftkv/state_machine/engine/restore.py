"""Converts the snapshot chunks of a state machine into those of a new cluster, for a restore or recovery.

The new cluster lacks the writes that the old one made after the backup, but clients may have seen them. So
nothing that clients remember may have another meaning in the new cluster:

- Revisions continue later (see ``choose_unused_revision``), and all earlier ones count as compacted.
- Lease ids skip as many numbers as revisions do, so that no client renews or revokes another client's lease.
- The history begins anew, with an empty timeline.
- There are no alarms of etcd's API, and no import is running.
- There are no sessions: the new nodes have no batches yet, and the old nodes may have had the same names.

The state of a custom state machine is copied unchanged.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

import msgpack

from raftkv.base.revision_time import revision_from_time
from raftkv.state_machine.commands.features import FEATURE_LEVEL
from raftkv.state_machine.engine.custom_chunks import is_custom_chunk
from raftkv.state_machine.engine.snapshot import (
    CHUNK_VALUES,
    VERSION,
    VERSION_WITHOUT_ETCD,
    decode_state_header,
    unpack_chunk,
)
from raftkv.state_machine.store.lease import MAX_CHOSEN_ID
from raftkv.state_machine.store.row import MAX_REVISION

_BUMP_WITHOUT_CLOCK = 1_000_000_000


def choose_unused_revision(known: int, now_s: float) -> int:
    """Returns a revision that a cluster at revision ``known`` can't have reached by the Unix time ``now_s``.

    Nor can a cluster that was restored from it earlier, so adding a fixed distance wouldn't do. The revision
    is the number of microseconds since 2026: no cluster writes that fast. Floats represent it exactly until
    2311.
    """
    by_clock = revision_from_time(now_s)
    return by_clock if by_clock > known else known + _BUMP_WITHOUT_CLOCK


def convert_for_new_cluster(chunks: Iterable[bytes], min_revision: int) -> Iterator[bytes]:
    """Convert the chunks of a state machine into the first chunks of a new cluster, whose revision is raised
    to ``min_revision``. Raises ValueError if that is too large or the first chunk is invalid. The other
    chunks aren't checked here (``snapshot.SnapshotChecker`` does that).
    """
    rest = filter(None, chunks)
    while is_custom_chunk(chunk := next(rest, b"")):
        yield chunk
    old = decode_state_header(chunk)
    revision = max(old.revision, min_revision)
    skipped = revision - old.revision
    if revision > MAX_REVISION:
        raise ValueError(f"revision {old.revision} can't be raised by {skipped}")
    new = old._replace(
        version=VERSION_WITHOUT_ETCD,
        level=FEATURE_LEVEL,
        revision=revision,
        compacted=revision,
        restored_revision=revision,
        next_lease=max(1, old.next_lease, min(old.next_lease + skipped, MAX_CHOSEN_ID)),
        sessions=0,
        changes=0,
        checksum=0,
    )
    yield bytes(msgpack.packb(new))
    for _ in islice(rest, (old.version == VERSION) + old.sessions):
        pass
    yield from _take_row_chunks(rest, old.leases + old.idempotency_keys + old.clients)
    for _ in _take_row_chunks(rest, old.changes, beginning=1):
        pass
    yield from rest


def _take_row_chunks(chunks: Iterator[bytes], count: int, *, beginning: int = 0) -> Iterator[bytes]:
    """Yields the next chunks, until they contain ``count`` rows of four values.

    Each chunk has ``beginning`` other values before its rows.
    """
    while count > 0:
        chunk = next(chunks)
        yield chunk
        count -= (len(unpack_chunk(chunk, 2 * CHUNK_VALUES)) - beginning) // 4
