"""Crash-safe replacement of a data directory's contents with restored data that is staged inside it.

Data from a backup is staged in the subdirectory ``restoring/``. The old data is untouched until the staged
data belongs to a new cluster, and even then it is only moved, never deleted. ``maybe_install_staged_data``
performs steps 2 to 4, and resumes them after a crash:

1. The identity file in ``restoring/`` gets the new cluster's id. From this point on, the old data is never
   used again.
2. The old files are moved to ``replaced-by-ID/``, where ID is the new cluster's id. That subdirectory becomes
   a complete data directory.
3. ``restoring/`` is renamed to ``installing/``, so that a retry can't mistake new files for old ones.
4. The new files are moved from ``installing/`` into the data directory.
"""

import re
import shutil
from contextlib import suppress
from pathlib import Path

from raftkv.base.logs import get_logger
from raftkv.errors import FatalNodeError
from raftkv.storage.files import FileSystem
from raftkv.storage.identity import IDENTITY_NAME, read_identity
from raftkv.storage.segment import translate_disk_errors

logger = get_logger(__name__)

STAGING_NAME = "restoring"

_INSTALLING_NAME = "installing"
_REPLACED_PREFIX = "replaced-by-"
# Matches the start of a node's data file names. ``restored`` is ``bootstrap.RESTORED_DIRECTORY_NAME``.
_NODE_FILE_PATTERN = re.compile(
    r"IDENTITY|MANIFEST|COMMIT_INDEX|CLUSTER_CONFLICT|LOG_CONFLICT|CUSTOM_STATE|DISCARDING"
    r"|PURGED\.\d|wal-\d{10}|snapshot-\d{20}|archive\.sqlite|restored$"
)


def has_node_files(directory: Path) -> bool:
    """Return whether ``directory`` itself holds a node's data. False if it can't be listed."""
    try:
        names = {path.name for path in directory.iterdir()}
    except OSError:
        return False
    # By itself, ``restored`` is an unfinished restore, or a data directory that the operator has named so.
    return any(map(_NODE_FILE_PATTERN.match, names - {"restored"}))


def maybe_install_staged_data(files: FileSystem, directory: Path) -> bool:
    """Install the staged data if it belongs to a cluster, and return whether it was installed.

    The caller must hold the lock on ``directory``. Raises ``FatalNodeError``.
    """
    staging_dir = directory / STAGING_NAME
    installing_dir = directory / _INSTALLING_NAME
    with translate_disk_errors(directory, "replacing the data with the restored data"):
        if staging_dir.is_dir() and (identity := read_identity(files, staging_dir)) and identity.cluster_id:
            # Steps 2 and 3. ``old_data_dir`` is created only if there are old files.
            old_data_dir = directory / f"{_REPLACED_PREFIX}{identity.cluster_id}"
            _move_node_files(files, directory, old_data_dir)
            if old_data_dir.exists():
                logger.warning(
                    "Moved the old data aside. Delete it when no longer needed", to=str(old_data_dir)
                )
            files.rename(staging_dir, installing_dir)
            files.sync_directory(directory)
        if not installing_dir.is_dir():
            return False
        # Step 4.
        _move_node_files(files, installing_dir, directory)
        shutil.rmtree(installing_dir)
        files.sync_directory(directory)
    return True


def discard_staged_data(directory: Path) -> None:
    """Remove the staged data of ``directory``, if there is any. Raises ``FatalNodeError``."""
    staging_dir = directory / STAGING_NAME
    with translate_disk_errors(staging_dir, "removing the directory"):
        if staging_dir.is_dir():
            # Remove the identity file first, so that leftovers from a crash don't look like complete data.
            (staging_dir / IDENTITY_NAME).unlink(missing_ok=True)
            shutil.rmtree(staging_dir)


def read_replaced_cluster_ids(files: FileSystem, directory: Path) -> list[str]:
    """Return the ids of the old clusters whose data is in readable ``replaced-by-ID/`` subdirectories."""
    cluster_ids = []
    for old_data_dir in directory.glob(f"{_REPLACED_PREFIX}*"):
        with suppress(FatalNodeError):
            if identity := read_identity(files, old_data_dir):
                cluster_ids.append(identity.cluster_id)
    return cluster_ids


def read_cluster_id_history(files: FileSystem, directory: Path, limit: int) -> tuple[str, ...]:
    """Return the id of the cluster in ``directory``, then the id of the cluster that it replaced, and so on.

    The chain ends after ``limit`` ids, or at the first directory that is missing or unreadable.
    """
    cluster_ids: list[str] = []
    data_dir = directory
    with suppress(FatalNodeError):
        while len(cluster_ids) < limit:
            identity = read_identity(files, data_dir)
            if identity is None or not identity.cluster_id:
                break
            cluster_ids.append(identity.cluster_id)
            data_dir = directory / f"{_REPLACED_PREFIX}{identity.cluster_id}"
    return tuple(cluster_ids)


def _move_node_files(files: FileSystem, source: Path, target: Path) -> None:
    """Move a node's files. Other files, such as certificates or a backup, stay where they are."""
    if names := list(filter(_NODE_FILE_PATTERN.match, files.list_directory(source))):
        files.make_directory(target)
        for name in names:
            files.rename(source / name, target / name)
        files.sync_directory(target)
        files.sync_directory(source)
