"""Scrubbing: rereading a running node's files in small steps to detect corruption. Read-only.

The write-ahead log (WAL) consists of *segment* files: the *active* segment, which is being appended to, and
the older, *sealed* segments. Each ``_check_*`` generator verifies one file, yields the number of bytes
checked in each step, and raises ``CorruptionError``. The tiny identity and manifest files count as one step
of 0 bytes.

The node replaces a corrupt file from memory. For a segment, it starts a new one, and takes and verifies a
snapshot that covers the old ones, before it removes them and the older snapshot. A corrupt snapshot is
replaced if it was the newest. A new manifest comes with a new segment, and the identity file is rewritten.
"""

import errno
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from raftkv.errors import FatalNodeError
from raftkv.storage.files import FileSystem
from raftkv.storage.identity import IDENTITY_NAME, read_identity
from raftkv.storage.manifest import MANIFEST_NAME, read_manifest, try_read_manifest
from raftkv.storage.scan import SegmentScanner
from raftkv.storage.segment import (
    FILE_HEADER_BYTES,
    CorruptionError,
    decode_segment_header,
    list_directory,
    make_corruption_error,
    parse_segment_names,
    translate_disk_errors,
)
from raftkv.storage.snapshot_files import SnapshotStore

# A step ends with the batch or chunk that reaches this many bytes. With small records, a step blocks other
# threads for about a millisecond.
STEP_BYTES = 64 << 10
# Errors that indicate bad data on the disk, unlike errors such as "too many open files".
_MEDIA_ERRNOS = (errno.EIO, errno.EBADMSG)


class CorruptFileReport(NamedTuple):
    """A file that is corrupt or unreadable."""

    path: Path
    # A description that starts with the path.
    problem: str


def scrub(
    files: FileSystem, snapshots: SnapshotStore, durable_position: tuple[Path, int]
) -> Iterator[int | CorruptFileReport]:
    """Verify the identity file, the manifest, the log and the snapshots.

    Yield the number of bytes checked in each step, and a report per corrupt file.

    ``durable_position`` is the active segment's path and its number of synced bytes. Later data may be
    incomplete, so it isn't checked. Raises ``FatalNodeError`` if a file is unreadable for a reason other than
    bad data.
    """
    active_path, durable_bytes = durable_position
    directory = active_path.parent
    checks: dict[Path, Callable[[], Iterator[int]]] = {}
    checks[directory / IDENTITY_NAME] = partial(_check_identity, files, directory)
    checks[directory / MANIFEST_NAME] = partial(_check_manifest, files, directory)
    segments = [directory / name for _, name in parse_segment_names(list_directory(files, directory))]
    for path, next_path in pairwise(segments):
        # Segment names sort from oldest to newest.
        if path < active_path:
            checks[path] = partial(_check_sealed_segment, files, path, next_path)
    checks[active_path] = partial(_check_active_segment, files, active_path, durable_bytes)
    for path in snapshots.list_paths():
        checks[path] = partial(_check_snapshot, snapshots, path)
    for path, check in checks.items():
        # Make the check read from the disk instead of from memory.
        files.drop_page_cache(path)
        try:
            with translate_disk_errors(path, "reading"):
                yield from check()
        except CorruptionError as error:
            yield CorruptFileReport(path, error.finding)
        except FatalNodeError as error:
            cause = error.__cause__
            if isinstance(cause, OSError) and cause.errno in _MEDIA_ERRNOS:
                yield CorruptFileReport(path, f"{path}: can't be read: {cause.strerror}")
            # Ignore files that have been removed since the directory was listed.
            elif not isinstance(cause, FileNotFoundError):
                raise


def _check_identity(files: FileSystem, directory: Path) -> Iterator[int]:
    if read_identity(files, directory) is None:
        raise make_corruption_error(directory / IDENTITY_NAME, 0, "the file is missing")
    yield 0


def _check_manifest(files: FileSystem, directory: Path) -> Iterator[int]:
    manifest, _ = try_read_manifest(files, directory, owner=None)
    if manifest is None:
        # The read may have raced with the WAL writer thread overwriting the file. Retry once, with the
        # variant that raises.
        read_manifest(files, directory, owner=None)
    yield 0


def _check_sealed_segment(files: FileSystem, path: Path, next_path: Path) -> Iterator[int]:
    """Verify a sealed segment, and check that no batch is missing between it and the next segment."""
    data = files.read(path)
    scanner = SegmentScanner(path, data, decode_segment_header(data, path), is_last=False)
    yield from _scan_incrementally(scanner)
    try:
        file = files.open(next_path)
        try:
            next_batch_number = decode_segment_header(
                file.read(FILE_HEADER_BYTES), next_path
            ).first_batch_number
        finally:
            file.close()
    except OSError, FatalNodeError:
        # This error will be reported when the next segment is checked.
        return
    if next_batch_number != scanner.next_batch_number:
        raise make_corruption_error(
            path, scanner.valid_bytes, f"batch {scanner.next_batch_number} is missing"
        )


def _check_active_segment(files: FileSystem, path: Path, durable_bytes: int) -> Iterator[int]:
    # The WAL may have removed this segment in the meantime, but only after creating a newer one. If only
    # older segments remain, it was lost.
    if all(name < path.name for _, name in parse_segment_names(files.list_directory(path.parent))):
        raise make_corruption_error(path, 0, "the newest segment is missing")
    # Read only the durable part. Slicing the whole file instead would copy the segment while blocking all
    # other threads.
    with closing(files.open(path)) as file:
        data = file.read(durable_bytes)
    # All of this data was synced, so no defect may be excused as an interrupted (torn) write. With
    # ``is_last=False``, the scan reports every defect as corruption.
    scanner = SegmentScanner(path, data, decode_segment_header(data, path), is_last=False)
    yield from _scan_incrementally(scanner)
    if scanner.valid_bytes != durable_bytes:
        raise make_corruption_error(
            path, scanner.valid_bytes, f"batch {scanner.next_batch_number} is missing"
        )


def _scan_incrementally(scanner: SegmentScanner) -> Iterator[int]:
    """Scan to the end of the segment, yielding the number of bytes checked in each step."""
    checked_bytes = 0
    for batch in scanner.read_batches():
        if batch.commit_record.end - checked_bytes >= STEP_BYTES:
            yield batch.commit_record.end - checked_bytes
            checked_bytes = batch.commit_record.end
    yield scanner.valid_bytes - checked_bytes


def _check_snapshot(snapshots: SnapshotStore, path: Path) -> Iterator[int]:
    checked_bytes = 0
    with snapshots.open_path(path) as reader:
        # The reader verifies each chunk as it iterates.
        for _ in reader:
            if reader.offset - checked_bytes >= STEP_BYTES:
                yield reader.offset - checked_bytes
                checked_bytes = reader.offset
        yield reader.offset - checked_bytes
