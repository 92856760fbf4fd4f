"""Two empty files that record how a data directory relates to a custom state machine.

``CUSTOM_STATE`` marks the directory of a node that has one. Without that state machine, the node would skip
the custom commands in its log, and its first snapshot would discard them. The log can't replace the marker,
because an ordinary cluster's log may contain a stray custom command. Such a cluster must still start and take
snapshots.

``CUSTOM_STATE_MISSING`` marks a directory whose snapshots lack the cluster's custom state. They look like
those of an ordinary cluster.

All functions raise ``FatalNodeError`` if the disk fails.
"""

from pathlib import Path

from raftkv.base.exit_codes import EXIT_CONFIG
from raftkv.errors import FatalNodeError
from raftkv.storage.files import FileSystem
from raftkv.storage.segment import list_directory, translate_disk_errors

CUSTOM_STATE_MARKER_NAME = "CUSTOM_STATE"
MISSING_STATE_MARKER_NAME = "CUSTOM_STATE_MISSING"


def mark_custom_state(files: FileSystem, directory: Path) -> None:
    """Create ``CUSTOM_STATE`` durably, unless it exists."""
    _create_marker(files, directory, CUSTOM_STATE_MARKER_NAME)


def mark_custom_state_missing(files: FileSystem, directory: Path) -> None:
    """Create ``CUSTOM_STATE_MISSING`` durably, unless it exists."""
    _create_marker(files, directory, MISSING_STATE_MARKER_NAME)


def is_custom_state_missing(files: FileSystem, directory: Path) -> bool:
    return MISSING_STATE_MARKER_NAME in list_directory(files, directory)


def check_no_custom_state(files: FileSystem, directory: Path) -> None:
    """Raise ``FatalNodeError`` if the directory has ``CUSTOM_STATE``."""
    if CUSTOM_STATE_MARKER_NAME in list_directory(files, directory):
        raise FatalNodeError(
            f"{directory}: this node has a custom state machine, and would lose that state by running "
            "without it. The data is intact. Start the node from your program, with Node(config, machine). "
            f"If the cluster has no custom state, delete the file {CUSTOM_STATE_MARKER_NAME}",
            EXIT_CONFIG,
        )


def _create_marker(files: FileSystem, directory: Path, name: str) -> None:
    if name not in list_directory(files, directory):
        with translate_disk_errors(directory / name, "creating a file"):
            files.create(directory / name).close()
            files.sync_directory(directory)
