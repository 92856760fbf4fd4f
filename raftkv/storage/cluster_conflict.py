"""The marker file that keeps a node stopped after it has bootstrapped a second cluster by mistake.

Only the file's existence matters. Its text describes the other cluster to the operator.
"""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path

from raftkv.base.exit_codes import EXIT_CORRUPT
from raftkv.errors import FatalNodeError
from raftkv.storage.files import FileSystem
from raftkv.storage.segment import translate_disk_errors

CONFLICT_MARKER_NAME = "CLUSTER_CONFLICT"


def write_conflict_marker(files: FileSystem, directory: Path, other_cluster: str) -> FatalNodeError:
    """Write the marker durably, and return the error (exit code 65) with which the node must stop.

    ``other_cluster`` is a one-line description. A disk error is appended to the message instead of being
    raised.
    """
    message = _format_conflict_message(directory, other_cluster)
    try:
        with closing(files.create(directory / CONFLICT_MARKER_NAME)) as file:
            # Sync the directory entry first, because a full disk may have no space for the text.
            files.sync_directory(directory)
            file.append(f"{other_cluster}\n".encode())
            file.sync()
    except OSError as error:
        message += f". Writing that file failed ({error}), so a restart may serve the new cluster again"
    return FatalNodeError(message, EXIT_CORRUPT)


def check_no_conflict_marker(files: FileSystem, directory: Path) -> None:
    """Raise ``FatalNodeError`` if ``directory`` has the marker (exit code 65) or can't be listed (73, 74)."""
    with translate_disk_errors(directory, "listing the directory"):
        if CONFLICT_MARKER_NAME not in files.list_directory(directory):
            return
    other_cluster = ""
    with suppress(OSError):
        other_cluster = files.read(directory / CONFLICT_MARKER_NAME).decode(errors="replace").strip()
    raise FatalNodeError(
        _format_conflict_message(directory, other_cluster or "another cluster"), EXIT_CORRUPT
    )


def _format_conflict_message(directory: Path, other_cluster: str) -> str:
    return (
        f"this node bootstrapped a new cluster because {directory} was empty, but its id belongs to a member "
        f"of {other_cluster}. It stays stopped, because two clusters could grant the same lock. Nothing was "
        "deleted, and any writes that it has accepted are only in this directory. "
        "If its former data still exists, mount that disk or correct --data-dir. "
        "Otherwise, to rejoin, start it with an empty --data-dir, and add --join URL --add-self with the URL "
        "of another member. If the others have no quorum, see raftkv recover --help. "
        f"To keep the new cluster instead, delete {directory / CONFLICT_MARKER_NAME} and start the node again"
    )
