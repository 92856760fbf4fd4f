"""Tests for each feature through the Python client and the CLI, against the real REST server.

The client here is the blocking one, which runs the coroutines of ``AsyncClient``. The details of the REST API
are tested in ``unit/api``, and curl and real nodes in ``system/cli/test_real_nodes``.
"""

import json
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv import Client, Delete, Get, Increment, Put, Value
from raftkv.consensus.types import NodeId
from raftkv.errors import (
    BadRequest,
    ConditionFailed,
    LockHeld,
    NoQuorum,
    NoSuchLease,
    NotReplicated,
    RaftkvError,
    RevisionCompacted,
)
from tests.support.api.client import Connection
from tests.support.api.node import RestNode
from tests.support.cli.run_commands import run


class Shell:
    """Runs command lines, and checks their exit codes."""

    def __init__(self, node: RestNode) -> None:
        self._node = node

    def output(self, line: str, document: object = None, *, code: int = 0) -> str:
        """``document`` is sent to standard input, as JSON."""
        result = run(self._node, *shlex.split(line), stdin=json.dumps(document))
        assert result.exit_code == code, result.output
        return result.output

    def json(self, line: str) -> Any:
        return json.loads(self.output(f"{line} --output json"))


@pytest.fixture
def client(node: RestNode) -> Iterator[Client]:
    with Client(node.url, learn=False) as client:
        yield client


@pytest.fixture
def shell(node: RestNode) -> Shell:
    return Shell(node)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("line", "document"),
    [
        ("put k v", None),
        ("delete k", None),
        ("delete k --prefix", None),
        ("txn -", {"then": [{"put": {"key": "k", "value": "v"}}]}),
        ("batch -", {"ops": [{"put": {"key": "k", "value": "v"}}]}),
    ],
)
def test_write_with_replicated_all_exits_with_5_if_members_do_not_confirm(
    node: RestNode, shell: Shell, line: str, document: object
) -> None:
    shell.output(f"{line} --replicated all", document)
    node.service.unconfirmed = [NodeId("n2"), NodeId("n3")]
    shell.output(line, document)
    output = shell.output(f"{line} --replicated all", document, code=5)
    assert "the write was applied, but members n2, n3 did not confirm it in time" in output


def test_unconfirmed_transaction_raises_not_replicated_but_is_applied(node: RestNode, client: Client) -> None:
    node.service.unconfirmed = [NodeId("n2")]
    with pytest.raises(NotReplicated):
        client.txn().then(Increment("k")).commit(replicated="all")
    assert client.increment("k").value == 2


# -- operations of transactions and batches ------------------------------------------------------------------


@pytest.mark.parametrize("document", [{"name": "Zoë", "sizes": [1, None]}, [], {}])
def test_put_stores_dict_or_list_as_json_with_content_type(client: Client, document: Any) -> None:
    client.put("plain", document)
    client.txn().then(Put("txn", document)).commit()
    client.put("typed", document, content_type="application/geo+json")
    assert [(item.json(), item.content_type) for item in client.scan("")] == [
        (document, "application/json"),
        (document, "application/json"),
        (document, "application/geo+json"),
    ]


@pytest.mark.parametrize("days", [1, 30])
def test_rest_api_python_client_and_cli_accept_durations_in_days(
    node: RestNode, client: Client, shell: Shell, days: int
) -> None:
    """Thirty days in milliseconds exceed the nine digits that a node parses."""
    with Connection(node) as http:
        assert http.request("PUT", f"/v1/kv/rest?ttl={days}d", body=b"v").status == 201
    client.put("python", "v", ttl=f"{days}d")
    shell.output(f"put shell v --ttl {days}d")
    assert [client.lease(item.lease).ttl_s for item in client.scan("")] == [days * 86_400] * 3
    lease = client.grant(f"{days}d").lease
    shell.output(f"election campaign report --lease {lease} --wait {days}d")


def test_increment_returns_new_value_through_rest_client_and_cli(
    node: RestNode, client: Client, shell: Shell
) -> None:
    """Copy this test for a new operation."""
    document = {"then": [{"increment": {"key": "k", "by": 2}}]}
    with Connection(node) as http:
        reply = http.request("POST", "/v1/txn", body=json.dumps(document).encode())
    assert reply.json["results"] == [{"increment": {"value": 2, "version": 1}}]
    assert client.txn().then(Increment("k", 2)).commit().results[0].value == 4
    assert "increment: now 6\n" in shell.output("txn -", document)


def test_transaction_runs_branch_selected_by_condition(client: Client, shell: Shell) -> None:
    client.put("k", "v")
    assert client.txn().when(Value("k") == "v").then(Delete("k"), Put("other", "1")).commit().succeeded
    assert client.txn().when(Value("k") == "v").otherwise(Get("k")).commit().results == (None,)
    document = {
        "if": [{"key": "other", "target": "value", "op": "==", "value": "1"}],
        "then": [{"delete": {"key": "other"}}],
    }
    assert shell.output("txn -", document) == "applied 'then' (revision 3)\ndelete: 1 deleted\n"
    assert not json.loads(shell.output("txn - --output json", document, code=1).splitlines()[0])["succeeded"]


def test_batch_continues_after_failed_operation(client: Client, shell: Shell) -> None:
    client.put("k", "text")
    assert client.batch([Increment("k"), Put("k", "w")]).results[1].version == 2
    document = {"ops": [{"increment": {"key": "k"}}, {"put": {"key": "k", "value": "w"}}]}
    assert "put: replaced (version 3)" in shell.output("batch -", document, code=1)


# -- keys ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("key", ["k", "a /é"])
def test_client_and_cli_put_get_and_delete_same_key(client: Client, shell: Shell, key: str) -> None:
    assert client.put(key, b"\xff").created
    assert client.get(key).value == b"\xff"
    put = shell.json(f"put '{key}' w")
    assert (put["key"], put["version"]) == (key, 2)
    assert client.put(key, "v").version == 3
    item = client.get(key)
    assert (item.text, item.create_revision, item.mod_revision) == ("v", 1, 3)
    assert shell.output(f"get '{key}'") == "v"
    assert [client.delete(key).deleted for _ in range(2)] == [1, 0]
    assert client.get(key) is None
    client.put(key, "v")
    assert [shell.json(f"delete '{key}'")["deleted"] for _ in range(2)] == [1, 0]


def test_put_creates_lease_for_ttl_or_attaches_given_lease(client: Client, shell: Shell) -> None:
    lease = client.grant(60).lease
    client.put("k", "v", ttl=30)
    assert client.get("k").lease > lease
    client.put("k", "v", lease=lease)
    assert client.get("k").lease == lease
    assert shell.json("put k v --ttl 5m")["lease"] > lease
    assert shell.json(f"put k v --lease {lease}")["lease"] == lease


def test_content_type_is_preserved_between_client_and_cli(client: Client, shell: Shell) -> None:
    client.put("k", "v", content_type="text/x")
    assert shell.json("get k")["content_type"] == "text/x"
    shell.output("put k v --content-type text/y")
    assert client.get("k").content_type == "text/y"


def test_old_revision_is_readable_until_compacted(client: Client, shell: Shell) -> None:
    for value in "vw":
        client.put("k", value)
    assert client.get("k", revision=1).text == shell.output("get k --revision 1") == "v"
    client.compact(2)
    with pytest.raises(RevisionCompacted) as caught:
        client.get("k", revision=1)
    assert caught.value.extra["oldest"] == 2
    with pytest.raises(RevisionCompacted), client.watch("k", from_revision=1) as watch:
        next(watch)


def test_poll_returns_newer_version_or_none_on_timeout(client: Client) -> None:
    for value in "vw":
        client.put("k", value)
    assert client.poll("k", since=1, wait=30).item.text == "w"
    assert client.poll("k", since=2, wait=30) is None


def test_conditional_put_and_delete_raise_if_condition_fails(client: Client) -> None:
    for value in "uv":
        client.put("k", value)
    for condition in ({"if_absent": True}, {"if_revision": 1}):
        with pytest.raises(ConditionFailed) as caught:
            client.put("k", "w", **condition)
        assert caught.value.extra["mod_revision"] == 2
    assert client.put("k", "w", if_revision=2).revision == 3
    with pytest.raises(ConditionFailed):
        client.delete("k", if_revision=2)


def test_listing_honors_prefix_bounds_limit_and_delimiter(client: Client, shell: Shell) -> None:
    for key in ("k/1", "k/2", "k/3/x"):
        client.put(key, "v")
    assert [item.key for item in client.scan("k/")] == ["k/1", "k/2", "k/3/x"]
    assert client.page(prefix="k/", limit=2, keys_only=True).cursor
    assert len(client.page(start="k/2", end="k/3", reverse=True, revision=3).items) == 1
    assert client.page(prefix="k/", delimiter="/").prefixes == ("k/3/",)
    assert shell.output("list k/ --limit 2 --keys-only") == "k/1\nk/2\n"
    assert shell.output("list --start k/2 --end k/3 --reverse --revision 3") == "k/2\tv\n"
    assert shell.json("list k/ --delimiter /")[-1] == {"prefix": "k/3/"}


def test_range_delete_requires_prefix_or_bounds_and_reports_count(client: Client, shell: Shell) -> None:
    for key in ("a1", "a2", "b", "c1", "c2", "d"):
        client.put(key, "v")
    with pytest.raises(BadRequest):
        client.delete_range()
    shell.output("delete", code=2)
    assert client.delete_range(prefix="a").deleted == 2
    assert client.delete_range(start="b", end="c").deleted == 1
    assert shell.output("delete c --prefix").startswith("deleted 2 keys")
    assert shell.output("delete d --end e").startswith("deleted 1 key ")


def test_watch_replays_from_revision_with_optional_previous_value(client: Client) -> None:
    client.put("k", "v")
    client.delete("k")
    with client.watch("k", from_revision=1) as watch:
        assert next(watch).item.text == "v"
    with client.watch(prefix="k", from_revision=2, previous=True) as watch:
        assert next(watch).previous.text == "v"


# -- rules for all calls -------------------------------------------------------------------------------------


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    "options",
    [
        {"consistency": "linearizable"},
        {"consistency": "lease"},
        {"consistency": "stale"},
        {"consistency": "stale", "max_staleness": "5s"},
        {"consistency": "stale", "min_revision": 1},
        {"min_revision": 1},
    ],
    ids=str,
)
def test_client_and_cli_read_at_every_consistency_level(
    client: Client, shell: Shell, options: dict[str, Any]
) -> None:
    client.put("k", "v")
    read = client.read("k", **options)
    level = options.get("consistency", "linearizable")
    assert (read.item.text, read.consistency, read.staleness_s is not None) == ("v", level, level == "stale")
    assert (read.node, read.leader, read.revision) == ("n1", "n2", 1)
    assert len(client.page(prefix="k", **options).items) == 1
    words = " ".join(f"--{name.replace('_', '-')} {value}" for name, value in options.items())
    assert (shell.output(f"get k {words}"), shell.output(f"list k {words}")) == ("v", "k\tv\n")


def test_idempotency_key_deduplicates_retry_and_rejects_different_write(client: Client, shell: Shell) -> None:
    assert client.increment("n", idempotency_key="a") == client.increment("n", idempotency_key="a")
    with pytest.raises(RaftkvError) as caught:
        client.delete("n", idempotency_key="a")
    assert caught.value.status == 422
    for _ in range(2):
        assert shell.output("put k v --idempotency-key b").startswith("created")
    shell.output("delete k --idempotency-key b", code=1)


def test_bad_requests_raise_typed_errors_and_unknown_option_exits_with_2(
    client: Client, shell: Shell
) -> None:
    with pytest.raises(NoSuchLease) as caught:
        client.keep_alive(10**15)
    assert (caught.value.status, caught.value.outcome) == (404, "not_applied")
    with pytest.raises(BadRequest):
        client.get("k", consistency="strong")
    shell.output("get k --revison 1", code=2)


@pytest.mark.parametrize(
    ("name", "level"), [("strong", "linearizable"), ("eventual", "stale"), ("EVENTUAL", "stale")]
)
def test_error_for_strong_or_eventual_consistency_names_equivalent_level(
    client: Client, shell: Shell, name: Any, level: str
) -> None:
    hint = f"For {name.lower()} consistency, use '{level}'"
    with pytest.raises(BadRequest, match=hint):
        client.get("k", consistency=name)
    for command in ("get k", "list", "bench", "backup -"):
        assert hint in shell.output(f"{command} --consistency {name}", code=2)


def test_default_read_fails_without_quorum_but_stale_read_succeeds(
    node: RestNode, client: Client, shell: Shell
) -> None:
    client.put("k", "v")
    node.service.barrier_error = NoQuorum("no leader")
    with pytest.raises(NoQuorum):
        client.get("k", timeout=1)
    assert client.get("k", consistency="stale").text == shell.output("get k --consistency stale") == "v"


def test_output_option_is_read_from_config_file(client: Client, shell: Shell, tmp_path: Path) -> None:
    client.put("k", "v")
    (tmp_path / "raftkv.toml").write_text('output = "json"')
    assert json.loads(shell.output(f"--config {tmp_path}/raftkv.toml get k"))["value"] == "v"


# -- leases and the recipes built on them (their commands are tested in separate files) ----------------------


def test_lease_can_be_renewed_and_revocation_deletes_attached_keys(client: Client) -> None:
    lease = client.grant(30).lease
    client.put("k", "v", lease=lease)
    assert (client.keep_alive(lease).ttl_s, client.lease(lease).keys) == (30, ("k",))
    assert [info.lease for info in client.leases()] == [lease]
    assert (client.revoke(lease).deleted, client.get("k")) == (1, None)


def test_lock_excludes_second_holder_and_is_released_on_exit(client: Client) -> None:
    with client.lock("job", ttl=30, wait=1) as lock:
        assert client.lock_info("job").holder.fencing_token == lock.fencing_token > 0
        with pytest.raises(LockHeld):
            client.lock("job", wait=0).acquire()
    assert client.lock_info("job").holder is None


def test_leader_publishes_proclaimed_value_and_resigns_on_exit(client: Client) -> None:
    with client.campaign("cron", "me", ttl=30) as leadership:
        leadership.proclaim("busy")
        with client.observe("cron") as leaders:
            assert client.leader("cron").value == next(leaders).value == b"busy"
    assert client.leader("cron") is None


def test_registered_service_instance_is_listed_and_can_be_deregistered(client: Client) -> None:
    with client.register("web", "h:80", id="i", ttl=30) as registration:
        assert registration.listed
        assert (client.instances("web")[0].address, list(client.services())) == ("h:80", ["web"])
        with client.follow_instances("web") as states:
            assert next(states)[0].id == "i"
        assert client.deregister("web", "i").deleted


# -- the cluster ---------------------------------------------------------------------------------------------


def test_leadership_transfer_returns_new_leader(client: Client) -> None:
    assert client.transfer("n2").leader == "n2"


def test_lease_shows_what_it_holds_and_waits_for(shell: Shell, client: Client) -> None:
    holder, waiter = (client.grant("1h").lease for _ in range(2))
    client.put("color", "red", lease=holder)
    client.locks.acquire("deploy", lease=holder)
    client.elections.acquire("boss", lease=holder)
    client.locks.acquire("backup", lease=waiter)
    with pytest.raises(LockHeld):
        client.locks.acquire("deploy", lease=waiter, wait=0.1)
    assert shell.output(f"lease get {holder}").endswith(
        "left, leads the election boss, holds the lock deploy\ncolor\n"
    )
    assert shell.output(f"lease get {waiter}").endswith(
        "left, holds the lock backup, waits for the lock deploy\n"
    )
