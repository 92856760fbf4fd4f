"""Opening a node's durable state at startup: the newest usable snapshot, and the log that continues it.

The write-ahead log (WAL) is stored in *segment* files, and a separate file, the *manifest*, records how far
it extends. The log's *boundary* is the position just before its first entry. Messages show a position as
``index@term``.

- A log *continues* a snapshot if there is no gap between them. If the newest snapshot is corrupt, the next
  older snapshot is used, or no snapshot if the log goes back to the first entry.
- A gap is reported as corruption (exit code 65), which ``repair.py`` may then fix. So is a snapshot without
  any log, because the node's votes and acknowledgements have been lost.
- If the log doesn't contain the snapshot's last entry, it is treated as empty after the snapshot. Either the
  log ends earlier, because a node may apply committed entries before they reach its own disk, or it has a
  conflicting entry at that index, which was never committed.
- The log must extend as far as the manifest says (``manifest.py``).
- No file is modified until all checks have passed.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from raftkv.consensus.types import HardState, NodeId, SnapshotMeta, StorageWrite
from raftkv.errors import FatalNodeError
from raftkv.storage.datadir import DiskSpaceReserve
from raftkv.storage.discard_marker import DiscardedLogError
from raftkv.storage.files import FileSystem, is_out_of_space
from raftkv.storage.manifest import check_log_not_truncated, try_read_manifest
from raftkv.storage.recovery import WalRecoveryState, recover_wal
from raftkv.storage.segment import OwningNode, make_corruption_error
from raftkv.storage.snapshot import CorruptSnapshotError
from raftkv.storage.snapshot_files import SnapshotStore
from raftkv.storage.wal import SEGMENT_BYTES, Wal


@dataclass(frozen=True, slots=True)
class SnapshotChoice:
    """The snapshot chosen at startup, and the corrupt snapshots that were skipped."""

    # None if no snapshot is used, in which case the log goes back to the first entry.
    snapshot: SnapshotMeta | None
    # The errors of newer snapshots that are corrupt but not needed.
    corruption_errors: tuple[CorruptSnapshotError, ...]


@dataclass(frozen=True, slots=True)
class OpenedStorage:
    """A node's open WAL, snapshot store and recovered state, as returned by ``open_storage``."""

    wal: Wal
    recovery: WalRecoveryState
    """The recovered log, which either contains the last entry of ``snapshot`` or begins right after it.

    Entries that the snapshot covers are retained for slow followers, and don't need to be applied.
    """
    snapshots: SnapshotStore
    # The snapshot to restore the state machine from, or None to start empty.
    snapshot: SnapshotMeta | None
    # The file, offset and problem of each corrupt snapshot that was skipped and quarantined.
    quarantine_reasons: tuple[str, ...]
    # Why the manifest was unusable (corrupt or missing), or "" if it was fine. It has since been rewritten.
    manifest_problem: str


def open_storage(
    files: FileSystem,
    directory: Path,
    cluster_id: str,
    node_id: NodeId,
    *,
    segment_bytes: int = SEGMENT_BYTES,
    repeats_hard_state: bool = False,
) -> OpenedStorage:
    """Recover the state in ``directory``, and open the WAL for appending.

    The directory must exist, and the caller must hold its lock. On return, the recovered state and the new
    incarnation number (the count of the node's starts) are durable. With ``repeats_hard_state``, WAL batches
    include a copy of the term and vote, for use by a later repair.

    Raises ``FatalNodeError`` with exit code 65 for corruption, 73 or 74 if the disk fails, or 78 for another
    node's files or an unsupported format.
    """
    owner = OwningNode(cluster_id, node_id)
    recovery, manifest_problem = recover_log_and_check_truncation(files, directory, owner)
    snapshots = SnapshotStore(files, directory, owner)
    choice = choose_snapshot(snapshots, recovery)
    # Do this before writing anything, because temporary files may have filled the disk.
    snapshots.remove_temporary_files()
    # If the disk is full, retry for as long as more space can be freed.
    while True:
        try:
            wal = Wal.open_for_append(
                files, directory, owner, recovery, segment_bytes, repeats_hard_state=repeats_hard_state
            )
            break
        except FatalNodeError as error:
            if not (is_out_of_space(error) and _reclaim_space(files, directory, snapshots, choice)):
                raise
    if choice.snapshot is not None:
        _align_log_with_snapshot(wal, recovery, choice.snapshot)
    for corruption in choice.corruption_errors:
        snapshots.quarantine(corruption.path)
    # The log has no gap now, so any marker from discarding it on a full disk is obsolete.
    snapshots.log_discard_marker.remove()
    quarantine_reasons = tuple(
        f"{error.path}: byte {error.offset}: {error.problem}" for error in choice.corruption_errors
    )
    return OpenedStorage(wal, recovery, snapshots, choice.snapshot, quarantine_reasons, manifest_problem)


def recover_log_and_check_truncation(
    files: FileSystem, directory: Path, owner: OwningNode
) -> tuple[WalRecoveryState, str]:
    """Recover the log like ``recover_wal``, but also raise ``TruncatedLogError`` if its end is missing.

    Return the recovered state, and a description of any problem with the manifest ("" if there is none).
    """
    recovery = recover_wal(files, directory, owner)
    manifest, manifest_problem = try_read_manifest(files, directory, owner)
    check_log_not_truncated(directory, manifest, recovery.last_scan, recovery.incarnation)
    if not recovery.segments:
        # A directory without segments isn't expected to have a manifest.
        return recovery, ""
    return recovery, manifest_problem


def _reclaim_space(
    files: FileSystem, directory: Path, snapshots: SnapshotStore, choice: SnapshotChoice
) -> bool:
    """Free disk space by removing files that startup doesn't need, and return whether any were removed."""
    if DiskSpaceReserve(files, directory).release_one_file():
        return True
    # Older snapshots can be removed only if the newest snapshot has just been verified.
    if choice.snapshot is None or choice.corruption_errors:
        return False
    removed_count = snapshots.remove_all_but_newest(1)
    return removed_count > 0


def choose_snapshot(snapshots: SnapshotStore, recovery: WalRecoveryState) -> SnapshotChoice:
    """Choose the newest intact snapshot, if any.

    Raises ``FatalNodeError`` if the log is missing or doesn't continue that snapshot, or if the log needs a
    snapshot and there is none.
    """
    paths = snapshots.list_paths()
    log = recovery.log
    if paths and not recovery.segments:
        raise make_corruption_error(
            paths[0], 0, "the log of this snapshot is missing, and with it the node's votes"
        )
    corruption_errors: list[CorruptSnapshotError] = []
    for path in paths:
        try:
            meta = snapshots.verify_path(path)
        except CorruptSnapshotError as error:
            corruption_errors.append(error)
            continue
        if _log_continues_snapshot(recovery, meta):
            return SnapshotChoice(meta, tuple(corruption_errors))
        raise _make_log_gap_error(
            snapshots, corruption_errors, recovery, f"the previous snapshot ends at {meta.index}@{meta.term}"
        )
    if log.boundary.index > 0:
        raise _make_log_gap_error(snapshots, corruption_errors, recovery, "there is no snapshot before it")
    return SnapshotChoice(None, tuple(corruption_errors))


def _log_continues_snapshot(recovery: WalRecoveryState, snapshot: SnapshotMeta) -> bool:
    log = recovery.log
    # Nonzero only if a BOUNDARY record made the log begin after a snapshot.
    installed_snapshot_index = log.term_tracker.finalized_index
    if snapshot.index <= installed_snapshot_index:
        # Only the installed snapshot itself matches, because ``term_at`` is None for earlier indexes.
        return log.term_tracker.term_at(snapshot.index) == snapshot.term
    return log.boundary.index <= snapshot.index


def _make_log_gap_error(
    snapshots: SnapshotStore,
    snapshot_errors: Sequence[CorruptSnapshotError],
    recovery: WalRecoveryState,
    reason: str,
) -> Exception:
    """Build the error for a log whose beginning no snapshot covers, naming the most likely cause."""
    boundary = recovery.log.boundary
    gap = f"the log begins after entry {boundary.index}@{boundary.term}, and {reason}"
    if snapshot_errors:
        return make_corruption_error(
            snapshot_errors[0].path,
            snapshot_errors[0].offset,
            f"{snapshot_errors[0].problem}; without it {gap}",
        )
    if snapshots.log_discard_marker.exists():
        return DiscardedLogError(recovery.segments[0].path, 0, gap)
    return make_corruption_error(recovery.segments[0].path, 0, gap)


def _align_log_with_snapshot(wal: Wal, recovery: WalRecoveryState, snapshot: SnapshotMeta) -> None:
    """Make the log contain the snapshot's last entry, or begin right after it.

    The current term is raised to the snapshot's term if it is lower. Any change is written to ``wal`` and
    also applied to ``recovery``.
    """
    log = recovery.log
    new_hard_state = None
    if log.hard_state.current_term < snapshot.term:
        # The state machine was ahead of the WAL. The node can't have voted in the snapshot's term, because a
        # vote would have been made durable first.
        new_hard_state = HardState(snapshot.term, voted_for=None)
        log.hard_state = new_hard_state
    has_snapshot_entry = log.term_tracker.term_at(snapshot.index) == snapshot.term
    new_boundary = None if has_snapshot_entry else snapshot
    if new_hard_state is not None or new_boundary is not None:
        wal.append_and_sync([StorageWrite(new_hard_state, entries=(), boundary=new_boundary)])
    if new_boundary is not None:
        log.boundary = new_boundary
        log.entries = []
