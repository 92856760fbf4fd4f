"""Restore receipts, which prevent ``raftkv serve`` from accidentally repeating a restore.

A receipt is a marker file next to a backup. It records that nodes have restored the backup with particular
options. Because it survives the loss of those nodes' disks, restore options left in their configuration can't
trigger a second restore.

The server derives a receipt's ``name`` from the restore options and a member's address. It can't import this
package, so it writes a receipt by running ``python -m raftkv.backup.receipts BACKUP NAME``.
"""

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
    """Write the receipt ``name`` for the backup at ``source``. Raises ``BackupError``."""
    location = parse_location(_build_receipt_path(source, name))
    if not isinstance(location, Path):
        location.upload(BytesIO(_RECEIPT_TEXT))
        return
    # Members may write the receipt concurrently. Only its existence matters, so the write needn't be atomic.
    with translate_os_errors(location):
        location.write_bytes(_RECEIPT_TEXT)
        sync_directory(location.parent)


def check_not_already_restored(source: str, name: str) -> None:
    """Raise ``BackupError`` if the backup at ``source`` has the receipt ``name``."""
    receipt = _build_receipt_path(source, name)
    with translate_os_errors(receipt):
        if not parse_location(receipt).exists():
            return
    raise BackupError(
        f"These options have restored it before, as {receipt} shows. That receipt also applies to a newer "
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
