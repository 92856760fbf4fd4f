"""A ``pathlib``-style interface for backup files in S3. Each file is stored unchanged as one object."""

import io
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import IO

from obstore.exceptions import AlreadyExistsError, PermissionDeniedError
from obstore.store import ObjectStore

from raftkv.backup import s3
from raftkv.backup.errors import BackupError
from raftkv.backup.s3_reader import CHUNK_BYTES, S3Reader
from raftkv.backup.store_errors import (
    is_archived_object_error,
    is_missing_object_error,
    is_write_conflict,
    translate_store_errors,
)


@dataclass(frozen=True, order=True)
class S3Path:
    """An object or a directory (key prefix) in an S3 bucket, with a subset of ``Path``'s methods.

    Except for ``is_dir``, methods that access the store raise ``BackupError`` if it can't be used.
    """

    bucket: str
    key: str
    store: ObjectStore = field(compare=False)

    @staticmethod
    def from_url(url: str) -> S3Path:
        """Create a path from a URL of the form ``s3://BUCKET/PATH``."""
        bucket, _, key = url.removeprefix("s3://").partition("/")
        with translate_store_errors(url):
            return S3Path(bucket, key.strip("/"), s3.create_s3_store(f"s3://{bucket}"))

    def __str__(self) -> str:
        return f"s3://{self.bucket}/{self.key}".removesuffix("/")

    def __truediv__(self, name: str) -> S3Path:
        return S3Path(self.bucket, f"{self.key}/{name}".removeprefix("/"), self.store)

    @property
    def name(self) -> str:
        return self.key.rpartition("/")[2]

    def iterdir(self) -> list[S3Path]:
        with translate_store_errors(str(self)):
            objects = self.store.list_with_delimiter(self.key or None)["objects"]
        return [S3Path(self.bucket, metadata["path"], self.store) for metadata in objects]

    def is_dir(self) -> bool:
        """Return whether this is the bucket's root or contains objects. Returns False if listing fails."""
        with suppress(BackupError):
            return not self.key or bool(self.iterdir())
        return False

    def is_file(self) -> bool:
        """Return whether the object exists, isn't empty, and these credentials may read it."""
        # A policy that only allows PATH/* denies access to PATH itself. Some servers, such as SeaweedFS,
        # serve a directory as an empty object, even after its files were deleted.
        return bool(self._find_by_reading(min_bytes=1))

    def exists(self) -> bool:
        """Return whether the object is known to exist. Unlike ``Path.exists``, false for a directory."""
        return bool(self._find_by_reading_or_listing())

    def _find_by_reading(self, *, min_bytes: int = 0) -> bool | None:
        """Return whether the object exists with at least ``min_bytes``, or None if access is denied.

        S3 denies access to an existing object without the permission to read, and to a missing object without
        the permission to list.
        """
        with translate_store_errors(str(self)):
            try:
                # Use GET, because a HEAD response has no body that would explain an error.
                return bool(self.key) and self.store.get(self.key).meta["size"] >= min_bytes
            except PermissionDeniedError as error:
                if is_archived_object_error(error):
                    return True
                if "<Code>AccessDenied<" not in str(error):
                    raise
                return None
            except FileNotFoundError as error:
                if not is_missing_object_error(error):
                    raise
                return False

    def _find_by_reading_or_listing(self) -> bool | None:
        """Return whether the object exists, or None if it can neither be read nor listed."""
        if (is_found := self._find_by_reading()) is not None:
            return is_found
        with suppress(BackupError):
            return self in S3Path(self.bucket, self.key.rpartition("/")[0], self.store).iterdir()
        return None

    def unlink(self, *, missing_ok: bool) -> None:
        with translate_store_errors(str(self)):
            try:
                self.store.delete(self.key)
            except FileNotFoundError:
                if not missing_ok:
                    raise

    def upload(self, file: IO[bytes], *, may_replace: bool = True) -> None:
        """Upload ``file`` from its start, atomically creating or replacing the object."""
        is_found = False if may_replace else self._find_by_reading_or_listing()
        try:
            with translate_store_errors(str(self)):
                if is_found is None:
                    # Not all servers have conditional writes, so they are the last resort.
                    is_found = not self._upload_if_absent(file)
                elif not is_found:
                    s3.upload(self.store, self.key, file, "overwrite")
        except BackupError as error:
            raise BackupError(f"the upload of the backup failed: {error}") from error
        if is_found:
            raise BackupError(f"{self} already exists, and wasn't replaced: choose another name")

    def _upload_if_absent(self, file: IO[bytes]) -> bool:
        """Upload ``file`` with a conditional write. Return False if the object exists."""
        # obstore has no conditional multipart upload, so an empty object reserves the name for a large file.
        is_large = file.seek(0, io.SEEK_END) > s3.PART_BYTES
        try:
            s3.upload(self.store, self.key, b"" if is_large else file, "create")
        except AlreadyExistsError as error:
            if is_write_conflict(error):
                raise
            return False
        if is_large:
            self._replace_reservation(file)
        return True

    def _replace_reservation(self, file: IO[bytes]) -> None:
        """Upload ``file`` over the empty object that reserves its name. After a failure, free the name."""
        try:
            with translate_store_errors(str(self)):
                s3.upload(self.store, self.key, file, "overwrite")
        except BaseException as error:
            try:
                self.unlink(missing_ok=True)
            except BackupError:
                if isinstance(error, BackupError):
                    raise BackupError(
                        f"{error}. An empty object, which is no backup, may remain under that name. To try "
                        "again, choose another name"
                    ) from error
            raise

    @contextmanager
    def open_reader(self) -> Iterator[IO[bytes]]:
        """Yield the object as a file, which is downloaded as it is read."""
        with io.BufferedReader(S3Reader(str(self), self.store, self.key), CHUNK_BYTES) as file:
            yield file
