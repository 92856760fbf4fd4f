"""Tests for backup storage in a directory and on a real S3 server."""

import errno
import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from uuid import uuid4

import pytest

from raftkv import Client, backup
from raftkv.backup import BackupError
from raftkv.backup.continuous.bucket import BackupBucket, UnreadableObjectError
from raftkv.backup.download import open_destination
from raftkv.backup.locations import parse_location
from raftkv.backup.receipts import check_not_already_restored, write_restore_receipt
from raftkv.backup.s3 import PART_BYTES
from raftkv.backup.schedule import next_backup_path, run_backup_schedule
from raftkv.backup.source import open_backup
from raftkv.storage.segment import OwningNode
from raftkv.storage.snapshot import SnapshotEncoder
from tests.support.api.node import BACKUP_META, OWNER, RestNode
from tests.support.backup.commands import run_cli
from tests.support.backup.files import CLUSTER, SAMPLE_KEY_COUNT, make_failing_syscall, write_tar_backup
from tests.support.s3 import BUCKET, s3_server
from tools.harness.waiting import DEADLINE_S


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with s3_server(tmp_path_factory.mktemp("s3")):
        yield


@pytest.fixture(params=["directory", "directory without hard links", "s3"])
def bucket(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BackupBucket:
    if request.param == "directory without hard links":
        monkeypatch.setattr(os, "link", make_failing_syscall(errno.EPERM))
    if request.param != "s3":
        return BackupBucket.from_url(str(tmp_path / "backup"), create=True)
    request.getfixturevalue("s3")
    return BackupBucket.from_url(f"{BUCKET}/{uuid4()}")


def test_create_is_idempotent_and_never_overwrites_object(bucket: BackupBucket) -> None:
    bucket.create("one", b"first")
    bucket.create("one", b"first")  # as after a lost response
    with pytest.raises(BackupError, match="already exists with different content"):
        bucket.create("one", b"second")
    assert bucket.read("one") == b"first"


def test_exactly_one_concurrent_claim_of_bucket_ownership_succeeds(bucket: BackupBucket) -> None:
    ids = [f"{number:016}" for number in range(8)]
    with ThreadPoolExecutor(len(ids)) as pool:
        first = list(pool.map(bucket.try_claim_ownership, ids))
    assert sum(first) == 1
    assert list(map(bucket.try_claim_ownership, ids)) == first


def test_listing_excludes_subdirectories_sibling_prefixes_and_deleted_objects(bucket: BackupBucket) -> None:
    for url in (f"{bucket.url}/within", f"{bucket.url}2"):
        BackupBucket.from_url(url, create=True).create("other", b"")
    for name in ("one", "two"):
        bucket.create(name, b"")
    bucket.delete(["gone", "two"])
    assert list(bucket.list_object_sizes()) == ["one"]
    with pytest.raises(UnreadableObjectError, match="the object two is missing"):
        bucket.read("two")


@pytest.mark.usefixtures("s3")
@pytest.mark.parametrize(
    ("bucket_name", "variables", "message"),
    [
        ("nowhere", {}, "the bucket doesn't exist at http://127.0.0.1"),
        ("backups", {"AWS_SECRET_ACCESS_KEY": "wrong-secret"}, "the secret key is wrong"),
        ("backups", {"AWS_ACCESS_KEY_ID": "stranger"}, "doesn't know the access key"),
    ],
)
def test_s3_errors_state_cause_without_leaking_secret_key(
    bucket_name: str, variables: dict[str, str], message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    bucket = BackupBucket.from_url(f"s3://{bucket_name}/x")
    for call in (bucket.list_object_sizes, lambda: bucket.read("one"), lambda: bucket.create("one", b"")):
        with pytest.raises(BackupError, match=message) as raised:
            call()
        assert not re.search("wrong-secret|<|\n", str(raised.value))


@pytest.mark.usefixtures("s3")
def test_single_backup_in_s3_is_saved_verified_and_restored(node: RestNode, tmp_path: Path) -> None:
    url = f"{BUCKET}/single/one.snap"
    assert run_cli("backup", url, "--endpoints", node.url).exit_code == 0
    assert "already exists" in run_cli("backup", url, "--endpoints", node.url).stderr
    assert "is a directory" in run_cli("backup", f"{BUCKET}/single", "--endpoints", node.url).stderr
    assert "bucket doesn't exist" in run_cli("backup", "s3://nowhere/x", "--endpoints", node.url).stderr
    assert backup.verify(url)["keys"] == SAMPLE_KEY_COUNT
    assert (
        backup.restore(url, tmp_path / "n1", node_id="n1", cluster=CLUSTER)["backup"]["keys"]
        == SAMPLE_KEY_COUNT
    )
    assert "has no backup" in run_cli("snapshot", "verify", f"{url}2").stderr
    assert "with one point in time" in run_cli("snapshot", "verify", url, "--to", "1h").stderr


@pytest.mark.usefixtures("s3")
def test_file_larger_than_s3_part_size_uploads_and_downloads_intact() -> None:
    data = os.urandom(PART_BYTES + 1000)
    url = f"{BUCKET}/large"
    with open_destination(url) as sink:
        sink.write(data)
    with open_backup(url, None, None) as downloaded:
        downloaded.file.seek(0)
        assert downloaded.file.read() == data


@pytest.mark.usefixtures("s3")
def test_s3_rotation_deletes_oldest_own_backup_but_keeps_backup_of_other_cluster(
    node: RestNode, tmp_path: Path
) -> None:
    directory = parse_location(f"{BUCKET}/nightly/")
    warnings = list[str]()
    foreign = next_backup_path(directory, datetime(2026, 1, 1, tzinfo=UTC))
    other = SnapshotEncoder(OwningNode("f" * 16, OWNER.node_id), BACKUP_META)
    with open_destination(str(foreign)) as sink:
        sink.write(
            write_tar_backup(tmp_path, g1=other.encode_header(b"") + other.encode_trailer()).read_bytes()
        )
    saved: list[str] = []

    def exit_when_done() -> None:
        if len(saved) == 3:
            raise SystemExit

    with Client(node.url, timeout=DEADLINE_S) as client, pytest.raises(SystemExit):
        run_backup_schedule(
            lambda path: saved.append(backup.save(client, str(path))["file"]),
            directory,
            0.001,
            2,
            exit_if_signaled=exit_when_done,
            inform=pytest.fail,
            warn=warnings.append,
        )
    assert [entry["file"] for entry in backup.moments(str(directory))["backups"]] == [
        str(foreign),
        *saved[1:],
    ]
    assert "of another cluster" in warnings[-1]


def test_recorded_restore_blocks_only_restore_with_same_name(bucket: BackupBucket) -> None:
    bucket.create("monday.snap", b"")
    for source in (bucket.url, f"{bucket.url}/monday.snap"):
        check_not_already_restored(source, "first")
        write_restore_receipt(source, "first")
        check_not_already_restored(source, "second")
        with pytest.raises(BackupError, match="restored it before"):
            check_not_already_restored(source, "first")
