"""The ``COMMIT_INDEX`` file, from which a restarted node knows which of its entries it must never replace.

Raft doesn't need that as long as a majority keeps its data. It matters if the other voters return with older
copies of theirs, and this node has the only copy of some writes.

The file is only a lower bound, and a node can run without it. It may be older than the log, for example after
0.9.0 has used the directory. It may also name an entry that a repair has dropped, which ``ConsensusNode``
notices.

A record in the log would delay writes, and need a new feature level.
"""

import struct
from pathlib import Path

from raftkv.consensus.types import DurableCommit, Index, SnapshotMeta, Term
from raftkv.storage.files import FileSystem
from raftkv.storage.manifest import write_header_file
from raftkv.storage.segment import OwningNode, decode_file_header, encode_file_header, make_corruption_error

COMMIT_INDEX_NAME = "COMMIT_INDEX"

_MAGIC = b"raftkvCI"
# Layout: magic, version, cluster id, the entry's index, term and time, the node's term, id length and id.
_LAYOUT = struct.Struct("<8sI8sQQQQB64s")


def read_commit_index(files: FileSystem, directory: Path, owner: OwningNode) -> DurableCommit | None:
    """Return what ``owner`` has stored, or None if nothing.

    Raises ``OSError``, ``CorruptionError``, or ``FatalNodeError`` (exit code 78) for a newer format.
    """
    if COMMIT_INDEX_NAME not in files.list_directory(directory):
        return None
    path = directory / COMMIT_INDEX_NAME
    actual_owner, fields = decode_file_header(_LAYOUT, _MAGIC, files.read(path), path, make_corruption_error)
    # 0.9.0 leaves the file behind when it replaces the directory's data with that of another cluster.
    if actual_owner != owner:
        return None
    index, term, time_ms, current_term = fields
    return DurableCommit(SnapshotMeta(Index(index), Term(term), time_ms), Term(current_term))


def write_commit_index(files: FileSystem, directory: Path, owner: OwningNode, commit: DurableCommit) -> None:
    """Store ``commit`` durably. Raises ``OSError``, after which it is safe to try again."""
    entry = commit.entry
    fields = entry.index, entry.term, entry.time_ms, commit.current_term
    write_header_file(
        files, directory / COMMIT_INDEX_NAME, encode_file_header(_LAYOUT, _MAGIC, owner, fields)
    )
