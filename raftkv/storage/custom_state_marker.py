"""The empty file ``CUSTOM_STATE``, which marks the data directory of a node with a custom state machine.

Without that state machine, the node would skip the custom commands in its log, and its first snapshot would
discard them. The log can't replace the marker, because an ordinary cluster's log may contain a stray custom
command. Such a cluster must still start and take snapshots.
"""

from pathlib import Path

from raftkv.base.exit_codes import EXIT_CONFIG
from raftkv.errors import FatalNodeError
from raftkv.storage.files import FileSystem
from raftkv.storage.segment import list_directory, translate_disk_errors

CUSTOM_STATE_MARKER_NAME = "CUSTOM_STATE"


def mark_custom_state(files: FileSystem, directory: Path) -> None:
    """Create the marker durably, unless it exists. Raises ``FatalNodeError`` if the disk fails."""
    path = directory / CUSTOM_STATE_MARKER_NAME
    if CUSTOM_STATE_MARKER_NAME not in list_directory(files, directory):
        with translate_disk_errors(path, "creating a file"):
            files.create(path).close()
            files.sync_directory(directory)


def check_no_custom_state(files: FileSystem, directory: Path) -> None:
    """Raise ``FatalNodeError`` if the directory has the marker, or the disk fails."""
    if CUSTOM_STATE_MARKER_NAME in list_directory(files, directory):
        raise FatalNodeError(
            f"{directory}: this node has a custom state machine, and would lose that state by running "
            "without it. The data is intact. Start the node from your program, with Node(config, machine). "
            f"If the cluster has no custom state, delete the file {CUSTOM_STATE_MARKER_NAME}",
            EXIT_CONFIG,
        )
