"""Tests for migrating from etcd with ``raftkv import``, and back with a snapshot."""

import asyncio
import json
import signal
import subprocess
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv import Node
from raftkv.cli import main
from raftkv.launcher import reserve_ports
from raftkv.testing import LocalCluster
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.etcd.imports import fingerprint_store, get_revision, live_import, run_import
from tests.support.etcd.servers import VERSIONS, GatewayClient, find_etcd_binary, run_etcd, run_raftkv
from tests.support.etcd.workload import LEASES, EtcdWorkload
from tests.support.scale import sample_case_rows
from tools.harness.certificates import node_files, user_files
from tools.harness.embedded import make_client_cert_configs
from tools.harness.waiting import DEADLINE_S, block_until


def fill(server: GatewayClient, seed: int) -> None:
    """Write test data, including keys unsorted within a revision and a revision larger than one batch."""
    for prefix in (b"kept", b"gone1", b"gone2"):
        puts = [{"request_put": {"key": b"x/%b/%d/%d" % (prefix, seed, -at)}} for at in range(2500)]
        assert server.call("kv/txn", success=puts)["succeeded"]
    server.call("kv/deleterange", key=b"x/gone", range_end=b"x/h")
    server.call("kv/put", key=b"x/large", value=bytes(1_570_000))
    workload = EtcdWorkload(seed)
    for _ in range(200):
        path, body = workload.request(compacts=False)
        if "xff\\xff" not in str(body):  # skip requests that could delete the keys above
            server.call(path, **body)


def switch_over(process: subprocess.Popen[str]) -> None:
    process.send_signal(signal.SIGINT)
    output, _ = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 0, output


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.deep
def test_snapshot_round_trip_between_etcd_and_raftkv_preserves_content(tmp_path: Path, version: str) -> None:
    file = tmp_path / "etcd.db"
    back = tmp_path / "raftkv.db"
    budget = "--work-budget=64000"  # for the transactions of ``fill``
    with run_etcd(tmp_path / "old", version) as old, run_raftkv(tmp_path / "new", budget) as new:
        fill(old, 1)
        old.call("kv/compaction", revision=get_revision(old) - 10, physical=True)
        fill(old, 2)
        old.etcdctl("snapshot", "save", str(file))
        assert (result := run_import(new, "etcd-snapshot", file)).returncode == 0, result.stderr
        assert fingerprint_store(new) == fingerprint_store(old)
        assert "is in use" in run_import(new, "etcd-snapshot", file).stderr
        for server in (old, new):
            fill(server, 3)
            for lease in LEASES:  # after a restart, etcd 3.5.1 lacks those with a negative or the largest id
                server.call("lease/revoke", ID=lease)
            server.call("lease/grant", ID=8, TTL=500)
        assert fingerprint_store(new) == (expected := fingerprint_store(old))
        new.etcdctl("snapshot", "save", str(back))
    with run_raftkv(tmp_path / "third") as third:
        assert run_import(third, "etcd-snapshot", back).returncode == 0
        assert fingerprint_store(third) == expected
    for arguments in (["status"], ["restore", f"--data-dir={tmp_path / 'restored'}"]):
        subprocess.run([find_etcd_binary("etcdctl", version), "snapshot", *arguments, back], check=True)
    with run_etcd(tmp_path / "restored", version) as restored:
        assert fingerprint_store(restored) == expected


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.deep
def test_live_import_matches_source_after_leader_crash(tmp_path: Path, version: str) -> None:
    with run_etcd(tmp_path / "old", version) as old, LocalCluster(directory=tmp_path / "new") as cluster:
        fill(old, 1)
        with live_import(old, cluster.endpoints) as process:
            leader = cluster.leader()
            new = GatewayClient(leader.port)
            assert "read-only" in new.call("kv/put", key=b"k")["message"]
            assert new.send("/v1/kv/k", method="PUT")[0] == 409
            assert new.send("/v1/snapshot")[0] == 200
            leader.kill()
            fill(old, 2)
            leader.start()
            cluster.wait_ready()
            block_until(lambda: get_revision(new) == get_revision(old))
            old.call("kv/compaction", revision=get_revision(old) - 10, physical=True)
            old.call("lease/grant", TTL=500)
            old.call("kv/put", key=b"last")
            switch_over(process)
        assert [fingerprint_store(GatewayClient(node.port)) for node in cluster.nodes] == [
            fingerprint_store(old)
        ] * 3
        assert new.send("kv/put", {"key": b"k"}) == old.send("kv/put", {"key": b"k"})


@pytest.mark.deep
def test_import_fails_and_identifies_oversized_key(tmp_path: Path) -> None:
    with run_etcd(tmp_path / "old") as old, run_raftkv(tmp_path / "new") as new:
        old.call("kv/put", key=b"long/" + b"k" * 5_000)
        result = run_import(new, "etcd", old.url)
        assert result.returncode == 1
        assert "909 bytes over the limit of 4.0 KiB. It begins with 'long/kkk" in result.stderr
        assert "--max-key-bytes" in result.stderr


@pytest.mark.deep
def test_interrupted_import_resumes_and_cluster_rejects_writes_until_import_finishes(tmp_path: Path) -> None:
    with run_etcd(tmp_path / "old") as old, run_raftkv(tmp_path / "new") as new:
        for seed in (1, 2):
            fill(old, seed)
            with live_import(old, new.url):
                pass
        assert "raftkv import finish" in new.call("kv/put", key=b"k")["message"]
        assert run_import(new, "finish").returncode == 0
        assert fingerprint_store(new) == fingerprint_store(old)
        assert "header" in new.call("kv/put", key=b"k")


def test_protected_etcd_is_refused_before_open_cluster_is_changed(tmp_path: Path) -> None:
    with run_etcd(tmp_path / "old") as old, run_raftkv(tmp_path / "new") as new:
        for line in ("put a 1", "user add root:secret", "auth enable"):
            old.etcdctl(*line.split())
        old.etcdctl("--user=root:secret", "snapshot", "save", str(tmp_path / "etcd.db"))
        for arguments in (
            ("etcd", old.url, "--etcd-user=root:secret"),
            ("etcd-snapshot", tmp_path / "etcd.db"),
        ):
            result = run_import(new, *arguments)
            assert result.returncode == 1
            assert "--root-token-file" in result.stderr
        assert "kvs" not in new.call("kv/range", key=b"a")
        assert "header" in new.call("kv/put", key=b"k")


@pytest.fixture
def secured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The option that gives a node a root token. Commands send that token."""
    path = tmp_path / "root.token"
    path.write_text(ROOT_TOKEN)
    path.chmod(0o600)
    monkeypatch.setenv("RAFTKV_TOKEN", ROOT_TOKEN)
    return f"--root-token-file={path}"


@pytest.mark.deep
def test_imported_users_keep_passwords_and_permissions(tmp_path: Path, secured: str) -> None:
    root = "--user=root:secret"
    with run_etcd(tmp_path / "old") as old, run_raftkv(tmp_path / "new", secured) as new:
        for line in ("put a 1", "del a", "compaction 3", "user add root:secret", "auth enable"):
            old.etcdctl(*line.split())
        assert "--etcd-user" in run_import(new, "etcd", old.url).stderr
        with live_import(old, new.url, "--etcd-user", "root:secret") as process:
            assert new.call("kv/range", key=b"a")["code"] == 3
            # No remaining key has this revision.
            assert get_revision(replace(new, token=ROOT_TOKEN)) == 3
            for line in (
                f"user add ada:{'x' * 80}",
                "role add app",
                "role grant-permission app write a",
                "user grant-role ada app",
            ):
                old.etcdctl(root, *line.split())
            switch_over(process)
        new.etcdctl(root, "user", "delete", "ada")  # as if it had been interrupted
        assert run_import(new, "etcd", old.url, "--etcd-user=root:secret", "--only-users").returncode == 0
        assert new.hash(root) == old.hash(root)
        assert new.call("kv/put", key=b"a")["code"] == 3
        assert new.call("auth/authenticate", name="ada", password="wrong")["code"] == 3
        new.token = new.call("auth/authenticate", name="ada", password="x" * 80)["token"]
        assert [new.call("kv/put", key=key).get("code") for key in (b"a", b"b")] == [None, 7]


def test_import_authenticates_to_etcd_with_root_client_certificate(tmp_path: Path, secured: str) -> None:
    """etcd's JSON gateway would reject these users' certificates."""
    ca, cert, key = node_files()
    plain, secure, peer = reserve_ports(3)
    old = GatewayClient(plain)
    url = f"https://127.0.0.1:{secure}"
    options = (
        f"--listen-client-urls={old.url},{url} --advertise-client-urls={url} --bcrypt-cost=4 "
        f"--listen-peer-urls=http://127.0.0.1:{peer} --client-cert-auth --unsafe-no-fsync"
    )
    files = [f"--trusted-ca-file={ca}", f"--cert-file={cert}", f"--key-file={key}"]

    def as_user(name: str) -> list[str]:
        return [
            f"--etcd-{option}={file}"
            for option, file in zip(("ca", "cert", "key"), user_files(name), strict=True)
        ]

    with subprocess.Popen([find_etcd_binary("etcd"), *options.split(), *files], cwd=tmp_path) as process:
        try:
            block_until(old.is_healthy)
            for line in ("put a 1", "user add root:secret", "user add ada --no-password", "auth enable"):
                old.etcdctl(*line.split())
            with run_raftkv(tmp_path / "new", secured) as new:
                assert "with the role root" in run_import(new, "etcd", url, *as_user("ada")).stderr
                result = run_import(
                    new, "etcd", url.removeprefix("https://"), "--no-follow", *as_user("root")
                )
                assert result.returncode == 0, result.stderr
                assert "etcd requires client certificates" in result.stderr
                assert new.hash("--user=root:secret") == old.hash("--user=root:secret")
                assert new.etcdctl("--user=root:secret", "user", "list").split() == ["ada", "root"]
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("source_requires", "all_require", "is_refused"),
    sample_case_rows([(True, False, True), (True, True, False), (False, False, False)], 3),
)
async def test_import_is_refused_if_source_requires_client_certs_but_any_target_node_does_not(
    tmp_path: Path, source_requires: bool, all_require: bool, is_refused: bool
) -> None:
    """A raftkv node stands in for etcd as the source."""
    source = replace(*make_client_cert_configs(tmp_path / "source"), client_cert_auth=source_requires)
    first, second = make_client_cert_configs(tmp_path / "copy", 2)
    _, cert, key = user_files()
    files = {"ca": node_files().ca, "cert": cert}
    options = [f"--{prefix}{name}={path}" for prefix in ("", "etcd-") for name, path in files.items()]
    async with AsyncExitStack() as stack:
        configs = (source, first, replace(second, client_cert_auth=all_require))
        nodes = [await stack.enter_async_context(Node(config)) for config in configs]
        for node in nodes:
            async with node.client(timeout=DEADLINE_S) as client:
                await client.ready(timeout=DEADLINE_S)
        command = [
            "import",
            "etcd",
            nodes[0].url,
            f"--endpoints={nodes[1].url}",
            "--no-follow",
            "--output=json",
        ]
        result = await asyncio.to_thread(
            CliRunner().invoke, main, [*command, *options, f"--cert-key={key}", f"--etcd-key={key}"]
        )
    assert result.exit_code == is_refused, result.output
    assert ("etcd requires client certificates" in result.stderr) is is_refused
    assert is_refused or json.loads(result.stdout)["warnings"] == []
