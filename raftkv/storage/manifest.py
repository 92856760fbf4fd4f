"""The ``MANIFEST`` file, which records where the write-ahead log (WAL) ends, to detect truncation.

The WAL is a series of *segment* files, to which records are appended in atomic batches.

A truncated log can look perfectly valid, so its extent must be stored elsewhere. The manifest holds lower
bounds, which let startup detect that the end of the log is missing, and upper bounds, which tell a repair
what the missing part may have contained. It is written at startup, for each new segment, when the term
outgrows its bound, and on graceful shutdown.

- A lower bound is raised only after the data is durable, and an upper bound is raised before the log exceeds
  it. The manifest is therefore correct after a crash at any point.
- While the log is open, its last segment has a fixed size that always leaves zeros after the last batch. A
  crash never shrinks the file, so a segment without these trailing zeros has lost data.
- The manifest is a single sector that is overwritten in place, which is atomic and needs no free space.
- If the manifest itself is corrupt or missing, the log is trusted unless it ends in the middle of a batch.
"""

import struct
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from raftkv.consensus.types import Index, LogEnd, Term
from raftkv.storage.files import FileSystem
from raftkv.storage.scan import SegmentScanner
from raftkv.storage.segment import (
    TEMPORARY_SUFFIX,
    CorruptionError,
    OwningNode,
    check_owner,
    decode_file_header,
    encode_file_header,
    format_segment_name,
    make_corruption_error,
    translate_disk_errors,
)

MANIFEST_NAME = "MANIFEST"

_MAGIC = b"raftkvMF"
# Layout: magic, version, cluster id, the fields of ``WalManifest`` in order, node id length, node id.
_LAYOUT = struct.Struct("<8sI8sQQQQ?QQQB64s")


@dataclass(frozen=True, slots=True)
class WalManifest:
    """Lower and upper bounds on the contents of the WAL."""

    # The node's incarnation (a counter of its starts) when it wrote the manifest.
    incarnation: int
    # The number of the last segment.
    segment_number: int
    # The Raft log index at which the last segment begins.
    segment_first_index: int
    # Lower bound: the last segment has complete batches up to at least this offset.
    durable_bytes: int
    # False after a graceful shutdown, in which case all bounds are exact.
    is_open: bool
    # Upper bound: the node has not voted in any later term.
    max_term: Term
    # Upper bound: the node has not acknowledged any entry after this (term, index).
    max_log_end: LogEnd

    @property
    def segment_name(self) -> str:
        return format_segment_name(self.segment_number, self.segment_first_index)


class TruncatedLogError(CorruptionError):
    """The end of the log is missing. The remaining part may be intact."""

    advice = (
        f"{CorruptionError.advice}. Without a backup, raftkv recover --allow-shortened-log makes a new "
        "cluster from what is left"
    )


def read_manifest(files: FileSystem, directory: Path, owner: OwningNode | None) -> WalManifest:
    """Read the manifest, and check that it has the cluster and node ids in ``owner``, unless that is None.

    Raises ``CorruptionError`` if the file is corrupt or missing. Raises ``FatalNodeError`` with exit code 73
    or 74 if the disk fails, or 78 if another node or a newer release wrote the file.
    """
    path = directory / MANIFEST_NAME
    with translate_disk_errors(path, "reading"):
        if MANIFEST_NAME not in files.list_directory(directory):
            raise make_corruption_error(path, 0, "the file is missing")
        actual_owner, fields = decode_file_header(
            _LAYOUT, _MAGIC, files.read(path), path, make_corruption_error
        )
    check_owner(path, actual_owner, owner or actual_owner)
    incarnation, segment_number, first_index, durable_bytes, is_open, max_term, end_term, end_index = fields
    max_log_end = LogEnd(Term(end_term), Index(end_index))
    return WalManifest(
        incarnation, segment_number, first_index, durable_bytes, bool(is_open), Term(max_term), max_log_end
    )


def try_read_manifest(
    files: FileSystem, directory: Path, owner: OwningNode | None
) -> tuple[WalManifest | None, str]:
    """Return ``(manifest, "")``, or ``(None, problem)`` if the manifest is corrupt or missing.

    Other errors of ``read_manifest`` propagate.
    """
    try:
        return read_manifest(files, directory, owner), ""
    except CorruptionError as error:
        return None, error.finding


def write_manifest(files: FileSystem, directory: Path, owner: OwningNode, manifest: WalManifest) -> None:
    """Write the manifest durably. Raises ``OSError``."""
    fields = (
        manifest.incarnation,
        manifest.segment_number,
        manifest.segment_first_index,
        manifest.durable_bytes,
        manifest.is_open,
        manifest.max_term,
        *manifest.max_log_end,
    )
    write_header_file(files, directory / MANIFEST_NAME, encode_file_header(_LAYOUT, _MAGIC, owner, fields))


def write_header_file(files: FileSystem, path: Path, header: bytes) -> None:
    """Durably write a file that consists of one header, as the manifest does. Raises ``OSError``."""
    if path.name in files.list_directory(path.parent):
        with closing(files.open_and_overwrite(path, header)) as file:
            file.sync()
        return
    # Create the file under a temporary name, so that it appears atomically.
    temp_path = path.with_name(path.name + TEMPORARY_SUFFIX)
    with closing(files.create(temp_path)) as file:
        file.append(header)
        file.sync()
    files.rename(temp_path, path)
    files.sync_directory(path.parent)


def check_log_not_truncated(
    directory: Path, manifest: WalManifest | None, last_scan: SegmentScanner | None, incarnation: int
) -> None:
    """Raise ``TruncatedLogError`` if the end of the log is missing.

    ``manifest`` is None if that file is corrupt or missing. ``last_scan`` is the finished scan of the last
    segment, or None if there are no segments. ``incarnation`` is the latest incarnation recorded in the log.
    """
    if manifest is None:
        # A crash can tear the last batch, but leaves zeros after it. Without them, the file was truncated.
        if last_scan is not None and last_scan.torn_write_error and last_scan.ends_without_padding:
            raise TruncatedLogError(last_scan.path, len(last_scan.data), "the file was shortened")
        return
    if last_scan is None or last_scan.header.number < manifest.segment_number:
        raise TruncatedLogError(directory / manifest.segment_name, 0, "the newest segment is missing")
    if last_scan.header.number > manifest.segment_number or incarnation > manifest.incarnation:
        # The log is ahead of the manifest. The node crashed before updating the manifest, and therefore
        # before it sent any further votes or acknowledgements.
        return
    if last_scan.valid_bytes < manifest.durable_bytes:
        problem = f"the log ends here, but it was written up to byte {manifest.durable_bytes}"
        raise TruncatedLogError(last_scan.path, last_scan.valid_bytes, problem)
    if manifest.is_open and last_scan.ends_without_padding:
        raise TruncatedLogError(last_scan.path, len(last_scan.data), "the file was shortened")
