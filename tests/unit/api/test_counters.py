"""Tests for counters in the REST API: validation, upgrades and shards."""

import json
from contextlib import closing
from typing import Any

import pytest

from raftkv import (
    BadRequest,
    UpgradeUnfinished,
)
from tests.support.api.accounts import ROOT_TOKEN, create_accounts
from tests.support.api.client import Connection
from tests.support.api.groups import KEY, GroupPair
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop

MAX_INT64 = 2**63 - 1


@pytest.mark.parametrize(
    "document",
    [
        *({"if": [{"key": "k", "value": value}]} for value in (True, False, 1.0, MAX_INT64 + 1)),
        {"if": [{"key": "k", "value": 1, "value_base64": "MQ=="}]},
        *(
            {"then": [{"increment": {"key": "k", **options}}]}
            for options in ({"min": 2, "max": 1}, {"min": False}, {"max": "1"}, {"max": 2**63}, {"ttl": 0})
        ),
    ],
    ids=str,
)
def test_invalid_operand_or_bound_is_rejected(node: RestNode, document: object) -> None:
    with Connection(node) as http:
        reply = http.request("POST", "/v1/txn", body=json.dumps(document).encode())
    assert (reply.status, reply.json["code"]) == (400, BadRequest.code)


@pytest.mark.parametrize(
    ("document", "is_new"),
    [
        ({"if": [{"key": "k", "value": 0}]}, True),
        ({"if": [{"key": "k", "op": "<=", "value": "0"}]}, True),
        ({"if": [{"key": "k", "target": "version", "op": ">=", "value": 0}]}, True),
        *(({"else": [{"increment": {"key": "k", name: 1}}]}, True) for name in ("min", "max", "ttl")),
        ({"if": [{"key": "k", "target": "version", "op": "<", "value": 1}]}, False),
        ({"if": [{"key": "k", "op": ">", "value": "0"}]}, False),
    ],
    ids=str,
)
def test_only_new_options_wait_for_upgrade(node: RestNode, document: dict[str, Any], *, is_new: bool) -> None:
    node.service.machine.feature_level = 1
    body = json.dumps({**document, "then": [{"increment": {"key": "k"}}]}).encode()
    with Connection(node) as http:
        reply = http.request("POST", "/v1/txn", body=body)
    assert reply.json.get("code") == (UpgradeUnfinished.code if is_new else None)


def test_errors_and_results_reach_client_from_another_group(loop: MemoryLoop) -> None:
    buy = {"increment": {"key": KEY, "by": -1, "min": 0}}
    compare = {"txn": {"if": [{"key": KEY, "op": ">=", "value": 0}]}}
    with closing(GroupPair(loop)) as groups:
        groups.request(groups.home, "PUT", f"/v1/kv/{KEY}", b"1")
        groups.move("g2")
        operations = [buy, buy, compare, {"put": {"key": KEY, "value": "none"}}, compare]
        results = groups.request(groups.home, "POST", "/v1/batch", {"ops": operations}).json["results"]
        failed = groups.request(groups.home, "POST", "/v1/txn", {"then": [compare]}).json
    assert results[0]["increment"]["value"] == 0
    assert results[1]["error"]["code"] == "out_of_bounds"
    assert results[2]["txn"]["succeeded"]
    assert results[4]["error"] == {"code": "not_a_number", "detail": failed["detail"]}
    assert failed["detail"].count("is compared with one. An integer has no space") == 1


@pytest.mark.parametrize(
    ("document", "allowed"),
    [
        ({"then": [{"increment": {"key": "k", "max": 5, "ttl": "1h"}}]}, {"everywhere"}),
        ({"if": [{"key": "k", "op": ">=", "value": 1}]}, {"reader", "everywhere"}),
    ],
)
def test_bounds_and_comparisons_reveal_nothing_without_read_permission(
    loop: MemoryLoop, document: object, allowed: set[str]
) -> None:
    with closing(RestNode(loop, root_token=ROOT_TOKEN)) as node, Connection(node) as http:
        headers = create_accounts(node).headers
        for user in ("reader", "writer", "elsewhere", "everywhere"):
            reply = http.request("POST", "/v1/txn", headers[user], json.dumps(document).encode())
            assert reply.status == (200 if user in allowed else 403)


@pytest.mark.slow
def test_quota_limits_new_counters_with_ttl(node: RestNode) -> None:
    quota = node.service.database.quota
    quota.limit_bytes = 2_000
    with Connection(node) as http:
        bodies = (json.dumps({"then": [{"increment": {"key": str(n), "ttl": "1h"}}]}) for n in range(200))
        statuses = [http.request("POST", "/v1/txn", body=body.encode()).status for body in bodies]
    assert (statuses[0], statuses[-1]) == (200, 507)
    assert len(node.service.machine.leases) == statuses.count(200)
