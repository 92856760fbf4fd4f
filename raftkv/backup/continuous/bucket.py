"""The storage of a continuous backup: a path in an object store, or a directory.

Object stores differ, so little is asked of them. Names are flat. Each object is written once, by a request
that must not replace another. Listings are sorted here. Each object has a checksum of its name and content::

    0 magic `raftkvCB`, 8 CRC-32C of the name and all that follows, 12 version u8, 13 the content, by zlib
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import google_crc32c
from obstore.exceptions import AlreadyExistsError
from obstore.store import LocalStore, ObjectStore

from raftkv.backup import s3
from raftkv.backup.continuous.directory import BackupDirectory, check_mounted
from raftkv.backup.errors import BackupError, DestinationFull
from raftkv.backup.store_errors import is_missing_object, translate_store_errors

_MAGIC = b"raftkvCB"
_VERSION = b"\x01"
_BODY_OFFSET = len(_MAGIC) + 4
_OWNER_OBJECT = "owner.raftkv"


class UnreadableObjectError(Exception):
    """The object ``name`` is missing or damaged."""

    def __init__(self, name: str, what: str) -> None:
        super().__init__(f"the object {name} is {what}")
        self.name = name
        self.is_missing = what == "missing"


class BackupBucket:
    """Reads and writes the objects of a continuous backup.

    All methods are thread-safe, and raise ``BackupError`` if the store can't be used.
    """

    def __init__(self, url: str, store: ObjectStore, directory: Path | None = None) -> None:
        """Wrap ``store``. If it is on a local disk, ``directory`` is its path."""
        self.url = url
        self._store = store
        self._directory = None if directory is None else BackupDirectory(directory, _OWNER_OBJECT)

    @staticmethod
    def from_url(url: str, *, create: bool = False) -> BackupBucket:
        """Open the bucket at ``url``, which is ``s3://BUCKET/PATH`` or a directory.

        With ``create``, a missing directory is created.
        """
        with translate_store_errors(url):
            if url.startswith("s3://"):
                return BackupBucket(url, s3.connect(url))
            if "://" in url:
                raise BackupError(f"{url} is neither a directory nor a URL such as s3://BUCKET/PATH")
            directory = Path(url).absolute()
            if directory.is_file():
                raise BackupError(f"{url} is a file, but a continuous backup needs a directory")
            if create:
                check_mounted(directory)

                # The parent isn't created, because it may belong to a disk that isn't mounted.
                if not directory.parent.is_dir():
                    raise BackupError(f"{url} can't be created: {directory.parent} isn't a directory")
                directory.mkdir(mode=0o700, exist_ok=True)
            return BackupBucket(url, LocalStore(directory), directory)

    def list_object_sizes(self) -> dict[str, int]:
        """Return the size of each object in bytes, by its name."""
        with translate_store_errors(self.url):
            if self._directory is not None:
                self._directory.check_available()
            return {each["path"]: each["size"] for each in self._store.list_with_delimiter()["objects"]}

    def read(self, name: str) -> bytes:
        """Return the content of an object. Raises ``UnreadableObjectError`` if it is missing or damaged."""
        with translate_store_errors(self.url):
            try:
                data = s3.download(self._store, name)
            except FileNotFoundError as error:
                if not is_missing_object(error):
                    raise
                raise UnreadableObjectError(name, "missing") from None
        body = data[_BODY_OFFSET:]
        if not body or data[:_BODY_OFFSET] != _build_header(name, body):
            raise UnreadableObjectError(name, "damaged")
        if body[:1] != _VERSION:
            raise BackupError(
                f"{self.url}: {name} was written by a later release of raftkv. Use that release"
            )
        return zlib.decompress(body[1:])

    def create(self, name: str, content: bytes) -> None:
        """Store an object durably. It may exist already, but only with the same content."""
        # If a response is lost, the request is repeated, and finds the object that it has written itself.
        if not self._put_if_absent(name, content) and not self._has_content(name, content):
            raise BackupError(f"{self.url}: {name} exists already, with other content")

    def delete(self, names: Sequence[str]) -> None:
        """Delete the objects in the given order. Missing objects are skipped."""
        with translate_store_errors(self.url):
            for name in names:
                with suppress(FileNotFoundError):
                    self._store.delete(name)

    def read_owner_id(self) -> str | None:
        """Return the id of the cluster that has claimed the bucket, or None if the claim can't be read."""
        try:
            return self.read(_OWNER_OBJECT).decode()
        except UnreadableObjectError:
            return None

    def claim_ownership(self, cluster_id: str) -> bool:
        """Reserve the bucket for a cluster, unless another cluster owns it.

        Returns whether this cluster is the owner. Also checks that the store lists its objects, and doesn't
        replace them.
        """
        content = cluster_id.encode()
        try:
            owner = self.read(_OWNER_OBJECT)
        except UnreadableObjectError:
            self._put_if_absent(_OWNER_OBJECT, content)
            try:
                owner = self.read(_OWNER_OBJECT)
            except UnreadableObjectError as error:
                raise BackupError(f"{self.url}: {error}. Delete it, and try again") from error
        if _OWNER_OBJECT not in self.list_object_sizes():
            raise BackupError(
                f"{self.url} can't be used, because its listing lacks {_OWNER_OBJECT}, which is stored there. Use a "
                "server that lists new objects at once, or a directory"
            )

        # A full bucket is accepted, so that the command can start and delete old objects.
        with suppress(DestinationFull):
            if owner == content and self._put_if_absent(_OWNER_OBJECT, content):
                raise BackupError(
                    f"{self.url} can't be used, because its server ignores If-None-Match: it would replace "
                    "objects. Use another server, or a directory"
                )
        return owner == content

    def _has_content(self, name: str, content: bytes) -> bool:
        try:
            return self.read(name) == content
        except UnreadableObjectError:
            return False

    def _put_if_absent(self, name: str, content: bytes) -> bool:
        """Write an object. Returns False if it exists already."""
        body = _VERSION + zlib.compress(content, 1)
        with translate_store_errors(self.url):
            if self._directory is not None:
                return self._directory.create_file(name, _build_header(name, body) + body)
            try:
                s3.upload(self._store, name, _build_header(name, body) + body, "create")
            except AlreadyExistsError:
                return False
        return True


def _build_header(name: str, body: bytes) -> bytes:
    checksum: int = google_crc32c.extend(google_crc32c.value(name.encode()), body)
    return _MAGIC + checksum.to_bytes(4, "little")
