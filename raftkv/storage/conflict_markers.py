"""The marker files that keep a node stopped until an operator has resolved a conflict with other nodes.

Supervisors restart a node that exits, and the new process wouldn't know about the conflict. Only a marker's
existence matters. Its text describes the conflict to the operator.
"""

from contextlib import closing, suppress
from enum import StrEnum
from pathlib import Path

from raftkv.base.exit_codes import EXIT_CORRUPT
from raftkv.errors import FatalNodeError
from raftkv.storage.files import FileSystem
from raftkv.storage.segment import list_directory


class ConflictMarker(StrEnum):
    """The values are file names: never change them."""

    # The node has bootstrapped a second cluster by mistake.
    CLUSTER = "CLUSTER_CONFLICT"
    # The leader, or a majority, lacks entries that the node knows to be committed.
    LOG = "LOG_CONFLICT"


def write_conflict_marker(
    files: FileSystem, directory: Path, marker: ConflictMarker, detail: str
) -> FatalNodeError:
    """Write the marker durably, and return the error (exit code 65) with which the node must stop.

    ``detail`` describes the other cluster or the conflicting entry, in one line. A disk error is appended to
    the message instead of being raised.
    """
    message = _format_conflict_message(directory, marker, detail)
    try:
        with closing(files.create(directory / marker)) as file:
            # Sync the directory entry first, because a full disk may have no space for the text.
            files.sync_directory(directory)
            file.append(f"{detail}\n".encode())
            file.sync()
    except OSError as error:
        message += f". Writing that file failed ({error}), so nothing prevents a restart"
    return FatalNodeError(message, EXIT_CORRUPT)


def check_no_conflict_marker(files: FileSystem, directory: Path) -> None:
    """Raise ``FatalNodeError`` if ``directory`` has a marker (exit code 65) or can't be listed (73, 74)."""
    names = list_directory(files, directory)
    for marker in ConflictMarker:
        if marker in names:
            detail = ""
            with suppress(OSError):
                detail = files.read(directory / marker).decode(errors="backslashreplace").strip()
            raise FatalNodeError(_format_conflict_message(directory, marker, detail), EXIT_CORRUPT)


def _format_conflict_message(directory: Path, marker: ConflictMarker, detail: str) -> str:
    if marker is ConflictMarker.LOG:
        return (
            f"other members lack committed entries that this node has ({detail or 'no details'}). They "
            "may run on older copies of their data directories, and then only this node has the "
            "writes since those copies. It stays stopped, and nothing was deleted. There are three ways out. "
            "(1) To keep those writes, and lose the others' newer ones, stop all members, and run raftkv "
            "recover on this node. (2) To give them up, start a node with a new id, an empty data directory "
            "and --join, and run raftkv member replace. (3) If the others' latest data still exists, start "
            f"them with that, and only then delete {directory / marker} and start this node. While a copy "
            "runs, that may lose those writes"
        )
    return (
        f"this node bootstrapped a new cluster because {directory} was empty, but its id belongs to a member "
        f"of {detail or 'another cluster'}. It stays stopped, because two clusters could grant the same "
        "lock. Nothing was deleted, and any writes that it has accepted are only in this directory. "
        "If its former data still exists, mount that disk or correct --data-dir. "
        "Otherwise, to rejoin, start it with an empty --data-dir, and add --join URL --add-self with the URL "
        "of another member. If the others have no quorum, see raftkv recover --help. "
        f"To keep the new cluster instead, delete {directory / marker} and start the node again"
    )
