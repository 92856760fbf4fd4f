"""The empty file ``PURGED.<revision>``: the log and the snapshots from before that purge are gone.

A node whose state has a later purge, or that has no marker, still has to erase them. So a restart can't
cancel that work, and losing the marker only repeats it. Both functions raise ``FatalNodeError`` if the disk
fails.
"""

from pathlib import Path

from raftkv.storage.files import FileSystem
from raftkv.storage.segment import translate_disk_errors

_NAME_PREFIX = "PURGED."
_CONSEQUENCE = "the node must erase its older log and snapshots again"


def mark_purge_erased(files: FileSystem, directory: Path, revision: int) -> None:
    """Record that the purge at ``revision`` has been erased from the log and the snapshots."""
    path = directory / f"{_NAME_PREFIX}{revision}"
    with translate_disk_errors(path, "creating a file", _CONSEQUENCE):
        files.create(path).close()
        files.sync_directory(directory)
    keep_only_purge_marker(files, directory, revision)


def keep_only_purge_marker(files: FileSystem, directory: Path, revision: int) -> bool:
    """Remove the markers of all other revisions, and return whether ``revision`` has a marker."""
    with translate_disk_errors(directory, "removing an outdated marker", _CONSEQUENCE):
        markers = {name for name in files.list_directory(directory) if name.startswith(_NAME_PREFIX)}
        outdated = markers - {f"{_NAME_PREFIX}{revision}"}
        for name in sorted(outdated):
            files.unlink(directory / name)
        if outdated:
            files.sync_directory(directory)
    return markers != outdated
