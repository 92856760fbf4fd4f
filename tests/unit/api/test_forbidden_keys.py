"""Tests that a forbidden key gets the same answer whether it exists or not, even if requests must wait."""

import json
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from raftkv.api.http.budget import MemoryPool
from raftkv.api.http.memory_reservation import MAX_UNRESERVED_BYTES
from raftkv.database.batches import MAX_PART_OPERATIONS
from raftkv.errors import NoQuorum
from raftkv.state_machine.commands.commands import BatchCommand, Tick, encode
from raftkv.state_machine.commands.operations import Put
from tests.support.api.accounts import ROOT_TOKEN, create_accounts
from tests.support.api.client import Connection
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop

Call = tuple[str, str, Any]

KEY = {"key": b64encode(b"k").decode()}
RANGE = {**KEY, "range_end": b64encode(b"l").decode()}
PUT = {**KEY, "prev_kv": True}
GET = {"get": {"key": "k"}}
FILLER = [{"get": {"key": "other/absent"}}] * MAX_PART_OPERATIONS

WRITES: dict[str, Call] = {
    "etcd put": ("POST", "/v3/kv/put", PUT),
    "etcd delete": ("POST", "/v3/kv/deleterange", {**KEY, "prev_kv": True}),
    "etcd range delete": ("POST", "/v3/kv/deleterange", {**RANGE, "prev_kv": True}),
    "etcd txn": ("POST", "/v3/kv/txn", {"success": [{"request_put": PUT}]}),
    "etcd txn that reads": (
        "POST",
        "/v3/kv/txn",
        {"failure": [{"request_txn": {"success": [{"request_range": RANGE}, {"request_put": KEY}]}}]},
    ),
    "txn": ("POST", "/v1/txn", {"then": [GET]}),
    "txn with a range": ("POST", "/v1/txn", {"then": [{"get": {"prefix": "k"}}]}),
    "touch": ("POST", "/v1/txn", {"then": [{"touch": {"key": "k", "ttl": "1s"}}]}),
    "batch": ("POST", "/v1/batch", {"ops": [GET, {"delete": {"key": "other/absent"}}]}),
}
# Each is refused for another reason too. Which error it gets must not depend on the key.
INVALID: dict[str, Call] = {
    "duplicate key": ("POST", "/v3/kv/txn", {"success": [{"request_put": PUT}] * 2}),
    "invalid later part": ("POST", "/v1/batch", {"ops": [GET, *FILLER, {"get": {"key": ""}}]}),
}
READS: dict[str, Call] = {
    "get": ("GET", "/v1/kv/k", None),
    "long poll": ("GET", "/v1/kv/k?wait=0s", None),
    "listing": ("GET", "/v1/kv?prefix=k", None),
    "read-only batch": ("POST", "/v1/batch", {"ops": [GET]}),
    "etcd range": ("POST", "/v3/kv/range", RANGE),
    "read-only etcd txn": ("POST", "/v3/kv/txn", {"success": [{"request_range": KEY}]}),
}


class SecuredNode:
    """A node on which the user "elsewhere" may not access the key ``k``, and "everywhere" may."""

    def __init__(self, node: RestNode) -> None:
        self.node = node
        self._headers = create_accounts(node).headers

    def call(self, user: str, call: Call) -> tuple[int, bytes]:
        method, path, body = call
        with Connection(self.node) as connection:
            reply = connection.request(method, path, self._headers[user], body and json.dumps(body).encode())
        return reply.status, reply.body

    def add_overdue_key(self, key: bytes) -> None:
        """Add a key that the sweep hasn't reached, and that no read can have deleted."""
        service = self.node.service
        service.propose_error = None
        keys = [*(b"filler/%d" % number for number in range(600)), key]
        self.node.run(service.propose(encode(BatchCommand([Put(key, b"", ttl_ms=100) for key in keys]))))
        service.time_ms += 100
        self.node.run(service.propose(encode(Tick())))
        service.propose_error = NoQuorum("no majority")


@pytest.fixture
def secured(loop: MemoryLoop) -> Iterator[SecuredNode]:
    with closing(RestNode(loop, root_token=ROOT_TOKEN)) as node:
        node.service.machine.work_limit = 1_000_000
        yield SecuredNode(node)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("name", [*WRITES, *INVALID, *READS])
def test_lack_of_memory_does_not_reveal_a_large_value(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    call = (WRITES | INVALID | READS)[name]
    monkeypatch.setattr(MemoryPool, "can_reserve", lambda *_: False)
    if_missing = secured.call("elsewhere", call)
    secured.node.store.put(b"k", bytes(2 * MAX_UNRESERVED_BYTES), None)
    assert secured.call("elsewhere", call) == if_missing
    assert if_missing[0] == (400 if name in INVALID else 403)

    # A permitted write still reserves the memory for its result.
    if name in WRITES:
        assert secured.call("everywhere", call)[0] == 503


@pytest.mark.mostly_slow
@pytest.mark.parametrize("name", READS)
def test_sweep_does_not_reveal_an_overdue_key(secured: SecuredNode, name: str) -> None:
    secured.add_overdue_key(b"j")
    if_missing = secured.call("elsewhere", READS[name])
    secured.add_overdue_key(b"k")
    assert secured.call("elsewhere", READS[name]) == if_missing
    assert if_missing[0] == 403
    assert secured.call("everywhere", READS[name])[0] == 503
