"""Reads an object in S3 like a file, with or without the server's support for ranges."""

from __future__ import annotations

import io
import os
from typing import TYPE_CHECKING, Any

from obstore.exceptions import GenericError
from obstore.store import ObjectStore

from raftkv.backup.errors import BackupError
from raftkv.backup.s3 import DOWNLOAD_ATTEMPTS
from raftkv.backup.store_errors import is_range_unsupported, translate_store_errors

if TYPE_CHECKING:
    from obstore import BytesStream, GetResult

CHUNK_BYTES = 16 << 10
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
        self._supports_ranges = True
        self._offset = 0

        # These are the pieces that the response still has, or None if it has broken off.
        self._stream: BytesStream | None = None

        # This is the last piece that has arrived, and where it begins in the object.
        self._chunk = memoryview(b"")
        self._chunk_offset = 0

        with translate_store_errors(url):
            response = store.get(name)
            self._size_bytes = response.meta["size"]
            self._e_tag = response.meta["e_tag"]
            self._open_stream(response)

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
        with translate_store_errors(self._url):
            self._fill_buffer()
        data = self._chunk[self._offset - self._chunk_offset :][: len(buffer)]
        buffer[: len(data)] = data
        self._offset += len(data)
        return len(data)

    def close(self) -> None:
        # Dropping the response closes its connection.
        self._stream = None
        super().close()

    @property
    def _chunk_end(self) -> int:
        return self._chunk_offset + len(self._chunk)

    def _fill_buffer(self) -> None:
        """Receive pieces until the last one has the byte at the current offset."""
        failures = 0
        while not self._chunk_offset <= self._offset < self._chunk_end:
            is_behind = self._offset < self._chunk_offset
            is_far = self._supports_ranges and self._offset > self._chunk_end + CHUNK_BYTES
            if self._stream is None or is_behind or is_far:
                self._open_stream(self._request_object())
                continue
            try:
                piece = next(self._stream)
            except GenericError:
                self._stream = None
                failures += 1
                if failures == DOWNLOAD_ATTEMPTS:
                    raise
            except StopIteration:
                raise BackupError(f"{self._url}: the server sent only a part of it. Try again") from None
            else:
                self._chunk_offset = self._chunk_end
                self._chunk = memoryview(piece)

    def _request_object(self) -> GetResult:
        """Request the object from the current offset on, or else from its beginning."""
        if self._supports_ranges:
            try:
                return self._store.get(self._name, options={"range": (self._offset, self._size_bytes)})
            except GenericError as error:
                if not is_range_unsupported(error):
                    raise
                self._supports_ranges = False
        return self._store.get(self._name)

    def _open_stream(self, response: GetResult) -> None:
        # The version is compared here, because not every server checks If-Match.
        if (response.meta["size"], response.meta["e_tag"]) != (self._size_bytes, self._e_tag):
            raise BackupError(f"{self._url}: it was replaced during the download. Try again")
        self._chunk = memoryview(b"")
        self._chunk_offset = response.range[0]
        self._stream = response.stream(CHUNK_BYTES)
