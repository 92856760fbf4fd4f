"""Tests for requests that overlap the switch to a sharded store: lagging nodes and retries."""

import json
from collections.abc import Iterator
from contextlib import closing
from math import inf
from typing import Any

import pytest

from raftkv.database.batches import MAX_PART_OPERATIONS
from raftkv.database.reads import open_stale_reader
from raftkv.errors import ShardMoved
from raftkv.state_machine.commands.commands import BatchCommand
from raftkv.state_machine.commands.operations import Increment
from tests.support.api.call_socket import RawCallSocket
from tests.support.api.groups import JSON, KEY, GroupPair
from tests.support.api.lagging import LaggingService
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop

KEYS = ["a", KEY]
INCREMENTS = [{"increment": {"key": key}} for key in KEYS]


@pytest.fixture
def groups(loop: MemoryLoop) -> Iterator[GroupPair]:
    with closing(GroupPair(loop, is_joined=False)) as groups:
        yield groups


def shard(groups: GroupPair, *, move: bool = True) -> None:
    added = groups.request(groups.home, "POST", "/v1/groups", {"name": "g2", "urls": [groups.other.url]})
    assert added.status == 200
    groups.settle()
    if move:
        groups.move("g2")


def restart_lagging(node: RestNode) -> None:
    """Restart ``node`` with none of its log applied."""
    old = node.service
    service = LaggingService(
        cluster_id=old.cluster_id, other_groups=old.other_groups, staleness=50.0, missed=old.commands
    )
    node.restart(service)


def post(groups: GroupPair, node: RestNode, path: str, body: Any, key: str | None = "once") -> Any:
    groups.headers = [("Idempotency-Key", key)] if key else []
    response = groups.request(node, "POST", path, body)
    groups.headers = []
    return response.json


def counters(groups: GroupPair) -> list[int]:
    return [int(groups.request(groups.home, "GET", f"/v1/kv/{key}").body) for key in KEYS]


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("path", "field"), [("/v1/kv?start=a&end=l", "items"), ("/v1/queues", "queues")])
def test_lagging_node_lists_keys_and_queues_of_all_groups(groups: GroupPair, path: str, field: str) -> None:
    for key in KEYS:
        groups.request(groups.home, "PUT", f"/v1/kv/{key}", b"")
        groups.request(groups.home, "POST", f"/v1/queues/{key}/jobs", {"value": ""})
    shard(groups)
    for node in (groups.home, groups.other):
        restart_lagging(node)
        assert len(groups.request(node, "GET", path).json[field]) == 2


def test_range_reader_opened_before_sharding_raises_shard_moved(groups: GroupPair) -> None:
    post(groups, groups.home, "/v1/batch", {"ops": INCREMENTS})
    view = groups.home.run(open_stale_reader(groups.home.service.database, inf).open_range(b"a", None))
    shard(groups)
    with pytest.raises(ShardMoved):
        groups.home.run(view.read_rows(10, None, reverse=False))


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "once"])
@pytest.mark.parametrize("repeats", [1, MAX_PART_OPERATIONS])
def test_lagging_node_applies_whole_batch_across_groups(
    groups: GroupPair, key: str | None, repeats: int
) -> None:
    shard(groups)
    restart_lagging(groups.home)
    results = post(groups, groups.home, "/v1/batch", {"ops": INCREMENTS * repeats}, key)["results"]
    assert all("increment" in result for result in results)
    assert counters(groups) == [repeats, repeats]


def test_lagging_node_does_not_send_a_partly_applied_batch_back_to_http(groups: GroupPair) -> None:
    shard(groups)
    restart_lagging(groups.home)
    large_read = {"get": {"prefix": "{k}", "limit": 100}}
    with RawCallSocket(groups.home) as socket:
        reply = socket.call(
            "POST", "/v1/batch", JSON, json.dumps({"ops": [*INCREMENTS, large_read]}).encode()
        )
    assert reply.status == 200, reply
    assert counters(groups) == [1, 1]


def test_lagging_node_reads_whole_batch_across_groups(groups: GroupPair) -> None:
    shard(groups)
    restart_lagging(groups.home)
    response = post(groups, groups.home, "/v1/batch", {"ops": [{"get": {"key": key}} for key in KEYS]})
    assert all("get" in result for result in response["results"])


@pytest.mark.slow
@pytest.mark.parametrize(("method", "suffix"), [("GET", ""), ("POST", "/keepalive"), ("DELETE", "")])
def test_lagging_node_finds_lease_in_home_cluster(groups: GroupPair, method: str, suffix: str) -> None:
    lease = post(groups, groups.home, "/v1/leases", {"ttl": "1h"})["lease"]
    shard(groups)
    restart_lagging(groups.other)
    assert groups.request(groups.other, method, f"/v1/leases/{lease}{suffix}").status == 200


@pytest.mark.slow
@pytest.mark.parametrize("move", [False, True])
@pytest.mark.parametrize(
    ("path", "body", "field"),
    [
        ("/v1/txn", {"then": INCREMENTS}, "results"),
        ("/v1/leases", {"ttl": "1h"}, "lease"),
        ("/v1/leases", {"ttl": "1h", "key": KEY}, "lease"),
        ("/v1/batch", {"ops": INCREMENTS}, "results"),
        ("/v1/batch", {"ops": [{"txn": {"then": INCREMENTS}}]}, "results"),
        ("/v1/batch", {"ops": INCREMENTS * MAX_PART_OPERATIONS}, "revision"),
    ],
)
def test_retry_after_sharding_returns_original_result(
    groups: GroupPair, path: str, body: Any, field: str, move: bool
) -> None:
    first = post(groups, groups.home, path, body)[field]
    shard(groups, move=move)
    restart_lagging(groups.home)
    for node in (groups.home, groups.home, groups.other):
        assert post(groups, node, path, body).get(field) == first


def test_lease_grant_retried_on_lagging_node_returns_same_lease(groups: GroupPair) -> None:
    shard(groups)
    grant = {"ttl": "1h", "key": "a"}
    lease = post(groups, groups.home, "/v1/leases", grant)["lease"]
    restart_lagging(groups.home)
    assert post(groups, groups.home, "/v1/leases", grant).get("lease") == lease
    assert post(groups, groups.home, "/v1/leases", grant | {"ttl": "2h"})["code"] == "token_reused"


def test_batch_partly_applied_before_sharding_is_not_applied_again(groups: GroupPair) -> None:
    half = MAX_PART_OPERATIONS // 2
    part = BatchCommand([Increment(key.encode(), 1) for key in KEYS] * half)
    groups.home.run(groups.home.service.database.execute(part, deadline=inf, idempotency_key="once"))
    shard(groups)
    for node in (groups.home, groups.other):
        assert (
            post(groups, node, "/v1/batch", {"ops": INCREMENTS * MAX_PART_OPERATIONS})["outcome"] == "unknown"
        )
    assert counters(groups) == [half, half]


def test_new_cross_shard_transaction_is_rejected_as_not_applied(groups: GroupPair) -> None:
    shard(groups, move=False)
    for node in (groups.home, groups.other):
        error = post(groups, node, "/v1/txn", {"then": INCREMENTS})
        assert (error["code"], error["outcome"]) == ("cross_shard", "not_applied")
        batch = post(groups, node, "/v1/batch", {"ops": [{"txn": {"then": INCREMENTS}}]})
        assert batch["results"][0]["error"]["code"] == "cross_shard"
