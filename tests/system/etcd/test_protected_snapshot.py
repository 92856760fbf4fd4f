"""Tests for the users and roles in a file from ``etcdctl snapshot save``, restored in etcd and in raftkv."""

import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from math import inf
from pathlib import Path

import bcrypt
import pytest

from raftkv.database.auth.permissions import KEY_ACTIONS, Permission
from raftkv.features.etcd.formats.snapshot_file import EtcdSnapshotReader
from raftkv.launcher import reserve_ports
from raftkv.state_machine.store.row import FIRST_CLIENT_KEY
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.node import RestNode
from tests.support.backup.commands import run_cli
from tests.support.etcd.imports import run_import
from tests.support.etcd.servers import VERSIONS, GatewayClient, find_etcd_binary, run_etcd, run_raftkv
from tools.harness.certificates import node_files, user_files

PASSWORD = "from etcd"
# Each user has one role. The last column is what the user may do after a restore, as found by ``probe``.
USERS = {
    "shop": ("shop", "read,write,watch:app/*", {"get app/a", "put app/a"}),
    "single": ("single", "read,watch:app/a write:secret", {"get app/a", "put secret"}),
    "tail": ("tail", "read,watch:b..", {"get secret"}),
    "reader": ("reader", "read,write:*", {"put app/a", "put secret"}),
    "watcher": ("watcher", "watch:*", set()),
    "impostor": ("root", "read,watch:nothing", set()),
    "operator": ("operators", "admin", {"get app/a", "put app/a", "get secret", "put secret", "administer"}),
}


@contextmanager
def run_secured_raftkv(directory: Path) -> Iterator[GatewayClient]:
    token_file = directory.with_suffix(".token")
    token_file.write_text(ROOT_TOKEN)
    token_file.chmod(0o600)
    with run_raftkv(directory, f"--root-token-file={token_file}") as server:
        yield replace(server, token=ROOT_TOKEN)


@pytest.fixture(scope="module")
def protected_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The snapshot of a cluster that has a root token, but no stored user root."""
    directory = tmp_path_factory.mktemp("protected")
    password_hash = b64encode(bcrypt.hashpw(PASSWORD.encode(), bcrypt.gensalt(4))).decode()
    with run_secured_raftkv(directory / "source") as source:
        access = "--endpoints", source.url, "--token-file", directory / "source.token"
        for key in (b"app/a", b"secret"):
            source.call("kv/put", key=key, value=b"v")
        for user, (role, permissions, _) in USERS.items():
            assert run_cli("role", "set", role, *permissions.split(), *access).exit_code == 0
            source.call("auth/user/add", name=user, hashedPassword=password_hash)
            assert run_cli("user", "set", user, "--role", role, *access).exit_code == 0
        source.call("auth/user/add", name="zoe", password="set in raftkv")
        source.etcdctl(f"--user=root:{ROOT_TOKEN}", "snapshot", "save", str(directory / "saved.db"))
    return directory / "saved.db"


def probe(server: GatewayClient) -> set[str]:
    """Return the requests that succeed with the client's token."""
    responses = {"administer": server.call("auth/user/list")}
    for key in ("app/a", "secret"):
        responses[f"get {key}"] = server.call("kv/range", key=key.encode())
        responses[f"put {key}"] = server.call("kv/put", key=key.encode())
    return {request for request, response in responses.items() if "header" in response}


def check_rights(server: GatewayClient) -> None:
    assert probe(replace(server, token="")) == set()
    for user, (_, _, allowed) in USERS.items():
        token = server.call("auth/authenticate", name=user, password=PASSWORD)["token"]
        assert probe(replace(server, token=token)) == allowed, user
    for user, password in (("root", ""), ("zoe", ""), ("zoe", "set in raftkv")):
        assert "token" not in server.call("auth/authenticate", name=user, password=password)


def restore_in_etcd(file: Path, directory: Path, version: str) -> None:
    command = [find_etcd_binary("etcdctl", version), "snapshot", "restore", f"--data-dir={directory}", file]
    subprocess.run(command, check=True)


@pytest.mark.parametrize("version", VERSIONS)
def test_restored_etcd_is_protected_and_root_gets_in_with_a_certificate(
    protected_file: Path, tmp_path: Path, version: str
) -> None:
    restore_in_etcd(protected_file, tmp_path / "etcd", version)
    port, tls_port = reserve_ports(2)
    tls_url = f"https://127.0.0.1:{tls_port}"
    ca, cert, key = node_files()
    options = [f"--listen-client-urls=http://127.0.0.1:{port},{tls_url}", "--client-cert-auth"]
    options += [f"--trusted-ca-file={ca}", f"--cert-file={cert}", f"--key-file={key}"]
    with run_etcd(tmp_path / "etcd", version, port, options) as restored:
        check_rights(restored)
        _, cert, key = user_files("root")
        as_root = [f"--endpoints={tls_url}", f"--cacert={ca}", f"--cert={cert}", f"--key={key}"]
        command = [
            find_etcd_binary("etcdctl", version),
            *as_root,
            "--command-timeout=1m",
            "--dial-timeout=1m",
        ]
        subprocess.run(
            [*command, "user", "passwd", "root", "--interactive=false"], input=b"new\n", check=True
        )
        token = restored.call("auth/authenticate", name="root", password="new")["token"]
        assert "administer" in probe(replace(restored, token=token))


def test_import_needs_a_root_token_and_grants_no_more_rights(protected_file: Path, tmp_path: Path) -> None:
    with run_raftkv(tmp_path / "open") as target:
        assert "--root-token-file" in run_import(target, "etcd-snapshot", protected_file).stderr
        assert "kvs" not in target.call("kv/range", key=b"secret")
    with run_secured_raftkv(tmp_path / "secured") as target:
        result = run_import(
            target, "etcd-snapshot", protected_file, "--token-file", tmp_path / "secured.token"
        )
        assert result.returncode == 0, result.stderr
        check_rights(target)
        assert "header" in target.call("auth/user/changepw", name="zoe", password="new")
        assert "token" in target.call("auth/authenticate", name="zoe", password="new")


def test_open_cluster_restores_as_open_with_its_users(gateway: GatewayClient, tmp_path: Path) -> None:
    gateway.call("auth/user/add", name="ada", options={"no_password": True})
    gateway.etcdctl("snapshot", "save", str(file := tmp_path / "saved.db"))
    restore_in_etcd(file, tmp_path / "etcd", "3.5")
    with run_etcd(tmp_path / "etcd") as restored, run_raftkv(tmp_path / "raftkv") as imported:
        assert run_import(imported, "etcd-snapshot", file).returncode == 0
        for server in (restored, imported):
            assert "get secret" in probe(server)
            assert server.call("auth/user/list")["users"] == ["ada"]


def test_file_keeps_root_and_omits_empty_range_after_auth_enable(
    node: RestNode, gateway: GatewayClient, tmp_path: Path
) -> None:
    # In etcd's format, this range would end with a NUL byte, which means "no end".
    empty = Permission(frozenset(KEY_ACTIONS), FIRST_CLIENT_KEY, FIRST_CLIENT_KEY)
    node.run(node.service.database.accounts.put_role("empty", [empty], deadline=inf))
    gateway.etcdctl("user", "add", "root:secret")
    gateway.etcdctl("auth", "enable")
    gateway.etcdctl("--user=root:secret", "snapshot", "save", str(file := tmp_path / "saved.db"))
    snapshot = EtcdSnapshotReader(file.read_bytes())
    assert snapshot.requires_credentials
    assert [(user.name, user.roles) for user in snapshot.users] == [(b"root", ["root"])]
    assert [(role.name, len(role.keyPermission)) for role in snapshot.roles] == [(b"empty", 0), (b"root", 0)]
