"""``raftkv cert`` and ``raftkv local --secure``."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.launcher import free_ports
from raftkv.transport.tls.certificates import TlsFiles, load
from tests.support.scale import spread
from tests.system.cli.test_local import DEADLINE_S, ROOT, Local


def cert(*arguments: str) -> tuple[int, str]:
    result = CliRunner().invoke(main, ["cert", *arguments])
    return result.exit_code, result.output


def files(directory: Path) -> TlsFiles:
    return TlsFiles(directory / "tls.crt", directory / "tls.key", directory / "ca.crt")


def test_each_host_gets_what_its_node_needs(tmp_path: Path) -> None:
    certs = tmp_path / "certs"
    code, output = cert(str(certs), "kv1.example.com,*.kv.svc,10.0.0.1", "10.0.0.2", "--user", "alice")
    assert code == 0, output
    assert [str(certs / name) in output for name in ("10.0.0.2", "alice", "ca.crt")] == [True] * 3
    for host in ("kv1.example.com", "n7.kv.svc", "10.0.0.1", "localhost", "127.0.0.1"):
        load(files(certs / "kv1.example.com"), host)
    load(files(certs / "10.0.0.2"), "10.0.0.2")
    secrets = [certs / "ca.key", certs / "alice" / "tls.key", certs / "10.0.0.2" / "tls.key"]
    assert [path.stat().st_mode & 0o777 for path in secrets] == [0o600] * 3
    authority = (certs / "ca.crt").read_bytes()
    assert cert(str(certs), "10.0.0.3")[0] == 0  # later, by the same CA
    assert (certs / "10.0.0.3" / "ca.crt").read_bytes() == authority
    load(files(certs / "10.0.0.3"), "10.0.0.3")


def test_wrong_names_and_a_missing_package_are_said(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert cert(str(tmp_path), "../up")[0] == 2
    assert "'10.0.0.1:8001' has a port" in cert(str(tmp_path), "::1", "10.0.0.1:8001")[1]
    assert "'a/b' is not the name of a host or user" in cert(str(tmp_path), "--user", "a/b")[1]
    monkeypatch.setitem(sys.modules, "raftkv.cli.admin.certificates", None)
    code, output = cert(str(tmp_path))
    assert (code, "pip install 'raftkv[cert]'" in output) == (1, True)


@pytest.mark.parametrize("option", spread(["--secure", "--client-cert-auth"], 2))
def test_the_printed_commands_reach_a_secure_cluster(tmp_path: Path, option: str) -> None:
    first = free_ports(1)[0]
    with subprocess.Popen(
        [sys.executable, "-m", "raftkv", "local", option, "--nodes", "1", "--port", str(first)],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            told = Local(process, first).introduction()
            lines = re.findall(r"^  (curl .*)", told, re.MULTILINE)
            outputs = [
                subprocess.run(f"{line} -sS -f", shell=True, cwd=tmp_path, capture_output=True, check=True)
                for line in lines
            ]
            assert outputs[1].stdout == b"hello"
            only_token = re.sub(r" --(cert|key) \S+", "", lines[1])
            answer = subprocess.run(only_token, shell=True, capture_output=True, check=True).stdout
            assert (b"requires a client certificate" in answer) is (option == "--client-cert-auth")
            status = re.search(r"^  (.* status) --watch(.*)", told, re.MULTILINE)
            assert status is not None
            done = subprocess.run(
                f"{status[1]}{status[2]}",
                shell=True,
                cwd=tmp_path,
                capture_output=True,
                check=True,
                text=True,
            )
            assert "leader" in done.stdout
            export = "; ".join(re.findall(r"^  (export .*)", told, re.MULTILINE))
            get = f"{export}; {sys.executable} -m raftkv get greeting"
            assert subprocess.check_output(get, shell=True, cwd=tmp_path) == b"hello"
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait(DEADLINE_S)
    result = CliRunner().invoke(main, ["local", "--nodes", "1", "--data-dir", str(tmp_path / "raftkv-data")])
    assert (result.exit_code, "has a secured cluster: add --secure" in result.output) == (1, True)
