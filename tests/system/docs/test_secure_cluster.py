"""Tests for the shell logic of docs/operations/secure-cluster.md. ``scripts/e2e systemd`` runs all of it."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

from tools.e2e.systemd import read_steps


def test_restore_step_can_be_repeated_after_it_has_failed(tmp_path: Path) -> None:
    (tmp_path / "raftkv").mkdir()
    (tmp_path / "raftkv/old").touch()

    def run_step(restore: str) -> str:
        stand_ins = f'raftkv() {{ {restore}; }}; systemctl() {{ echo "$1"; }}\n'
        script = stand_ins + read_steps()[10].commands.replace("/var/lib", shlex.quote(str(tmp_path)))
        return subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=False).stdout

    assert run_step("false") == ""
    assert run_step("echo restored") == "restored\nstart\n"
    assert [path.name for path in tmp_path.glob("raftkv.old-*/*")] == ["old"]
