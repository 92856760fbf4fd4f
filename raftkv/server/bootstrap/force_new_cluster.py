"""Disaster recovery: reads a surviving node's data after a majority is permanently lost.

The data directory isn't modified. Every log entry is applied, even if the node doesn't know it to be
committed, because it may have been acknowledged to a client and no other node is left to check with. Writes
after the node's last entry are lost.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from raftkv.base.exit_codes import EXIT_CONFIG, EXIT_CORRUPT
from raftkv.consensus.membership import MembershipHistory, decode_membership
from raftkv.consensus.types import NO_MEMBERS, NO_SNAPSHOT, Entry, EntryKind, Membership, SnapshotMeta, Term
from raftkv.errors import FatalNodeError
from raftkv.server.bootstrap.startup import load_snapshot_into_machine
from raftkv.state_machine.engine.custom_machine import CustomStateUnsupported, KvOnlyMachine
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.storage.custom_state_marker import is_custom_state_missing
from raftkv.storage.files import FileSystem
from raftkv.storage.identity import IDENTITY_NAME, read_identity
from raftkv.storage.recovery import RecoveredLog, recover_wal
from raftkv.storage.segment import OwningNode
from raftkv.storage.snapshot_files import SnapshotStore
from raftkv.storage.startup import choose_snapshot, recover_log_and_check_truncation


@dataclass(frozen=True, slots=True)
class SurvivingNodeState:
    """The result of replaying a surviving node's snapshot and log."""

    # The cluster id and node id to which the files belong.
    owner: OwningNode

    # The ids of the node's cluster and its predecessors (``consensus/lineage.py``).
    cluster_ids: tuple[str, ...]

    # The latest membership in the node's log.
    membership: Membership

    # The state machine, with every entry applied.
    machine: KvMachine

    # The index, term and time of the last entry that was applied.
    last_applied: SnapshotMeta

    # If this is above ``last_applied.term``, there were elections after the last entry.
    current_term: Term


def load_surviving_node_state(
    files: FileSystem, directory: Path, *, allow_shortened_log: bool = False
) -> SurvivingNodeState:
    """Replay a data directory, which the caller must have locked.

    With ``allow_shortened_log``, a log that has lost its tail isn't treated as corrupt.

    Raises ``FatalNodeError`` with exit code 65 for corruption, 73 or 74 for disk errors, and 78 if the
    cluster has a custom state machine (an application's own state, replicated alongside the keys).
    """
    try:
        return _replay_data_dir(files, directory, allow_shortened_log)
    except CustomStateUnsupported:
        raise FatalNodeError(
            f"{directory}: this cluster has a custom state machine, and recoveries only support keys. "
            "Nothing was changed",
            EXIT_CONFIG,
        ) from None


def _replay_data_dir(files: FileSystem, directory: Path, allow_shortened_log: bool) -> SurvivingNodeState:
    identity = read_identity(files, directory)
    if identity is None or not identity.cluster_id:
        problem = f"no member of a cluster has used it (there is no {IDENTITY_NAME} file with a cluster id)"
        raise FatalNodeError(f"{directory}: {problem}", EXIT_CORRUPT)
    if is_custom_state_missing(files, directory):
        raise CustomStateUnsupported
    owner = identity.file_header_ids
    if allow_shortened_log:
        recovery = recover_wal(files, directory, owner)
    else:
        recovery, _ = recover_log_and_check_truncation(files, directory, owner)
    snapshots = SnapshotStore(files, directory, owner)
    log = recovery.log
    if log.is_repairing:
        raise FatalNodeError(
            f"{directory}: this node has lost entries to corruption, and hasn't got them back yet. Nothing "
            "was changed. Recover from another node, or restore a backup",
            EXIT_CORRUPT,
        )
    choice = choose_snapshot(snapshots, recovery)
    machine = KvOnlyMachine()
    last_applied = NO_SNAPSHOT
    membership = NO_MEMBERS
    cluster_ids: tuple[str, ...] = (owner.cluster_id,)
    if choice.snapshot is not None:
        last_applied = choice.snapshot
        membership, _ = load_snapshot_into_machine(machine, snapshots, last_applied)
        cluster_ids = membership.cluster_ids or cluster_ids
    for entry in _entries_after_snapshot(log, last_applied):
        last_applied = SnapshotMeta(entry.index, entry.term, entry.time_ms)
        if entry.kind is EntryKind.BATCH:
            machine.apply(entry.time_ms, entry.data)
        elif entry.kind is EntryKind.CONFIG:
            membership = decode_membership(entry.data)
            cluster_ids = membership.cluster_ids or cluster_ids
    current_term = max(log.hard_state.current_term, last_applied.term)
    return SurvivingNodeState(owner, cluster_ids, membership, machine, last_applied, current_term)


def read_membership(files: FileSystem, directory: Path) -> Membership:
    """Return the latest membership in a stopped node's directory. Raises ``FatalNodeError`` or ValueError."""
    identity = read_identity(files, directory)
    if identity is None or not identity.cluster_id:
        return NO_MEMBERS
    recovery = recover_wal(files, directory, identity.file_header_ids)
    snapshots = SnapshotStore(files, directory, identity.file_header_ids)
    snapshot = choose_snapshot(snapshots, recovery).snapshot
    if snapshot is None:
        return MembershipHistory(NO_MEMBERS, NO_SNAPSHOT.index, recovery.log.entries).current
    with snapshots.open(snapshot) as reader:
        membership = decode_membership(reader.extra)
    return MembershipHistory(membership, snapshot.index, recovery.log.entries).current


def _entries_after_snapshot(log: RecoveredLog, snapshot: SnapshotMeta) -> Sequence[Entry]:
    """Return the entries that a normal startup would keep after the snapshot.

    The result is empty if the log doesn't contain the snapshot's last entry.
    """
    if log.term_tracker.term_at(snapshot.index) != snapshot.term:
        return ()
    # ``log.entries`` starts with the entry after ``log.boundary``.
    return log.entries[snapshot.index - log.boundary.index :]
