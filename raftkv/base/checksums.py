"""CRC-32C, the checksum of the stored formats and of the snapshot stream."""

from fastcrc.crc32 import iscsi

# fastcrc releases the GIL for 16 KiB or more. Its work takes a microsecond, but regaining the GIL from a busy
# thread takes a whole switch interval. So it only gets smaller pieces.
_PIECE_BYTES = (16 << 10) - 256


def crc32c(data: bytes | bytearray | memoryview, previous: int = 0) -> int:
    """Return the checksum of ``data``. To continue a checksum, pass it as ``previous``."""
    if len(data) <= _PIECE_BYTES:
        return iscsi(data, previous)
    with memoryview(data) as view:
        for start in range(0, len(view), _PIECE_BYTES):
            previous = iscsi(view[start : start + _PIECE_BYTES], previous)
    return previous
