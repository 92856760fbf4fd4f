"""The node identity file: the node and cluster that a data directory belongs to, and its recent starts.

``IDENTITY`` is written before the node contacts any other, when it becomes a member of a cluster, and at
every start. Each directory has a random id, and so has each start. With these ids, peers can recognize a new
disk under an old node id, and an older copy of the right directory (``consensus/incarnations.py``). The file is
always replaced as a whole.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import google_crc32c

from raftkv.consensus.incarnations import prune_incarnations
from raftkv.consensus.types import Incarnation, NodeId, SnapshotMeta
from raftkv.errors import FatalNodeError
from raftkv.storage.datadir import DiskSpaceReserve
from raftkv.storage.files import FileSystem, is_out_of_space
from raftkv.storage.segment import (
    EXIT_CORRUPT,
    EXIT_UNUSABLE,
    TEMPORARY_SUFFIX,
    FileOwner,
    corruption_error,
    disk_failure_error,
    newer_format_error,
)

IDENTITY_NAME = "IDENTITY"
_VERSION = 1
_ID = re.compile(r"[0-9a-f]{16}")


@dataclass(frozen=True, slots=True)
class ClusterSeedData:
    """The data that ``raftkv restore`` left for a new cluster. It must be equal on all initial members."""

    # The SHA-256 of the data, in hexadecimal.
    checksum: str
    # The last entry that the data covers.
    last: SnapshotMeta
    # The id of the cluster that the data came from, and the ids of its predecessors.
    cluster_ids: tuple[str, ...]
    # The data's revision is raised to this number, unless it is 0. It comes from the clock at the restore, so
    # it may differ between members.
    min_revision: int = 0


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    node_id: NodeId
    # The directory's id, which is 16 random hexadecimal digits.
    directory: str
    # This is 16 hexadecimal digits, or "" until the node belongs to a cluster.
    cluster_id: str = ""
    contacts: Mapping[NodeId, str] = field(default_factory=dict)
    """The known members' peer addresses, used to contact them until the log has a membership."""
    runs: Mapping[int, str] = field(default_factory=dict)
    """The known starts in this cluster (``consensus.runs``): random ids by number, in order."""
    starting_data: ClusterSeedData | None = None

    def __post_init__(self) -> None:
        for each in (self.directory, *filter(None, (self.cluster_id,)), *self.runs.values()):
            if _ID.fullmatch(each) is None:
                raise ValueError(f"an id is 16 hexadecimal digits, got {each!r}")

    @property
    def owner(self) -> FileOwner:
        """The owner of the files in this directory. Only valid once the node belongs to a cluster."""
        return FileOwner(self.cluster_id, self.node_id)

    @property
    def incarnation(self) -> Incarnation:
        """The latest start; its number is 0 before the first."""
        number = max(self.runs, default=0)
        return Incarnation(self.directory, number, self.runs.get(number, ""))


def random_id(files: FileSystem) -> str:
    return files.random_bytes(8).hex()


def record_incarnation(
    files: FileSystem, directory: Path, identity: NodeIdentity, number: int, registered: int = 0
) -> NodeIdentity:
    """Records a start durably, and returns the new identity.

    ``number`` is the start's number according to the log, and ``registered`` is the last start in the
    membership. Raises ``FatalNodeError`` (65) if the log has fewer starts than this file: the log is then an
    older copy.
    """
    last = identity.incarnation.number
    if number <= last:
        raise FatalNodeError(
            f"{directory}: the log is an older copy: it has {number - 1} starts, but {IDENTITY_NAME} has "
            f"{last}. The node must not use it. {replace_member_advice(identity.node_id)}",
            EXIT_CORRUPT,
        )
    runs = prune_incarnations({**identity.runs, number: random_id(files)}, registered)
    identity = replace(identity, runs=runs)
    write_identity(files, directory, identity)
    return identity


def replace_member_advice(node: str) -> str:
    """Returns the advice for a member whose data is lost, damaged or outdated."""
    return (
        "Replace the member: start a new node with an empty data directory and --join, and run "
        f"raftkv member replace {node} NEW_ID HOST:PORT"
    )


def read_identity(files: FileSystem, directory: Path) -> NodeIdentity | None:
    """Reads the identity file. Returns None if there is no such file.

    Raises ``FatalNodeError``: 65 for damage, 73 if the file can't be read, or 78 for a newer release.
    """
    path = directory / IDENTITY_NAME
    try:
        if IDENTITY_NAME not in files.list_directory(directory):
            return None
        document = json.loads(files.read(path))
        fields = document["identity"]
        checksum = document["crc32c"]
    except OSError as error:
        raise FatalNodeError(f"{path}: can't be read: {error.strerror or error}", EXIT_UNUSABLE) from error
    except (ValueError, KeyError, TypeError):
        raise corruption_error(path, 0, "not a node identity file") from None
    if checksum != google_crc32c.value(_canonical_json(fields)):
        raise corruption_error(path, 0, "the file doesn't match its checksum")
    if fields.get("version") != _VERSION:
        raise newer_format_error(path, 0, f"a node identity file of version {fields.get('version')}")
    try:
        return _decode_identity(fields)
    except (ValueError, KeyError, TypeError):
        raise corruption_error(path, 0, "the file has invalid fields") from None


def write_identity(files: FileSystem, directory: Path, identity: NodeIdentity) -> None:
    """Replaces the identity file, which is durable on return. Raises ``FatalNodeError`` (73)."""
    fields = {"version": _VERSION, **asdict(identity)}
    fields["runs"] = list(identity.runs.items())
    # The checksum must cover the fields as they will be read: with lists, not tuples.
    fields = json.loads(json.dumps(fields))
    document = {"identity": fields, "crc32c": google_crc32c.value(_canonical_json(fields))}
    path = directory / IDENTITY_NAME
    temporary = path.with_name(IDENTITY_NAME + TEMPORARY_SUFFIX)
    try:
        file = files.create(temporary)
        try:
            file.append(json.dumps(document, indent=1).encode() + b"\n")
            file.sync()
        finally:
            file.close()
        files.rename(temporary, path)
        files.sync_directory(directory)
    except OSError as error:
        if is_out_of_space(error):
            # The disk may have become full since the start of the node.
            if DiskSpaceReserve(files, directory).release():
                return write_identity(files, directory, identity)
            raise disk_failure_error(path, "writing", error, "the file is unchanged") from error
        raise FatalNodeError(f"{path}: can't be written: {error.strerror or error}", EXIT_UNUSABLE) from error


def _decode_identity(fields: Mapping[str, Any]) -> NodeIdentity:
    starting = fields["starting_data"]
    if starting is not None:
        last = SnapshotMeta(**starting["last"])
        cluster_ids = tuple(starting["cluster_ids"])
        min_revision = starting.get("min_revision", 0)
        starting = ClusterSeedData(starting["checksum"], last, cluster_ids, min_revision)
    return NodeIdentity(
        NodeId(fields["node_id"]),
        fields["directory"],
        fields["cluster_id"],
        dict(fields["contacts"]),
        dict(fields["runs"]),
        starting,
    )


def _canonical_json(fields: Any) -> bytes:
    return json.dumps(fields, sort_keys=True, separators=(",", ":")).encode()
