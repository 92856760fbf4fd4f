"""Tests for the systemd units in ``deploy/`` and for readiness notifications."""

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
    """Run ``systemd-analyze``, assert that it succeeds, and return its output."""
    command = ["systemd-analyze", "--no-pager", *arguments]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout + result.stderr


@needs_systemd
@each_unit
def test_unit_security_exposure_score_is_within_threshold(name: str) -> None:
    analyze("security", "--offline=yes", f"--threshold={MAX_EXPOSURE * 10:.0f}", ROOT / "deploy" / name)


@needs_systemd
@each_unit
def test_unit_passes_systemd_analyze_verify_without_warnings(name: str, tmp_path: Path) -> None:
    unit = tmp_path / name
    unit.write_text((ROOT / "deploy" / name).read_text().replace("/opt/raftkv/bin/raftkv", "/bin/true"))
    assert name not in analyze("verify", unit)


@pytest.mark.skipif(sys.platform != "linux", reason="abstract sockets need Linux")
@pytest.mark.parametrize("is_abstract", [False, True])
def test_notify_sends_message_to_path_or_abstract_socket(
    is_abstract: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # the absolute path may be too long for a socket
    address = f"@raftkv-{os.getpid()}" if is_abstract else "notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(address.replace("@", "\0"))
        notify(address, "READY=1")
        assert manager.recv(100) == b"READY=1"
