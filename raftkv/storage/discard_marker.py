"""The marker file that distinguishes a deliberately discarded log from a corrupt log.

A node may discard its log when its disk is full (``docs/internals/design.md#full-disks``). It creates the
empty file ``DISCARDING`` before deleting anything, and removes the file once a snapshot or a *repair* has
replaced the log. After a repair, the node gets the missing data from the other members. Safety doesn't depend
on the marker: without it, startup repairs the same gap, but reports it as corruption.
"""

from pathlib import Path

from raftkv.storage.files import FileSystem, is_out_of_space
from raftkv.storage.segment import CorruptionError, parse_segment_names, translate_disk_errors

DISCARD_MARKER_NAME = "DISCARDING"


class DiscardedLogError(CorruptionError):
    """The node discarded the beginning of its log to free space, and no snapshot covers those entries."""

    advice = "Start the node without --no-repair: it then gets the data from the other members"

    def _describe_problem(self) -> str:
        return f"{self.path}: the earlier log was discarded because the disk was full"


class LogDiscardMarker:
    """A data directory's ``DISCARDING`` file.

    All methods raise ``FatalNodeError`` (exit code 73 or 74) if the disk fails.
    """

    def __init__(self, files: FileSystem, directory: Path) -> None:
        self._files = files
        self._directory = directory
        self._path = directory / DISCARD_MARKER_NAME

    def exists(self) -> bool:
        with translate_disk_errors(self._directory, "listing the directory"):
            return DISCARD_MARKER_NAME in self._files.list_directory(self._directory)

    def create(self) -> None:
        """Create the marker durably. Do nothing if the disk is too full even for an empty file."""
        with translate_disk_errors(self._path, "creating a file"):
            try:
                self._files.create(self._path).close()
                self._files.sync_directory(self._directory)
            except OSError as error:
                if not is_out_of_space(error):
                    raise

    def remove(self) -> None:
        """Remove the marker, if it exists."""
        if self.exists():
            self._remove_durably(DISCARD_MARKER_NAME)

    def remove_all_but_last_segment(self) -> None:
        """Remove all log segment files except the last, which holds the term, the vote and the log's end."""
        with translate_disk_errors(self._directory, "listing the directory"):
            segments = parse_segment_names(self._files.list_directory(self._directory))
        for _, name in segments[:-1]:
            self._remove_durably(name)

    def _remove_durably(self, name: str) -> None:
        # Sync after each removal, so that a crash can't leave a gap between segments, which would look like
        # corruption.
        with translate_disk_errors(self._directory / name, "removing a file"):
            self._files.unlink(self._directory / name)
            self._files.sync_directory(self._directory)
