"""Tests that only its user, or one who may write all keys, can use a lease that has no keys."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import msgspec
import pytest

from raftkv.state_machine.commands.commands import GrantLease, UserCommand, encode
from tests.support.api.accounts import ROOT_TOKEN, bearer
from tests.support.api.client import Connection, Reply
from tests.support.api.lagging import LaggingService
from tests.support.api.node import RestNode
from tests.support.etcd.stream import GrpcClientStream
from tests.support.virtual_time import MemoryLoop

LEASE = 1
PUT = {"put": {"key": "acme/k", "value": "", "lease": LEASE}}
# Every way to use a lease: a method and a path with a body, or a method of etcd's API with its request.
USES: dict[str, Any] = {
    f"DELETE /v1/leases/{LEASE}": None,
    f"POST /v1/leases/{LEASE}/keepalive": None,
    f"PUT /v1/kv/acme/k?lease={LEASE}": "",
    "POST /v1/txn": {"then": [PUT]},
    "POST /v1/batch": {"ops": [PUT]},
    "POST /v1/locks/acme%2Fk": {"lease": LEASE},
    "POST /v1/elections/acme%2Fk": {"lease": LEASE},
    "POST /v1/services/acme%2Fk": {"id": "1", "address": "a:1", "lease": LEASE},
    "POST /v1/queues/acme%2Fk/jobs": {"value": "v", "then": [PUT]},
    "POST /v1/queues/acme%2Fk/workers": {"worker": "w", "lease": LEASE},
    "POST /v1/queues/acme%2Fk/take": {"lease": LEASE},
    "Put": {"key": b"acme/k", "lease": LEASE},
    "Txn": {"success": [{"request_put": {"key": b"acme/k", "lease": LEASE}}]},
    "Lock": {"name": b"acme/k", "lease": LEASE},
    "LeaseRevoke": {"ID": LEASE},
    "LeaseKeepAlive": {"ID": LEASE},
}


class Store:
    """A node with the tenant ``acme/``, which has a job, and the user ``writer``, who may use all keys."""

    def __init__(self, node: RestNode) -> None:
        self.node = node
        self.service = LaggingService(root_token=ROOT_TOKEN, confirmed_age=0.0)
        node.restart(self.service)
        self.tokens = {"root": ROOT_TOKEN}
        everything = {"permissions": [{"actions": ["read", "write", "watch"], "prefix": ""}]}
        self.send("root", "PUT /v1/roles/writer", everything)
        self.send("root", "PUT /v1/users/writer", {"roles": ["writer"]})
        self.tokens["writer"] = self.send("root", "POST /v1/tokens", {"user": "writer"}).json["token"]
        self.tokens["acme/"] = self.send("root", "POST /v1/tenants", {"tenant": "acme/"}).json["token"]
        assert self.send("acme/", "POST /v1/queues/acme%2Fk/jobs", {"value": "v"}).status < 300

    def grant(self, user: str | None, *, is_seen: bool = True) -> None:
        """Grant ``LEASE``. Unless it ``is_seen``, this node applies that only when it catches up."""
        grant = GrantLease(LEASE, 3_600_000)
        self.service.missed.append(encode(grant if user is None else UserCommand(user, grant)))
        if is_seen:
            self.node.run(self.service.read_barrier(0))

    def send(self, user: str, route: str, body: Any = None) -> Reply:
        method, target = route.split()
        data = None if body is None else msgspec.json.encode(body)
        with Connection(self.node) as client:
            return client.request(method, target, bearer(self.tokens[user]), data)

    def use_lease(self, user: str, use: str) -> str:
        """Return the error's message, or ""."""
        if " " in use:
            reply = self.send(user, use, USES[use])
            return "" if reply.status < 300 else str(reply.json["detail"])
        with self.node.loop.connect(self.node.port) as socket:
            stream = GrpcClientStream(socket, use, USES[use], token=self.tokens[user])
            return stream.metadata[b"grpc-message"].decode() if stream.next() is None else ""


@pytest.fixture
def store(loop: MemoryLoop) -> Iterator[Store]:
    with closing(RestNode(loop, root_token=ROOT_TOKEN)) as node:
        yield Store(node)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("is_seen", [True, False])
@pytest.mark.parametrize("use", USES)
def test_lease_without_keys_is_refused_to_another_user(store: Store, use: str, *, is_seen: bool) -> None:
    store.grant("bolt/", is_seen=is_seen)
    assert "permission" in store.use_lease("acme/", use)
    assert store.send("root", f"GET /v1/leases/{LEASE}").json["keys"] == []


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("owner", "user", "is_seen"),
    [("acme/", "acme/", True), ("acme/", "acme/", False), ("bolt/", "writer", True), (None, "acme/", True)],
)
@pytest.mark.parametrize("use", USES)
def test_lease_without_keys_serves_its_user_and_those_who_write_all_keys_or_anyone_if_it_has_no_user(
    store: Store, use: str, owner: str | None, user: str, *, is_seen: bool
) -> None:
    store.grant(owner, is_seen=is_seen)
    assert store.use_lease(user, use) == ""


def test_lease_with_keys_serves_whoever_may_write_them(store: Store) -> None:
    store.grant("writer")
    assert store.send("writer", f"PUT /v1/kv/acme/first?lease={LEASE}", "").status < 300
    assert store.use_lease("acme/", "POST /v1/txn") == ""
    assert store.send("acme/", f"DELETE /v1/leases/{LEASE}").json["deleted"] == 2


@pytest.mark.mostly_slow
@pytest.mark.parametrize("use", [use for use in USES if " " in use])
def test_write_with_the_next_lease_id_is_not_proposed(store: Store, use: str) -> None:
    """Another user could be granted that lease before the write is applied."""
    store.service.commands.clear()
    assert f"there is no lease {LEASE}" in store.use_lease("acme/", use)
    assert store.service.commands == []


def test_lease_that_has_ended_fails_only_its_own_operation(store: Store) -> None:
    store.grant("acme/")
    store.send("acme/", f"DELETE /v1/leases/{LEASE}")
    reply = store.send("acme/", "POST /v1/batch", {"ops": [PUT, {"put": {"key": "acme/other", "value": ""}}]})
    assert reply.status == 200
    assert store.send("acme/", "GET /v1/kv/acme/other").status == 200
