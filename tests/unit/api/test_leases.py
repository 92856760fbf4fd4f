"""Tests for ``/v1/leases``: granting, reading, renewing and revoking leases."""

import msgpack
import pytest

from raftkv.errors import NoQuorum
from raftkv.state_machine.store.lease import MAX_CLIENT_CHOSEN_ID
from tests.support.api.client import Connection
from tests.support.api.node import RestNode
from tools.harness.encoded import encode_put, encode_tick


def grant(client: Connection, body: bytes = b'{"ttl": "30s"}') -> int:
    reply = client.request("POST", "/v1/leases", body=body)
    assert reply.status == 201, reply
    lease: int = reply.json["lease"]
    return lease


def propose(node: RestNode, command: bytes) -> None:
    node.run(node.service.propose(command))


def test_keepalive_resets_lease_ttl_and_revoke_deletes_attached_keys(
    node: RestNode, client: Connection
) -> None:
    node.service.time_ms = 5_000
    node.service.leads = True
    reply = client.request("POST", "/v1/leases", body=b'{"ttl": "30s"}')
    assert (reply.status, reply.json) == (201, {"lease": 1, "ttl_ms": 30_000, "revision": 0})
    propose(node, encode_put(b"b\xff", b"", lease=1))
    propose(node, encode_put(b"a", b"", lease=1))
    node.service.time_ms = 15_000
    expected = {"lease": 1, "ttl_ms": 30_000, "remaining_ms": 20_000, "exact": True}
    reply = client.request("GET", "/v1/leases/1")
    assert (reply.status, reply.json) == (200, {**expected, "keys": [{"key": "a"}, {"key_base64": "Yv8="}]})
    assert reply.headers["raftkv-revision"] == "2"
    assert client.request("GET", "/v1/leases").json == {"leases": [expected], "after": None}
    reply = client.request("POST", "/v1/leases/1/keepalive")
    assert (reply.status, reply.json) == (200, {"lease": 1, "ttl_ms": 30_000, "fencing_tokens": []})
    assert client.request("GET", "/v1/leases/1").json["remaining_ms"] == 30_000
    reply = client.request("DELETE", "/v1/leases/1")
    assert (reply.status, reply.json) == (200, {"deleted": 2, "revision": 3})
    assert len(node.store) == 0
    for method, path in (("GET", ""), ("DELETE", ""), ("POST", "/keepalive")):
        reply = client.request(method, f"/v1/leases/1{path}")
        assert (reply.status, reply.json["code"]) == (404, "no_such_lease")
    assert client.request("GET", "/v1/leases").json == {"leases": [], "after": None}


def test_lease_and_attached_key_expire_when_cluster_time_reaches_ttl(
    node: RestNode, client: Connection
) -> None:
    lease = grant(client)
    propose(node, encode_put(b"a", b"", lease=lease))
    node.service.time_ms = 29_999
    propose(node, encode_tick())
    assert client.request("GET", f"/v1/leases/{lease}").json["remaining_ms"] == 1
    node.service.time_ms = 30_000
    assert client.request("GET", f"/v1/leases/{lease}").json["remaining_ms"] == 0, "never below"
    propose(node, encode_tick())
    assert client.request("GET", f"/v1/leases/{lease}").status == 404
    assert client.request("GET", "/v1/kv/a").status == 404


def test_follower_marks_remaining_ttl_as_inexact(node: RestNode, client: Connection) -> None:
    assert client.request("GET", f"/v1/leases/{grant(client)}").json["exact"] is False


def test_client_chosen_lease_id_is_granted_and_duplicate_gets_409(client: Connection) -> None:
    assert grant(client, b'{"ttl": "1h", "id": 77}') == 77
    reply = client.request("POST", "/v1/leases", body=b'{"ttl": "1h", "id": 77}')
    assert (reply.status, reply.json["code"], reply.json["outcome"]) == (409, "lease_exists", "not_applied")
    assert grant(client) == 78


def test_client_chosen_lease_id_is_capped_so_generated_ids_stay_usable(client: Connection) -> None:
    """Generated IDs continue from the largest ID so far."""
    largest = MAX_CLIENT_CHOSEN_ID
    assert grant(client, b'{"ttl": "30s", "id": %d}' % largest) == largest
    assert client.request("POST", f"/v1/leases/{grant(client)}/keepalive").status == 200
    for beyond in (largest + 1, 2**53 - 1, 2**53):
        reply = client.request("POST", "/v1/leases", body=b'{"ttl": "30s", "id": %d}' % beyond)
        assert (reply.status, reply.json["code"]) == (400, "bad_request")


def test_paginated_listing_returns_all_leases_in_id_order(client: Connection) -> None:
    leases = [grant(client, b'{"ttl": "1h", "id": %d}' % number) for number in (9, 2, 5, 100)]
    listed = []
    after = 0
    while after is not None:
        page = client.request("GET", f"/v1/leases?limit=3&after={after}").json
        listed += [entry["lease"] for entry in page["leases"]]
        after = page["after"]
    assert listed == sorted(leases)


def test_grant_retried_with_idempotency_key_creates_single_lease(client: Connection) -> None:
    headers = [("Idempotency-Key", "k1")]
    replies = [client.request("POST", "/v1/leases", headers, b'{"ttl": "30s"}') for _ in range(2)]
    assert [reply.json["lease"] for reply in replies] == [1, 1]
    assert len(client.request("GET", "/v1/leases").json["leases"]) == 1
    reply = client.request("POST", "/v1/leases", headers, b'{"ttl": "31s"}')
    assert (reply.status, reply.json["code"]) == (422, "token_reused")


def test_keepalive_with_repeated_idempotency_key_still_renews_lease(
    node: RestNode, client: Connection
) -> None:
    lease = grant(client)
    for _ in range(2):
        node.service.time_ms += 20_000
        reply = client.request("POST", f"/v1/leases/{lease}/keepalive", [("Idempotency-Key", "k")])
        assert reply.status == 200
    assert client.request("GET", f"/v1/leases/{lease}").json["remaining_ms"] == 30_000


def test_msgpack_grant_request_gets_msgpack_response(client: Connection) -> None:
    headers = [("Content-Type", "application/msgpack")]
    reply = client.request("POST", "/v1/leases", headers, msgpack.packb({"ttl": "30s"}))
    assert reply.headers["content-type"] == "application/msgpack"
    assert msgpack.unpackb(reply.body)["lease"] == 1


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("method", "target", "body"),
    [
        ("POST", "/v1/leases", b""),
        ("POST", "/v1/leases", b"{}"),
        ("POST", "/v1/leases", b"[]"),
        ("POST", "/v1/leases", b'{"ttl": true}'),
        ("POST", "/v1/leases", b'{"ttl": "30 days"}'),
        ("POST", "/v1/leases", b'{"ttl": "99ms"}'),
        ("POST", "/v1/leases", b'{"ttl": "999999999h"}'),
        ("POST", "/v1/leases", b'{"ttl": "30s", "id": 0}'),
        ("POST", "/v1/leases", b'{"ttl": "30s", "id": true}'),
        ("POST", "/v1/leases", b'{"ttl": "30s", "id": 9007199254740992}'),
        ("POST", "/v1/leases", b'{"ttl": "30s", "more": 1}'),
        ("POST", "/v1/leases?ttl=30s", b'{"ttl": "30s"}'),
        ("POST", "/v1/leases/1/keepalive", b'{"ttl": "30s"}'),
        ("GET", "/v1/leases/x", None),
        ("GET", "/v1/leases/0", None),
        ("GET", "/v1/leases/9223372036854775808", None),
        ("GET", "/v1/leases/", None),
        ("GET", "/v1/leases?limit=0", None),
        ("GET", "/v1/leases?after=x", None),
        ("DELETE", "/v1/leases/1?x=1", None),
    ],
)
def test_invalid_lease_request_gets_400_and_proposes_nothing(
    node: RestNode, client: Connection, method: str, target: str, body: bytes | None
) -> None:
    reply = client.request(method, target, body=body)
    assert (reply.status, reply.json["code"], reply.json["outcome"]) == (400, "bad_request", "not_applied")
    assert node.service.commands == []


@pytest.mark.parametrize(
    ("method", "target", "allow"),
    [
        ("PUT", "/v1/leases", "GET, HEAD, POST"),
        ("PUT", "/v1/leases/1", "DELETE, GET, HEAD"),
        ("GET", "/v1/leases/1/keepalive", "POST"),
    ],
)
def test_unsupported_method_gets_405_with_allow_header(
    client: Connection, method: str, target: str, allow: str
) -> None:
    reply = client.request(method, target)
    assert (reply.status, reply.headers["allow"]) == (405, allow)


def test_unknown_lease_subpath_gets_404(client: Connection) -> None:
    assert client.request("POST", "/v1/leases/1/keepalive/x").status == 404
    assert client.request("POST", "/v1/leases/1/x").status == 404


def test_lease_lookup_and_listing_require_quorum_unless_stale_consistency_is_requested(
    node: RestNode, client: Connection
) -> None:
    lease = grant(client)
    node.service.barrier_error = NoQuorum("no leader")
    for path in (f"/v1/leases/{lease}", "/v1/leases"):
        assert client.request("GET", path).status == 503
        assert client.request("GET", f"{path}?consistency=stale").status == 200


def test_lease_comparison_accepts_negative_etcd_lease_id(client: Connection) -> None:
    body = b'{"if": [{"key": "a", "target": "lease", "op": ">", "value": -5}]}'
    assert client.request("POST", "/v1/txn", body=body).json["succeeded"]


def test_revoke_with_new_ttl_grants_replacement_lease(client: Connection) -> None:
    old = grant(client)
    reply = client.request("DELETE", f"/v1/leases/{old}?new_ttl=7s")
    new = reply.json["new_lease"]
    leases = client.request("GET", "/v1/leases").json["leases"]
    assert [(entry["lease"], entry["ttl_ms"]) for entry in leases] == [(new, 7_000)]
    assert new != old


def test_lease_is_revoked_even_if_replacement_exceeds_lease_limit(
    client: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = grant(client)
    monkeypatch.setattr("raftkv.state_machine.engine.txn.MAX_LEASES", 0)
    reply = client.request("DELETE", f"/v1/leases/{old}?new_ttl=7s")
    assert (reply.status, reply.json) == (200, {"deleted": 0, "revision": 0})
    assert client.request("GET", "/v1/leases").json["leases"] == []
