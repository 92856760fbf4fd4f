"""Opens a node's durable state: the newest usable snapshot, and the log that continues it.

- A log continues a snapshot if it begins at or before the snapshot's last entry. If the newest snapshot is
  damaged, the next older one is used, or none if the log is complete. Otherwise it is damage (65), also if
  there are snapshots but no log, because the node's promises are lost. ``repair.py`` continues from there.
- A log that doesn't have the snapshot's last entry counts as empty after it. Either it ends earlier, because
  a node may apply committed entries before its own disk has them; or it has another entry there, which was
  never committed.
- The log must reach as far as the manifest says (``manifest.py``).
- Nothing is changed until everything has been found intact.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from raftkv.consensus.types import HardState, NodeId, SnapshotMeta, StorageWrite
from raftkv.errors import FatalNodeError
from raftkv.storage.datadir import DiskSpaceReserve
from raftkv.storage.discard_marker import DiscardedLogError
from raftkv.storage.files import FileSystem, is_out_of_space
from raftkv.storage.manifest import check_log_not_truncated, try_read_manifest
from raftkv.storage.recovery import WalRecovery, recover
from raftkv.storage.segment import FileOwner, corruption_error
from raftkv.storage.snapshot import CorruptSnapshotError
from raftkv.storage.snapshot_files import SnapshotStore
from raftkv.storage.wal import SEGMENT_BYTES, Wal


@dataclass(frozen=True, slots=True)
class SnapshotChoice:
    """The snapshot that a start uses."""

    # This is None if no snapshot is used, and the log is complete.
    snapshot: SnapshotMeta | None
    # Newer snapshots that are damaged, and aren't needed.
    corrupt: tuple[CorruptSnapshotError, ...]


@dataclass(frozen=True, slots=True)
class OpenedStorage:
    """The opened state of a node."""

    wal: Wal
    recovery: WalRecovery
    """The log continues ``snapshot``: the snapshot's last entry is in the log or is its
    boundary. Entries up to there are kept for slow followers, and needn't be applied.
    """
    snapshots: SnapshotStore
    # The state machine is restored from this snapshot. With None, it starts empty.
    snapshot: SnapshotMeta | None
    # The file, offset and problem of each damaged snapshot that isn't needed.
    quarantined: tuple[str, ...]
    # What was wrong with the manifest, which has been replaced. Usually this is "".
    manifest_corruption: str


def open_storage(
    files: FileSystem,
    directory: Path,
    cluster_id: str,
    node_id: NodeId,
    *,
    segment_bytes: int = SEGMENT_BYTES,
    repeats_state: bool = False,
) -> OpenedStorage:
    """Recover the state in ``directory``, which must exist and be locked by the caller, and continue from it.

    On return, everything in the result and the incarnation itself are durable. Raises ``FatalNodeError``: 65 for
    damage, 73 or 74 if the disk fails, 78 if the directory belongs to another node. ``repeats_state``: see
    ``wal.py``.
    """
    owner = FileOwner(cluster_id, node_id)
    recovery, manifest_damage = recover_complete_log(files, directory, owner)
    snapshots = SnapshotStore(files, directory, owner)
    choice = choose_snapshot(snapshots, recovery)
    # Do this first, because the disk may be full of temporary files.
    snapshots.remove_temporary()
    while True:
        try:
            wal = Wal.resume(files, directory, owner, recovery, segment_bytes, repeats_state=repeats_state)
            break
        except FatalNodeError as error:
            if not (is_out_of_space(error) and _reclaim_space(files, directory, snapshots, choice)):
                raise
    if choice.snapshot is not None:
        _align_log_with_snapshot(wal, recovery, choice.snapshot)
    for bad in choice.corrupt:
        snapshots.quarantine(bad.path)
    snapshots.discard_marker.remove()
    set_aside = tuple(f"{bad.path}: byte {bad.offset}: {bad.problem}" for bad in choice.corrupt)
    return OpenedStorage(wal, recovery, snapshots, choice.snapshot, set_aside, manifest_damage)


def recover_complete_log(files: FileSystem, directory: Path, owner: FileOwner) -> tuple[WalRecovery, str]:
    """Like ``recover``, but also raises ``TruncatedLogError`` if the log has lost its end. The second value
    says what is wrong with the manifest, or is "".
    """
    recovery = recover(files, directory, owner)
    manifest, damage = try_read_manifest(files, directory, owner)
    check_log_not_truncated(directory, manifest, recovery.last_scan, recovery.incarnation)
    return recovery, damage if recovery.segments else ""


def _reclaim_space(
    files: FileSystem, directory: Path, snapshots: SnapshotStore, choice: SnapshotChoice
) -> bool:
    """On a full disk, remove what a start doesn't need. Returns whether there was anything."""
    if DiskSpaceReserve(files, directory).release():
        return True
    # The newest snapshot has just been found intact, so the older snapshot isn't needed.
    return choice.snapshot is not None and not choice.corrupt and snapshots.retain_newest(1) > 0


def choose_snapshot(snapshots: SnapshotStore, recovery: WalRecovery) -> SnapshotChoice:
    """The newest intact snapshot, if the log continues it. Raises ``FatalNodeError`` if one is missing."""
    paths = snapshots.list_paths()
    log = recovery.log
    if paths and not recovery.segments:
        raise corruption_error(
            paths[0], 0, "the log of this snapshot is missing, and with it the node's votes"
        )
    bad: list[CorruptSnapshotError] = []
    for path in paths:
        try:
            meta = snapshots.verify_path(path)
        except CorruptSnapshotError as error:
            bad.append(error)
            continue
        # The log begins after an installed snapshot, and no earlier snapshot fits.
        if meta.index <= log.summary.floor:
            continues = log.summary.term_at(meta.index) == meta.term
        else:
            continues = log.boundary.index <= meta.index
        if continues:
            return SnapshotChoice(meta, tuple(bad))
        raise _log_gap_error(
            snapshots, bad, recovery, f"the previous snapshot ends at {meta.index}@{meta.term}"
        )
    if log.boundary.index:
        raise _log_gap_error(snapshots, bad, recovery, "there is no snapshot before it")
    return SnapshotChoice(None, tuple(bad))


def _log_gap_error(
    snapshots: SnapshotStore, bad: Sequence[CorruptSnapshotError], recovery: WalRecovery, why: str
) -> Exception:
    boundary = recovery.log.boundary
    begins = f"the log begins after entry {boundary.index}@{boundary.term}, and {why}"
    if bad:
        return corruption_error(bad[0].path, bad[0].offset, f"{bad[0].problem}; without it {begins}")
    if snapshots.discard_marker.exists():
        return DiscardedLogError(recovery.segments[0].path, 0, begins)
    return corruption_error(recovery.segments[0].path, 0, begins)


def _align_log_with_snapshot(wal: Wal, recovery: WalRecovery, snapshot: SnapshotMeta) -> None:
    """Ensure that the log has ``snapshot``'s last entry, or begins after it, and has at least its term."""
    log = recovery.log
    hard_state = None
    if log.hard_state.current_term < snapshot.term:
        # The state machine was ahead of this disk. There was no vote in that term: it would be durable.
        log.hard_state = hard_state = HardState(snapshot.term, None)
    boundary = None if log.summary.term_at(snapshot.index) == snapshot.term else snapshot
    if hard_state is not None or boundary is not None:
        wal.commit([StorageWrite(hard_state, (), boundary)])
    if boundary is not None:
        log.boundary, log.entries = boundary, []
