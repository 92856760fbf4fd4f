"""Storage helpers for a model state machine whose state is the list of applied entries.

Recovery is correct if it yields all entries, in order.
"""

from collections.abc import Sequence

from raftkv.consensus.types import Entry, EntryKind, Index, SnapshotMeta, Term
from raftkv.storage.files import FileSystem
from raftkv.storage.snapshot_files import SnapshotStore
from raftkv.storage.startup import OpenedStorage, open_storage
from tests.support.storage.samples import CLUSTER, DIRECTORY, NODE

SMALL_SEGMENT_BYTES = 600  # small enough that a batch with one large entry fills a segment


def open_sample_storage(files: FileSystem, segment_bytes: int = SMALL_SEGMENT_BYTES) -> OpenedStorage:
    return open_storage(files, DIRECTORY, CLUSTER, NODE, segment_bytes=segment_bytes)


def write_entry_snapshot(
    snapshots: SnapshotStore, meta: SnapshotMeta, entries: Sequence[Entry], extra: bytes = b""
) -> None:
    """Write a snapshot that contains ``entries``, one per chunk."""
    writer = snapshots.create_writer(meta, extra)
    for entry in entries:
        writer.append(b"%d %d %d %d " % (entry.index, entry.term, entry.kind, entry.time_ms) + entry.data)
    writer.finish()


def read_entry_snapshot(snapshots: SnapshotStore, meta: SnapshotMeta) -> list[Entry]:
    entries = []
    with snapshots.open(meta) as reader:
        for chunk in reader:
            index, term, kind, time_ms, data = chunk.split(b" ", 4)
            entries.append(
                Entry(Index(int(index)), Term(int(term)), EntryKind(int(kind)), int(time_ms), data)
            )
    return entries


def recover_all_entries(opened: OpenedStorage) -> list[Entry]:
    """Return the state after restoring the snapshot and replaying the rest of the log."""
    log = opened.recovery.log
    entries = [] if opened.snapshot is None else read_entry_snapshot(opened.snapshots, opened.snapshot)
    assert log.boundary.index <= len(entries), "a gap"
    for entry in log.entries[: len(entries) - log.boundary.index]:
        assert entry == entries[entry.index - 1], "the log contradicts the snapshot"
    return entries + log.entries[len(entries) - log.boundary.index :]
