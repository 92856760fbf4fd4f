"""Lets a start tell a log that was discarded for lack of space (decision 114) from a damaged log.

The empty file ``DISCARDING`` exists from before the first removal until a snapshot or a repair has replaced
the log. Safety doesn't depend on it: without it, a start repairs the same gap, and calls it damage.
"""

from __future__ import annotations

from pathlib import Path

from raftkv.storage.files import FileSystem, is_out_of_space
from raftkv.storage.segment import CorruptionError, parse_segment_names, translate_disk_errors

DISCARDING_NAME = "DISCARDING"


class DiscardedLogError(CorruptionError):
    """No snapshot covers the beginning of the log, because the node has discarded it."""

    advice = "Start the node without --no-repair: it then gets the data from the other members"

    def _format_finding(self) -> str:
        return f"{self.path}: the earlier log was discarded because the disk was full"


class DiscardMarker:
    """The file ``DISCARDING`` of a directory. All methods raise ``FatalNodeError`` (73, 74) if the disk fails."""

    def __init__(self, files: FileSystem, directory: Path) -> None:
        self._files = files
        self._directory = directory
        self._path = directory / DISCARDING_NAME

    def exists(self) -> bool:
        with translate_disk_errors(self._directory, "listing the directory"):
            return DISCARDING_NAME in self._files.list_directory(self._directory)

    def create(self) -> None:
        """Create the file durably, unless there is no space even for that."""
        with translate_disk_errors(self._path, "creating a file"):
            try:
                self._files.create(self._path).close()
                self._files.sync_directory(self._directory)
            except OSError as error:
                if not is_out_of_space(error):
                    raise

    def remove(self) -> None:
        """Remove the file, if it exists."""
        if self.exists():
            self._remove_durably(DISCARDING_NAME)

    def remove_segments(self) -> None:
        """Remove all segments but the last, which has the term, the vote and the end of the log."""
        with translate_disk_errors(self._directory, "listing the directory"):
            segments = parse_segment_names(self._files.list_directory(self._directory))
        for _, name in segments[:-1]:
            self._remove_durably(name)

    def _remove_durably(self, name: str) -> None:
        # Each removal is synced separately, because a missing segment in the middle would be damage.
        with translate_disk_errors(self._directory / name, "removing a file"):
            self._files.unlink(self._directory / name)
            self._files.sync_directory(self._directory)
