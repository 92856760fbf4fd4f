"""Managing the snapshot files in a data directory: creating, listing, opening, verifying and removing them.

Snapshots are written on a different thread from the WAL, so that their fsyncs don't delay the WAL's. A
corrupt file is *quarantined* by adding ``QUARANTINE_SUFFIX`` to its name.
"""

import re
from itertools import count
from pathlib import Path

from raftkv.consensus.types import SnapshotMeta
from raftkv.storage.custom_state_marker import mark_custom_state_missing
from raftkv.storage.datadir import DiskSpaceReserve
from raftkv.storage.discard_marker import LogDiscardMarker
from raftkv.storage.files import DiskUsage, FileSystem
from raftkv.storage.segment import TEMPORARY_SUFFIX, OwningNode, parse_segment_names, translate_disk_errors
from raftkv.storage.snapshot import (
    CorruptSnapshotError,
    SeekableSnapshotReader,
    SnapshotWriter,
    snapshot_file_name,
)

QUARANTINE_SUFFIX = ".damaged"

_SNAPSHOT_NAME = re.compile(r"snapshot-\d{20}-\d{20}\.snap")
_QUARANTINED_NAME = re.compile(_SNAPSHOT_NAME.pattern + re.escape(QUARANTINE_SUFFIX))
_TEMPORARY_NAME = re.compile(rf"{_SNAPSHOT_NAME.pattern}\.\d+{re.escape(TEMPORARY_SUFFIX)}")


class SnapshotStore:
    """The snapshot files in a directory.

    ``owner`` is the node and cluster that the files must belong to. If it is None, any node's snapshots can
    be read, but none can be written. A snapshot is identified by its ``meta``: the last log entry that it
    covers. All methods raise ``FatalNodeError`` (exit code 73 or 74) if the disk fails.
    """

    def __init__(self, files: FileSystem, directory: Path, owner: OwningNode | None) -> None:
        self._files = files
        self._directory = directory
        self._owner = owner
        # Temporary files are numbered, so that two snapshots of the same position don't share a file.
        self._temp_file_numbers = count(1)

    def disk_usage(self) -> DiskUsage:
        """Return the free and total space of the disk that holds the snapshots."""
        with translate_disk_errors(self._directory, "checking the free space"):
            return self._files.disk_usage(self._directory)

    @property
    def space_reserve(self) -> DiskSpaceReserve:
        """The directory's placeholder files, which can be deleted to free space when the disk is full."""
        return DiskSpaceReserve(self._files, self._directory)

    @property
    def log_discard_marker(self) -> LogDiscardMarker:
        """The marker file that a node creates before it discards its log and snapshots on a full disk."""
        return LogDiscardMarker(self._files, self._directory)

    def mark_custom_state_missing(self) -> None:
        """Record durably that the snapshots lack the state of the cluster's custom state machine."""
        mark_custom_state_missing(self._files, self._directory)

    def create_writer(self, meta: SnapshotMeta, extra: bytes) -> SnapshotWriter:
        """Start writing a snapshot that covers the log up to ``meta``.

        ``extra`` is opaque data to store with it, in practice the encoded membership.
        """
        if self._owner is None:
            raise ValueError("a snapshot needs an owner")
        temp_name = f"{snapshot_file_name(meta)}.{next(self._temp_file_numbers)}{TEMPORARY_SUFFIX}"
        return SnapshotWriter(self._files, self._owner, self._directory / temp_name, meta, extra)

    def list_paths(self) -> list[Path]:
        """Return the snapshot paths, newest first. The files aren't verified, so they may be corrupt."""
        names = sorted(filter(_SNAPSHOT_NAME.fullmatch, self._list_directory()), reverse=True)
        return [self._directory / name for name in names]

    def list_metadata(self) -> list[SnapshotMeta]:
        """Return each snapshot's metadata, newest first, skipping files whose beginning is corrupt."""
        metas = []
        for path in self.list_paths():
            try:
                with self.open_path(path) as reader:
                    metas.append(reader.meta)
            except CorruptSnapshotError:
                continue
        return metas

    def open(self, meta: SnapshotMeta) -> SeekableSnapshotReader:
        """Open the snapshot with the index and term of ``meta``. See ``SnapshotReader`` for errors."""
        return self.open_path(self._snapshot_path(meta))

    def open_path(self, path: Path) -> SeekableSnapshotReader:
        """Open a path returned by ``list_paths``. See ``SnapshotReader`` for errors."""
        with translate_disk_errors(path, "reading a snapshot"):
            file = self._files.open(path)
        return SeekableSnapshotReader(file, path, self._owner)

    def verify(self, meta: SnapshotMeta) -> None:
        """Read and verify the whole snapshot. Raises ``CorruptSnapshotError`` with the file and offset."""
        self.verify_path(self._snapshot_path(meta))

    def verify_path(self, path: Path) -> SnapshotMeta:
        """Verify a path returned by ``list_paths``, like ``verify``, and return the snapshot's metadata."""
        with self.open_path(path) as reader:
            for _ in reader:
                pass
            return reader.meta

    def remove_all_but_newest(self, keep_count: int) -> int:
        """Keep the ``keep_count`` newest snapshots, and remove all older ones, even if quarantined.

        Quarantined snapshots don't count towards ``keep_count``, and nothing is removed unless that many
        others exist. Return the number of files removed.
        """
        retained = [path.name for path in self.list_paths()[:keep_count]]
        names = self._list_directory()
        obsolete: list[str] = []
        if len(retained) == keep_count:
            # Names sort from oldest to newest, so compare with the oldest retained name.
            obsolete = [name for name in names if _is_snapshot(name) and name < retained[-1]]
        return self._remove_files(obsolete)

    def remove_all(self) -> int:
        """Remove all complete snapshots and all quarantined files, and return how many were removed."""
        return self._remove_files([name for name in self._list_directory() if _is_discardable_file(name)])

    def discardable_bytes(self) -> int:
        """Return the space that the node could free by discarding its data in favor of a new snapshot.

        This counts the files that ``remove_all`` removes, plus all WAL segments (log files) but the last.
        """
        names = self._list_directory()
        segments = [name for _, name in parse_segment_names(names)]
        discardable = [*filter(_is_discardable_file, names), *segments[:-1]]
        with translate_disk_errors(self._directory, "reading the size of a file"):
            return sum(self._files.size_bytes(self._directory / name) for name in discardable)

    def remove_temporary_files(self) -> int:
        """Remove the temporary files left by a crash, and return how many were removed.

        This must not be called while a snapshot is being written.
        """
        return self._remove_files(
            [name for name in self._list_directory() if _TEMPORARY_NAME.fullmatch(name)]
        )

    def quarantine(self, path: Path) -> Path:
        """Rename a corrupt snapshot so that it is no longer used or counted, and return its new path."""
        new_path = path.with_name(path.name + QUARANTINE_SUFFIX)
        with translate_disk_errors(path, "renaming a corrupt snapshot"):
            self._files.rename(path, new_path)
            self._files.sync_directory(self._directory)
        return new_path

    def _snapshot_path(self, meta: SnapshotMeta) -> Path:
        return self._directory / snapshot_file_name(meta)

    def _list_directory(self) -> list[str]:
        with translate_disk_errors(self._directory, "looking for snapshots"):
            return self._files.list_directory(self._directory)

    def _remove_files(self, names: list[str]) -> int:
        with translate_disk_errors(self._directory, "removing a snapshot"):
            for name in names:
                self._files.unlink(self._directory / name)
            if names:
                self._files.sync_directory(self._directory)
        return len(names)


def _is_discardable_file(name: str) -> bool:
    """Return whether ``name`` is a snapshot or any quarantined file, including a WAL segment."""
    return _is_snapshot(name) or name.endswith(QUARANTINE_SUFFIX)


def _is_snapshot(name: str) -> bool:
    """Return whether ``name`` is a snapshot, quarantined or not."""
    return bool(_SNAPSHOT_NAME.fullmatch(name) or _QUARANTINED_NAME.fullmatch(name))
