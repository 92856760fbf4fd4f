"""Tests for CRC-32C. Google's library computed the checksums of the data that older releases stored."""

import random

import google_crc32c
import pytest

from raftkv.base.checksums import _PIECE_BYTES, crc32c


@pytest.mark.mostly_slow
@pytest.mark.parametrize("center", [0, 256, 4096, _PIECE_BYTES, 2 * _PIECE_BYTES, 1 << 20])
def test_checksum_equals_that_of_googles_library(center: int) -> None:
    rng = random.Random(center)
    longest = rng.randbytes(center + 40)
    for length in range(max(0, center - 40), center + 40):
        data = longest[:length]
        assert crc32c(data) == crc32c(bytearray(data)) == google_crc32c.value(data)
        for previous in (0xFFFFFFFF, rng.getrandbits(32)):
            assert crc32c(memoryview(longest)[:length], previous) == google_crc32c.extend(previous, data)
