"""Checks that a backup is intact and complete."""

from __future__ import annotations

import os
from datetime import datetime
from pathlib import Path
from typing import Any

from raftkv.backup.errors import BackupError
from raftkv.backup.parts import (
    IncompleteBackupError,
    describe_store,
    file_digest,
    iter_backup_parts,
    verify_part,
)
from raftkv.backup.progress import Progress
from raftkv.backup.source import open_backup


def verify(
    source: str | Path,
    *,
    moment: datetime | None = None,
    trial_restore: bool = False,
    progress: Progress | None = None,
) -> dict[str, Any]:
    """Read a backup to its end, and check it.

    Args:
        source: The path or S3 URL of a backup file or a continuous backup, or a node's snapshot.
        moment: The time to check in a continuous backup, with a time zone. None: its end.
        trial_restore: Whether to also restore the backup to a temporary cluster, and compare all keys. The
            nodes run in this process on an event loop of their own, and need the extra "server".
        progress: A callback that is told how far the work is.

    Returns:
        What the backup contains, such as its ``keys``, ``bytes`` and ``sha256``. For a sharded store,
        ``groups`` describes each part.

    Raises:
        BackupError: The backup is damaged, lacks a group or a shard, or can't be read.
    """
    with open_backup(source, moment, progress) as backup:
        parts = list(iter_backup_parts(backup.path, backup.file))
        checked = [verify_part(part, progress) for part in parts]
        found = backup.describe()
        if parts[0].group:
            try:
                found |= describe_store(checked)
            except IncompleteBackupError as error:
                raise BackupError(f"{source} is incomplete: {error}. Take another backup") from error
            found["bytes"] = backup.file.seek(0, os.SEEK_END)
            found["sha256"] = file_digest(backup.path, backup.file)
        else:
            found |= checked[0].describe()
        if trial_restore:
            from raftkv.backup.trial_restore import restore_to_temporary_cluster  # noqa: PLC0415 - needs an extra

            for part, (summary, _), described in zip(
                parts, checked, found.get("groups", [found]), strict=True
            ):
                described["restored"] = restore_to_temporary_cluster(part, summary, progress)
    return found
