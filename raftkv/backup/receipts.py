"""A small file next to a backup, which says that nodes have restored it with certain options.

It outlasts the disks of those nodes, so that options that were left in place never restore again. The server
can't import this package, and runs ``python -m raftkv.backup.receipts BACKUP NAME`` to leave a receipt.
"""

from __future__ import annotations

import sys
from io import BytesIO
from pathlib import Path

from raftkv.backup.errors import BackupError, translate_os_errors
from raftkv.backup.file_systems import sync_directory
from raftkv.backup.locations import parse_location

_RECEIPT_TEXT = (
    b"raftkv serve has restored this backup. While this file exists, the same options won't do so again.\n"
)


def write_restore_receipt(source: str, name: str) -> None:
    """Record that the restore ``name`` of the backup ``source`` is done. Raises ``BackupError``."""
    place = parse_location(_build_receipt_path(source, name))
    if not isinstance(place, Path):
        place.upload(BytesIO(_RECEIPT_TEXT))
        return
    # All members may write the receipt at once. Only its name counts, so it needs no temporary file.
    with translate_os_errors(place):
        place.write_bytes(_RECEIPT_TEXT)
        sync_directory(place.parent)


def check_not_already_restored(source: str, name: str) -> None:
    """Raise ``BackupError`` if the restore ``name`` of the backup ``source`` was done before."""
    place = _build_receipt_path(source, name)
    with translate_os_errors(place):
        if not parse_location(place).is_file():
            return
    raise BackupError(
        f"These options have restored it before, as {place} shows. That receipt also applies to a newer "
        "backup with the same name. If other members still have their data, start them, because a restore "
        "loses all writes since the backup. Otherwise, check that this is the backup you want, and set "
        "--restore-name (RAFTKV_RESTORE_NAME) to a new value on all members"
    )


def _build_receipt_path(source: str, name: str) -> str:
    """Return the path of a receipt: inside a continuous backup, or next to a single backup."""
    with translate_os_errors(source):
        separator = "." if parse_location(source).is_file() else "/"
    return f"{source.rstrip('/')}{separator}restored-{name}"


if __name__ == "__main__":
    try:
        write_restore_receipt(*sys.argv[1:])
    except BackupError as error:
        sys.exit(f"Error: {error}")
