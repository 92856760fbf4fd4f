"""The marker file that distinguishes a deliberately discarded log from a corrupt log.

A node may discard its log when its disk is full (``docs/internals/design.md#full-disks``). It creates the
empty file ``DISCARDING`` before deleting anything, and removes the file once a snapshot or a *repair* has
replaced the log. After a repair, the node gets the missing data from the other members. Safety doesn't depend
on the marker: without it, startup repairs the same gap, but reports it as corruption.
"""

from pathlib import Path

from raftkv.storage.files import FileSystem, is_out_of_space
from raftkv.storage.segment import (
    CorruptionError,
    list_directory,
    parse_segment_names,
    remove_durably,
    translate_disk_errors,
)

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
        return DISCARD_MARKER_NAME in list_directory(self._files, self._directory)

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
            remove_durably(self._files, [self._path])

    def remove_all_but_last_segment(self) -> None:
        """Remove all log segment files except the last, which holds the term, the vote and the log's end."""
        segments = parse_segment_names(list_directory(self._files, self._directory))
        remove_durably(self._files, [self._directory / name for _, name in segments[:-1]])
