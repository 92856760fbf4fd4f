"""Reads an object in S3 like a file, with or without the server's support for ranges."""

from __future__ import annotations

import io
import os
from typing import TYPE_CHECKING, Any

from obstore.exceptions import GenericError
from obstore.store import ObjectStore

from raftkv.backup.errors import BackupError
from raftkv.backup.s3 import DOWNLOAD_ATTEMPTS
from raftkv.backup.store_errors import explained, is_about_ranges

if TYPE_CHECKING:
    from obstore import BytesStream, GetResult

PIECE_BYTES = 16 << 10
"""The least that is received at once, which is enough for the header of a backup."""


class S3Reader(io.RawIOBase):
    """Reads one version of an object. The constructor and all reads raise ``BackupError``.

    One response is read for as long as possible. After a jump or a broken connection, the rest of the object
    is requested as a range. If the server has no ranges, the bytes before that position are read and dropped.
    """

    def __init__(self, url: str, store: ObjectStore, name: str) -> None:
        self._url = url
        self._store = store
        self._name = name
        self._has_ranges = True
        self._offset = 0

        # These are the pieces that the response still has, or None if it has broken off.
        self._pieces: BytesStream | None = None

        # This is the last piece that has arrived, and where it begins in the object.
        self._piece = memoryview(b"")
        self._piece_at = 0

        with explained(url):
            response = store.get(name)
            self._size_bytes = response.meta["size"]
            self._e_tag = response.meta["e_tag"]
            self._begin(response)

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        origins = {os.SEEK_SET: 0, os.SEEK_CUR: self._offset, os.SEEK_END: self._size_bytes}
        self._offset = origins[whence] + offset
        return self._offset

    def readinto(self, buffer: Any) -> int:
        if self._offset >= self._size_bytes:
            return 0
        with explained(self._url):
            self._receive()
        data = self._piece[self._offset - self._piece_at :][: len(buffer)]
        buffer[: len(data)] = data
        self._offset += len(data)
        return len(data)

    def close(self) -> None:
        # Dropping the response closes its connection.
        self._pieces = None
        super().close()

    @property
    def _piece_end(self) -> int:
        return self._piece_at + len(self._piece)

    def _receive(self) -> None:
        """Receive pieces until the last one has the byte at the current offset."""
        failures = 0
        while not self._piece_at <= self._offset < self._piece_end:
            is_behind = self._offset < self._piece_at
            is_far = self._has_ranges and self._offset > self._piece_end + PIECE_BYTES
            if self._pieces is None or is_behind or is_far:
                self._begin(self._request())
                continue
            try:
                piece = next(self._pieces)
            except GenericError:
                self._pieces = None
                failures += 1
                if failures == DOWNLOAD_ATTEMPTS:
                    raise
            except StopIteration:
                raise BackupError(f"{self._url}: the server sent only a part of it. Try again") from None
            else:
                self._piece_at = self._piece_end
                self._piece = memoryview(piece)

    def _request(self) -> GetResult:
        """Request the object from the current offset on, or else from its beginning."""
        if self._has_ranges:
            try:
                return self._store.get(self._name, options={"range": (self._offset, self._size_bytes)})
            except GenericError as error:
                if not is_about_ranges(error):
                    raise
                self._has_ranges = False
        return self._store.get(self._name)

    def _begin(self, response: GetResult) -> None:
        # The version is compared here, because not every server checks If-Match.
        if (response.meta["size"], response.meta["e_tag"]) != (self._size_bytes, self._e_tag):
            raise BackupError(f"{self._url}: it was replaced during the download. Try again")
        self._piece = memoryview(b"")
        self._piece_at = response.range[0]
        self._pieces = response.stream(PIECE_BYTES)
