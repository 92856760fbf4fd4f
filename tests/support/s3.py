"""Real S3 servers for tests, on free ports: MinIO and SeaweedFS."""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from raftkv.backup import BackupError
from raftkv.backup.s3_path import S3Path
from raftkv.launcher import reserve_ports
from tools.harness.waiting import block_until

BUCKET = "s3://backups"
_USER = "raftkv"
_PASSWORD = "only-for-tests"


@contextmanager
def s3_server(directory: Path) -> Iterator[None]:
    """Run MinIO with an empty ``BUCKET``, and point the AWS environment variables at it."""
    if (program := shutil.which("minio")) is None:
        pytest.skip("minio isn't installed (conda-forge: minio-server)")
    (directory / "data" / "backups").mkdir(parents=True)
    address = f"127.0.0.1:{reserve_ports(1)[0]}"
    settings = {"MINIO_ROOT_USER": _USER, "MINIO_ROOT_PASSWORD": _PASSWORD, "MINIO_BROWSER": "off"}
    command = [
        program,
        "server",
        directory / "data",
        "--address",
        address,
        "--certs-dir",
        directory,
        "--quiet",
    ]
    environment = {**os.environ, **settings, "MINIO_UPDATE": "off", "MINIO_CI_CD": "1"}

    def is_ready() -> bool:
        try:
            with urlopen(f"http://{address}/minio/health/cluster"):
                return True
        except HTTPError as error:
            error.close()
        except OSError:
            pass
        return False

    with subprocess.Popen(command, env=environment) as server, pytest.MonkeyPatch.context() as patch:
        try:
            block_until(is_ready)
            use_s3_at(address, patch)
            yield
        finally:
            server.kill()


@contextmanager
def seaweedfs_server(directory: Path) -> Iterator[None]:
    """Like ``s3_server``, with SeaweedFS."""
    if (program := shutil.which("weed")) is None:
        pytest.skip("weed isn't installed (conda-forge: seaweedfs)")
    names = [
        f"{service}.port{kind}" for service in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")
    ]
    ports = dict(zip(names, reserve_ports(len(names)), strict=True))
    credentials = [{"accessKey": _USER, "secretKey": _PASSWORD}]
    identity = {"name": _USER, "credentials": credentials, "actions": ["Admin"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    options = (
        "-dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.peers=none "
        "-master.volumeSizeLimitMB=64 -volume.max=32 -volume.minFreeSpace=0 -filer.localSocket=filer.sock "
        "-s3 -s3.config=s3.json -s3.port.iceberg=0 -s3.localSocket=s3.sock"
    )
    command = [program, "server", *options.split(), *(f"-{name}={port}" for name, port in ports.items())]

    def is_ready() -> bool:
        try:
            # An administrator's first upload creates the bucket.
            (probe := S3Path.from_url(f"{BUCKET}/ready")).upload(BytesIO(b"!"))
            probe.unlink(missing_ok=False)
        except BackupError:
            return False
        return True

    with (
        (directory / "weed.log").open("wb") as log,
        subprocess.Popen(command, cwd=directory, stdout=log, stderr=log) as server,
        pytest.MonkeyPatch.context() as patch,
    ):
        try:
            use_s3_at(f"127.0.0.1:{ports['s3.port']}", patch)
            block_until(is_ready)
            yield
        finally:
            server.kill()
            # No option moves these sockets.
            for name, port in ports.items():
                Path(f"/tmp/seaweedfs-{name.partition('.')[0]}-grpc-{port}.sock").unlink(missing_ok=True)


def use_s3_at(address: str, patch: pytest.MonkeyPatch) -> None:
    """Replace all AWS environment variables with settings for the server at ``address`` (``HOST:PORT``)."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        patch.delenv(name)
    patch.setenv("AWS_ENDPOINT_URL", f"http://{address}")
    patch.setenv("AWS_ALLOW_HTTP", "true")
    patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    patch.setenv("AWS_ACCESS_KEY_ID", _USER)
    patch.setenv("AWS_SECRET_ACCESS_KEY", _PASSWORD)
