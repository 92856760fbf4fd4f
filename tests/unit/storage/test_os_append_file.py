"""Tests for ``OsAppendFile``: zero-filling ahead of small appends, and page cache eviction."""

import errno
import os
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from raftkv.storage.disk import OsAppendFile

pytestmark = pytest.mark.skipif(not hasattr(os, "posix_fallocate"), reason="nothing is allocated in advance")


def test_zero_fill_never_overwrites_appended_data(tmp_path: Path) -> None:
    random = Random(1)
    path = tmp_path / "log"
    expected = b""
    with closing(OsAppendFile(path, preallocate_bytes=200_000)) as file:
        for _ in range(200):
            if random.random() < 0.1:
                expected = expected[: random.randint(0, len(expected))]
                file.rewind(len(expected))
            file.append(data := random.randbytes(random.choice((1, 3_000, 16_000, 150_000))))
            expected += data
    assert path.read_bytes() == expected


def test_zero_fill_ignores_full_disk_but_raises_io_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = iter((errno.ENOSPC, errno.EIO))

    def fail(*arguments: object) -> None:
        raise OSError(next(errors), "injected")

    monkeypatch.setattr(os, "pwrite", fail)
    with closing(OsAppendFile(tmp_path / "log", preallocate_bytes=10)) as file:
        file.append(b"a")
        with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
            file.append(b"beyond the zeros")


def test_sync_requests_page_cache_eviction_once_per_synced_range(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    dropped: list[tuple[int, int]] = []

    def advise(fd: int, offset: int, size_bytes: int, advice: int) -> None:
        assert advice == os.POSIX_FADV_DONTNEED
        dropped.append((offset >> 20, size_bytes >> 20))
        raise OSError(errno.ENOSYS, "a sync must not fail for this")

    monkeypatch.setattr(os, "posix_fadvise", advise)
    with closing(OsAppendFile(tmp_path / "log")) as file:
        for size_kib in (1_000, 100, 100, 2_048):
            file.append(bytes(size_kib << 10))
            file.sync()
        file.append(bytes(1 << 20))
    assert dropped == [(0, 1), (1, 2)], "in MiB; each once, and without the end, to which more is appended"
