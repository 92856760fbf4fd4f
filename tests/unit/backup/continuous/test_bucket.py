"""Tests for BackupBucket: object names, the object format, and validation of the destination."""

import os
import shutil
from pathlib import Path
from typing import Any

import pytest
from obstore.store import MemoryStore

from raftkv.backup import BackupError
from raftkv.backup.continuous import bucket as bucket_module
from raftkv.backup.continuous.bucket import BackupBucket, UnreadableObjectError
from raftkv.backup.continuous.catalog import (
    BackupChain,
    LogSegmentInfo,
    StoredSnapshotInfo,
    group_into_chains,
)

A = "a" * 16
B = "b" * 16


def test_object_store_that_ignores_if_none_match_header_is_rejected() -> None:
    class Careless(MemoryStore):
        def put(self, path: str, file: Any, **_: Any) -> Any:
            return super().put(path, file)

    with pytest.raises(BackupError, match="ignores If-None-Match"):
        BackupBucket("there", Careless()).try_claim_ownership(A)


def test_object_names_are_flat_and_parse_back_into_sorted_chain() -> None:
    chain = BackupChain(
        A,
        B,
        [LogSegmentInfo(9, 10, 1, 2), LogSegmentInfo(10, 1 << 62, 3, 1 << 46)],
        [StoredSnapshotInfo(9, 5, 12)],
    )
    names = list(map(chain.segment_name, chain.segments))
    assert len(set(map(len, names))) == 1
    names += chain.chunk_names(chain.snapshots[0])
    assert not any("/" in name for name in names)
    (listed,) = group_into_chains(dict.fromkeys([*reversed(names), "notes.txt", f"x/{names[0]}"], 0)).values()
    assert (listed.segments, listed.snapshots) == (chain.segments, chain.snapshots)


def test_renamed_truncated_or_modified_object_is_reported_corrupt() -> None:
    store = MemoryStore()
    bucket = BackupBucket("there", store)
    bucket.create("one", b"content")
    data = bytes(store.get("one").bytes())
    store.put("renamed", data)
    with pytest.raises(UnreadableObjectError, match="corrupt"):
        bucket.read("renamed")
    for at in range(len(data)):
        for changed in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            store.put("one", changed)
            with pytest.raises(UnreadableObjectError, match="corrupt"):
                bucket.read("one")


def test_newer_object_format_is_reported_as_from_later_release(monkeypatch: pytest.MonkeyPatch) -> None:
    bucket = BackupBucket("there", MemoryStore())
    with monkeypatch.context() as later:
        later.setattr(bucket_module, "_VERSION", b"\x02")
        bucket.create("one", b"")
    with pytest.raises(BackupError, match="a later release"):
        bucket.read("one")


def test_backup_directory_and_objects_are_owner_only_and_fsynced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
    directory = tmp_path / "backup"
    BackupBucket.from_url(str(directory), create=True).create("one", b"")
    stats = [path.stat() for path in (*directory.iterdir(), directory)]
    assert synced == [stat.st_ino for stat in stats]
    assert [stat.st_mode & 0o777 for stat in stats] == [0o600, 0o700]


@pytest.mark.parametrize("is_mount_point", [False, True])
def test_bucket_fails_without_writing_while_disk_is_unmounted(tmp_path: Path, is_mount_point: bool) -> None:
    directory = tmp_path / "backup"
    away = tmp_path / "away"
    bucket = BackupBucket.from_url(str(directory), create=True)
    bucket.try_claim_ownership(A)
    directory.rename(away)
    if is_mount_point:
        directory.mkdir()
    for use in (
        bucket.list_object_sizes,
        lambda: bucket.create("one", b""),
        lambda: bucket.try_claim_ownership(A),
    ):
        with pytest.raises(BackupError, match="Mount the disk again"):
            use()
    assert (directory.exists(), list(directory.glob("*"))) == (is_mount_point, [])

    # A remounted disk may have different device and inode numbers. This copy simulates that.
    shutil.copytree(away, directory, dirs_exist_ok=True)
    bucket.create("one", b"")
    (directory / "owner.raftkv").unlink()
    assert bucket.try_claim_ownership(A), "the same directory may be emptied"


def test_destination_on_unmounted_fstab_disk_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (point := tmp_path / "my disk").mkdir()
    row = f"server:/x {tmp_path}/my\\040disk nfs defaults 0 0\n"
    (fstab := tmp_path / "fstab").write_text(f"# {tmp_path}\n\n{row}")
    (mounts := tmp_path / "mounts").write_text("/dev/a / ext4 rw 0 0\n")
    monkeypatch.setattr("raftkv.backup.continuous.directory._CONFIGURED_MOUNTS", fstab)
    monkeypatch.setattr("raftkv.backup.continuous.directory._MOUNTS", mounts)
    with pytest.raises(BackupError, match="my disk isn't mounted"):
        BackupBucket.from_url(f"{point}/backup", create=True)
    assert not list(point.iterdir())
    BackupBucket.from_url(f"{tmp_path}/elsewhere", create=True)
    mounts.write_text(row)
    BackupBucket.from_url(f"{point}/backup", create=True)


def test_invalid_destination_is_rejected_with_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    monkeypatch.delenv("AWS_ALLOW_HTTP", raising=False)
    destinations = {
        f"{tmp_path}/file": "is a file",
        f"{tmp_path}/a/b": "/a isn't a directory",
        "s3://a": "ALLOW_HTTP",
    }
    for url, reason in destinations.items():
        with pytest.raises(BackupError, match=reason):
            BackupBucket.from_url(url, create=True)
