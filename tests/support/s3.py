"""A real S3 server for tests: MinIO, on a free port."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest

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
        except OSError:
            return False

    with subprocess.Popen(command, env=environment) as server, pytest.MonkeyPatch.context() as patch:
        try:
            block_until(is_ready)
            use_s3_at(address, patch)
            yield
        finally:
            server.kill()


def use_s3_at(address: str, patch: pytest.MonkeyPatch) -> None:
    """Replace all AWS environment variables with settings for the server at ``address`` (``HOST:PORT``)."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        patch.delenv(name)
    patch.setenv("AWS_ENDPOINT_URL", f"http://{address}")
    patch.setenv("AWS_ALLOW_HTTP", "true")
    patch.setenv("AWS_ACCESS_KEY_ID", _USER)
    patch.setenv("AWS_SECRET_ACCESS_KEY", _PASSWORD)
