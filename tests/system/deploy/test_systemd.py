"""systemd accepts the units in ``deploy/``, finds them hardened, and receives notifications."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv.server.systemd import notify

ROOT = Path(__file__).parents[3]
each_unit = pytest.mark.parametrize("name", ["raftkv.service", "raftkv-backup.service"])
MAX_EXPOSURE = 2.0  # of 10
needs_systemd = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None, reason="systemd-analyze isn't installed (Debian: systemd)"
)


def analyze(*arguments: str | Path) -> str:
    """The output. Fails if ``systemd-analyze`` finds a fault."""
    command = ["systemd-analyze", "--no-pager", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@needs_systemd
@each_unit
def test_the_unit_is_hardened(name: str) -> None:
    analyze("security", "--offline=yes", f"--threshold={MAX_EXPOSURE * 10:.0f}", ROOT / "deploy" / name)


@needs_systemd
@each_unit
def test_systemd_knows_all_settings(name: str, tmp_path: Path) -> None:
    unit = tmp_path / name
    unit.write_text((ROOT / "deploy" / name).read_text().replace("/opt/raftkv/bin/raftkv", "/bin/true"))
    assert name not in analyze("verify", unit)


@pytest.mark.skipif(sys.platform != "linux", reason="abstract sockets need Linux")
@pytest.mark.parametrize("is_abstract", [False, True])
def test_notification_reaches_socket(
    is_abstract: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # the absolute path may be too long for a socket
    address = f"@raftkv-{os.getpid()}" if is_abstract else "notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(address.replace("@", "\0"))
        notify(address, "READY=1")
        assert manager.recv(100) == b"READY=1"
