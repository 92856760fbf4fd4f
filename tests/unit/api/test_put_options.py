"""Tests for write options (idempotency key, TTL and lease), and for writes near the quota."""

import json
from collections.abc import Iterator

import pytest

from raftkv.state_machine.commands.commands import decode
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from tests.support.api.client import Connection
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop
from tools.harness.encoded import encode_grant, encode_level

IDEMPOTENCY_HEADERS = [("Idempotency-Key", "0f1e-1")]
BATCH = b'{"ops": [{"increment": {"key": "n"}}]}'
TXN = b'{"then": [{"increment": {"key": "n"}}]}'


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PUT", "/v1/kv/a", b"v"),
        ("PUT", "/v1/kv/a?ttl=30s", b"v"),
        ("DELETE", "/v1/kv/b", None),
        ("DELETE", "/v1/kv?prefix=b", None),
        ("POST", "/v1/txn", TXN),
        ("POST", "/v1/batch", BATCH),
        ("PUT", "/v1/kv/a?if_absent=true", b"v"),
        ("PUT", "/v1/kv/b?if_absent=true", b"v"),
        ("POST", "/v1/compact", b'{"revision": 1}'),
    ],
)
def test_write_repeated_with_idempotency_key_applies_once_with_same_response(
    node: RestNode, client: Connection, method: str, path: str, body: bytes | None
) -> None:
    client.request("PUT", "/v1/kv/b", body=b"")
    first = client.request(method, path, IDEMPOTENCY_HEADERS, body)
    revision = node.store.revision
    client.request("PUT", "/v1/kv/meanwhile", body=b"")
    again = client.request(method, path, IDEMPOTENCY_HEADERS, body)
    assert (again.status, again.body) == (first.status, first.body)
    assert node.store.revision == revision + 1, "the one meanwhile"


def test_reusing_idempotency_key_for_different_request_returns_422(
    node: RestNode, client: Connection
) -> None:
    assert client.request("PUT", "/v1/kv/a", IDEMPOTENCY_HEADERS, b"1").status == 201
    for method, path, body in (
        ("PUT", "/v1/kv/a", b"2"),
        ("DELETE", "/v1/kv/a", None),
        ("POST", "/v1/txn", TXN),
    ):
        reply = client.request(method, path, IDEMPOTENCY_HEADERS, body)
        assert (reply.status, reply.json["code"], reply.json["outcome"]) == (
            422,
            "token_reused",
            "not_applied",
        )
    assert client.request("PUT", "/v1/kv/a", [("Idempotency-Key", "other")], b"2").status == 200
    assert client.request("GET", "/v1/kv/a").body == b"2"


@pytest.mark.parametrize("token", ["", "x" * 257, "\xe9", "a\tb"])
def test_invalid_idempotency_key_is_rejected(node: RestNode, client: Connection, token: str) -> None:
    reply = client.request("PUT", "/v1/kv/a", [("Idempotency-Key", token.encode())], b"1")
    assert (reply.status, reply.json["code"]) == (400, "bad_request")
    assert node.service.commands == []


def test_write_without_idempotency_key_is_proposed_without_idempotency_wrapper(
    node: RestNode, client: Connection
) -> None:
    client.request("PUT", "/v1/kv/a", body=b"1")
    client.request("DELETE", "/v1/kv/a")
    assert [decode(command).op for command in node.service.commands] == ["put", "delete"]


def test_put_with_ttl_creates_implicit_lease_and_overwrite_without_ttl_removes_lease(
    node: RestNode, client: Connection
) -> None:
    done = client.request("PUT", "/v1/kv/a?ttl=30s", body=b"v")
    assert (done.status, done.json["lease"]) == (201, 1)
    lease = node.service.machine.leases.get(1)
    assert lease is not None
    assert (lease.ttl_ms, lease.is_implicit) == (30_000, True)
    assert client.request("GET", "/v1/kv/a?format=json").json["lease"] == 1
    assert "lease" not in client.request("PUT", "/v1/kv/a", body=b"v").json
    assert node.service.machine.leases.get(1) is None


def test_put_attaches_key_to_existing_lease_and_rejects_unknown_lease(
    node: RestNode, client: Connection, loop: MemoryLoop
) -> None:
    rejected = client.request("PUT", "/v1/kv/a?lease=7", body=b"")
    assert (rejected.status, rejected.json["code"]) == (404, "no_such_lease")
    loop.run(node.service.propose(encode_grant(5_000, 7)))
    assert client.request("PUT", "/v1/kv/a?lease=7", body=b"").json["lease"] == 7
    assert node.store.list_leased_keys(7) == [b"a"]


@pytest.mark.parametrize(
    "query", ["ttl=5w", "ttl=99ms", "ttl=", "lease=0", "lease=x", "ttl=5s&lease=1", "ttl=999999999h"]
)
def test_invalid_ttl_or_lease_parameter_is_rejected(node: RestNode, client: Connection, query: str) -> None:
    assert client.request("PUT", f"/v1/kv/a?{query}", body=b"").status == 400
    assert client.request("DELETE", f"/v1/kv/a?{query}").status == 400
    assert node.service.commands == []


@pytest.fixture
def full(loop: MemoryLoop) -> Iterator[RestNode]:
    """A node whose store is 100 bytes below its quota."""
    node = RestNode(loop)
    node.service.database.quota.limit_bytes = 1_000
    loop.run(node.service.propose(encode_level(FEATURE_LEVEL)))
    node.store.put(b"k", b"v" * (900 - 1 - node_row_bytes()), None)
    assert node.store.size_bytes == 900
    yield node
    node.close()


def test_lagging_node_rechecks_quota_after_read_barrier(
    full: RestNode, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def barrier(deadline: float) -> None:
        full.store.delete(b"k")

    monkeypatch.setattr(full.service, "read_barrier", barrier)
    with Connection(full) as client:
        assert client.request("PUT", "/v1/kv/a", body=b"v" * 200).status == 201


def test_idempotent_retry_returns_original_response_when_store_is_full(full: RestNode) -> None:
    with Connection(full) as client:
        first = client.request("PUT", "/v1/kv/a", IDEMPOTENCY_HEADERS, b"v" * 50)
        assert first.status == 201
        assert client.request("PUT", "/v1/kv/b", body=b"v" * 50).status == 507
        again = client.request("PUT", "/v1/kv/a", IDEMPOTENCY_HEADERS, b"v" * 50)
        assert (again.status, again.body) == (201, first.body)


def node_row_bytes() -> int:
    return 28  # per-row overhead


def test_full_store_rejects_writes_over_quota_but_allows_reads_and_deletes(full: RestNode) -> None:
    value = b"v" * 200
    put = {"put": {"key": "a", "value": value.decode()}}
    increment = {"increment": {"key": "n" * 64}}
    writes: list[tuple[str, str, bytes]] = [
        ("PUT", "/v1/kv/a", value),
        ("PUT", "/v1/kv/a?ttl=5s", value),
        ("POST", "/v1/txn", json.dumps({"then": [put]}).encode()),
        ("POST", "/v1/txn", json.dumps({"else": [increment, increment]}).encode()),
        ("POST", "/v1/batch", json.dumps({"ops": [put]}).encode()),
        ("POST", "/v1/services/s", json.dumps({"id": "i", "address": "a" * 200, "ttl": "5s"}).encode()),
    ]
    with Connection(full) as client:
        for method, path, body in writes:
            for headers in ([], IDEMPOTENCY_HEADERS):
                reply = client.request(method, path, headers, body)
                assert (reply.status, reply.json["code"]) == (507, "quota_exceeded"), path
                assert "--quota-bytes" in reply.json["detail"]
                assert (reply.json["size_bytes"], reply.json["quota_bytes"]) == (900, 1000)
        assert client.request("PUT", "/v1/kv/small", body=b"v").status == 201, "there is room for that"
        assert client.request("GET", "/v1/kv/k").status == 200
        assert client.request("POST", "/v1/compact", body=b'{"revision": 1}').status == 200
        deletion = json.dumps({"ops": [{"delete": {"key": "none"}}, {"get": {"key": "k"}}]}).encode()
        assert client.request("POST", "/v1/batch", body=deletion).status == 200
        assert client.request("DELETE", "/v1/kv/k").status == 200
        assert client.request("PUT", "/v1/kv/a", body=value).status == 201, "there is room again"


@pytest.mark.parametrize(
    "extra",
    [{"increment": {"key": "n"}}, {"txn": {"then": [{"put": {"key": "b", "value": ""}}]}}],
    ids=["increment", "nested put"],
)
def test_full_store_credits_what_a_transaction_frees_if_it_is_a_whole_batch(
    full: RestNode, extra: dict[str, object]
) -> None:
    txn = {"txn": {"then": [{"delete": {"key": "k"}}, {"put": {"key": "a", "value": "v" * 200}}, extra]}}
    with Connection(full) as client:
        # An expensive transaction is a part of its own, even in a larger batch.
        expensive = {"txn": {"then": [*txn["txn"]["then"], {"get": {"prefix": "z", "limit": 1000}}]}}
        for operations in ([txn, extra], [expensive, extra]):
            body = json.dumps({"ops": operations}).encode()
            assert client.request("POST", "/v1/batch", body=body).status == 507
        assert client.request("POST", "/v1/batch", body=json.dumps({"ops": [txn]}).encode()).status == 200
        assert [client.request("GET", f"/v1/kv/{key}").status for key in "ak"] == [200, 404]
