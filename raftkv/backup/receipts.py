"""A small file next to a backup, which says that nodes have restored it with certain options.

It outlasts the disks of those nodes, so that options that were left in place never restore again. The server
can't import this package, and runs ``python -m raftkv.backup.receipts BACKUP NAME`` to leave a receipt.
"""

from __future__ import annotations

import sys
from io import BytesIO
from pathlib import Path

from raftkv.backup.errors import BackupError, os_errors_translated
from raftkv.backup.file_systems import sync_directory
from raftkv.backup.locations import location_of

_TEXT = (
    b"raftkv serve has restored this backup. While this file exists, the same options won't do so again.\n"
)


def leave_receipt(source: str, name: str) -> None:
    """Record that the restore ``name`` of the backup ``source`` is done. Raises ``BackupError``."""
    place = location_of(_place(source, name))
    if not isinstance(place, Path):
        place.upload(BytesIO(_TEXT))
        return
    # All members may write the receipt at once. Only its name counts, so it needs no temporary file.
    with os_errors_translated(place):
        place.write_bytes(_TEXT)
        sync_directory(place.parent)


def check_no_receipt(source: str, name: str) -> None:
    """Raise ``BackupError`` if the restore ``name`` of the backup ``source`` was done before."""
    place = _place(source, name)
    with os_errors_translated(place):
        if not location_of(place).is_file():
            return
    raise BackupError(
        f"These options have restored it before, as {place} shows. That receipt also applies to a newer "
        "backup with the same name. If other members still have their data, start them, because a restore "
        "loses all writes since the backup. Otherwise, check that this is the backup you want, and set "
        "--restore-name (RAFTKV_RESTORE_NAME) to a new value on all members"
    )


def _place(source: str, name: str) -> str:
    """Return the path of a receipt: inside a continuous backup, or next to a single backup."""
    with os_errors_translated(source):
        separator = "." if location_of(source).is_file() else "/"
    return f"{source.rstrip('/')}{separator}restored-{name}"


if __name__ == "__main__":
    try:
        leave_receipt(*sys.argv[1:])
    except BackupError as error:
        sys.exit(f"Error: {error}")
