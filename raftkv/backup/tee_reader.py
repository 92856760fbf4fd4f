"""A reader that copies its input, so that a snapshot can be verified and saved in one pass."""

from collections.abc import Callable

from raftkv.storage.files import ReadableFile


class TeeReader:
    """A ``ReadableFile`` that also passes all data that is read to ``write``."""

    def __init__(self, source: ReadableFile, write: Callable[[bytes], object]) -> None:
        self._source = source
        self._write = write

    def read(self, size_bytes: int) -> bytes:
        data = self._source.read(size_bytes)
        self._write(data)
        return data

    def close(self) -> None:
        self._source.close()
