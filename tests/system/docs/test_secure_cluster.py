"""Tests for the shell logic of the manual's steps for three hosts. ``scripts/e2e systemd`` runs them all."""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv import Client, PermissionDenied, Unauthenticated
from raftkv.launcher import NodeProcess, kill_all
from tests.support.api.accounts import ROOT_TOKEN
from tools.e2e.systemd import APPLICATION, INSTALLATION, REHEARSAL, read_steps
from tools.harness.certificates import node_files
from tools.harness.waiting import DEADLINE_S, block_until


def test_the_steps_have_the_numbers_that_the_test_with_systemd_expects() -> None:
    assert [len(read_steps(*section)) for section in (INSTALLATION, REHEARSAL, APPLICATION)] == [6, 6, 3]


def test_restore_step_can_be_repeated_after_it_has_failed(tmp_path: Path) -> None:
    (tmp_path / "raftkv").mkdir()
    (tmp_path / "raftkv/old").touch()

    def run_step(restore: str, *, time_s: int) -> str:
        stand_ins = f'raftkv() {{ {restore}; }}; systemctl() {{ echo "$1"; }}; date() {{ echo {time_s}; }}\n'
        script = stand_ins + read_steps(*REHEARSAL)[4].commands.replace(
            "/var/lib", shlex.quote(str(tmp_path))
        )
        command = ["bash", "-c", script]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout

    # Without the backup, the data stays in place.
    assert run_step("echo restored", time_s=1) == ""
    assert (tmp_path / "raftkv/old").exists()

    (tmp_path / "restore.snap").touch()
    assert run_step("false", time_s=2) == "restore.snap\n"
    assert run_step("echo restored", time_s=3) == "restore.snap\nrestored\nstart\n"
    assert [path.name for path in tmp_path.glob("raftkv.old-*/*")] == ["old"]


def test_tenant_connects_over_tls_with_its_own_token_and_is_erased(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    files = node_files()
    etc = tmp_path / "etc"
    etc.mkdir()
    shutil.copy(files.ca, etc / "ca.crt")
    (etc / "root.token").write_text(ROOT_TOKEN)
    nodes = NodeProcess.plan_cluster(tmp_path, 3, options=("--root-token-file", str(etc / "root.token")))
    request.addfinalizer(lambda: kill_all(nodes))
    for node in nodes:
        node.tls = files.certificate, files.key, files.ca
        node.start()
    endpoints = ",".join(node.url for node in nodes)
    config = etc / "raftkv.toml"
    config.write_text(f'endpoints = "{endpoints}"\nca = "{files.ca}"\ntoken-file = "{etc}/root.token"\n')
    programs = str(Path(sys.executable).parent)
    variables = {"PATH": f"{programs}:{os.environ['PATH']}", "RAFTKV_CONFIG": str(config)}

    def run(script: str) -> subprocess.CompletedProcess[str]:
        script = script.replace("/etc/raftkv", str(etc)).replace("/opt/raftkv/bin", programs)
        for number, node in enumerate(nodes, 1):
            script = script.replace(f"https://10.0.0.{number}:8001", node.url)
        command = ["bash", "-ec", script]
        return subprocess.run(
            command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False
        )

    block_until(lambda: run("raftkv put ready yes").returncode == 0)
    create, connect, erase = (step.commands for step in read_steps(*APPLICATION).values())
    result = run(create + "\n" + connect)
    assert (result.stdout, result.stderr) == ("hello\n", "")
    token = tmp_path / "shop.token"
    assert token.stat().st_mode & 0o077 == 0
    with Client(endpoints, ca=files.ca, token=token, timeout=DEADLINE_S) as client:
        with pytest.raises(PermissionDenied):
            client.get("ready")
        result = run(erase)
        assert (result.returncode, "(total)" in result.stdout) == (0, True), result.stderr
        assert "shop/greeting" in (tmp_path / "shop.jsonl").read_text()
        with pytest.raises(Unauthenticated):
            client.get("shop/greeting")
    assert run("raftkv export").stdout == '{"key": "ready", "value": "yes"}\n'
