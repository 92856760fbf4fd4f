"""Names and headers of segments, the files of the write-ahead log. Also the shared storage errors.

A segment is a header followed by WAL batches: groups of records that are written and synced together.

- A segment gets its final name, ``wal-<segment>-<first index>.log``, only once its header and first batch are
  durable (write a temporary file, fsync, rename, fsync the directory), so neither can be torn by a crash.
- The first batch repeats the node's incarnation (its number of starts), term and vote, and records the log
  position, so that older segments can be removed once a snapshot covers their entries.
- The header is 512 bytes long, with its checksum in the last four. This must never change, so that old
  versions can distinguish a newer format from corruption.
"""

import errno
import re
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from raftkv.base.checksums import crc32c
from raftkv.base.exit_codes import EXIT_CONFIG, EXIT_CORRUPT, EXIT_DISK, EXIT_UNUSABLE
from raftkv.consensus.types import NodeId
from raftkv.errors import FatalNodeError
from raftkv.storage.files import FileSystem, is_out_of_space

FILE_HEADER_BYTES = 512
TEMPORARY_SUFFIX = ".tmp"


_MAGIC = b"raftkvWL"
# The format version of segments, snapshots and the manifest.
FORMAT_VERSION = 3
# Layout: magic, version, cluster id, segment number, first index, first batch, salt, node id length, node id.
_HEADER_LAYOUT = struct.Struct("<8sI8sQQQIB64s")
_MAX_NODE_ID_BYTES = 64
# The version follows the 8-byte magic.
_VERSION_OFFSET = 8
_CRC_BYTES = 4
CRC_OFFSET = FILE_HEADER_BYTES - _CRC_BYTES
_SEGMENT_NAME_PATTERN = re.compile(r"wal-(\d{10})-(\d{20})\.log")


@dataclass(frozen=True, slots=True)
class OwningNode:
    """The node and cluster that files belong to."""

    cluster_id: str  # 16 lower-case hexadecimal digits
    node_id: NodeId

    def __post_init__(self) -> None:
        if re.fullmatch(r"[0-9a-f]{16}", self.cluster_id) is None:
            raise ValueError(f"a cluster id must be 16 hexadecimal digits, got {self.cluster_id!r}")
        if not 0 < len(self.node_id.encode()) <= _MAX_NODE_ID_BYTES:
            raise ValueError(f"a node id must have 1-64 bytes, got {self.node_id!r}")


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    owner: OwningNode
    # Segments are numbered consecutively, from 1. A repair skips one number before its new log.
    number: int
    # The index of the next entry when the segment was created.
    first_index: int
    # The number of the segment's first batch.
    first_batch_number: int
    # A secret u32 that seeds the checksums of record headers (``record.py``).
    salt: int

    @property
    def file_name(self) -> str:
        return format_segment_name(self.number, self.first_index)


def format_segment_name(number: int, first_index: int) -> str:
    return f"wal-{number:010}-{first_index:020}.log"


def encode_segment_header(header: SegmentHeader) -> bytes:
    specific_fields = header.number, header.first_index, header.first_batch_number, header.salt
    return encode_file_header(_HEADER_LAYOUT, _MAGIC, header.owner, specific_fields)


def decode_segment_header(data: bytes, path: Path) -> SegmentHeader:
    """Decode the segment header at the start of ``data``, read from ``path``. Raises ``FatalNodeError``."""
    owner, specific_fields = decode_file_header(_HEADER_LAYOUT, _MAGIC, data, path, make_corruption_error)
    header = SegmentHeader(owner, *specific_fields)
    if header.file_name != path.name:
        raise make_corruption_error(
            path, 0, f"according to its header, the name of the file is {header.file_name}"
        )
    return header


def encode_file_header(
    layout: struct.Struct, magic: bytes, owner: OwningNode, specific_fields: tuple[int, ...]
) -> bytes:
    """Encode the header of a segment, snapshot or manifest.

    ``layout`` packs the magic, version, cluster id, the file type's ``specific_fields``, node id length, and
    node id.
    """
    cluster_id = bytes.fromhex(owner.cluster_id)
    node_id = owner.node_id.encode()
    header_without_crc = layout.pack(
        magic, FORMAT_VERSION, cluster_id, *specific_fields, len(node_id), node_id
    ).ljust(CRC_OFFSET, b"\0")
    return header_without_crc + struct.pack("<I", crc32c(header_without_crc))


def decode_file_header(
    layout: struct.Struct,
    magic: bytes,
    data: bytes,
    path: Path,
    make_error: Callable[[Path, int, str], FatalNodeError],
) -> tuple[OwningNode, tuple[int, ...]]:
    """Decode a header written by ``encode_file_header``, and return its owner and type-specific fields.

    Raises ``make_error(path, offset, problem)`` for corruption, or ``FatalNodeError`` (exit code 78) for an
    older or newer format.
    """
    if len(data) < FILE_HEADER_BYTES:
        raise make_error(path, len(data), "the file ends within its header")
    if crc32c(data[:CRC_OFFSET]) != struct.unpack_from("<I", data, CRC_OFFSET)[0]:
        raise make_error(path, 0, "the file's header doesn't match its checksum")
    actual_magic, version, cluster_id, *specific_fields, node_id_length, node_id = layout.unpack_from(data)
    if actual_magic != magic:
        raise make_error(path, 0, f"the file doesn't begin with {magic.decode()}")
    if version < FORMAT_VERSION:
        raise FatalNodeError(
            f"{path}: format version {version} was written by an older build of raftkv, and this one reads "
            f"only version {FORMAT_VERSION}. Nothing was changed. Run the older build on this data, and copy "
            "its keys to a new cluster",
            EXIT_CONFIG,
        )
    if version > FORMAT_VERSION:
        raise make_newer_format_error(path, _VERSION_OFFSET, f"format version {version}")
    try:
        if node_id_length > _MAX_NODE_ID_BYTES:
            raise ValueError(node_id_length)
        return OwningNode(cluster_id.hex(), NodeId(node_id[:node_id_length].decode())), tuple(specific_fields)
    except ValueError:
        # Includes UnicodeDecodeError, for a node id that isn't valid UTF-8. Report the offset of the id's
        # one-byte length, which precedes the id at the end of the layout.
        length_offset = layout.size - _MAX_NODE_ID_BYTES - 1
        raise make_error(path, length_offset, "the node id is invalid") from None


def check_owner(path: Path, actual: OwningNode, expected: OwningNode) -> None:
    """Raise ``FatalNodeError`` (exit code 78) if the file belongs to another node or cluster."""
    if actual.node_id != expected.node_id:
        raise FatalNodeError(
            f"{path.parent}: this data directory belongs to node {actual.node_id!r}, but this is node "
            f"{expected.node_id!r}; give each node its own --data-dir",
            EXIT_CONFIG,
        )
    if actual.cluster_id != expected.cluster_id:
        raise FatalNodeError(
            f"{path.parent}: this data directory belongs to cluster {actual.cluster_id}, but this node is "
            f"configured for cluster {expected.cluster_id}; check --cluster and --data-dir",
            EXIT_CONFIG,
        )


def parse_segment_names(names: Sequence[str]) -> list[tuple[int, str]]:
    """Return the (number, name) of each segment file among ``names``, in order."""
    return sorted((int(match[1]), name) for name in names if (match := _SEGMENT_NAME_PATTERN.fullmatch(name)))


def list_segment_first_indexes(files: FileSystem, directory: Path) -> list[int]:
    """Return the ``first_index`` of each segment in ``directory``. Raises ``FatalNodeError``."""
    names = list_directory(files, directory)
    return [int(match[2]) for name in names if (match := _SEGMENT_NAME_PATTERN.fullmatch(name))]


def require_consecutive_segments(directory: Path, names: Sequence[str]) -> list[Path]:
    """Return the paths of the segments among ``names``, in order.

    Raises ``FatalNodeError`` if a segment number is missing or duplicated.
    """
    segments = parse_segment_names(names)
    # The oldest segments may have been removed. ``startup.py`` checks that a snapshot covers them.
    first_number = min((number for number, _ in segments), default=1)
    for expected, (number, name) in enumerate(segments, start=first_number):
        if number != expected:
            problem = f"segment {expected} is missing" if number > expected else "is duplicated"
            raise make_corruption_error(directory / name, 0, f"segment {number}: {problem}")
    return [directory / name for _, name in segments]


def filter_temporary_segment_names(names: Sequence[str]) -> list[str]:
    """Return the names of unfinished segments left by a crash.

    These files never got their final names, so nothing depends on them.
    """
    return [
        name
        for name in names
        if _SEGMENT_NAME_PATTERN.fullmatch(name.removesuffix(TEMPORARY_SUFFIX))
        and not _SEGMENT_NAME_PATTERN.fullmatch(name)
    ]


class CorruptionError(FatalNodeError):
    """A file is corrupt (exit code 65). ``finding`` gives the location and problem, without the advice."""

    advice = (
        "Replace this member (raftkv member replace). Don't restore an older copy of this disk: it lacks "
        "data acknowledged since then. If this is the only member, restore a backup (raftkv restore)"
    )

    def __init__(self, path: Path, offset: int, problem: str) -> None:
        self.path = path
        # The file offset of the problem, or 0 if it concerns the whole header or file.
        self.offset = offset
        self.problem = problem
        self.finding = self._describe_problem()
        super().__init__(f"{self.finding}. Nothing was changed. {self.advice}", EXIT_CORRUPT)

    def _describe_problem(self) -> str:
        return f"{self.path}: corrupt at byte {self.offset}: {self.problem}"


def make_corruption_error(path: Path, offset: int, problem: str) -> CorruptionError:
    return CorruptionError(path, offset, problem)


def make_newer_format_error(path: Path, offset: int, description: str) -> FatalNodeError:
    return FatalNodeError(
        f"{path}: byte {offset}: {description} was written by a newer version of raftkv; use that version",
        EXIT_CONFIG,
    )


_DEFAULT_CONSEQUENCE = "the node stops, and no write that depends on it was acknowledged"
NO_SPACE_ADVICE = "The disk or its quota is full: free some space, or enlarge it"

# Errors that mean that the process or system has run out of memory or file descriptors.
_RESOURCE_ERRNOS = frozenset({errno.ENOMEM, errno.EMFILE, errno.ENFILE})


def make_disk_failure_error(
    path: Path, operation: str, error: OSError, consequence: str = _DEFAULT_CONSEQUENCE
) -> FatalNodeError:
    """Convert an ``OSError`` to a ``FatalNodeError`` whose message states ``operation`` and ``consequence``.

    The exit code is ``EXIT_UNUSABLE`` if a restart can succeed with the same disk, and otherwise
    ``EXIT_DISK``.
    """
    message = f"{path}: {operation} failed: {error.strerror or error}; {consequence}"
    if is_out_of_space(error):
        return FatalNodeError(f"{message}. {NO_SPACE_ADVICE}", EXIT_UNUSABLE)
    is_disk_intact = isinstance(error, PermissionError) or error.errno in _RESOURCE_ERRNOS
    return FatalNodeError(message, EXIT_UNUSABLE if is_disk_intact else EXIT_DISK)


@contextmanager
def translate_disk_errors(
    path: Path, operation: str, consequence: str = _DEFAULT_CONSEQUENCE
) -> Iterator[None]:
    """Convert any ``OSError`` raised in the block to a ``FatalNodeError`` (exit code 73 or 74)."""
    try:
        yield
    except OSError as error:
        raise make_disk_failure_error(path, operation, error, consequence) from error


def list_directory(files: FileSystem, directory: Path) -> list[str]:
    with translate_disk_errors(directory, "listing the directory"):
        return files.list_directory(directory)


def remove_durably(files: FileSystem, paths: Iterable[Path]) -> None:
    """Sync after each removal. Otherwise, a crash could leave a gap between segments, like corruption."""
    for path in paths:
        with translate_disk_errors(path, "removing the file"):
            files.unlink(path)
            files.sync_directory(path.parent)
