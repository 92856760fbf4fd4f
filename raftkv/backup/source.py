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

from raftkv.backup.download import open_destination
from raftkv.backup.errors import BackupError, translate_node_errors, translate_os_errors
from raftkv.backup.locations import parse_location
from raftkv.backup.parts import open_seekable
from raftkv.backup.progress import Progress, track_progress

if TYPE_CHECKING:
    from raftkv.backup.s3_path import S3Path

_CHUNK_BYTES = 8 << 20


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
    with open_backup(source, moment, progress) as backup, open_destination(file) as sink:
        backup.file.seek(0)
        shutil.copyfileobj(backup.file, sink)
    return {"file": str(file), "moment": backup.point_in_time, "bytes": sink.size_bytes}


class BackupFile(NamedTuple):
    """A backup file that is open for reading.

    Attributes:
        source: The name that the caller has given.
        file: The file. For a continuous backup, it is a temporary file with the chosen moment.
        moment: That moment as text, or None if the backup isn't continuous.
    """

    source: str
    file: IO[bytes]
    point_in_time: str | None

    @property
    def path(self) -> Path:
        """The name of the file in messages."""
        return Path(self.source.rpartition("://")[2])

    def describe(self) -> dict[str, Any]:
        """Return the source and the moment as JSON."""
        return {"file": self.source} | ({} if self.point_in_time is None else {"moment": self.point_in_time})


def is_continuous(source: str | Path) -> bool:
    """Return whether ``source`` may be a continuous backup: a URL or a directory."""
    return "://" in str(source) or Path(source).is_dir()


@contextmanager
def open_backup(
    source: str | Path, moment: datetime | None, progress: Progress | None
) -> Iterator[BackupFile]:
    """Open a file or a continuous backup. Raises ``BackupError``, also for a ``FatalNodeError`` in the block."""
    source = os.fspath(source)
    if moment is not None and moment.utcoffset() is None:
        raise BackupError(f"the moment {moment} has no time zone: give one, such as tzinfo=datetime.UTC")
    with translate_node_errors():
        location = parse_location(source)
        if is_continuous(source) and not location.is_file():
            from raftkv.backup.continuous.bucket import BackupBucket  # noqa: PLC0415 - needs an extra
            from raftkv.backup.continuous.replay import open_backup_at  # noqa: PLC0415

            with open_backup_at(BackupBucket.from_url(source), moment, progress) as (file, restored):
                yield BackupFile(source, file, restored)
        elif moment is not None:
            raise BackupError(
                f"{source} is a file, with a single moment: only a continuous backup has others"
            )
        else:
            with (
                open_seekable(location)
                if isinstance(location, Path)
                else _download_to_temp_file(location, progress) as file
            ):
                yield BackupFile(source, file, None)


@contextmanager
def _download_to_temp_file(path: S3Path, progress: Progress | None) -> Iterator[IO[bytes]]:
    """Yield a temporary copy of the object, because a backup is read several times."""
    with ExitStack() as stack:
        with translate_os_errors("the backup can't be written to TMPDIR"), path.open_reader() as remote:
            file = stack.enter_context(tempfile.TemporaryFile())
            with track_progress(progress, "bytes downloaded", remote.seek(0, os.SEEK_END)) as advance:
                remote.seek(0)
                while piece := remote.read(_CHUNK_BYTES):
                    advance(file.write(piece))
            file.flush()
        yield file
