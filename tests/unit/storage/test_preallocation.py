"""Tests for file preallocation in ``OsFileSystem``."""

import errno
import os
from pathlib import Path

import pytest

from raftkv.storage.disk import OsFileSystem

PREALLOCATE_BYTES = 64 << 10

requires_fallocate = pytest.mark.skipif(
    not hasattr(os, "posix_fallocate"), reason="files grow as they are filled here"
)


@requires_fallocate
def test_preallocated_file_grows_in_steps_and_is_trimmed_on_close(tmp_path: Path) -> None:
    path = tmp_path / "log"
    file = OsFileSystem().create(path, preallocate_bytes=PREALLOCATE_BYTES)
    content = b""
    sizes = set()
    for i in range(100):
        content += (data := bytes([i + 1]) * 3000)
        file.append(data)
        file.sync()
        assert path.read_bytes().rstrip(b"\0") == content
        sizes.add(path.stat().st_size)
    assert len(sizes) <= len(content) // PREALLOCATE_BYTES + 1, "it grows by leaps"
    assert all(size <= len(content) + PREALLOCATE_BYTES for size in sizes)
    file.close()
    assert path.read_bytes() == content


@requires_fallocate
def test_append_larger_than_preallocation_step_is_written_in_full(tmp_path: Path) -> None:
    file = OsFileSystem().create(tmp_path / "log", preallocate_bytes=100)
    for _ in range(3):
        file.append(b"x" * 1000)
    file.close()
    assert (tmp_path / "log").read_bytes() == b"x" * 3000


def test_file_without_preallocation_contains_only_appended_bytes(tmp_path: Path) -> None:
    file = OsFileSystem().create(tmp_path / "log")
    file.append(b"abc")
    assert (tmp_path / "log").read_bytes() == b"abc"


@requires_fallocate
@pytest.mark.parametrize("error", [errno.ENOSPC, errno.EOPNOTSUPP], ids=errno.errorcode.get)
def test_appends_succeed_without_padding_when_fallocate_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: int
) -> None:
    def failing_fallocate(*_: int) -> None:
        raise OSError(error, os.strerror(error))

    monkeypatch.setattr(os, "posix_fallocate", failing_fallocate)
    file = OsFileSystem().create(tmp_path / "log", preallocate_bytes=PREALLOCATE_BYTES)
    for _ in range(3):
        file.append(b"abc")
        file.sync()
    assert (tmp_path / "log").read_bytes() == b"abc" * 3
    file.close()
    assert (tmp_path / "log").read_bytes() == b"abc" * 3
