"""Snapshots of the state machine, as files and as backups: their format, writer and reader.

A snapshot is a header of 512 bytes and records (little-endian)::

    header   0 magic `raftkvSN`, 8 version u32, 12 cluster id, 20 index u64, 28 term u64, 36 time_ms u64,
             44 length of the node id u8, 45 node id, zeros, 508 CRC-32C of the 508 bytes before it
    record   0 length u32, 4 type u8, 5 three zero bytes, 8 CRC-32C of these 8 bytes and the payload,
             continued from the previous record (the first: from the header), 12 the payload

The records are one EXTRA, any number of CHUNKs and one END, which has the number of chunks and bytes before
it. The checksums are chained, to detect records that are missing, duplicated or misplaced.

A file gets its name only when it is durable (temporary file, fsync, rename, fsync of the directory). So it
can't be torn, and any error in it is damage. No chunk may be relied on before the END record was read.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from enum import IntEnum
from pathlib import Path

import google_crc32c

from raftkv.consensus.types import Index, SnapshotMeta, Term
from raftkv.storage.datadir import DiskSpaceReserve
from raftkv.storage.files import AppendFile, FileSystem, ReadableFile, is_out_of_space
from raftkv.storage.segment import (
    CRC_OFFSET,
    HEADER_BYTES,
    CorruptionError,
    FileOwner,
    check_owner,
    decode_file_header,
    disk_failure_error,
    encode_file_header,
    newer_format_error,
)

MAX_CHUNK_BYTES = 64 << 20
MAGIC = b"raftkvSN"
# The fields: magic, version, cluster id, index, term, time_ms, length of the node id, node id.
_FIELDS = struct.Struct("<8sI8sQQQB64s")
_END = struct.Struct("<QQ")
_U32 = struct.Struct("<I")

# A file is synced after each such amount, so that its last sync is short.
SYNC_BYTES = 4 << 20

_RECORD = struct.Struct("<IB3x")
_CHECKED_RECORD = struct.Struct("<III")

_extend = google_crc32c.extend


class SnapshotRecordType(IntEnum):
    """Stored on disk: never change or reuse these numbers."""

    # Additional data of the caller.
    EXTRA = 1
    CHUNK = 2
    # Payload: the number of chunks u64, and the number of bytes before this record u64.
    END = 3


class SnapshotEncoder:
    """Encodes a snapshot: call ``encode_header``, then ``chunk`` for each chunk, then ``encode_trailer``."""

    def __init__(self, owner: FileOwner, meta: SnapshotMeta) -> None:
        self._owner = owner
        self._meta = meta
        self._running_crc = 0
        self._chunks = 0
        # The number of bytes encoded so far.
        self.size_bytes = 0

    def encode_header(self, extra: bytes) -> bytes:
        """Encodes the header and ``extra``. Raises ValueError if ``extra`` is too large."""
        meta = self._meta
        header = encode_file_header(_FIELDS, MAGIC, self._owner, (meta.index, meta.term, meta.time_ms))
        self._running_crc = _U32.unpack_from(header, CRC_OFFSET)[0]
        self.size_bytes = len(header)
        return header + self._encode_record(SnapshotRecordType.EXTRA, extra)

    def encode_chunk(self, chunk: bytes) -> bytes:
        """Encodes a chunk. Raises ValueError if it is larger than ``MAX_CHUNK_BYTES``."""
        record = self._encode_record(SnapshotRecordType.CHUNK, chunk)
        self._chunks += 1
        return record

    def encode_trailer(self) -> bytes:
        return self._encode_record(SnapshotRecordType.END, _END.pack(self._chunks, self.size_bytes))

    def _encode_record(self, kind: SnapshotRecordType, payload: bytes) -> bytes:
        if len(payload) > MAX_CHUNK_BYTES:
            raise ValueError(f"a chunk has at most {MAX_CHUNK_BYTES} bytes, got {len(payload)}")
        head = _RECORD.pack(len(payload), kind)
        self._running_crc = _extend(_extend(self._running_crc, head), payload)
        record = b"".join((head, _U32.pack(self._running_crc), payload))
        self.size_bytes += len(record)
        return record


class CorruptSnapshotError(CorruptionError):
    """A damaged snapshot file. An older snapshot may be usable."""


def snapshot_name(meta: SnapshotMeta) -> str:
    return f"snapshot-{meta.index:020}-{meta.term:020}.snap"


class SnapshotWriter:
    """Writes a snapshot. After the first failure only ``abort`` can be called."""

    def __init__(
        self, files: FileSystem, owner: FileOwner, temporary: Path, meta: SnapshotMeta, extra: bytes
    ) -> None:
        """Creates the file at ``temporary``, until ``finish`` renames it. Raises ``FatalNodeError`` (73, 74)."""
        self._files = files
        self._reserve = DiskSpaceReserve(files, temporary.parent)
        self._path = temporary.with_name(snapshot_name(meta))
        self._temp_path = temporary
        self._encoder = SnapshotEncoder(owner, meta)
        self._synced_bytes = 0
        # This is None when the snapshot is finished, aborted or failed.
        self._file: AppendFile | None = None
        try:
            beginning = self._encoder.encode_header(extra)
            with self._translate_disk_errors():
                self._file = files.create(temporary)
                self._append(beginning)
        except Exception:
            self.abort()
            raise

    @property
    def size_bytes(self) -> int:
        """The size of the file so far."""
        return self._encoder.size_bytes

    def append(self, chunk: bytes) -> None:
        """Add a chunk. Waits for the disk after every few MiB. Raises ``FatalNodeError`` (73, 74)."""
        file = self._require_open_file()
        with self._translate_disk_errors():
            self._append(self._encoder.encode_chunk(chunk))
            if self.size_bytes - self._synced_bytes >= SYNC_BYTES:
                file.sync()
                self._synced_bytes = self.size_bytes

    def finish(self) -> Path:
        """Make the file durable, and rename it. Raises ``FatalNodeError`` (73, 74) if the disk fails."""
        file = self._require_open_file()
        with self._translate_disk_errors():
            self._append(self._encoder.encode_trailer())
            file.sync()
            self._close()
            self._files.rename(self._temp_path, self._path)
            self._files.sync_directory(self._path.parent)
        return self._path

    def abort(self) -> None:
        """Remove the temporary file if possible. Can be called repeatedly; does nothing after ``finish``."""
        self._close()
        # If this fails, the next start removes the file.
        with suppress(OSError):
            if self._temp_path.name in self._files.list_directory(self._temp_path.parent):
                self._files.unlink(self._temp_path)

    def _append(self, data: bytes) -> None:
        """Append the data that was encoded last. On a full disk, use the reserve, because only a snapshot
        frees the log. Its last file stays, for a start.
        """
        file = self._require_open_file()
        while True:
            try:
                return file.append(data)
            except OSError as error:
                if not (is_out_of_space(error) and self._reserve.release(keep=1)):
                    raise
                file.rewind(self.size_bytes - len(data))

    def _require_open_file(self) -> AppendFile:
        if self._file is None:
            raise ValueError(f"{self._temp_path}: the snapshot is finished, aborted or failed")
        return self._file

    @contextmanager
    def _translate_disk_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._close()
            raise disk_failure_error(
                self._temp_path, "writing a snapshot", error, "the snapshot is aborted"
            ) from error

    def _close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()


class SnapshotReader(AbstractContextManager["SnapshotReader"]):
    """Reads a snapshot file: ``meta``, ``extra``, and its chunks by a single iteration.

    The iteration only ends normally if the whole file is intact. It raises ``CorruptSnapshotError`` at the
    first damage, and ``FatalNodeError`` with 74 if the disk fails, or 78 for a newer format or another node's
    file. Close the reader, or use it as a context manager.
    """

    def __init__(
        self, file: ReadableFile, path: Path, owner: FileOwner | None = None, *, checks_name: bool = False
    ) -> None:
        """Reads the beginning of ``file``, which is closed with the reader, or if this raises.

        The file must belong to ``owner``, unless that is None. With ``checks_name``, the name of ``path``
        must be the snapshot's name.
        """
        self.path = path
        self._file = file
        # The number of bytes that were read and are intact.
        self.offset = 0
        self._chunks = 0
        self._is_done = False
        try:
            header = self._read(HEADER_BYTES)
            self.owner, position = decode_file_header(_FIELDS, MAGIC, header, path, CorruptSnapshotError)
            self.meta = SnapshotMeta(Index(position[0]), Term(position[1]), position[2])
            if checks_name and (name := snapshot_name(self.meta)) != path.name:
                raise CorruptSnapshotError(path, 0, f"according to its header, the file's name is {name}")
            self.offset = HEADER_BYTES
            if owner is not None:
                check_owner(path, self.owner, owner)
            self._running_crc: int = _U32.unpack_from(header, CRC_OFFSET)[0]
            kind, self.extra = self._read_record()
            if kind != SnapshotRecordType.EXTRA:
                raise CorruptSnapshotError(path, HEADER_BYTES, f"the first record has type {kind}")
        except BaseException:
            self.close()
            raise

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        """The next chunk."""
        if self._is_done:
            raise StopIteration
        start = self.offset
        kind, payload = self._read_record()
        if kind == SnapshotRecordType.CHUNK:
            self._chunks += 1
            return payload
        if kind != SnapshotRecordType.END:
            raise CorruptSnapshotError(self.path, start, f"unexpected record of type {kind}")
        if payload != _END.pack(self._chunks, start):
            raise CorruptSnapshotError(self.path, start, f"{self._chunks} chunks don't match the end record")
        if self._read(1):
            raise CorruptSnapshotError(self.path, self.offset, "the file continues after its end record")
        self._is_done = True
        raise StopIteration

    def _read_record(self) -> tuple[int, bytes]:
        start = self.offset
        head = self._read(_CHECKED_RECORD.size)
        if len(head) < _CHECKED_RECORD.size:
            raise CorruptSnapshotError(self.path, start, "the file ends without its end record")
        # The type is read with the reserved bytes, so it counts as unknown if they are used.
        length, kind, checksum = _CHECKED_RECORD.unpack(head)
        if length > MAX_CHUNK_BYTES:
            raise CorruptSnapshotError(self.path, start, f"a record of {length} bytes")
        payload = self._read(length)
        if len(payload) < length:
            raise CorruptSnapshotError(self.path, start, "the file ends within a record")
        self._running_crc = _extend(_extend(self._running_crc, head[:8]), payload)
        if self._running_crc != checksum:
            raise CorruptSnapshotError(self.path, start, "a record doesn't match its checksum")
        if kind not in _TYPES:
            raise newer_format_error(self.path, start, f"a record of type {kind}")
        self.offset = start + len(head) + length
        return kind, payload

    def _read(self, size_bytes: int) -> bytes:
        # This doesn't use ``translate_disk_errors``, which would take longer than most reads.
        try:
            return self._file.read(size_bytes)
        except OSError as error:
            raise disk_failure_error(self.path, "reading a snapshot", error) from error

    def close(self) -> None:
        self._file.close()

    def __exit__(self, *error: object) -> None:
        self.close()


_TYPES = frozenset(map(int, SnapshotRecordType))
