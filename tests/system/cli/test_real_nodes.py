"""Tests for curl, the client and the CLI on real nodes. See ``unit/cli/test_interfaces`` for all features.

A busy machine can cause an election at any time. So tests that need no peers use a cluster of one node.
"""

import json
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv import Client, Get, Txn
from raftkv.errors import TooLarge
from raftkv.testing import LocalCluster
from tests.support.cli.run_commands import run_at
from tools.harness.waiting import DEADLINE_S, block_until

KEYS = ["a/b", ".", "..", "a/../b", "//", "ke y", "100%", "é", "\udcff\udcfe", "?x=1", "#", "%2F"]
LONG_TIMEOUT_OPTIONS = ("--request-timeout", "60s")


@pytest.fixture(scope="module")
def single() -> Iterator[LocalCluster]:
    with LocalCluster(1, options=LONG_TIMEOUT_OPTIONS) as cluster:
        yield cluster


@pytest.fixture
def url(single: LocalCluster) -> str:
    return single.endpoints


@pytest.fixture
def client(single: LocalCluster) -> Iterator[Client]:
    with single.client(timeout=DEADLINE_S) as client:
        yield client


def curl(line: str, write_out: str = "%{http_code}") -> tuple[str, str]:
    """Run curl, and return its ``--write-out`` text and the response body."""
    command = ["curl", "-sS", "-g", "--write-out", f"\n{write_out}", *shlex.split(line)]
    body, _, written = subprocess.check_output(command, text=True, errors="replace").rpartition("\n")
    return written, body


def output(endpoints: str, line: str, *, code: int = 0) -> str:
    result = run_at(endpoints, *shlex.split(line))
    assert result.exit_code == code, result.output
    return result.output


def document(endpoints: str, line: str) -> Any:
    return json.loads(output(endpoints, f"{line} --output json"))


# -- curl ----------------------------------------------------------------------------------------------------


def test_curl_can_put_get_conditionally_update_and_delete_key(url: str) -> None:
    """curl's default content type is ignored."""
    key = f"{url}/v1/kv/curl"
    status, body = curl(f"-X PUT -d v {key}")
    assert status == "201"
    assert curl(key, "%{content_type}") == ("application/octet-stream", "v")
    assert curl(f"--head {key}")[0] == "200"
    etag = f'"{json.loads(body)["revision"]}"'
    assert curl(f"-H 'If-None-Match: {etag}' {key}") == ("304", "")
    replace = f"-X PUT -H 'If-Match: {etag}' -H 'Content-Type: text/x' -d w {key}"
    assert [curl(replace)[0] for _ in range(2)] == ["200", "412"]
    assert curl(key, "%{content_type}") == ("text/x", "w")
    assert curl(f"-X DELETE {key}")[0] == "200"
    assert curl(key, "%{http_code} %{content_type}")[0] == "404 application/problem+json"


def test_json_bodies_are_accepted_with_default_curl_content_type(url: str) -> None:
    for path, body, status in (
        ("txn", '{"then": [{"increment": {"key": "n"}}]}', "200"),
        ("batch", '{"ops": [{"increment": {"key": "n"}}]}', "200"),
        ("leases", '{"ttl": "1h"}', "201"),
        ("locks/job", '{"ttl": "1h"}', "200"),
        ("elections/cron", '{"ttl": "1h", "value": "me"}', "200"),
        ("services/web", '{"id": "i", "address": "h:80", "ttl": "1h"}', "201"),
        ("cluster/leader", '{"id": "n1"}', "200"),
    ):
        assert curl(f"{url}/v1/{path} -d '{body}'")[0] == status, path


def test_curl_receives_put_and_delete_events_from_watch(url: str, client: Client) -> None:
    revision = client.put("watched", "v").revision
    command = ["curl", "-sSN", f"{url}/v1/watch?key=watched&from={revision}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert "event: put\n" in process.stdout
            client.delete("watched")
            assert "event: delete\n" in process.stdout
        finally:
            process.kill()


# -- one node ------------------------------------------------------------------------------------------------


def test_cli_puts_and_gets_keys_with_special_characters(url: str) -> None:
    before = int(output(url, "list --count"))
    for key in KEYS:
        assert run_at(url, "put", key, "-", stdin=key.encode(errors="surrogateescape")).exit_code == 0
    for key in KEYS:
        assert run_at(url, "get", key).stdout_bytes == key.encode(errors="surrogateescape")
    assert len(output(url, "list --keys-only").splitlines()) == before + len(KEYS)


def test_requests_over_default_limits_are_rejected_via_client_cli_and_curl(
    url: str, client: Client, tmp_path: Path
) -> None:
    longest = "k" * 4096
    largest = bytes(1 << 20)
    assert client.put(longest, largest).created
    for too_much in (
        lambda: client.put(longest + "k", "v"),
        lambda: client.put("k", largest + b"v"),
        lambda: client.commit(Txn(then=(Get("k"),) * 1_001)),
        lambda: client.batch([Get("k")] * 10_001),
    ):
        with pytest.raises(TooLarge):
            too_much()
    output(url, f"put {longest}k v", code=1)
    for command, field, count in (("txn", "then", 1_001), ("batch", "ops", 10_001)):
        operations = json.dumps({field: [{"get": {"key": "k"}}] * count})
        assert run_at(url, command, "-", stdin=operations).exit_code == 1
    (tmp_path / "large").write_bytes(largest + b"v")
    assert curl(f"-X PUT --data-binary @{tmp_path}/large {url}/v1/kv/k")[0] == "413"
    assert curl(f"{url}/v1/kv/k?timeout=5m")[0] == "400"
    client.delete(longest)


def test_client_and_cli_add_learner_change_its_address_and_remove_it(
    url: str, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The learner never runs, so it can't be promoted."""
    assert client.add_member("n2", "127.0.0.1:1", promote=False)["n2"].role == "learner"
    assert client.move_member("n2", "127.0.0.1:2")["n2"].address == "127.0.0.1:2"
    assert curl(f"-X POST {url}/v1/cluster/members/n2/promote?timeout=100ms")[0] != "200"
    assert client.members()["n2"].role == "learner"
    assert len(client.remove_member("n2").members) == len(client.members().members) == 1
    monkeypatch.setattr("raftkv.cli.admin.members.CONNECT_TIMEOUT_S", 0.0)
    assert "has no vote" in output(url, "member add n3 127.0.0.1:1 --learner")
    output(url, "member move n3 127.0.0.1:2")
    output(url, "member remove n3")
    assert len(document(url, "members")["members"]) == 1


def test_backup_snapshot_and_wal_commands_succeed_on_running_node(
    single: LocalCluster, url: str, client: Client, tmp_path: Path
) -> None:
    file = tmp_path / "backup"
    data_dir = single.nodes[0].data_dir
    assert b"".join(client.backup())
    output(url, f"backup {file}")
    assert "intact" in output(url, f"snapshot verify {file}")
    output(url, f"restore {file} --data-dir {tmp_path}/n1 --id n1 --cluster n1=127.0.0.1:1")
    assert "its node has not joined a cluster yet" in output(url, f"wal verify {tmp_path}/n1", code=1)
    output(url, f"wal verify {data_dir}")
    output(url, f"wal dump {data_dir}")
    assert client.take_snapshot().index > 0
    assert document(url, "snapshot take")["bytes"] > 0


# -- three nodes ---------------------------------------------------------------------------------------------


def test_cluster_survives_leader_loss_and_serves_only_stale_reads_without_quorum() -> None:
    with (
        LocalCluster(3, options=LONG_TIMEOUT_OPTIONS) as cluster,
        cluster.client(timeout=DEADLINE_S) as client,
    ):
        endpoints = cluster.endpoints

        def roles() -> list[str]:
            nodes = json.loads(run_at(endpoints, "status", "--output", "json").stdout)
            return sorted(node["role"] for node in nodes if node["reachable"])

        block_until(lambda: roles() == ["follower", "follower", "leader"], "a leader")
        block_until(lambda: client.cluster()["failures_tolerated"] == 1, "all links")
        for node in cluster.nodes:
            assert output(node.url, "put k v --idempotency-key once").startswith("created")
            follow = f"-L {node.url}/v1/kv/k?redirect=true"
            block_until(lambda: curl(follow) == ("200", "v"), f"{node.name} to know the leader")  # noqa: B023

        def redirections() -> set[str]:
            return {curl(f"{node.url}/v1/kv/k?redirect=true", "%{redirect_url}")[0] for node in cluster.nodes}

        leader = block_until(
            lambda: next((node for node in cluster.nodes if f"{node.url}/v1/kv/k" in redirections()), None),
            "a redirection to the leader",
        )
        leader.kill()
        output(endpoints, "put after kill --if-absent --idempotency-key again")
        assert output(endpoints, "get after") == "kill"
        block_until(lambda: roles() == ["follower", "leader"], "a new leader")
        status_of_all = run_at(endpoints, "status")
        assert [leader.name, "unreachable"] in [row.split()[:2] for row in status_of_all.stdout.splitlines()]

        alive, other = (node for node in cluster.nodes if node is not leader)
        assert output(alive.url, "get after") == "kill"
        other.kill()
        block_until(lambda: curl(f"{alive.url}/readyz")[0] == "503", "the loss of the majority")
        status, body = curl(f"{alive.url}/v1/kv/k?timeout=300ms")
        assert (status, json.loads(body)["code"]) == ("503", "no_quorum")
        assert run_at(endpoints, "put", "k", "v", "--timeout", "300ms").exit_code != 0
        assert output(endpoints, "get after --consistency stale") == "kill"
        output(alive.url, "health")
        output(alive.url, "health --ready", code=1)
        for node in (leader, other):
            output(endpoints, f"wal verify {node.data_dir}")
