"""Opens what a backup is read from: a file, or a moment of a continuous backup."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import datetime
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, NamedTuple

from raftkv.backup.download import destination
from raftkv.backup.errors import BackupError, os_errors_translated, start_errors_translated
from raftkv.backup.locations import location_of
from raftkv.backup.parts import opened
from raftkv.backup.progress import Progress, step

if TYPE_CHECKING:
    from raftkv.backup.s3_path import S3Path

_PIECE_BYTES = 8 << 20


def extract(
    source: str | Path, file: str | Path, *, moment: datetime | None = None, progress: Progress | None = None
) -> dict[str, Any]:
    """Save one moment of a continuous backup as an ordinary backup file.

    Args:
        source: The directory or URL of the continuous backup.
        file: The file or S3 URL to write. It appears only when it is complete, and replaces an existing file.
        moment: The time to save, with a time zone. None: the end of the backup.
        progress: A callback that is told how far the work is.

    Returns:
        The name of the ``file``, its size in ``bytes``, and its ``moment``.

    Raises:
        BackupError: The moment can't be restored, or the file can't be written.
    """
    with opened_backup(source, moment, progress) as backup, destination(file) as sink:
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
    """Return whether ``source`` may be a continuous backup: a URL or a directory."""
    return "://" in str(source) or Path(source).is_dir()


@contextmanager
def opened_backup(
    source: str | Path, moment: datetime | None, progress: Progress | None
) -> Iterator[OpenBackup]:
    """Open a file or a continuous backup. Raises ``BackupError``, also for a ``FatalNodeError`` in the block."""
    source = os.fspath(source)
    if moment is not None and moment.utcoffset() is None:
        raise BackupError(f"the moment {moment} has no time zone: give one, such as tzinfo=datetime.UTC")
    with start_errors_translated():
        location = location_of(source)
        if is_continuous(source) and not location.is_file():
            from raftkv.backup.continuous.bucket import Bucket  # noqa: PLC0415 - needs an extra
            from raftkv.backup.continuous.replay import backup_at  # noqa: PLC0415

            with backup_at(Bucket.at(source), moment, progress) as (file, restored):
                yield OpenBackup(source, file, restored)
        elif moment is not None:
            raise BackupError(
                f"{source} is a file, with a single moment: only a continuous backup has others"
            )
        else:
            with opened(location) if isinstance(location, Path) else _downloaded(location, progress) as file:
                yield OpenBackup(source, file, None)


@contextmanager
def _downloaded(path: S3Path, progress: Progress | None) -> Iterator[IO[bytes]]:
    """Yield a temporary copy of the object, because a backup is read several times."""
    with ExitStack() as stack:
        with os_errors_translated("the backup can't be written to TMPDIR"), path.opened() as remote:
            file = stack.enter_context(tempfile.TemporaryFile())
            with step(progress, "bytes downloaded", remote.seek(0, os.SEEK_END)) as advance:
                remote.seek(0)
                while piece := remote.read(_PIECE_BYTES):
                    advance(file.write(piece))
            file.flush()
        yield file
