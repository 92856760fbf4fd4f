"""Tests for ``raftkv cert``."""

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.transport.tls.certificates import TlsFiles, load_tls_contexts


def cert(*arguments: str) -> tuple[int, str]:
    result = CliRunner().invoke(main, ["cert", *arguments])
    return result.exit_code, result.output


def files(directory: Path) -> TlsFiles:
    return TlsFiles(directory / "tls.crt", directory / "tls.key", directory / "ca.crt")


@pytest.mark.slow
def test_cert_issues_valid_host_certificates_with_owner_only_keys(tmp_path: Path) -> None:
    certs = tmp_path / "certs"
    code, output = cert(str(certs), "kv1.example.com,*.kv.svc,10.0.0.1", "10.0.0.2", "--user", "alice")
    assert code == 0, output
    assert [str(certs / name) in output for name in ("10.0.0.2", "alice", "ca.crt")] == [True] * 3
    for host in ("kv1.example.com", "n7.kv.svc", "10.0.0.1", "localhost", "127.0.0.1"):
        load_tls_contexts(files(certs / "kv1.example.com"), host)
    load_tls_contexts(files(certs / "10.0.0.2"), "10.0.0.2")
    secrets = [certs / "ca.key", certs / "alice" / "tls.key", certs / "10.0.0.2" / "tls.key"]
    assert [path.stat().st_mode & 0o777 for path in secrets] == [0o600] * 3
    authority = (certs / "ca.crt").read_bytes()
    assert cert(str(certs), "10.0.0.3")[0] == 0  # later, by the same CA
    assert (certs / "10.0.0.3" / "ca.crt").read_bytes() == authority
    load_tls_contexts(files(certs / "10.0.0.3"), "10.0.0.3")


def test_cert_reports_invalid_names_and_missing_optional_dependency(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert cert(str(tmp_path), "../up")[0] == 2
    assert "'10.0.0.1:8001' has a port" in cert(str(tmp_path), "::1", "10.0.0.1:8001")[1]
    assert "'a/b' is not the name of a host or user" in cert(str(tmp_path), "--user", "a/b")[1]
    monkeypatch.setitem(sys.modules, "raftkv.cli.admin.certificates", None)
    code, output = cert(str(tmp_path))
    assert (code, "pip install '.[cert]'" in output) == (1, True)


def test_output_says_whether_ca_was_created_or_reused(tmp_path: Path) -> None:
    assert cert(str(tmp_path))[1].startswith(f"Created a new CA in {tmp_path}.")
    assert cert(str(tmp_path))[1].startswith(f"Reused the existing CA in {tmp_path}.")


def test_ipv6_address_may_be_in_brackets(tmp_path: Path) -> None:
    assert "the node at n1, fd00::1\n" in cert(str(tmp_path), "n1,[fd00::1]")[1]
    assert "is not the name of a host" in cert(str(tmp_path), "[fd00::1]:9001")[1]
