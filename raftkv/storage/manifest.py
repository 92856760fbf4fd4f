"""The manifest: a file that says where the log ends, because a shortened log can't show that itself.

It has lower bounds, by which a start detects that the end of the log is lost, and upper bounds, by which a
repair answers for the lost part. It is written at each start, with each new segment, and at an orderly stop.

- A lower bound is written after the data is durable, and an upper bound before the log exceeds the previous
  one. So the manifest is true after a crash at any point.
- While the log is open, its last segment has a fixed size that leaves zeros after every batch. No crash
  shortens it, so a file that ends without these zeros has lost data.
- The file is one sector, which is overwritten in place. That is atomic, and needs no free space.
- If the manifest itself is damaged or missing, the log is trusted, unless it ends within a batch.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from pathlib import Path

from raftkv.consensus.types import Index, LogEnd, Term
from raftkv.storage.files import AppendFile, FileSystem
from raftkv.storage.scan import SegmentScan
from raftkv.storage.segment import (
    TEMPORARY_SUFFIX,
    CorruptionError,
    FileOwner,
    check_owner,
    corruption_error,
    decode_file_header,
    encode_file_header,
    segment_name,
    translate_disk_errors,
)

MANIFEST_NAME = "MANIFEST"

_MAGIC = b"raftkvMF"
# The fields: magic, version, cluster id, those of ``Manifest`` in order, length of the node id, node id.
_FIELDS = struct.Struct("<8sI8sQQQQ?QQQB64s")


@dataclass(frozen=True, slots=True)
class Manifest:
    # The incarnation of the start that wrote the manifest.
    incarnation: int
    # The number of the last segment.
    segment: int
    # The first index of the last segment.
    first_index: int
    # The segment's complete batches reach at least this far.
    durable_bytes: int
    # This is False after an orderly stop. Then all bounds are exact.
    is_open: bool
    # The node has not voted in a later term.
    max_term: Term
    # The node has not acknowledged a later entry.
    max_end: LogEnd

    @property
    def segment_name(self) -> str:
        return segment_name(self.segment, self.first_index)


class TruncatedLogError(CorruptionError):
    """The end of the log is lost (65). What is left may be intact."""

    advice = (
        f"{CorruptionError.advice}. Without a backup, raftkv recover --allow-shortened-log makes a new cluster "
        "from what is left"
    )


def read_manifest(files: FileSystem, directory: Path, owner: FileOwner | None) -> Manifest:
    """Reads the manifest, which must belong to ``owner`` unless that is None.

    Raises ``CorruptionError`` if the file is damaged or missing, and ``FatalNodeError``: 73, 74, or 78 for the file
    of another node or a newer release.
    """
    path = directory / MANIFEST_NAME
    with translate_disk_errors(path, "reading"):
        if MANIFEST_NAME not in files.list_directory(directory):
            raise corruption_error(path, 0, "the file is missing")
        found, numbers = decode_file_header(_FIELDS, _MAGIC, files.read(path), path, corruption_error)
    check_owner(path, found, owner or found)
    incarnation, segment, first_index, durable_bytes, is_open, max_term, end_term, end_index = numbers
    max_end = LogEnd(Term(end_term), Index(end_index))
    return Manifest(incarnation, segment, first_index, durable_bytes, bool(is_open), Term(max_term), max_end)


def try_read_manifest(
    files: FileSystem, directory: Path, owner: FileOwner | None
) -> tuple[Manifest | None, str]:
    """Returns the manifest and "", or None and what is wrong with it. Raises ``FatalNodeError`` (73, 74, 78)."""
    try:
        return read_manifest(files, directory, owner), ""
    except CorruptionError as error:
        return None, error.finding


def write_manifest(files: FileSystem, directory: Path, owner: FileOwner, manifest: Manifest) -> None:
    """Writes the manifest, which is durable on return. Raises ``OSError``."""
    numbers = (
        *(manifest.incarnation, manifest.segment, manifest.first_index, manifest.durable_bytes),
        *(manifest.is_open, manifest.max_term, *manifest.max_end),
    )
    data = encode_file_header(_FIELDS, _MAGIC, owner, numbers)
    path = directory / MANIFEST_NAME
    if MANIFEST_NAME in files.list_directory(directory):
        _write_sync_and_close(files.rewrite(path, data))
        return
    temporary = path.with_name(MANIFEST_NAME + TEMPORARY_SUFFIX)
    _write_sync_and_close(files.create(temporary), data)
    files.rename(temporary, path)
    files.sync_directory(directory)


def _write_sync_and_close(file: AppendFile, data: bytes = b"") -> None:
    try:
        if data:
            file.append(data)
        file.sync()
    finally:
        file.close()


def check_log_not_truncated(
    directory: Path, manifest: Manifest | None, last: SegmentScan | None, incarnation: int
) -> None:
    """Raises ``TruncatedLogError`` if the log has lost its end. ``last`` is its last segment, read to the
    end, and ``incarnation`` its last start.
    """
    if manifest is None:
        if last is not None and last.torn_write_error and last.lacks_trailing_zeros:
            raise TruncatedLogError(last.path, len(last.data), "the file was shortened")
        return
    if last is None or last.header.number < manifest.segment:
        raise TruncatedLogError(directory / manifest.segment_name, 0, "the newest segment is missing")
    if last.header.number > manifest.segment or incarnation > manifest.incarnation:
        # The node crashed before it could write the manifest, and so before it promised anything more.
        return
    if last.valid_bytes < manifest.durable_bytes:
        what = f"the log ends here, but it was written up to byte {manifest.durable_bytes}"
        raise TruncatedLogError(last.path, last.valid_bytes, what)
    if manifest.is_open and last.lacks_trailing_zeros:
        raise TruncatedLogError(last.path, len(last.data), "the file was shortened")
