"""The ``IDENTITY`` file, which records a data directory's node, cluster and recent incarnations.

An *incarnation* is one start of the node. Each directory and each incarnation has a random id, which lets
peers detect a new disk that reuses an old node id, or an outdated copy of the right directory
(``consensus/incarnations.py``).

The file is written before the node first contacts a peer, when it joins a cluster, and at every startup. It
is always replaced atomically.
"""

import json
import re
from collections.abc import Mapping
from contextlib import closing
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from raftkv.base.checksums import crc32c
from raftkv.base.exit_codes import EXIT_CORRUPT, EXIT_UNUSABLE
from raftkv.consensus.incarnations import prune_incarnations
from raftkv.consensus.types import Incarnation, NodeId, SnapshotMeta
from raftkv.errors import FatalNodeError
from raftkv.protocol.diagnosis import format_member_replacement_advice
from raftkv.storage.datadir import DiskSpaceReserve
from raftkv.storage.files import FileSystem, is_out_of_space
from raftkv.storage.segment import (
    TEMPORARY_SUFFIX,
    OwningNode,
    make_corruption_error,
    make_disk_failure_error,
    make_newer_format_error,
)

IDENTITY_NAME = "IDENTITY"
_VERSION = 1
_HEX_ID_PATTERN = re.compile(r"[0-9a-f]{16}")


@dataclass(frozen=True, slots=True)
class RestoredDataMetadata:
    """Describes the snapshot (*restored data*) that ``raftkv restore`` prepared for a new cluster.

    The data must be identical on all initial members.
    """

    # The SHA-256 of the data, in hexadecimal.
    checksum: str
    # The last Raft log entry that the data covers.
    last: SnapshotMeta
    # The id of the cluster that the data came from, and the ids of its predecessors.
    cluster_ids: tuple[str, ...]
    # If nonzero, the restored store's revision (its change counter) is raised to at least this value. It is
    # derived from the clock at restore time, so it may differ between members.
    min_revision: int = 0


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    """The contents of the ``IDENTITY`` file. The field names are its JSON keys."""

    node_id: NodeId
    # The data directory's id: 16 random hexadecimal digits.
    directory: str
    # 16 hexadecimal digits, or "" until the node belongs to a cluster.
    cluster_id: str = ""
    # The known members' peer addresses, used to contact them until the log has a membership.
    contacts: Mapping[NodeId, str] = field(default_factory=dict)
    # The random ids of this node's recent incarnations in this cluster, keyed and ordered by their numbers.
    runs: Mapping[int, str] = field(default_factory=dict)
    # Set by a restore, and cleared once the node has joined a cluster.
    starting_data: RestoredDataMetadata | None = None
    # The cluster that ``raftkv recover`` read to create this directory, or "". Only stored if it is set.
    recovered_from: str = ""

    def __post_init__(self) -> None:
        cluster_ids = (self.cluster_id,) if self.cluster_id else ()
        for hex_id in (self.directory, *cluster_ids, *self.runs.values()):
            if _HEX_ID_PATTERN.fullmatch(hex_id) is None:
                raise ValueError(f"an id must be 16 hexadecimal digits, got {hex_id!r}")

    @property
    def file_header_ids(self) -> OwningNode:
        """The ids in the headers of this node's log and snapshot files. Requires a ``cluster_id``."""
        return OwningNode(self.cluster_id, self.node_id)

    @property
    def incarnation(self) -> Incarnation:
        """The latest incarnation. Its number is 0 if none has been recorded yet."""
        number = max(self.runs, default=0)
        return Incarnation(self.directory, number, self.runs.get(number, ""))


def generate_hex_id(files: FileSystem) -> str:
    return files.random_bytes(8).hex()


def record_incarnation(
    files: FileSystem, directory: Path, identity: NodeIdentity, number: int, registered_number: int = 0
) -> NodeIdentity:
    """Record a new incarnation durably, and return the updated identity.

    ``number`` is the new incarnation's number according to the write-ahead log (WAL). ``registered_number``
    is the latest number recorded in the cluster membership; earlier incarnations are dropped from the file.

    Raises ``FatalNodeError`` (exit code 65) if the identity file has already reached ``number``, which means
    that the WAL is an outdated copy.
    """
    last_number = identity.incarnation.number
    if number <= last_number:
        raise FatalNodeError(
            f"{directory}: the log is an older copy: it has {number - 1} starts, but {IDENTITY_NAME} has "
            f"{last_number}. The node must not use it. {format_member_replacement_advice(identity.node_id)}",
            EXIT_CORRUPT,
        )
    incarnation_ids = prune_incarnations({**identity.runs, number: generate_hex_id(files)}, registered_number)
    identity = replace(identity, runs=incarnation_ids)
    write_identity(files, directory, identity)
    return identity


def read_identity(files: FileSystem, directory: Path) -> NodeIdentity | None:
    """Read the identity file, or return None if it doesn't exist.

    Raises ``FatalNodeError`` if it is corrupt (exit code 65), unreadable (73), or from a newer release (78).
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
    except ValueError, KeyError, TypeError:
        raise make_corruption_error(path, offset=0, problem="not a node identity file") from None
    if checksum != crc32c(_canonical_json(fields)):
        raise make_corruption_error(path, offset=0, problem="the file doesn't match its checksum")
    if fields.get("version") != _VERSION:
        raise make_newer_format_error(path, 0, f"a node identity file of version {fields.get('version')}")
    try:
        return _decode_identity(fields)
    except ValueError, KeyError, TypeError:
        raise make_corruption_error(path, offset=0, problem="the file has invalid fields") from None


def write_identity(files: FileSystem, directory: Path, identity: NodeIdentity) -> None:
    """Replace the identity file atomically and durably. Raises ``FatalNodeError`` if the disk fails."""
    fields = {"version": _VERSION, **asdict(identity)}
    # Store pairs, because a JSON object can't have integer keys.
    fields["runs"] = list(identity.runs.items())
    if not identity.recovered_from:
        del fields["recovered_from"]
    # Round-trip through JSON, so that the checksum covers the fields as they will be read.
    fields = json.loads(json.dumps(fields))
    document = {"identity": fields, "crc32c": crc32c(_canonical_json(fields))}
    path = directory / IDENTITY_NAME
    temp_path = path.with_name(IDENTITY_NAME + TEMPORARY_SUFFIX)
    try:
        with closing(files.create(temp_path)) as file:
            file.append(json.dumps(document, indent=1).encode() + b"\n")
            file.sync()
        files.rename(temp_path, path)
        files.sync_directory(directory)
    except OSError as error:
        if is_out_of_space(error):
            # The disk may have filled up since startup, so free some reserved space and retry.
            if DiskSpaceReserve(files, directory).release_one_file():
                return write_identity(files, directory, identity)
            raise make_disk_failure_error(path, "writing", error, "the file is unchanged") from error
        raise FatalNodeError(f"{path}: can't be written: {error.strerror or error}", EXIT_UNUSABLE) from error


def _decode_identity(fields: Mapping[str, Any]) -> NodeIdentity:
    restored_data = None
    if (restored_fields := fields["starting_data"]) is not None:
        restored_data = RestoredDataMetadata(
            checksum=restored_fields["checksum"],
            last=SnapshotMeta(**restored_fields["last"]),
            cluster_ids=tuple(restored_fields["cluster_ids"]),
            min_revision=restored_fields.get("min_revision", 0),
        )
    return NodeIdentity(
        node_id=NodeId(fields["node_id"]),
        directory=fields["directory"],
        cluster_id=fields["cluster_id"],
        contacts=dict(fields["contacts"]),
        runs=dict(fields["runs"]),
        starting_data=restored_data,
        recovered_from=fields.get("recovered_from", ""),
    )


def _canonical_json(fields: Any) -> bytes:
    return json.dumps(fields, sort_keys=True, separators=(",", ":")).encode()
