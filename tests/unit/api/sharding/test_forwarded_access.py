"""The group that owns a key checks the end user. Nothing travels with the rights of a node."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import Any

import pytest

from raftkv.base.certificate_names import NODE_URI
from raftkv.errors import NoQuorum
from tests.support.api.accounts import PASSWORD, ROOT_TOKEN, Accounts, basic, bearer, create_accounts
from tests.support.api.client import Connection, request_bytes
from tests.support.api.groups import KEY, Groups
from tests.support.api.hold import Hold
from tests.support.api.node import RestNode
from tests.support.api.stream import Stream
from tests.support.virtual_time import MemoryLoop

BATCH = {"ops": [{"put": {"key": KEY, "value": ""}}]}
REQUESTS: list[tuple[str, str, Any]] = [
    ("GET", f"/v1/kv/{KEY}", None),
    ("PUT", f"/v1/kv/{KEY}", b"v"),
    ("POST", "/v1/batch", BATCH),
    *(
        ("GET", f"/v1/{path}", None)
        for path in ("kv", "kv?count=true&limit=0", "leases", "locks", "services")
    ),
]


@pytest.fixture
def groups(loop: MemoryLoop, tmp_path: Path) -> Iterator[Groups]:
    groups = Groups(loop, ROOT_TOKEN, tmp_path)
    yield groups
    groups.close()


@pytest.fixture
def accounts(groups: Groups) -> Accounts:
    """Both groups have them, and ``other`` has ``KEY``."""
    accounts = create_accounts(groups.home)
    groups.ask(groups.home, "PUT", f"/v1/kv/{KEY}", b"v")
    groups.move("g2")
    return accounts


def delete_tokens(node: RestNode, user: str) -> None:
    """On this node only, as if the other group didn't know it yet."""
    accounts = node.service.database.accounts
    for token in accounts.iter_tokens():
        if token.user == user:
            node.run(accounts.delete_token(token.id, deadline=inf))


def open_to_all(node: RestNode) -> None:
    accounts = node.service.database.accounts
    accounts.auth_required = False
    accounts.allows_anonymous = True


def show_certificate(monkeypatch: pytest.MonkeyPatch, node: RestNode, certificate: dict[str, Any]) -> None:
    """From now on, all clients of ``node`` seem to have it."""
    with Connection(node) as client:
        client.request("GET", "/livez")
        kind = type(node.connections[-1].transport)
    original = kind.get_extra_info  # type: ignore[union-attr]

    def get_extra_info(transport: Any, name: str, default: Any = None) -> Any:
        is_asked = name == "peercert" and any(each.transport is transport for each in node.connections)
        return certificate if is_asked else original(transport, name, default)

    monkeypatch.setattr(kind, "get_extra_info", get_extra_info)


def test_credentials_are_not_required_while_groups_have_none_for_each_other(loop: MemoryLoop) -> None:
    """No later change of the accounts would reach the other groups, not even the one that undoes it."""
    groups = Groups(loop)
    with closing(groups):
        home = groups.home
        groups.ask(home, "PUT", "/v1/roles/admin", {"permissions": [{"actions": ["admin"]}]})
        groups.ask(home, "PUT", "/v1/users/ada", {"roles": ["admin"], "password": PASSWORD})
        refused = groups.ask(home, "PUT", "/v1/credentials", {"required": True})
        assert (refused.status, home.service.database.accounts.auth_required) == (400, False)
        assert "--root-token-file" in refused.json["detail"]
        assert groups.ask(home, "PUT", "/v1/credentials", {"required": False}).status == 200

        home.run(home.service.database.accounts.set_auth_required(inf))  # as before the first group is added
        groups.headers = basic("ada", PASSWORD)
        refused = groups.ask(home, "POST", "/v1/groups", {"name": "g3", "urls": [home.url]})
        assert (refused.status, "--root-token-file" in refused.json["detail"]) == (400, True)


def test_the_owner_checks_the_token(groups: Groups, accounts: Accounts) -> None:
    groups.headers = accounts.headers["everywhere"]
    assert [groups.ask(groups.home, *each).status for each in REQUESTS] == [200] * len(REQUESTS)
    delete_tokens(groups.other, "everywhere")
    assert [groups.ask(groups.home, *each).status for each in REQUESTS] == [401] * len(REQUESTS)
    groups.headers = basic("everywhere", PASSWORD)
    assert [groups.ask(groups.home, *each).status for each in REQUESTS] == [200] * len(REQUESTS)


def test_the_owner_checks_the_permissions(groups: Groups, accounts: Accounts) -> None:
    groups.headers = accounts.headers["everywhere"]
    groups.other.run(groups.other.service.database.accounts.put_role("everywhere", [], deadline=inf))
    assert [groups.ask(groups.home, *each).status for each in REQUESTS] == [403] * len(REQUESTS)


def test_the_home_cluster_checks_the_token(groups: Groups, accounts: Accounts) -> None:
    groups.headers = accounts.headers["admin"]
    delete_tokens(groups.home, "admin")
    assert groups.ask(groups.other, "GET", "/v1/users").status == 401
    assert groups.ask(groups.other, "POST", "/v1/moves").status == 401


def test_the_load_is_read_as_the_user(groups: Groups, accounts: Accounts) -> None:
    groups.headers = accounts.headers["reader"]
    groups.ask(groups.other, "GET", f"/v1/kv/{KEY}")
    delete_tokens(groups.other, "reader")
    shards = groups.ask(groups.home, "GET", "/v1/shards?load=true").json["shards"]
    assert not any(shard["requests"] for shard in shards)


@pytest.mark.parametrize(("method", "waits_for"), [("GET", "read_barrier"), ("PUT", "propose")])
def test_the_owner_checks_a_simple_request_whose_shard_has_just_moved(
    groups: Groups, accounts: Accounts, method: str, waits_for: str
) -> None:
    path = f"/v1/kv/{KEY}"
    user = accounts.headers["everywhere"]
    with Connection(groups.other) as client:
        assert client.request("GET", path, user).status == 200
        with Hold(groups.other, groups.other.service, waits_for) as hold:
            client.send(request_bytes(method, path, user, b""))
            hold.wait()
            groups.move("g1")
            delete_tokens(groups.home, "everywhere")
        assert client.reply().status == 401


def test_the_owner_ends_a_watch_with_its_token(groups: Groups, accounts: Accounts) -> None:
    stream = Stream(groups.home, f"?key={KEY}", accounts.headers["watcher"])
    assert stream.event()["event"] == "progress"
    delete_tokens(groups.other, "watcher")
    groups.ask(groups.other, "PUT", f"/v1/kv/{KEY}", b"secret")
    assert "no longer valid" in stream.event()["end"]
    stream.close()


def test_a_node_passes_on_the_name_in_a_certificate(
    groups: Groups, accounts: Accounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    show_certificate(monkeypatch, groups.home, {"subject": ((("commonName", "reader"),),)})
    groups.headers = []
    assert [groups.ask(groups.home, *each).status for each in REQUESTS[:3]] == [200, 403, 403]
    groups.other.run(groups.other.service.database.accounts.delete_user("reader", deadline=inf))
    assert groups.ask(groups.home, *REQUESTS[0]).status == 401


def test_a_certificate_with_the_name_root_is_not_that_of_a_node(
    groups: Groups, accounts: Accounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    show_certificate(monkeypatch, groups.home, {"subject": ((("commonName", "root"),),)})
    open_to_all(groups.home)
    groups.headers = []
    assert groups.ask(groups.home, *REQUESTS[0]).status == 401


@pytest.mark.parametrize(
    ("certificate", "status"),
    [({"subjectAltName": (("URI", NODE_URI),)}, 200), ({"subject": ((("commonName", "admin"),),)}, 503)],
)
def test_only_the_certificate_of_a_node_needs_no_quorum_after_a_start(
    groups: Groups,
    accounts: Accounts,
    monkeypatch: pytest.MonkeyPatch,
    certificate: dict[str, Any],
    status: int,
) -> None:
    service = groups.home.service
    show_certificate(monkeypatch, groups.home, certificate)
    service.staleness, service.barrier_error = None, NoQuorum("no leader")
    monkeypatch.setattr(service.database.accounts, "_is_initial_catch_up_done", False)
    groups.headers = []
    assert groups.ask(groups.home, "GET", "/openapi.json").status == status


def test_the_certificate_of_a_node_does_not_replace_that_of_the_client(
    groups: Groups, accounts: Accounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the owner has ``--client-cert-auth``."""
    show_certificate(monkeypatch, groups.other, {"subjectAltName": (("URI", NODE_URI),)})
    context = groups.other._server._dispatcher._api_context  # type: ignore[union-attr]
    context.limits = replace(context.limits, client_cert_auth=True)
    groups.headers = accounts.headers["reader"]
    assert "client certificate" in groups.ask(groups.home, *REQUESTS[0]).json["detail"]
    show_certificate(monkeypatch, groups.home, {"subject": ((("commonName", "anyone"),),)})
    assert groups.ask(groups.home, *REQUESTS[0]).status == 200


@pytest.mark.parametrize("proof", [[], [("Raftkv-Node-Token", "a guess")]])
def test_only_nodes_are_believed_about_certificates(
    groups: Groups, accounts: Accounts, proof: list[tuple[str, str]]
) -> None:
    groups.headers = [
        *groups.as_forwarded(),
        *proof,
        *accounts.headers["admin"],
        ("Raftkv-Certified", "reader"),
    ]
    assert groups.ask(groups.other, *REQUESTS[0]).status == 401


def test_an_anonymous_request_stays_anonymous(
    groups: Groups, accounts: Accounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first group needs no credentials. Its nodes have the root token, and a user's name."""
    certificate = {"subjectAltName": (("URI", NODE_URI),), "subject": ((("commonName", "admin"),),)}
    show_certificate(monkeypatch, groups.other, certificate)
    open_to_all(groups.home)
    groups.headers = []
    assert [groups.ask(groups.home, *each).status for each in REQUESTS] == [401] * len(REQUESTS)


def test_only_administrators_make_the_calls_of_moves(groups: Groups, accounts: Accounts) -> None:
    call = ("POST", "/v1/shards/calls", b"\x91\xa5state")
    forwarded = [*groups.as_forwarded(), ("Raftkv-Node-Token", ROOT_TOKEN)]
    for headers, status in (
        (accounts.headers["everywhere"], 403),
        ([*forwarded, *accounts.headers["everywhere"]], 403),
        (forwarded, 401),
        (bearer(ROOT_TOKEN), 200),
    ):
        groups.headers = headers
        assert groups.ask(groups.other, *call).status == status


def test_a_lease_of_another_shard_is_refused_at_once(groups: Groups, accounts: Accounts) -> None:
    groups.headers = accounts.headers["everywhere"]
    lease = groups.ask(groups.home, "POST", "/v1/leases", {"ttl": "1h", "key": "elsewhere"}).json["lease"]
    for node in (groups.home, groups.other):
        assert groups.ask(node, "PUT", f"/v1/kv/{KEY}?lease={lease}", b"").json["code"] == "cross_shard"
        assert groups.ask(node, "POST", f"/v1/locks/{KEY}", {"lease": lease}).json["code"] == "cross_shard"


def test_a_batch_with_a_forbidden_key_changes_nothing(groups: Groups, accounts: Accounts) -> None:
    groups.headers = accounts.headers["elsewhere"]
    batch = {"ops": [{"put": {"key": "other/1", "value": ""}}, *BATCH["ops"]]}
    assert groups.ask(groups.home, "POST", "/v1/batch", batch).json["outcome"] == "not_applied"
    assert groups.ask(groups.home, "GET", "/v1/kv/other/1").status == 404


def test_limits_count_where_the_user_is_connected(groups: Groups, accounts: Accounts) -> None:
    groups.ask(groups.home, "PUT", "/v1/users/watcher", {"limits": {"watches": 1, "connections": 2}})
    groups.move("g2")
    watcher = accounts.headers["watcher"]
    streams = [Stream(node, f"?key={KEY}", watcher) for node in (groups.other, groups.home)]
    assert [each.status for each in streams] == [200, 200]
    with Connection(groups.home) as client, Connection(groups.other) as direct:
        assert [each.request("GET", f"/v1/kv/{KEY}", watcher).status for each in (client, direct)] == [
            200
        ] * 2
        for path in (f"/v1/kv/{KEY}?wait=1s", f"/v1/watch?key={KEY}"):
            assert client.request("GET", path, watcher).json["code"] == "user_limit"
        # A client can't pass for a node.
        pretending = [*watcher, *groups.as_forwarded()]
        assert direct.request("GET", f"/v1/kv/{KEY}?wait=1s", pretending).json["code"] == "user_limit"
    for stream in streams:
        stream.close()


def test_requests_that_wait_leave_connections_for_other_requests_and_users(
    groups: Groups, accounts: Accounts
) -> None:
    others = groups.home.service.other_groups
    assert others is not None
    others.max_long_running_requests = 4
    key = f"/v1/kv/{KEY}"
    greedy = accounts.headers["watcher"]
    root = bearer(ROOT_TOKEN)
    streams = [Stream(groups.home, f"?key={KEY}", each) for each in (greedy, greedy, greedy)]
    assert [each.status for each in streams] == [200, 200, 429]
    with Connection(groups.home) as poll, Connection(groups.home) as client:
        assert client.request("GET", f"{key}?wait=1s", greedy).status == 429
        streams.append(Stream(groups.home, f"?key={KEY}", accounts.headers["everywhere"]))
        poll.send(request_bytes("GET", f"{key}?wait=59s", root))
        groups.other.wait(lambda: len(groups.other.service.hub) == 4)
        assert "ulimit -n" in client.request("GET", f"{key}?wait=1s", root).json["detail"]
        assert client.request("PUT", key, root, b"new").status == 200
        assert poll.reply().body == b"new"
    for stream in streams:
        stream.close()


def test_both_groups_audit_the_user(groups: Groups, accounts: Accounts, tmp_path: Path) -> None:
    def records(node: RestNode) -> list[dict[str, Any]]:
        path = tmp_path / node.service.cluster_id
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [record for record in map(json.loads, lines) if record["user"] in ("watcher", "writer")]

    groups.headers = accounts.headers["watcher"]
    groups.ask(groups.home, "PUT", f"/v1/kv/{KEY}", b"")
    stream = Stream(groups.home, f"?key={KEY}", groups.headers)
    groups.headers = accounts.headers["writer"]
    groups.ask(groups.home, "POST", "/v1/batch", BATCH)
    groups.headers += [*groups.as_forwarded(), ("Raftkv-Node-Token", ROOT_TOKEN)]
    groups.ask(groups.other, "PUT", f"/v1/kv/{KEY}", b"")
    groups.home.wait(lambda: (len(records(groups.home)), len(records(groups.other))) == (3, 4))
    stream.close()
    for node in (groups.home, groups.other):
        denied, watch, batch = records(node)[:3]
        assert (denied["code"], denied["outcome"]) == ("permission_denied", "not_applied")
        assert denied["credential"].startswith("token watcher~")
        assert (watch["status"], batch["operations"]) == (200, [f"write:{KEY}"])
    assert records(groups.other)[3]["client"] == "10.0.0.7"
