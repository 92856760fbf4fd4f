"""Tests for the commands on real S3 servers, which differ in what they return for the name of a directory."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv import backup
from raftkv.backup import BackupError
from raftkv.backup.receipts import check_not_already_restored, write_restore_receipt
from raftkv.backup.s3_path import S3Path
from raftkv.testing import LocalCluster
from tests.support.backup.commands import run_cli
from tests.support.backup.files import CLUSTER
from tests.support.backup.processes import run_backup_until
from tests.support.s3 import BUCKET, s3_server, seaweedfs_server
from tools.harness.waiting import DEADLINE_S


@pytest.fixture(
    scope="module", autouse=True, params=[s3_server, seaweedfs_server], ids=["MinIO", "SeaweedFS"]
)
def _s3(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with request.param(tmp_path_factory.mktemp("s3")):
        yield


@pytest.fixture(scope="module")
def endpoints() -> Iterator[str]:
    """The option for a cluster with one key."""
    with LocalCluster(1) as cluster, cluster.client(timeout=DEADLINE_S) as client:
        client.put("a", "1")
        yield f"--endpoints={cluster.endpoints}"


def test_continuous_backup_is_listed_extracted_and_restored(endpoints: str, tmp_path: Path) -> None:
    url = f"{BUCKET}/prod"
    assert "Warning" not in run_backup_until("is up to date", "--follow", url, endpoints)
    assert "any time from" in run_cli("snapshot", "list", url).stdout
    assert run_cli("snapshot", "extract", url, tmp_path / "extracted").exit_code == 0
    assert backup.verify(tmp_path / "extracted")["keys"] == 1
    assert backup.restore(url, tmp_path / "n1", node_id="n1", cluster=CLUSTER)["backup"]["keys"] == 1

    check_not_already_restored(url, "first")
    write_restore_receipt(url, "first")
    with pytest.raises(BackupError, match=f"{url}/restored-first shows"):
        check_not_already_restored(url, "first")


def test_scheduled_backup_restarts_and_rotates_also_in_an_emptied_directory(endpoints: str) -> None:
    url = f"{BUCKET}/daily"
    directory = S3Path.from_url(url)
    run_backup_until("at revision", "--every=1h", url, endpoints)
    (first,) = directory.iterdir()
    assert first.name in run_cli("snapshot", "list", url).stdout
    # The first rotation precedes the second backup.
    assert "Warning" not in run_backup_until("at revision", "--every=1s", "--keep=1", url, endpoints, count=2)
    assert first not in directory.iterdir()

    for path in directory.iterdir():
        path.unlink(missing_ok=False)
    run_backup_until("at revision", "--every=1h", url, endpoints)


def test_single_backup_is_still_a_file(endpoints: str) -> None:
    url = f"{BUCKET}/single/one.snap"
    assert run_cli("backup", url, endpoints).exit_code == 0
    assert backup.verify(url)["keys"] == 1
    assert "already exists" in run_cli("backup", url, endpoints).stderr
    assert "is a single backup" in run_cli("snapshot", "list", url).stderr
    assert "is a file" in run_cli("backup", "--every=1h", url, endpoints).stderr
