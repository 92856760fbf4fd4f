"""The data directory of a node that doesn't belong to a cluster yet, and how it joins one.

At first the directory only has the node identity file, and, if it was restored from a backup, *starting
data*: a snapshot in ``restored/``. There is no log, because the node has promised nothing yet.

- ``begin_log`` first creates the log, and then writes the cluster's id to the identity file. A log next to an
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
from raftkv.errors import StartError
from raftkv.storage.datadir import LOCK_NAME
from raftkv.storage.files import Files
from raftkv.storage.identity import (
    IDENTITY_NAME,
    NodeIdentity,
    StartingData,
    random_id,
    read_identity,
    replacement,
    write_identity,
)
from raftkv.storage.manifest import MANIFEST_NAME, find_manifest
from raftkv.storage.recovery import NO_HARD_STATE, Recovery
from raftkv.storage.segment import (
    EXIT_CONFIG,
    EXIT_DAMAGED,
    EXIT_UNUSABLE,
    DamageError,
    FileOwner,
    disk_errors,
    numbered_segments,
    segment_paths,
)
from raftkv.storage.snapshot_files import SnapshotFiles
from raftkv.storage.start import recover_whole
from raftkv.storage.wal import SEGMENT_BYTES, Wal

STARTING_DATA_NAME = "restored"

# These names don't count when checking for an empty directory.
_IGNORED = frozenset({LOCK_NAME, "lost+found"})
_NO_CLUSTER = "0" * 16


@dataclass(frozen=True, slots=True)
class NewCluster:
    """The initial state of a new cluster, which is the same on all initial members."""

    cluster_id: str
    # The peer addresses of the initial members.
    contacts: Mapping[NodeId, str]
    entries: tuple[tuple[EntryKind, bytes], ...] = ()
    """The first entries of the log, after any starting data; empty if the other members will send them."""
    # The revision of the starting data is raised to this number.
    min_revision: int = 0


def open_identity(files: Files, directory: Path, node_id: NodeId) -> NodeIdentity:
    """The identity of ``directory``, which the caller must have locked. Creates a new one, durably, if there
    is none. Raises ``StartError``: 65 for damage or an incomplete restore, 73 or 74 if the disk fails, 78 if
    the directory belongs to another node or was written by a release without this file.
    """
    identity = read_own_identity(files, directory, node_id)
    if identity is None:
        _check_unused(files, directory)
    elif identity.node_id == node_id:
        return identity
    elif identity.cluster_id:
        raise StartError(
            f"{directory}: this data directory belongs to node {identity.node_id!r}, and this is node "
            f"{node_id!r}; give each node its own --data-dir",
            EXIT_CONFIG,
        )
    data = None if identity is None else identity.starting_data
    identity = NodeIdentity(node_id, random_id(files), starting_data=data)
    write_identity(files, directory, identity)
    return identity


def read_own_identity(files: Files, directory: Path, node_id: NodeId) -> NodeIdentity | None:
    """Like ``read_identity``, but a file that is missing or has no cluster is damage if a member has run in
    ``directory``. Otherwise ``begin_log`` would replace that member's log.
    """
    identity = read_identity(files, directory)
    if identity is not None and identity.cluster_id:
        return identity
    manifest, _ = find_manifest(files, directory, None)
    # The creation of the log counts as the first start.
    if manifest is not None and manifest.incarnation > 1:
        raise StartError(
            f"{directory}: a member has used this directory, but its {IDENTITY_NAME} file is missing or an "
            f"older copy. Nothing was changed. {replacement(node_id)}",
            EXIT_DAMAGED,
        )
    return identity


def _check_unused(files: Files, directory: Path) -> None:
    names = _names(files, directory)
    if STARTING_DATA_NAME in names:
        raise StartError(
            f"{directory}: raftkv restore did not finish. Empty the directory and run it again",
            EXIT_DAMAGED,
        )
    if segment_paths(directory, names) or SnapshotFiles(files, directory, None).paths():
        raise StartError(
            f"{directory}: there is a log, but no {IDENTITY_NAME} file. If an older release wrote it, start "
            "that release, take a backup with raftkv backup, and restore it with this release",
            EXIT_CONFIG,
        )


def check_empty(files: Files, directory: Path) -> None:
    """Raises ``StartError`` (73) unless ``directory``, which must exist, is empty."""
    names = [name for name in _names(files, directory) if name not in _IGNORED]
    if names:
        raise StartError(
            f"{directory}: the directory isn't empty (it has {names[0]!r}). A new cluster needs an empty "
            "directory. Nothing was changed",
            EXIT_UNUSABLE,
        )


def write_starting_data(
    files: Files,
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
    on return. Raises ``StartError`` (73, 74) if the disk fails, and any error of ``chunks``.
    """
    inner = directory / STARTING_DATA_NAME
    with disk_errors(inner, "creating the directory"):
        files.make_directory(inner)
    digest = hashlib.sha256(f"{last.index} {last.term} {last.time_ms}\n".encode())

    def hashed() -> Iterator[bytes]:
        for chunk in chunks:
            digest.update(chunk)
            yield chunk

    _write_snapshot(SnapshotFiles(files, inner, FileOwner(_NO_CLUSTER, node_id)), last, hashed())
    data = StartingData(digest.hexdigest(), last, cluster_ids, min_revision)
    identity = NodeIdentity(node_id, random_id(files), starting_data=data)
    write_identity(files, directory, identity)
    return identity


def begin_log(
    files: Files,
    directory: Path,
    identity: NodeIdentity,
    beginning: NewCluster,
    convert: Callable[[Iterable[bytes]], Iterable[bytes]] = iter,
) -> NodeIdentity:
    """Make the node of this ``directory`` a member of the new cluster, and return its new identity.
    Everything is durable on return. Starting data is copied through ``convert``, which may take long.
    Raises ``StartError`` (73, 74) if the disk fails.
    """
    assert not identity.cluster_id, "a directory can't change its cluster"
    member = replace(
        identity, cluster_id=beginning.cluster_id, contacts=dict(beginning.contacts), starting_data=None
    )
    snapshots = SnapshotFiles(files, directory, member.owner)
    names = _names(files, directory)
    manifest = [directory / MANIFEST_NAME] if MANIFEST_NAME in names else []
    _remove(files, [*manifest, *segment_paths(directory, names), *snapshots.paths()])
    data = identity.starting_data if beginning.entries else None
    last = NO_SNAPSHOT if data is None else data.last
    if data is not None:
        restored = SnapshotFiles(files, directory / STARTING_DATA_NAME, None)
        with restored.open(last) as reader:
            _write_snapshot(snapshots, last, convert(reader))
    wal = Wal.resume(files, directory, member.owner, Recovery(), SEGMENT_BYTES)
    try:
        if beginning.entries:
            wal.commit([_first_write(last, beginning)])
    finally:
        wal.stop()
    write_identity(files, directory, member)
    if identity.starting_data is not None:
        _remove(files, SnapshotFiles(files, directory / STARTING_DATA_NAME, None).paths())
    return member


def has_empty_log(files: Files, directory: Path, identity: NodeIdentity, *, any_term: bool = False) -> bool:
    """Whether the node knows its cluster, but has never had an entry of it. Unless ``any_term`` is true, it
    must not know a term either. Raises ``StartError``.
    """
    names = _names(files, directory)
    if len(numbered_segments(names)) != 1 or SnapshotFiles(files, directory, identity.owner).paths():
        return False
    try:
        log = recover_whole(files, directory, identity.owner)[0].log
    except DamageError:
        # The start repairs or reports the damage.
        return False
    if log.summary.tail.index or log.lost_end is not NOTHING_LOST:
        return False
    return any_term or log.hard_state == NO_HARD_STATE


def leave_cluster(files: Files, directory: Path, identity: NodeIdentity) -> NodeIdentity:
    """Give a directory with an empty log a new identity without a cluster, durably, and return it. Raises
    ``StartError`` (73, 74) if the disk fails.
    """
    # NB: the manifest goes first, because next to such an identity, its count of starts would mean damage.
    if MANIFEST_NAME in _names(files, directory):
        _remove(files, [directory / MANIFEST_NAME])
    unused = NodeIdentity(identity.node_id, random_id(files))
    write_identity(files, directory, unused)
    return unused


def _first_write(last: SnapshotMeta, beginning: NewCluster) -> StorageWrite:
    term = Term(last.term + 1)
    entries = tuple(
        Entry(Index(last.index + number), term, kind, last.time_ms, data)
        for number, (kind, data) in enumerate(beginning.entries, start=1)
    )
    return StorageWrite(HardState(term, None), entries, last if last.index else None)


def _write_snapshot(snapshots: SnapshotFiles, last: SnapshotMeta, chunks: Iterable[bytes]) -> None:
    # The snapshot has no members: they are in the entry after it.
    snapshot = snapshots.begin(last, encode_membership(NO_MEMBERS))
    try:
        for chunk in chunks:
            snapshot.append(chunk)
        snapshot.finish()
    except BaseException:
        snapshot.abort()
        raise


def _names(files: Files, directory: Path) -> list[str]:
    with disk_errors(directory, "listing the directory"):
        return files.names(directory)


def _remove(files: Files, paths: list[Path]) -> None:
    for path in paths:
        with disk_errors(path, "removing the file"):
            files.unlink(path)
            files.sync_directory(path.parent)
