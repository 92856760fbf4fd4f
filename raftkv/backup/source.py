"""Opens what a backup is read from: a file, or a moment of a continuous backup."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import IO, Any, NamedTuple

from raftkv.backup.download import destination
from raftkv.backup.errors import BackupError, start_errors_translated
from raftkv.backup.parts import opened
from raftkv.backup.progress import Progress


def extract(
    source: str | Path, file: str | Path, *, moment: datetime | None = None, progress: Progress | None = None
) -> dict[str, Any]:
    """Save one moment of a continuous backup as an ordinary backup file.

    Args:
        source: The directory or URL of the continuous backup.
        file: The file to write. It appears only when it is complete, and replaces an existing file.
        moment: The time to save, with a time zone. None: the end of the backup.
        progress: A callback that is told how far the work is.

    Returns:
        The name of the ``file``, its size in ``bytes``, and its ``moment``.

    Raises:
        BackupError: The moment can't be restored, or the file can't be written.
    """
    with opened_backup(source, moment, progress) as backup, destination(Path(file)) as sink:
        backup.file.seek(0)
        shutil.copyfileobj(backup.file, sink)
    return {"file": str(file), "moment": backup.moment, "bytes": sink.size_bytes}


class OpenBackup(NamedTuple):
    """A backup file that is open for reading.

    Attributes:
        source: The name that the caller has given.
        file: The file. For a continuous backup, it is a temporary file with the chosen moment.
        moment: That moment as text, or None if the backup isn't continuous.
    """

    source: str
    file: IO[bytes]
    moment: str | None

    @property
    def path(self) -> Path:
        """The name of the file in messages."""
        return Path(self.source.rpartition("://")[2])

    def describe(self) -> dict[str, Any]:
        """Return the source and the moment as JSON."""
        return {"file": self.source} | ({} if self.moment is None else {"moment": self.moment})


def is_continuous(source: str | Path) -> bool:
    """Return whether ``source`` is a URL or a directory."""
    return "://" in str(source) or Path(source).is_dir()


@contextmanager
def opened_backup(
    source: str | Path, moment: datetime | None, progress: Progress | None
) -> Iterator[OpenBackup]:
    """Open a file or a continuous backup. Raises ``BackupError``, also for a ``StartError`` in the block."""
    source = os.fspath(source)
    if moment is not None and moment.utcoffset() is None:
        raise BackupError(f"the moment {moment} has no time zone: give one, such as tzinfo=datetime.UTC")
    with start_errors_translated():
        if is_continuous(source):
            from raftkv.backup.continuous.bucket import Bucket  # noqa: PLC0415 - needs an extra
            from raftkv.backup.continuous.replay import backup_at  # noqa: PLC0415

            with backup_at(Bucket.at(source), moment, progress) as (file, restored):
                yield OpenBackup(source, file, restored)
        elif moment is not None:
            raise BackupError(
                f"{source} is a file, with a single moment: only a continuous backup has others"
            )
        else:
            with opened(Path(source)) as file:
                yield OpenBackup(source, file, None)
