"""Reading and verifying backup files.

A backup uses the snapshot file format, but may have any file name. It is used only after the whole file has
been verified.
"""

import hashlib
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from raftkv.base.exit_codes import EXIT_CORRUPT
from raftkv.consensus.membership import decode_membership
from raftkv.consensus.types import NO_MEMBERS, Membership, SnapshotMeta
from raftkv.errors import FatalNodeError
from raftkv.state_machine.engine.snapshot import UnknownSnapshotVersion
from raftkv.storage.files import ReadableFile
from raftkv.storage.segment import OwningNode, make_newer_format_error
from raftkv.storage.snapshot import MAGIC, CorruptSnapshotError, SnapshotReader

_COMPRESSION_MAGICS = (b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"\xfd7zXZ", b"BZh")  # gzip, zstd, xz, bzip2
# The magic number of bbolt, the database format of etcd snapshots.
_BOLT_MAGIC = (0xED0CDAED).to_bytes(4, "little")
_BOLT_MAGIC_OFFSET = 16


class CorruptBackupError(FatalNodeError):
    """The backup file is corrupt or incomplete at byte ``offset``."""

    def __init__(self, path: Path, offset: int, problem: str) -> None:
        super().__init__(f"{path}: corrupt at byte {offset}: {problem}. Take another backup", EXIT_CORRUPT)
        self.offset = offset


class NotABackupError(FatalNodeError):
    """The file is not in the backup format. Its ``first_bytes`` are used to suggest a fix."""

    def __init__(self, path: Path, first_bytes: bytes) -> None:
        hint = ""
        if first_bytes.startswith(_COMPRESSION_MAGICS):
            hint = ". It is compressed: decompress it first"
        elif first_bytes.startswith(_BOLT_MAGIC, _BOLT_MAGIC_OFFSET):
            hint = ". It is an etcd snapshot: use raftkv import etcd-snapshot"
        super().__init__(f"{path} is not a raftkv backup{hint}", EXIT_CORRUPT)


@dataclass(frozen=True, slots=True)
class BackupSummary:
    """The metadata of a complete backup."""

    # The node that the backup was taken from, and its cluster.
    source: OwningNode
    # The ids of the source cluster, and of the clusters that it was restored from or replaced.
    cluster_ids: tuple[str, ...]
    # The members at that time, if the backup has recorded them.
    membership: Membership
    # The last Raft log entry that the backup covers.
    meta: SnapshotMeta
    size_bytes: int
    # The SHA-256 of the whole file, in hexadecimal.
    digest: str


def check_backup(path: Path, file: ReadableFile, feed: Callable[[bytes], None]) -> BackupSummary:
    """Verify a backup, passing each chunk to ``feed``, and return its summary.

    ``file`` is read to the end and closed; ``path`` is used only in messages. A ValueError from ``feed`` is
    reported as corruption.

    Raises ``CorruptBackupError``, ``NotABackupError``, or ``FatalNodeError`` with exit code 74 if the disk
    fails or 78 for a newer format.
    """
    hashing_file = _HashingReader(file)
    try:
        with SnapshotReader(hashing_file, path) as reader:
            if not reader.meta.index:
                raise CorruptBackupError(path, 0, "it contains no data")
            offset = reader.offset
            for chunk in reader:
                try:
                    feed(chunk)
                except UnknownSnapshotVersion as error:
                    raise make_newer_format_error(path, offset, str(error)) from error
                except ValueError as error:
                    raise CorruptBackupError(path, offset, str(error)) from error
                offset = reader.offset
            # A snapshot's ``extra`` field holds the encoded cluster membership, if any.
            membership = decode_membership(reader.extra) if reader.extra else NO_MEMBERS
            cluster_ids = membership.cluster_ids or (reader.owner.cluster_id,)
            return BackupSummary(
                reader.owner, cluster_ids, membership, reader.meta, reader.offset, hashing_file.digest
            )
    except CorruptSnapshotError as error:
        # One wrong byte in the magic number may be a bit flip; more than one indicates a different format.
        magic_byte_pairs = zip(hashing_file.first_bytes, MAGIC, strict=False)
        wrong_byte_count = sum(actual != expected for actual, expected in magic_byte_pairs)
        if wrong_byte_count > 1:
            raise NotABackupError(path, hashing_file.first_bytes) from error
        raise CorruptBackupError(path, error.offset, error.problem) from error


def read_backup_chunks(path: Path, file: ReadableFile, digest: str) -> Iterator[bytes]:
    """Yield the chunks of a backup that ``check_backup`` has verified.

    Raises ``CorruptBackupError`` if the file no longer matches ``digest``, possibly after the last chunk.
    """
    hashing_file = _HashingReader(file)
    try:
        with SnapshotReader(hashing_file, path) as reader:
            yield from reader
    except CorruptSnapshotError as error:
        raise CorruptBackupError(path, error.offset, error.problem) from error
    if hashing_file.digest != digest:
        raise CorruptBackupError(path, 0, "the file was changed while it was being read")


class _HashingReader:
    """A file wrapper that computes the SHA-256 of all data read through it."""

    def __init__(self, file: ReadableFile) -> None:
        self._file = file
        self._hash = hashlib.sha256()
        # The data that the first read returned.
        self.first_bytes = b""

    @property
    def digest(self) -> str:
        return self._hash.hexdigest()

    def read(self, size_bytes: int) -> bytes:
        data = self._file.read(size_bytes)
        self._hash.update(data)
        self.first_bytes = self.first_bytes or data
        return data

    def close(self) -> None:
        self._file.close()


def build_promotion_warnings(old_membership: Membership, initial_members: Collection[str]) -> list[str]:
    """Return a warning for each learner that a restore makes a voter, as it does all initial members."""
    return [
        f"{learner.node} was a learner, but the restore makes it a voter, which changes the majority. To "
        "keep it a learner, leave it out of --cluster, and don't restore on it. Afterwards, start it with an "
        "empty data directory and --join, and run raftkv member add --learner"
        for learner in old_membership.learners
        if learner.node in initial_members and not learner.promote
    ]
