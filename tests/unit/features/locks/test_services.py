"""Tests for service registration and discovery at ``/v1/services``."""

import msgpack
import pytest

from raftkv.features.locks import service as locks
from tests.support.api.client import Connection, Reply
from tests.support.api.node import RestNode
from tools.harness.encoded import encode_tick

BODY = b'{"id": "i1", "address": "10.0.0.1:80", "ttl": "10s", "meta": {"zone": "a"}}'


def test_instance_is_listed_until_lease_expiry_or_deregistration(node: RestNode, client: Connection) -> None:
    reply = client.request("POST", "/v1/services/web", body=BODY)
    assert (reply.status, reply.json) == (201, {"name": "web", "id": "i1", "lease": 1, "revision": 1})
    body = b'{"id": "a/\xc3\xa9", "address": "10.0.0.2:80", "ttl": "30s"}'
    assert client.request("POST", "/v1/services/web", body=body).status == 201
    first = {
        "id": "i1",
        "address": "10.0.0.1:80",
        "meta": {"zone": "a"},
        "lease": 1,
        "create_revision": 1,
    }
    second = {"id": "a/é", "address": "10.0.0.2:80", "meta": None, "lease": 2, "create_revision": 2}
    listed = client.request("GET", "/v1/services/web").json
    assert listed == {"name": "web", "instances": [first, second], "revision": 2}
    assert client.request("POST", "/v1/leases/2/keepalive").status == 200
    node.service.time_ms = 10_000
    node.run(node.service.propose(encode_tick()))
    assert client.request("GET", "/v1/services/web").json["instances"] == [second]
    reply = client.request("DELETE", "/v1/services/web/a%2F%C3%A9")
    assert (reply.status, reply.json) == (200, {"deleted": 1, "revision": 4})
    assert client.request("DELETE", "/v1/services/web/a%2F%C3%A9").json["deleted"] == 0
    assert client.request("GET", "/v1/services/web").json["instances"] == []
    assert client.request("GET", "/v1/leases").json["leases"] == []


def test_registering_again_keeps_instance_and_replaces_its_lease(node: RestNode, client: Connection) -> None:
    for _ in range(2):
        assert client.request("POST", "/v1/services/web", body=BODY).status == 201
    (instance,) = client.request("GET", "/v1/services/web").json["instances"]
    assert (instance["create_revision"], instance["lease"]) == (1, 2)
    assert len(node.service.machine.leases) == 1


def test_revoking_shared_lease_removes_all_its_instances(client: Connection) -> None:
    assert client.request("POST", "/v1/leases", body=b'{"ttl": "10s"}').json["lease"] == 1
    for name in ("web", "api"):
        body = b'{"id": "i", "address": "x:1", "lease": 1}'
        assert client.request("POST", f"/v1/services/{name}", body=body).json["lease"] == 1
    assert client.request("GET", "/v1/services").json["services"] == [{"name": "api"}, {"name": "web"}]
    assert client.request("DELETE", "/v1/leases/1").json["deleted"] == 2
    assert client.request("GET", "/v1/services").json["services"] == []
    reply = client.request("POST", "/v1/services/web", body=b'{"id": "i", "address": "x:1", "lease": 1}')
    assert (reply.status, reply.json["code"]) == (404, "no_such_lease")


def test_registration_repeated_with_idempotency_key_applies_once(node: RestNode, client: Connection) -> None:
    headers = [("Idempotency-Key", "k")]
    replies = [client.request("POST", "/v1/services/web", headers, BODY) for _ in range(2)]
    assert replies[0].json == replies[1].json
    assert node.store.revision == 1


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", "/web", b"{}"),
        ("POST", "/web", b'{"id": "", "address": "x:1", "ttl": "10s"}'),
        ("POST", "/web", b'{"id": "\\u0000", "address": "x:1", "ttl": "10s"}'),
        ("POST", "/web", b'{"id": 1, "address": "x:1", "ttl": "10s"}'),
        ("POST", "/web", b'{"id": "i", "address": "", "ttl": "10s"}'),
        ("POST", "/web", b'{"id": "i", "ttl": "10s"}'),
        ("POST", "/web", b'{"id": "i", "address": "x:1"}'),
        ("POST", "/web", b'{"id": "i", "address": "x:1", "ttl": "10s", "tags": []}'),
        ("POST", "/web?ttl=10s", BODY),
        ("GET", "/web?passing=true", None),
        ("GET", "/", None),
        ("GET", "?x=1", None),
        ("DELETE", "/web/", None),
        ("DELETE", "/web/a/b", None),
    ],
)
def test_invalid_service_request_is_rejected_without_proposal(
    node: RestNode, client: Connection, method: str, path: str, body: bytes | None
) -> None:
    reply = client.request(method, f"/v1/services{path}", body=body)
    assert (reply.status, reply.json["code"], reply.json["outcome"]) == (400, "bad_request", "not_applied")
    assert node.service.commands == []


def test_metadata_not_representable_in_json_is_rejected(client: Connection) -> None:
    body = msgpack.packb({"id": "i", "address": "x:1", "ttl": "10s", "meta": b"\xff"})
    reply = client.request("POST", "/v1/services/web", [("Content-Type", "application/msgpack")], body)
    assert reply.status == 400


@pytest.mark.parametrize(
    ("method", "path", "allow"),
    [("PUT", "/web", "GET, HEAD, POST"), ("GET", "/web/i1", "DELETE"), ("POST", "", "GET, HEAD")],
)
def test_unsupported_method_returns_405_with_allow_header(
    client: Connection, method: str, path: str, allow: str
) -> None:
    reply = client.request(method, f"/v1/services{path}")
    assert (reply.status, reply.headers["allow"]) == (405, allow)


@pytest.mark.parametrize(("limit", "value"), [("MAX_INSTANCES_PER_SERVICE", 2), ("MAX_SERVICE_BYTES", 250)])
def test_service_at_instance_or_size_limit_rejects_new_instance_but_allows_reregistration(
    client: Connection, monkeypatch: pytest.MonkeyPatch, limit: str, value: int
) -> None:
    def register(service: str, instance: bytes) -> Reply:
        return client.request("POST", f"/v1/services/{service}", body=BODY.replace(b"i1", instance))

    monkeypatch.setattr(locks, limit, value)
    assert [register("web", instance).status for instance in (b"i1", b"i2")] == [201, 201]
    rejected = register("web", b"i3")
    assert (rejected.status, rejected.json["code"]) == (413, "too_costly")
    assert len(client.request("GET", "/v1/services/web").json["instances"]) == 2
    assert register("web", b"i2").status == register("api", b"i3").status == 201
    assert client.request("DELETE", "/v1/services/web/i1").status == 200
    assert register("web", b"i3").status == 201
