"""Setting up a data directory: creating the node's identity, and its log once it joins a cluster.

Until the node belongs to a cluster, it has cast no votes and acknowledged no entries, so it needs no log. Its
state is the identity file and, if it starts from a backup, *restored data*: a snapshot in ``restored/``,
which ``NodeIdentity.starting_data`` describes.

- ``initialize_log`` creates the log before it writes the cluster id to the identity file. A crash between the
  two steps leaves a log next to an identity without a cluster id, and that log is recreated.
- The new log looks as if the node had installed the restored data as a snapshot.
- A restore writes the identity file last, so ``restored/`` is incomplete if that file is missing.

The log consists of segment files and a *manifest*, which records where the log ends and the node's
*incarnation* (a counter of its starts).
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from raftkv.base.exit_codes import EXIT_CONFIG, EXIT_CORRUPT, EXIT_UNUSABLE
from raftkv.consensus.membership import encode_membership
from raftkv.consensus.types import (
    NO_MEMBERS,
    NO_SNAPSHOT,
    NOTHING_LOST,
    Entry,
    EntryKind,
    HardState,
    Index,
    NodeId,
    SnapshotMeta,
    StorageWrite,
    Term,
)
from raftkv.errors import FatalNodeError
from raftkv.protocol.diagnosis import format_member_replacement_advice
from raftkv.storage.datadir import LOCK_NAME
from raftkv.storage.files import FileSystem
from raftkv.storage.identity import (
    IDENTITY_NAME,
    NodeIdentity,
    RestoredDataMetadata,
    generate_hex_id,
    read_identity,
    write_identity,
)
from raftkv.storage.manifest import MANIFEST_NAME, try_read_manifest
from raftkv.storage.record import RecordType
from raftkv.storage.recovery import NO_HARD_STATE, WalRecoveryState
from raftkv.storage.scan import SegmentScanner
from raftkv.storage.segment import (
    CorruptionError,
    OwningNode,
    decode_segment_header,
    list_directory,
    parse_segment_names,
    remove_durably,
    require_consecutive_segments,
    translate_disk_errors,
)
from raftkv.storage.snapshot_files import SnapshotStore
from raftkv.storage.startup import recover_log_and_check_truncation
from raftkv.storage.wal import SEGMENT_BYTES, Wal

RESTORED_DIRECTORY_NAME = "restored"

# A directory that contains only these names counts as empty.
_IGNORED_NAMES = frozenset({LOCK_NAME, "lost+found"})
# The restored data's file header needs a cluster id, but is written before the cluster exists.
_PLACEHOLDER_CLUSTER_ID = "0" * 16
# The incarnation number that creating the log uses. Only a higher number shows that a member has run.
_LOG_CREATION_INCARNATION = 1
_LOG_HEAD_BYTES = 64 << 10


@dataclass(frozen=True, slots=True)
class InitialClusterState:
    """The state with which a node enters a cluster. It is the same on all nodes that bootstrap together."""

    cluster_id: str
    # The peer addresses of the initial members, or of the known members if the cluster is already running.
    contacts: Mapping[NodeId, str]
    # The (kind, data) of the first log entries after any restored data. May be empty if the cluster is
    # already running, in which case its leader sends this node all data.
    entries: tuple[tuple[EntryKind, bytes], ...] = ()
    # The restored data's revision is raised to at least this value.
    min_revision: int = 0


def load_or_create_identity(files: FileSystem, directory: Path, node_id: NodeId) -> NodeIdentity:
    """Return the identity stored in ``directory``, creating one durably if there is none.

    The caller must hold the directory's lock. Raises ``FatalNodeError`` with one of these exit codes:

    - 65 if the directory is corrupt, or holds an incomplete restore.
    - 73 or 74 if the disk is full or fails.
    - 78 if the directory belongs to another node that has joined a cluster, or was written by an incompatible
      release, such as one that had no identity file.
    """
    identity = read_and_verify_identity(files, directory, node_id)
    if identity is None:
        _check_no_orphaned_data(files, directory)
        return _create_identity(files, directory, node_id, restored_data=None)
    if identity.node_id == node_id:
        return identity
    if identity.cluster_id:
        raise FatalNodeError(
            f"{directory}: this data directory belongs to node {identity.node_id!r}, and this is node "
            f"{node_id!r}; give each node its own --data-dir",
            EXIT_CONFIG,
        )
    # The directory was set up under another node id, but never joined a cluster, so take it over.
    return _create_identity(files, directory, node_id, restored_data=identity.starting_data)


def _create_identity(
    files: FileSystem, directory: Path, node_id: NodeId, restored_data: RestoredDataMetadata | None
) -> NodeIdentity:
    """Durably write an identity with a new directory id and no cluster, and return it."""
    identity = NodeIdentity(node_id, generate_hex_id(files), starting_data=restored_data)
    write_identity(files, directory, identity)
    return identity


def read_and_verify_identity(files: FileSystem, directory: Path, node_id: NodeId) -> NodeIdentity | None:
    """Read the identity file like ``read_identity``, and cross-check it with the manifest.

    If a member has run in ``directory``, a missing identity file or cluster id is reported as corruption.
    Without this check, ``initialize_log`` would overwrite that member's log.
    """
    identity = read_identity(files, directory)
    if identity is not None and identity.cluster_id:
        return identity
    manifest, _ = try_read_manifest(files, directory, owner=None)
    if manifest is not None and manifest.incarnation > _LOG_CREATION_INCARNATION:
        raise FatalNodeError(
            f"{directory}: a member has used this directory, but its {IDENTITY_NAME} file is missing or an "
            f"older copy. Nothing was changed. {format_member_replacement_advice(node_id)}",
            EXIT_CORRUPT,
        )
    return identity


def _check_no_orphaned_data(files: FileSystem, directory: Path) -> None:
    """Raise ``FatalNodeError`` if a directory without an identity has restored data, a log or snapshots."""
    names = list_directory(files, directory)
    if RESTORED_DIRECTORY_NAME in names:
        raise FatalNodeError(
            f"{directory}: raftkv restore did not finish. Empty the directory and run it again",
            EXIT_CORRUPT,
        )
    if (
        require_consecutive_segments(directory, names)
        or SnapshotStore(files, directory, owner=None).list_paths()
    ):
        raise FatalNodeError(
            f"{directory}: there is a log, but no {IDENTITY_NAME} file. If an older release wrote it, start "
            "that release, take a backup with raftkv backup, and restore it with this release",
            EXIT_CONFIG,
        )


def check_directory_empty(files: FileSystem, directory: Path) -> None:
    """Raise ``FatalNodeError`` unless ``directory`` exists, and is empty apart from ``_IGNORED_NAMES``."""
    names = [name for name in list_directory(files, directory) if name not in _IGNORED_NAMES]
    if names:
        raise FatalNodeError(
            f"{directory}: the directory isn't empty (it has {names[0]!r}). A new cluster needs an empty "
            "directory. Nothing was changed",
            EXIT_UNUSABLE,
        )


def write_restored_data(
    files: FileSystem,
    directory: Path,
    node_id: NodeId,
    *,
    last_entry: SnapshotMeta,
    cluster_ids: tuple[str, ...],
    chunks: Iterable[bytes],
    min_revision: int = 0,
) -> NodeIdentity:
    """Durably write an initial member's restored data to ``directory``, and return the new identity.

    The directory must be empty and locked. ``chunks`` is a snapshot that covers the log up to ``last_entry``,
    and ``cluster_ids`` identifies its source cluster and that cluster's predecessors.

    Raises ``FatalNodeError`` if the disk is full or fails. Errors from ``chunks`` propagate.
    """
    restored_directory = directory / RESTORED_DIRECTORY_NAME
    with translate_disk_errors(restored_directory, "creating the directory"):
        files.make_directory(restored_directory)
    digest = hashlib.sha256(f"{last_entry.index} {last_entry.term} {last_entry.time_ms}\n".encode())

    def hash_chunks() -> Iterator[bytes]:
        for chunk in chunks:
            digest.update(chunk)
            yield chunk

    _write_snapshot(
        SnapshotStore(files, restored_directory, OwningNode(_PLACEHOLDER_CLUSTER_ID, node_id)),
        last_entry,
        hash_chunks(),
    )
    restored_data = RestoredDataMetadata(digest.hexdigest(), last_entry, cluster_ids, min_revision)
    return _create_identity(files, directory, node_id, restored_data)


def initialize_log(
    files: FileSystem,
    directory: Path,
    identity: NodeIdentity,
    initial_state: InitialClusterState,
    convert_restored_chunks: Callable[[Iterable[bytes]], Iterable[bytes]] = iter,
) -> NodeIdentity:
    """Create the log, record the cluster in the identity file, and return the new identity.

    Everything is durable on return. If ``initial_state`` has entries, any restored data is copied, which
    may take a long time. ``convert_restored_chunks`` can rewrite it on the way, e.g. to raise the revision.
    The default, ``iter``, passes the chunks through.

    Raises ``FatalNodeError`` if the disk is full or fails.
    """
    assert not identity.cluster_id, "a directory can't change its cluster"
    member_identity = replace(
        identity,
        cluster_id=initial_state.cluster_id,
        contacts=dict(initial_state.contacts),
        starting_data=None,
    )
    snapshots = SnapshotStore(files, directory, member_identity.file_header_ids)

    # Remove any log that an interrupted attempt or ``reset_identity`` left behind.
    names = list_directory(files, directory)
    manifest_paths = [directory / MANIFEST_NAME] if MANIFEST_NAME in names else []
    remove_durably(
        files, [*manifest_paths, *require_consecutive_segments(directory, names), *snapshots.list_paths()]
    )

    # Install the restored data as a snapshot, unless the leader will send all data anyway.
    gets_data_from_leader = not initial_state.entries
    restored_data = None if gets_data_from_leader else identity.starting_data
    snapshot_meta = NO_SNAPSHOT if restored_data is None else restored_data.last
    if restored_data is not None:
        restored_snapshots = SnapshotStore(files, directory / RESTORED_DIRECTORY_NAME, owner=None)
        with restored_snapshots.open(snapshot_meta) as reader:
            _write_snapshot(snapshots, snapshot_meta, convert_restored_chunks(reader))

    # Given an empty recovery state, this creates a new log.
    wal = Wal.open_for_append(
        files, directory, member_identity.file_header_ids, WalRecoveryState(), SEGMENT_BYTES
    )
    try:
        if initial_state.entries:
            wal.append_and_sync([_build_initial_log_write(snapshot_meta, initial_state)])
    finally:
        wal.close_cleanly()

    # Writing the identity is the commit point. Only then can the restored data be deleted.
    write_identity(files, directory, member_identity)
    if identity.starting_data is not None:
        remove_durably(
            files, SnapshotStore(files, directory / RESTORED_DIRECTORY_NAME, owner=None).list_paths()
        )
    return member_identity


def has_empty_log(
    files: FileSystem, directory: Path, identity: NodeIdentity, *, allow_stored_term: bool = False
) -> bool:
    """Return whether the node, which must belong to a cluster, is known to have never stored a log entry.

    Without ``allow_stored_term``, the node must not have stored a term either. Raises ``FatalNodeError``.
    """
    names = list_directory(files, directory)
    if (
        len(parse_segment_names(names)) != 1
        or SnapshotStore(files, directory, identity.file_header_ids).list_paths()
        or _begins_with_entry(files, require_consecutive_segments(directory, names)[0])
    ):
        return False
    try:
        recovery, _ = recover_log_and_check_truncation(files, directory, identity.file_header_ids)
    except CorruptionError:
        # Startup will repair or report the corruption.
        return False
    log = recovery.log
    has_stored_entries = log.term_tracker.last_entry.index > 0
    has_lost_entries = log.log_end_before_repair is not NOTHING_LOST
    if has_stored_entries or has_lost_entries:
        return False
    return allow_stored_term or log.hard_state == NO_HARD_STATE


def _begins_with_entry(files: FileSystem, segment: Path) -> bool:
    """Return whether one of the segment's first batches has an entry, which saves reading the whole log."""
    # The caller then reads the whole log, and reports any error.
    with suppress(OSError, FatalNodeError), closing(files.open(segment)) as file:
        data = file.read(_LOG_HEAD_BYTES)
        scanner = SegmentScanner(segment, data, decode_segment_header(data, segment), is_last=True)
        records = (record for batch in scanner.read_batches() for record in batch.records)
        return any(record.type == RecordType.ENTRY for record in records)
    return False


def reset_identity(files: FileSystem, directory: Path, identity: NodeIdentity) -> NodeIdentity:
    """Durably give a directory with an empty log a new identity that has no cluster, and return it.

    Raises ``FatalNodeError`` if the disk is full or fails.
    """
    # Remove the manifest first. Next to an identity without a cluster, its incarnation number would make
    # ``read_and_verify_identity`` report corruption.
    if MANIFEST_NAME in list_directory(files, directory):
        remove_durably(files, [directory / MANIFEST_NAME])
    return _create_identity(files, directory, identity.node_id, restored_data=None)


def _build_initial_log_write(snapshot_meta: SnapshotMeta, initial_state: InitialClusterState) -> StorageWrite:
    """Return the write that stores the initial entries in a new term, directly after the snapshot."""
    term = Term(snapshot_meta.term + 1)
    entries = tuple(
        Entry(Index(snapshot_meta.index + number), term, kind, snapshot_meta.time_ms, data)
        for number, (kind, data) in enumerate(initial_state.entries, start=1)
    )
    return StorageWrite(
        HardState(term, voted_for=None), entries, boundary=snapshot_meta if snapshot_meta.index else None
    )


def _write_snapshot(snapshots: SnapshotStore, meta: SnapshotMeta, chunks: Iterable[bytes]) -> None:
    # The snapshot's membership is empty, because the log entry after the snapshot defines the members.
    writer = snapshots.create_writer(meta, encode_membership(NO_MEMBERS))
    try:
        for chunk in chunks:
            writer.append(chunk)
        writer.finish()
    except BaseException:
        writer.abort()
        raise
