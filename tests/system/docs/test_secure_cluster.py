"""Tests for the shell logic of docs/operations/secure-cluster.md. ``scripts/e2e systemd`` runs all of it."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

from tools.e2e.systemd import read_steps


def test_restore_step_can_be_repeated_after_it_has_failed(tmp_path: Path) -> None:
    (tmp_path / "raftkv").mkdir()
    (tmp_path / "raftkv/old").touch()

    def run_step(restore: str, *, time_s: int) -> str:
        stand_ins = f'raftkv() {{ {restore}; }}; systemctl() {{ echo "$1"; }}; date() {{ echo {time_s}; }}\n'
        script = stand_ins + read_steps()[10].commands.replace("/var/lib", shlex.quote(str(tmp_path)))
        command = ["bash", "-c", script]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout

    # Without the backup, the data stays in place.
    assert run_step("echo restored", time_s=1) == ""
    assert (tmp_path / "raftkv/old").exists()

    (tmp_path / "restore.snap").touch()
    assert run_step("false", time_s=2) == "restore.snap\n"
    assert run_step("echo restored", time_s=3) == "restore.snap\nrestored\nstart\n"
    assert [path.name for path in tmp_path.glob("raftkv.old-*/*")] == ["old"]
