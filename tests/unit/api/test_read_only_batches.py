"""Tests for read-only batches, which are linearizable without going through the log."""

import json
from contextlib import closing
from typing import Any

import pytest

from raftkv.errors import NoQuorum
from tests.support.api.accounts import ROOT_TOKEN, create_accounts
from tests.support.api.client import Connection, Headers, Reply
from tests.support.api.groups import KEY, GroupPair
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop

GET = {"get": {"key": KEY}}
READS: list[Any] = [
    GET,
    {"get": {"key": "none"}},
    {"get": {"prefix": "", "limit": 1, "reverse": True}},
    {"txn": {"if": [{"key": KEY, "value": "v"}], "then": [GET], "else": [{"get": {"prefix": "a"}}]}},
]
NO_CHANGE = {"delete": {"key": "none"}}


def batch(node: RestNode, operations: list[Any], headers: Headers = ()) -> Reply:
    with Connection(node) as client:
        return client.request("POST", "/v1/batch", headers, json.dumps({"ops": operations}).encode())


def test_read_only_batch_bypasses_log_and_returns_same_results_as_logged_batch(node: RestNode) -> None:
    for key in (b"a", b"k"):
        node.store.put(key, b"v", None)
    results = batch(node, READS * 5, [("Idempotency-Key", "key")]).json["results"]
    assert (node.service.commands, node.service.by_lease) == ([], [False])
    assert results == batch(node, [*READS, NO_CHANGE]).json["results"][:-1] * 5


@pytest.mark.parametrize(
    "operation",
    [NO_CHANGE, {"txn": {"else": [NO_CHANGE]}}, {"txn": {"if": [{"key": "a", "end": "z", "value": ""}]}}],
)
def test_batch_with_possible_write_or_range_condition_goes_through_log(
    node: RestNode, operation: Any
) -> None:
    assert batch(node, [GET, operation]).status == 200
    assert len(node.service.commands) == 1


def test_read_only_batch_reads_after_read_barrier(node: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
    async def catch_up(deadline: float, *, by_lease: bool = False) -> None:
        node.store.put(b"k", b"late", None)

    monkeypatch.setattr(node.service, "read_barrier", catch_up)
    assert batch(node, [GET]).json["results"][0]["get"]["item"]["value"] == "late"


def test_read_only_batch_needs_permission_for_every_key(loop: MemoryLoop) -> None:
    with closing(RestNode(loop, root_token=ROOT_TOKEN)) as node:
        headers = create_accounts(node).headers["reader"]
        assert [batch(node, operations, headers).status for operations in ([GET], READS)] == [200, 403]


def test_sharded_read_only_batch_needs_quorum_only_in_groups_being_read(loop: MemoryLoop) -> None:
    with closing(GroupPair(loop)) as groups:
        home = groups.home
        other = groups.other
        for key in (KEY, "a"):
            groups.request(home, "PUT", f"/v1/kv/{key}", key.encode())
        groups.move("g2")
        for node in (home, other):
            node.service.commands.clear()
        both = [GET, {"get": {"key": "a"}}]
        *results, spanning = batch(home, [*both, READS[2]], [("Idempotency-Key", "key")]).json["results"]
        assert [result["get"]["item"]["value"] for result in results] == [KEY, "a"]
        assert spanning["error"]["code"] == "cross_shard"
        assert home.service.commands == other.service.commands == []

        home.service.barrier_error = NoQuorum("no quorum")
        assert batch(home, [GET]).status == 200
        for node in (home, other):
            with Connection(node) as client:
                body = json.dumps({"ops": both}).encode()
                failed = client.request("POST", "/v1/batch?timeout=100ms", [], body)
            assert (failed.status, failed.json["outcome"]) == (503, "not_applied")
