"""Tests for access control of forwarded requests.

The group that owns a key checks the end user. No request is forwarded with the permissions of a node.
"""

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
from tests.support.api.accounts import PASSWORD, ROOT_TOKEN, AccountHeaders, basic, bearer, create_accounts
from tests.support.api.client import Connection, encode_http_request
from tests.support.api.groups import KEY, GroupPair
from tests.support.api.node import RestNode
from tests.support.api.paused_call import PausedCall
from tests.support.api.watch_stream import RawWatchStream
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
def groups(loop: MemoryLoop, tmp_path: Path) -> Iterator[GroupPair]:
    groups = GroupPair(loop, ROOT_TOKEN, tmp_path)
    yield groups
    groups.close()


@pytest.fixture
def accounts(groups: GroupPair) -> AccountHeaders:
    """Create accounts in both groups, and move ``KEY`` to ``groups.other``."""
    accounts = create_accounts(groups.home)
    groups.request(groups.home, "PUT", f"/v1/kv/{KEY}", b"v")
    groups.move("g2")
    return accounts


def delete_tokens(node: RestNode, user: str) -> None:
    """Delete the user's tokens on this node only, as if the other group lagged behind."""
    accounts = node.service.database.accounts
    for token in accounts.iter_tokens():
        if token.user == user:
            node.run(accounts.delete_token(token.id, deadline=inf))


def allow_anonymous_access(node: RestNode) -> None:
    accounts = node.service.database.accounts
    accounts.auth_required = False
    accounts.allows_anonymous = True


def fake_client_certificate(
    monkeypatch: pytest.MonkeyPatch, node: RestNode, certificate: dict[str, Any]
) -> None:
    """Make every client of ``node`` appear to present ``certificate``."""
    with Connection(node) as client:
        client.request("GET", "/livez")
        transport_type = type(node.connections[-1].transport)
    original = transport_type.get_extra_info  # type: ignore[union-attr]

    def get_extra_info(transport: Any, name: str, default: Any = None) -> Any:
        if name == "peercert" and any(connection.transport is transport for connection in node.connections):
            return certificate
        return original(transport, name, default)

    monkeypatch.setattr(transport_type, "get_extra_info", get_extra_info)


@pytest.mark.slow
def test_authentication_and_sharding_cannot_be_combined_without_root_token(loop: MemoryLoop) -> None:
    """Otherwise no later account change would reach the other groups, not even disabling authentication."""
    groups = GroupPair(loop)
    with closing(groups):
        home = groups.home
        groups.request(home, "PUT", "/v1/roles/admin", {"permissions": [{"actions": ["admin"]}]})
        groups.request(home, "PUT", "/v1/users/ada", {"roles": ["admin"], "password": PASSWORD})
        rejected = groups.request(home, "PUT", "/v1/credentials", {"required": True})
        assert (rejected.status, home.service.database.accounts.auth_required) == (400, False)
        assert "--root-token-file" in rejected.json["detail"]
        assert groups.request(home, "PUT", "/v1/credentials", {"required": False}).status == 200

        home.run(home.service.database.accounts.set_auth_required(inf))  # as before the first group is added
        groups.headers = basic("ada", PASSWORD)
        rejected = groups.request(home, "POST", "/v1/groups", {"name": "g3", "urls": [home.url]})
        assert (rejected.status, "--root-token-file" in rejected.json["detail"]) == (400, True)


@pytest.mark.slow
def test_owning_group_validates_token_of_forwarded_request(
    groups: GroupPair, accounts: AccountHeaders
) -> None:
    groups.headers = accounts.headers["everywhere"]
    assert [groups.request(groups.home, *request).status for request in REQUESTS] == [200] * len(REQUESTS)
    delete_tokens(groups.other, "everywhere")
    assert [groups.request(groups.home, *request).status for request in REQUESTS] == [401] * len(REQUESTS)
    groups.headers = basic("everywhere", PASSWORD)
    assert [groups.request(groups.home, *request).status for request in REQUESTS] == [200] * len(REQUESTS)


def test_owning_group_enforces_permissions_of_forwarded_request(
    groups: GroupPair, accounts: AccountHeaders
) -> None:
    groups.headers = accounts.headers["everywhere"]
    lists = {"locks": {}, "services": {"id": "1", "address": "a:1"}}
    for kind, fields in lists.items():
        groups.request(groups.home, "POST", f"/v1/{kind}/{KEY}", {"ttl": "1h", **fields})
        assert groups.request(groups.home, "GET", f"/v1/{kind}").json[kind]
    groups.other.run(groups.other.service.database.accounts.put_role("everywhere", [], deadline=inf))
    for method, path, body in REQUESTS:
        reply = groups.request(groups.home, method, path, body)
        if (kind := path.removeprefix("/v1/")) in lists:
            # These leave out what the user may not read, instead of refusing.
            assert reply.json[kind] == []
        else:
            assert reply.status == 403, path


def test_home_cluster_validates_token_of_forwarded_admin_request(
    groups: GroupPair, accounts: AccountHeaders
) -> None:
    groups.headers = accounts.headers["admin"]
    delete_tokens(groups.home, "admin")
    assert groups.request(groups.other, "GET", "/v1/users").status == 401
    assert groups.request(groups.other, "POST", "/v1/moves").status == 401


def test_shard_load_omits_requests_of_group_that_rejects_user_token(
    groups: GroupPair, accounts: AccountHeaders
) -> None:
    groups.headers = accounts.headers["reader"]
    groups.request(groups.other, "GET", f"/v1/kv/{KEY}")
    delete_tokens(groups.other, "reader")
    shards = groups.request(groups.home, "GET", "/v1/shards?load=true").json["shards"]
    assert not any(shard["requests"] for shard in shards)


@pytest.mark.slow
@pytest.mark.parametrize(("method", "waits_for"), [("GET", "read_barrier"), ("PUT", "propose")])
def test_new_owner_validates_token_when_shard_moves_mid_request(
    groups: GroupPair, accounts: AccountHeaders, method: str, waits_for: str
) -> None:
    path = f"/v1/kv/{KEY}"
    user = accounts.headers["everywhere"]
    with Connection(groups.other) as client:
        assert client.request("GET", path, user).status == 200
        with PausedCall(groups.other, groups.other.service, waits_for) as hold:
            client.send(encode_http_request(method, path, user, b""))
            hold.wait()
            groups.move("g1")
            delete_tokens(groups.home, "everywhere")
        assert client.read_response().status == 401


def test_forwarded_watch_ends_when_owning_group_deletes_token(
    groups: GroupPair, accounts: AccountHeaders
) -> None:
    stream = RawWatchStream(groups.home, f"?key={KEY}", accounts.headers["watcher"])
    assert stream.read_event()["event"] == "progress"
    delete_tokens(groups.other, "watcher")
    groups.request(groups.other, "PUT", f"/v1/kv/{KEY}", b"secret")
    assert "no longer valid" in stream.read_event()["end"]
    stream.close()


def test_forwarded_request_runs_as_user_named_in_client_certificate(
    groups: GroupPair, accounts: AccountHeaders, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_client_certificate(monkeypatch, groups.home, {"subject": ((("commonName", "reader"),),)})
    groups.headers = []
    assert [groups.request(groups.home, *request).status for request in REQUESTS[:3]] == [200, 403, 403]
    groups.other.run(groups.other.service.database.accounts.delete_user("reader", deadline=inf))
    assert groups.request(groups.home, *REQUESTS[0]).status == 401


def test_client_certificate_named_root_gets_401_when_forwarded(
    groups: GroupPair, accounts: AccountHeaders, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_client_certificate(monkeypatch, groups.home, {"subject": ((("commonName", "root"),),)})
    allow_anonymous_access(groups.home)
    groups.headers = []
    assert groups.request(groups.home, *REQUESTS[0]).status == 401


@pytest.mark.slow
@pytest.mark.parametrize(
    ("certificate", "status"),
    [({"subjectAltName": (("URI", NODE_URI),)}, 200), ({"subject": ((("commonName", "admin"),),)}, 503)],
)
def test_node_certificate_authenticates_without_quorum_at_startup_but_user_gets_503(
    groups: GroupPair,
    accounts: AccountHeaders,
    monkeypatch: pytest.MonkeyPatch,
    certificate: dict[str, Any],
    status: int,
) -> None:
    service = groups.home.service
    fake_client_certificate(monkeypatch, groups.home, certificate)
    service.staleness = None
    service.barrier_error = NoQuorum("no leader")
    monkeypatch.setattr(service.database.accounts, "_is_initial_catch_up_done", False)
    groups.headers = []
    assert groups.request(groups.home, "GET", "/openapi.json").status == status


def test_forwarding_node_certificate_does_not_satisfy_client_cert_auth(
    groups: GroupPair, accounts: AccountHeaders, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the owner has ``--client-cert-auth``."""
    fake_client_certificate(monkeypatch, groups.other, {"subjectAltName": (("URI", NODE_URI),)})
    context = groups.other._server._dispatcher._api_context  # type: ignore[union-attr]
    context.limits = replace(context.limits, client_cert_auth=True)
    groups.headers = accounts.headers["reader"]
    assert "client certificate" in groups.request(groups.home, *REQUESTS[0]).json["detail"]
    fake_client_certificate(monkeypatch, groups.home, {"subject": ((("commonName", "anyone"),),)})
    assert groups.request(groups.home, *REQUESTS[0]).status == 200


@pytest.mark.slow
@pytest.mark.parametrize("proof", [[], [("Raftkv-Node-Token", "a guess")]])
def test_header_naming_client_certificate_user_is_rejected_without_valid_node_token(
    groups: GroupPair, accounts: AccountHeaders, proof: list[tuple[str, str]]
) -> None:
    groups.headers = [
        *groups.forwarding_headers(),
        *proof,
        *accounts.headers["admin"],
        ("Raftkv-Certified", "reader"),
    ]
    assert groups.request(groups.other, *REQUESTS[0]).status == 401


def test_forwarded_anonymous_request_does_not_gain_node_credentials(
    groups: GroupPair, accounts: AccountHeaders, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The home cluster allows anonymous access. Its nodes have the root token and a user's common name."""
    certificate = {"subjectAltName": (("URI", NODE_URI),), "subject": ((("commonName", "admin"),),)}
    fake_client_certificate(monkeypatch, groups.other, certificate)
    allow_anonymous_access(groups.home)
    groups.headers = []
    assert [groups.request(groups.home, *request).status for request in REQUESTS] == [401] * len(REQUESTS)


def test_shard_move_rpc_accepts_root_and_rejects_non_admin_callers(
    groups: GroupPair, accounts: AccountHeaders
) -> None:
    call = ("POST", "/v1/shards/calls", b"\x91\xa5state")
    forwarded = [*groups.forwarding_headers(), ("Raftkv-Node-Token", ROOT_TOKEN)]
    for headers, status in (
        (accounts.headers["everywhere"], 403),
        ([*forwarded, *accounts.headers["everywhere"]], 403),
        (forwarded, 401),
        (bearer(ROOT_TOKEN), 200),
    ):
        groups.headers = headers
        assert groups.request(groups.other, *call).status == status


def test_put_or_lock_with_lease_of_another_shard_fails_with_cross_shard(
    groups: GroupPair, accounts: AccountHeaders
) -> None:
    groups.headers = accounts.headers["everywhere"]
    lease = groups.request(groups.home, "POST", "/v1/leases", {"ttl": "1h", "key": "elsewhere"}).json["lease"]
    for node in (groups.home, groups.other):
        assert groups.request(node, "PUT", f"/v1/kv/{KEY}?lease={lease}", b"").json["code"] == "cross_shard"
        assert (
            groups.request(node, "POST", f"/v1/locks/{KEY}", {"lease": lease}).json["code"] == "cross_shard"
        )


def test_batch_with_one_forbidden_key_does_not_write_permitted_key(
    groups: GroupPair, accounts: AccountHeaders
) -> None:
    groups.headers = accounts.headers["elsewhere"]
    batch = {"ops": [{"put": {"key": "other/1", "value": ""}}, *BATCH["ops"]]}
    assert groups.request(groups.home, "POST", "/v1/batch", batch).json["outcome"] == "not_applied"
    assert groups.request(groups.home, "GET", "/v1/kv/other/1").status == 404


def test_user_limits_apply_on_node_that_client_connects_to(
    groups: GroupPair, accounts: AccountHeaders
) -> None:
    groups.request(groups.home, "PUT", "/v1/users/watcher", {"limits": {"watches": 1, "connections": 2}})
    groups.move("g2")
    watcher = accounts.headers["watcher"]
    streams = [RawWatchStream(node, f"?key={KEY}", watcher) for node in (groups.other, groups.home)]
    assert [stream.status for stream in streams] == [200, 200]
    with Connection(groups.home) as client, Connection(groups.other) as direct:
        assert [
            connection.request("GET", f"/v1/kv/{KEY}", watcher).status for connection in (client, direct)
        ] == [200] * 2
        for path in (f"/v1/kv/{KEY}?wait=1s", f"/v1/watch?key={KEY}"):
            assert client.request("GET", path, watcher).json["code"] == "user_limit"
        # A client can't impersonate a node.
        spoofed_headers = [*watcher, *groups.forwarding_headers()]
        assert direct.request("GET", f"/v1/kv/{KEY}?wait=1s", spoofed_headers).json["code"] == "user_limit"
    for stream in streams:
        stream.close()


def test_forwarded_watches_and_polls_leave_capacity_for_other_users_and_writes(
    groups: GroupPair, accounts: AccountHeaders
) -> None:
    others = groups.home.service.other_groups
    assert others is not None
    others.max_long_running_requests = 4
    key = f"/v1/kv/{KEY}"
    greedy = accounts.headers["watcher"]
    root = bearer(ROOT_TOKEN)
    streams = [RawWatchStream(groups.home, f"?key={KEY}", headers) for headers in (greedy, greedy, greedy)]
    assert [stream.status for stream in streams] == [200, 200, 429]
    with Connection(groups.home) as poll, Connection(groups.home) as client:
        assert client.request("GET", f"{key}?wait=1s", greedy).status == 429
        streams.append(RawWatchStream(groups.home, f"?key={KEY}", accounts.headers["everywhere"]))
        poll.send(encode_http_request("GET", f"{key}?wait=59s", root))
        groups.other.wait(lambda: len(groups.other.service.hub) == 4)
        assert "ulimit -n" in client.request("GET", f"{key}?wait=1s", root).json["detail"]
        assert client.request("PUT", key, root, b"new").status == 200
        assert poll.read_response().body == b"new"
    for stream in streams:
        stream.close()


def test_forwarding_and_owning_groups_both_audit_end_user(
    groups: GroupPair, accounts: AccountHeaders, tmp_path: Path
) -> None:
    def records(node: RestNode) -> list[dict[str, Any]]:
        path = tmp_path / node.service.cluster_id
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [record for record in map(json.loads, lines) if record["user"] in ("watcher", "writer")]

    groups.headers = accounts.headers["watcher"]
    groups.request(groups.home, "PUT", f"/v1/kv/{KEY}", b"")
    stream = RawWatchStream(groups.home, f"?key={KEY}", groups.headers)
    groups.headers = accounts.headers["writer"]
    groups.request(groups.home, "POST", "/v1/batch", BATCH)
    groups.headers += [*groups.forwarding_headers(), ("Raftkv-Node-Token", ROOT_TOKEN)]
    groups.request(groups.other, "PUT", f"/v1/kv/{KEY}", b"")
    groups.home.wait(lambda: (len(records(groups.home)), len(records(groups.other))) == (3, 4))
    stream.close()
    for node in (groups.home, groups.other):
        denied, watch, batch = records(node)[:3]
        assert (denied["code"], denied["outcome"]) == ("permission_denied", "not_applied")
        assert denied["credential"].startswith("token watcher~")
        assert (watch["status"], batch["operations"]) == (200, [f"write:{KEY}"])
    assert records(groups.other)[3]["client"] == "10.0.0.7"
