"""The snapshots in a node's data directory: creates, finds, opens, checks and removes them.

They are written by another thread than the log, so that their fsyncs don't delay those of the log.
"""

from __future__ import annotations

import re
from itertools import count
from pathlib import Path

from raftkv.consensus.types import SnapshotMeta
from raftkv.storage.datadir import Reserve
from raftkv.storage.discarding import Discarding
from raftkv.storage.files import Files, Space
from raftkv.storage.segment import TEMPORARY_SUFFIX, FileOwner, disk_errors, numbered_segments
from raftkv.storage.snapshot import DamagedSnapshotError, SnapshotReader, SnapshotWriter, snapshot_name

SET_ASIDE_SUFFIX = ".damaged"

_NAME = re.compile(r"snapshot-\d{20}-\d{20}\.snap")
_SET_ASIDE_NAME = re.compile(_NAME.pattern + re.escape(SET_ASIDE_SUFFIX))
_TEMPORARY_NAME = re.compile(rf"{_NAME.pattern}\.\d+{re.escape(TEMPORARY_SUFFIX)}")


class SnapshotFiles:
    """The snapshot files in a directory. All methods raise ``StartError`` (73, 74) if the disk fails.

    If ``owner`` is None, the files of any node can be read, but none can be written.
    """

    def __init__(self, files: Files, directory: Path, owner: FileOwner | None) -> None:
        self._files = files
        self._directory = directory
        self._owner = owner
        # Temporary files are numbered, so that two snapshots of the same position don't share a file.
        self._numbers = count(1)

    def space(self) -> Space:
        """Returns the space on the disk that has the snapshots."""
        with disk_errors(self._directory, "asking for free space"):
            return self._files.space(self._directory)

    @property
    def reserve(self) -> Reserve:
        """The reserve of the same directory."""
        return Reserve(self._files, self._directory)

    @property
    def discarding(self) -> Discarding:
        """The record in the same directory that the log and the snapshots may be discarded."""
        return Discarding(self._files, self._directory)

    def begin(self, meta: SnapshotMeta, extra: bytes) -> SnapshotWriter:
        """Start writing a snapshot that covers the log up to ``meta``. ``extra`` is stored unchanged."""
        if self._owner is None:
            raise ValueError("a snapshot needs an owner")
        temporary = f"{snapshot_name(meta)}.{next(self._numbers)}{TEMPORARY_SUFFIX}"
        return SnapshotWriter(self._files, self._owner, self._directory / temporary, meta, extra)

    def paths(self) -> list[Path]:
        """The files, newest first, including damaged ones."""
        names = sorted(filter(_NAME.fullmatch, self._names()), reverse=True)
        return [self._directory / name for name in names]

    def metas(self) -> list[SnapshotMeta]:
        """The snapshots, newest first, without those whose beginning is damaged."""
        metas = []
        for path in self.paths():
            try:
                with self.read(path) as reader:
                    metas.append(reader.meta)
            except DamagedSnapshotError:
                continue
        return metas

    def open(self, meta: SnapshotMeta) -> SnapshotReader:
        """Open the snapshot with this index and term. Raises like ``SnapshotReader``."""
        return self.read(self._path(meta))

    def read(self, path: Path) -> SnapshotReader:
        """Open one of ``paths``. Raises the same errors as ``SnapshotReader``."""
        with disk_errors(path, "reading a snapshot"):
            file = self._files.open(path)
        return SnapshotReader(file, path, self._owner, checks_name=True)

    def check(self, meta: SnapshotMeta) -> None:
        """Read the whole snapshot. Raises ``DamagedSnapshotError`` with file and offset."""
        self.check_path(self._path(meta))

    def check_path(self, path: Path) -> SnapshotMeta:
        """Like ``check``, for one of ``paths``. Returns the position that it covers."""
        with self.read(path) as reader:
            for _ in reader:
                pass
            return reader.meta

    def keep_newest(self, number: int) -> int:
        """Remove all but the ``number`` newest snapshots, and older damaged ones. Returns how many."""
        kept = [path.name for path in self.paths()[:number]]
        old = [
            name for name in self._names() if _is_snapshot(name) and len(kept) == number and name < kept[-1]
        ]
        return self._remove(old)

    def remove_all(self) -> int:
        """Remove all complete snapshots, and all files that were set aside. Returns how many."""
        return self._remove([name for name in self._names() if _is_snapshot_or_set_aside(name)])

    def replaceable_bytes(self) -> int:
        """The size of what ``remove_all`` removes, and of all segments but the last."""
        names = self._names()
        segments = [name for _, name in numbered_segments(names)]
        replaceable = [*filter(_is_snapshot_or_set_aside, names), *segments[:-1]]
        with disk_errors(self._directory, "asking for the size of a file"):
            return sum(self._files.size_bytes(self._directory / name) for name in replaceable)

    def remove_temporary(self) -> int:
        """Remove incomplete files that a crash left, while nothing is being written. Returns how many."""
        return self._remove([name for name in self._names() if _TEMPORARY_NAME.fullmatch(name)])

    def set_aside(self, path: Path) -> Path:
        """Rename a damaged snapshot, so that it is no longer used or counted. Returns the new path."""
        aside = path.with_name(path.name + SET_ASIDE_SUFFIX)
        with disk_errors(path, "renaming a damaged snapshot"):
            self._files.rename(path, aside)
            self._files.sync_directory(self._directory)
        return aside

    def _path(self, meta: SnapshotMeta) -> Path:
        return self._directory / snapshot_name(meta)

    def _names(self) -> list[str]:
        with disk_errors(self._directory, "looking for snapshots"):
            return self._files.names(self._directory)

    def _remove(self, names: list[str]) -> int:
        with disk_errors(self._directory, "removing a snapshot"):
            for name in names:
                self._files.unlink(self._directory / name)
            if names:
                self._files.sync_directory(self._directory)
        return len(names)


def _is_snapshot_or_set_aside(name: str) -> bool:
    return _is_snapshot(name) or name.endswith(SET_ASIDE_SUFFIX)


def _is_snapshot(name: str) -> bool:
    return bool(_NAME.fullmatch(name) or _SET_ASIDE_NAME.fullmatch(name))
