"""The data directory of a node that doesn't belong to a cluster yet, and how it joins one.

At first the directory only has the node identity file, and, if it was restored from a backup, *starting
data*: a snapshot in ``restored/``. There is no log, because the node has promised nothing yet.

- ``initialize_log`` first creates the log, and then writes the cluster's id to the identity file. A log next to an
  identity without a cluster is left over from a crash in between, and is created again.
- The log looks like that of a node that has installed the starting data.
- A restore writes the identity file last. If it is missing, ``restored/`` is incomplete.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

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
from raftkv.storage.datadir import LOCK_NAME
from raftkv.storage.files import FileSystem
from raftkv.storage.identity import (
    IDENTITY_NAME,
    ClusterSeedData,
    NodeIdentity,
    random_id,
    read_identity,
    replace_member_advice,
    write_identity,
)
from raftkv.storage.manifest import MANIFEST_NAME, try_read_manifest
from raftkv.storage.recovery import NO_HARD_STATE, WalRecovery
from raftkv.storage.segment import (
    EXIT_CONFIG,
    EXIT_CORRUPT,
    EXIT_UNUSABLE,
    CorruptionError,
    FileOwner,
    parse_segment_names,
    segment_paths,
    translate_disk_errors,
)
from raftkv.storage.snapshot_files import SnapshotStore
from raftkv.storage.startup import recover_complete_log
from raftkv.storage.wal import SEGMENT_BYTES, Wal

SEED_DATA_NAME = "restored"

# These names don't count when checking for an empty directory.
_IGNORED_NAMES = frozenset({LOCK_NAME, "lost+found"})
_NO_CLUSTER = "0" * 16


@dataclass(frozen=True, slots=True)
class InitialClusterState:
    """The initial state of a new cluster, which is the same on all initial members."""

    cluster_id: str
    # The peer addresses of the initial members.
    contacts: Mapping[NodeId, str]
    entries: tuple[tuple[EntryKind, bytes], ...] = ()
    """The first entries of the log, after any starting data; empty if the other members will send them."""
    # The revision of the starting data is raised to this number.
    min_revision: int = 0


def load_or_create_identity(files: FileSystem, directory: Path, node_id: NodeId) -> NodeIdentity:
    """The identity of ``directory``, which the caller must have locked. Creates a new one, durably, if there
    is none. Raises ``FatalNodeError``: 65 for damage or an incomplete restore, 73 or 74 if the disk fails, 78 if
    the directory belongs to another node or was written by a release without this file.
    """
    identity = read_checked_identity(files, directory, node_id)
    if identity is None:
        _check_directory_unused(files, directory)
    elif identity.node_id == node_id:
        return identity
    elif identity.cluster_id:
        raise FatalNodeError(
            f"{directory}: this data directory belongs to node {identity.node_id!r}, and this is node "
            f"{node_id!r}; give each node its own --data-dir",
            EXIT_CONFIG,
        )
    data = None if identity is None else identity.starting_data
    identity = NodeIdentity(node_id, random_id(files), starting_data=data)
    write_identity(files, directory, identity)
    return identity


def read_checked_identity(files: FileSystem, directory: Path, node_id: NodeId) -> NodeIdentity | None:
    """Like ``read_identity``, but a file that is missing or has no cluster is damage if a member has run in
    ``directory``. Otherwise ``initialize_log`` would replace that member's log.
    """
    identity = read_identity(files, directory)
    if identity is not None and identity.cluster_id:
        return identity
    manifest, _ = try_read_manifest(files, directory, None)
    # The creation of the log counts as the first start.
    if manifest is not None and manifest.incarnation > 1:
        raise FatalNodeError(
            f"{directory}: a member has used this directory, but its {IDENTITY_NAME} file is missing or an "
            f"older copy. Nothing was changed. {replace_member_advice(node_id)}",
            EXIT_CORRUPT,
        )
    return identity


def _check_directory_unused(files: FileSystem, directory: Path) -> None:
    names = _list_directory(files, directory)
    if SEED_DATA_NAME in names:
        raise FatalNodeError(
            f"{directory}: raftkv restore did not finish. Empty the directory and run it again",
            EXIT_CORRUPT,
        )
    if segment_paths(directory, names) or SnapshotStore(files, directory, None).list_paths():
        raise FatalNodeError(
            f"{directory}: there is a log, but no {IDENTITY_NAME} file. If an older release wrote it, start "
            "that release, take a backup with raftkv backup, and restore it with this release",
            EXIT_CONFIG,
        )


def check_directory_empty(files: FileSystem, directory: Path) -> None:
    """Raises ``FatalNodeError`` (73) unless ``directory``, which must exist, is empty."""
    names = [name for name in _list_directory(files, directory) if name not in _IGNORED_NAMES]
    if names:
        raise FatalNodeError(
            f"{directory}: the directory isn't empty (it has {names[0]!r}). A new cluster needs an empty "
            "directory. Nothing was changed",
            EXIT_UNUSABLE,
        )


def write_seed_data(
    files: FileSystem,
    directory: Path,
    node_id: NodeId,
    *,
    last: SnapshotMeta,
    cluster_ids: tuple[str, ...],
    chunks: Iterable[bytes],
    min_revision: int = 0,
) -> NodeIdentity:
    """Write the starting data of an initial member to ``directory``, which must be empty and locked: the
    snapshot ``chunks``, which end at ``last``, of a cluster that had ``cluster_ids``. Everything is durable
    on return. Raises ``FatalNodeError`` (73, 74) if the disk fails, and any error of ``chunks``.
    """
    inner = directory / SEED_DATA_NAME
    with translate_disk_errors(inner, "creating the directory"):
        files.make_directory(inner)
    digest = hashlib.sha256(f"{last.index} {last.term} {last.time_ms}\n".encode())

    def hashed() -> Iterator[bytes]:
        for chunk in chunks:
            digest.update(chunk)
            yield chunk

    _write_snapshot(SnapshotStore(files, inner, FileOwner(_NO_CLUSTER, node_id)), last, hashed())
    data = ClusterSeedData(digest.hexdigest(), last, cluster_ids, min_revision)
    identity = NodeIdentity(node_id, random_id(files), starting_data=data)
    write_identity(files, directory, identity)
    return identity


def initialize_log(
    files: FileSystem,
    directory: Path,
    identity: NodeIdentity,
    beginning: InitialClusterState,
    convert: Callable[[Iterable[bytes]], Iterable[bytes]] = iter,
) -> NodeIdentity:
    """Make the node of this ``directory`` a member of the new cluster, and return its new identity.
    Everything is durable on return. Starting data is copied through ``convert``, which may take long.
    Raises ``FatalNodeError`` (73, 74) if the disk fails.
    """
    assert not identity.cluster_id, "a directory can't change its cluster"
    member = replace(
        identity, cluster_id=beginning.cluster_id, contacts=dict(beginning.contacts), starting_data=None
    )
    snapshots = SnapshotStore(files, directory, member.owner)
    names = _list_directory(files, directory)
    manifest = [directory / MANIFEST_NAME] if MANIFEST_NAME in names else []
    _remove_durably(files, [*manifest, *segment_paths(directory, names), *snapshots.list_paths()])
    data = identity.starting_data if beginning.entries else None
    last = NO_SNAPSHOT if data is None else data.last
    if data is not None:
        restored = SnapshotStore(files, directory / SEED_DATA_NAME, None)
        with restored.open(last) as reader:
            _write_snapshot(snapshots, last, convert(reader))
    wal = Wal.resume(files, directory, member.owner, WalRecovery(), SEGMENT_BYTES)
    try:
        if beginning.entries:
            wal.commit([_build_initial_write(last, beginning)])
    finally:
        wal.close_cleanly()
    write_identity(files, directory, member)
    if identity.starting_data is not None:
        _remove_durably(files, SnapshotStore(files, directory / SEED_DATA_NAME, None).list_paths())
    return member


def has_empty_log(
    files: FileSystem, directory: Path, identity: NodeIdentity, *, any_term: bool = False
) -> bool:
    """Whether the node knows its cluster, but has never had an entry of it. Unless ``any_term`` is true, it
    must not know a term either. Raises ``FatalNodeError``.
    """
    names = _list_directory(files, directory)
    if len(parse_segment_names(names)) != 1 or SnapshotStore(files, directory, identity.owner).list_paths():
        return False
    try:
        log = recover_complete_log(files, directory, identity.owner)[0].log
    except CorruptionError:
        # The start repairs or reports the damage.
        return False
    if log.summary.tail.index or log.lost_end is not NOTHING_LOST:
        return False
    return any_term or log.hard_state == NO_HARD_STATE


def leave_cluster(files: FileSystem, directory: Path, identity: NodeIdentity) -> NodeIdentity:
    """Give a directory with an empty log a new identity without a cluster, durably, and return it. Raises
    ``FatalNodeError`` (73, 74) if the disk fails.
    """
    # NB: the manifest goes first, because next to such an identity, its count of starts would mean damage.
    if MANIFEST_NAME in _list_directory(files, directory):
        _remove_durably(files, [directory / MANIFEST_NAME])
    unused = NodeIdentity(identity.node_id, random_id(files))
    write_identity(files, directory, unused)
    return unused


def _build_initial_write(last: SnapshotMeta, beginning: InitialClusterState) -> StorageWrite:
    term = Term(last.term + 1)
    entries = tuple(
        Entry(Index(last.index + number), term, kind, last.time_ms, data)
        for number, (kind, data) in enumerate(beginning.entries, start=1)
    )
    return StorageWrite(HardState(term, None), entries, last if last.index else None)


def _write_snapshot(snapshots: SnapshotStore, last: SnapshotMeta, chunks: Iterable[bytes]) -> None:
    # The snapshot has no members: they are in the entry after it.
    snapshot = snapshots.create_writer(last, encode_membership(NO_MEMBERS))
    try:
        for chunk in chunks:
            snapshot.append(chunk)
        snapshot.finish()
    except BaseException:
        snapshot.abort()
        raise


def _list_directory(files: FileSystem, directory: Path) -> list[str]:
    with translate_disk_errors(directory, "listing the directory"):
        return files.list_directory(directory)


def _remove_durably(files: FileSystem, paths: list[Path]) -> None:
    for path in paths:
        with translate_disk_errors(path, "removing the file"):
            files.unlink(path)
            files.sync_directory(path.parent)
