"""The snapshots in a node's data directory: creates, finds, opens, checks and removes them.

They are written by another thread than the log, so that their fsyncs don't delay those of the log.
"""

from __future__ import annotations

import re
from itertools import count
from pathlib import Path

from raftkv.consensus.types import SnapshotMeta
from raftkv.storage.datadir import DiskSpaceReserve
from raftkv.storage.discard_marker import DiscardMarker
from raftkv.storage.files import DiskUsage, FileSystem
from raftkv.storage.segment import TEMPORARY_SUFFIX, FileOwner, parse_segment_names, translate_disk_errors
from raftkv.storage.snapshot import CorruptSnapshotError, SnapshotReader, SnapshotWriter, snapshot_name

QUARANTINE_SUFFIX = ".damaged"

_NAME = re.compile(r"snapshot-\d{20}-\d{20}\.snap")
_QUARANTINED_NAME = re.compile(_NAME.pattern + re.escape(QUARANTINE_SUFFIX))
_TEMPORARY_NAME = re.compile(rf"{_NAME.pattern}\.\d+{re.escape(TEMPORARY_SUFFIX)}")


class SnapshotStore:
    """The snapshot files in a directory. All methods raise ``FatalNodeError`` (73, 74) if the disk fails.

    If ``owner`` is None, the files of any node can be read, but none can be written.
    """

    def __init__(self, files: FileSystem, directory: Path, owner: FileOwner | None) -> None:
        self._files = files
        self._directory = directory
        self._owner = owner
        # Temporary files are numbered, so that two snapshots of the same position don't share a file.
        self._numbers = count(1)

    def disk_usage(self) -> DiskUsage:
        """Returns the space on the disk that has the snapshots."""
        with translate_disk_errors(self._directory, "asking for free space"):
            return self._files.disk_usage(self._directory)

    @property
    def space_reserve(self) -> DiskSpaceReserve:
        """The reserve of the same directory."""
        return DiskSpaceReserve(self._files, self._directory)

    @property
    def discard_marker(self) -> DiscardMarker:
        """The record in the same directory that the log and the snapshots may be discarded."""
        return DiscardMarker(self._files, self._directory)

    def create_writer(self, meta: SnapshotMeta, extra: bytes) -> SnapshotWriter:
        """Start writing a snapshot that covers the log up to ``meta``. ``extra`` is stored unchanged."""
        if self._owner is None:
            raise ValueError("a snapshot needs an owner")
        temporary = f"{snapshot_name(meta)}.{next(self._numbers)}{TEMPORARY_SUFFIX}"
        return SnapshotWriter(self._files, self._owner, self._directory / temporary, meta, extra)

    def list_paths(self) -> list[Path]:
        """The files, newest first, including damaged ones."""
        names = sorted(filter(_NAME.fullmatch, self._list_directory()), reverse=True)
        return [self._directory / name for name in names]

    def list_metadata(self) -> list[SnapshotMeta]:
        """The snapshots, newest first, without those whose beginning is damaged."""
        metas = []
        for path in self.list_paths():
            try:
                with self.open_path(path) as reader:
                    metas.append(reader.meta)
            except CorruptSnapshotError:
                continue
        return metas

    def open(self, meta: SnapshotMeta) -> SnapshotReader:
        """Open the snapshot with this index and term. Raises like ``SnapshotReader``."""
        return self.open_path(self._snapshot_path(meta))

    def open_path(self, path: Path) -> SnapshotReader:
        """Open one of ``list_paths``. Raises the same errors as ``SnapshotReader``."""
        with translate_disk_errors(path, "reading a snapshot"):
            file = self._files.open(path)
        return SnapshotReader(file, path, self._owner, checks_name=True)

    def verify(self, meta: SnapshotMeta) -> None:
        """Read the whole snapshot. Raises ``CorruptSnapshotError`` with file and offset."""
        self.verify_path(self._snapshot_path(meta))

    def verify_path(self, path: Path) -> SnapshotMeta:
        """Like ``verify``, for one of ``list_paths``. Returns the position that it covers."""
        with self.open_path(path) as reader:
            for _ in reader:
                pass
            return reader.meta

    def retain_newest(self, number: int) -> int:
        """Remove all but the ``number`` newest snapshots, and older damaged ones. Returns how many."""
        kept = [path.name for path in self.list_paths()[:number]]
        old = [
            name
            for name in self._list_directory()
            if _is_snapshot(name) and len(kept) == number and name < kept[-1]
        ]
        return self._remove_files(old)

    def remove_all(self) -> int:
        """Remove all complete snapshots, and all files that were set aside. Returns how many."""
        return self._remove_files(
            [name for name in self._list_directory() if _is_snapshot_or_quarantined(name)]
        )

    def replaceable_bytes(self) -> int:
        """The size of what ``remove_all`` removes, and of all segments but the last."""
        names = self._list_directory()
        segments = [name for _, name in parse_segment_names(names)]
        replaceable = [*filter(_is_snapshot_or_quarantined, names), *segments[:-1]]
        with translate_disk_errors(self._directory, "asking for the size of a file"):
            return sum(self._files.size_bytes(self._directory / name) for name in replaceable)

    def remove_temporary(self) -> int:
        """Remove incomplete files that a crash left, while nothing is being written. Returns how many."""
        return self._remove_files(
            [name for name in self._list_directory() if _TEMPORARY_NAME.fullmatch(name)]
        )

    def quarantine(self, path: Path) -> Path:
        """Rename a damaged snapshot, so that it is no longer used or counted. Returns the new path."""
        aside = path.with_name(path.name + QUARANTINE_SUFFIX)
        with translate_disk_errors(path, "renaming a damaged snapshot"):
            self._files.rename(path, aside)
            self._files.sync_directory(self._directory)
        return aside

    def _snapshot_path(self, meta: SnapshotMeta) -> Path:
        return self._directory / snapshot_name(meta)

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


def _is_snapshot_or_quarantined(name: str) -> bool:
    return _is_snapshot(name) or name.endswith(QUARANTINE_SUFFIX)


def _is_snapshot(name: str) -> bool:
    return bool(_NAME.fullmatch(name) or _QUARANTINED_NAME.fullmatch(name))
