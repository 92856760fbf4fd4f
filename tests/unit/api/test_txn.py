"""Tests for ``POST /v1/txn`` and ``POST /v1/batch``: results, validation and limits."""

import json
import re
from base64 import b64encode
from dataclasses import replace
from typing import Any

import msgpack
import pytest

from tests.support.api.client import Connection, Reply
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop
from tools.harness.api_limits import LIMITS


def post(client: Connection, path: str, document: Any, headers: Any = ()) -> Reply:
    return client.request("POST", path, headers, json.dumps(document).encode())


def txn(client: Connection, **parts: Any) -> Any:
    reply = post(client, "/v1/txn", parts)
    assert reply.status == 200, reply.body
    return reply.json


def test_transaction_uses_single_revision_and_returns_result_per_operation(client: Connection) -> None:
    response = txn(
        client,
        then=[
            {"put": {"key": "a", "value": "1", "content_type": "text/plain"}},
            {"put": {"key_base64": "/w==", "value_base64": "/g=="}},
            {"increment": {"key": "n", "by": 5}},
            {"increment": {"key": "n"}},
            {"get": {"key": "a"}},
            {"get": {"key": "none"}},
            {"get": {"prefix": "", "limit": 2, "reverse": True, "keys_only": True}},
            {"delete": {"key": "a"}},
            {"delete": {"start": "n", "end": "o"}},
            {"txn": {"if": [{"key": "a", "target": "exists"}], "else": [{"get": {"prefix": "n"}}]}},
        ],
    )
    a = {"create_revision": 1, "mod_revision": 1, "version": 1, "lease": None, "content_type": "text/plain"}
    assert response == {
        "succeeded": True,
        "revision": 1,
        "results": [
            {"put": {"revision": 1, "version": 1, "created": True}},
            {"put": {"revision": 1, "version": 1, "created": True}},
            {"increment": {"value": 5, "version": 1}},
            {"increment": {"value": 6, "version": 1}},
            {"get": {"item": {"key": "a", "value": "1", **a}}},
            {"get": {"item": None}},
            {"get": {"items": [{"key_base64": "/w=="}, {"key": "n"}], "more": True}},
            {"delete": {"deleted": 1}},
            {"delete": {"deleted": 1}},
            {"txn": {"succeeded": False, "results": [{"get": {"items": [], "more": False}}]}},
        ],
    }
    assert client.request("GET", "/v1/kv/%FF").body == b"\xfe"
    assert client.request("GET", "/v1/kv?keys_only=true").json["items"] == [{"key_base64": "/w=="}]


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("compare", "holds"),
    [
        ({"key": "k", "value": "v"}, True),
        ({"key": "k", "value_base64": b64encode(b"v").decode()}, True),
        ({"key": "k", "op": "!=", "value": "v"}, False),
        ({"key": "k", "target": "value", "op": "<", "value": "w"}, True),
        ({"key": "k", "target": "value", "op": ">", "value": "w"}, False),
        ({"key": "none", "value": ""}, False),
        ({"key": "k", "target": "version", "value": 2}, True),
        ({"key": "k", "target": "create_revision", "value": 1}, True),
        ({"key": "k", "target": "mod_revision", "op": ">", "value": 1}, True),
        ({"key": "none", "target": "mod_revision", "value": 0}, True),
        ({"key": "k", "target": "lease", "value": 0}, True),
        ({"key": "k", "target": "exists"}, True),
        ({"key": "k", "target": "exists", "value": False}, False),
        ({"key": "none", "target": "exists", "value": False}, True),
        ({"key": "k", "target": "exists", "op": "!=", "value": True}, False),
        ({"key": "a", "end": "l", "target": "version", "op": ">", "value": 1}, True),
        ({"key": "a", "end": "", "target": "version", "op": ">", "value": 1}, False),
    ],
)
def test_comparison_selects_then_or_else_branch(
    client: Connection, compare: dict[str, Any], holds: bool
) -> None:
    for key, value in (("k", b""), ("k", b"v"), ("z", b"")):
        client.request("PUT", f"/v1/kv/{key}", body=value)
    then = [{"put": {"key": "r", "value": "then"}}]
    otherwise = [{"put": {"key": "r", "value": "else"}}]
    response = txn(client, **{"if": [compare], "then": then, "else": otherwise})
    assert response["succeeded"] is holds
    assert client.request("GET", "/v1/kv/r").body == (b"then" if holds else b"else")


def test_failed_operation_rolls_back_transaction_but_not_batch(client: Connection) -> None:
    client.request("PUT", "/v1/kv/text", body=b"no number")
    operations = [{"put": {"key": "a", "value": "1"}}, {"increment": {"key": "text"}}, {"get": {"key": "a"}}]
    rejected = post(client, "/v1/txn", {"then": operations})
    assert (rejected.status, rejected.json["code"]) == (409, "not_a_number")
    assert client.request("GET", "/v1/kv/a").status == 404

    reply = post(client, "/v1/batch", {"ops": operations})
    assert (reply.status, reply.json["revision"]) == (200, 2)
    put_result, increment_result, get_result = reply.json["results"]
    assert put_result == {"put": {"revision": 2, "version": 1, "created": True}}
    assert increment_result["error"]["code"] == "not_a_number"
    assert get_result["get"]["item"]["value"] == "1"


def test_batch_uses_new_revision_for_each_operation_that_changes_data(client: Connection) -> None:
    puts: list[Any] = [{"put": {"key": f"k{number}", "value": ""}} for number in range(3)]
    operations = [*puts, {"delete": {"key": "none"}}, {"txn": {"then": puts}}, {"delete": {"prefix": "k"}}]
    response = post(client, "/v1/batch", {"ops": operations}).json
    assert [result["put"]["revision"] for result in response["results"][:3]] == [1, 2, 3]
    assert response["results"][4]["txn"]["succeeded"] is True
    assert response["results"][5] == {"delete": {"deleted": 3}}
    assert response["revision"] == 5


def test_put_with_ttl_grants_reusable_lease_and_unknown_lease_returns_404(client: Connection) -> None:
    response = txn(client, then=[{"put": {"key": "a", "value": "", "ttl": "30s"}}])
    lease = response["results"][0]["put"]["lease"]
    assert lease > 0
    txn(client, then=[{"put": {"key": "b", "value": "", "lease": lease}}])
    assert client.request("GET", "/v1/kv/b?format=json").json["lease"] == lease
    assert client.request("GET", "/v1/kv/b").headers["raftkv-lease"] == str(lease)
    rejected = post(client, "/v1/txn", {"then": [{"put": {"key": "b", "value": "", "lease": lease + 1}}]})
    assert (rejected.status, rejected.json["code"]) == (404, "no_such_lease")


def test_msgpack_carries_binary_keys_and_values_without_base64(client: Connection) -> None:
    packed = [("Content-Type", "application/msgpack")]
    body = msgpack.packb({"ops": [{"put": {"key": b"\xff", "value": b"\xfe"}}, {"get": {"key": b"\xff"}}]})
    reply = client.request("POST", "/v1/batch", packed, body)
    assert reply.headers["content-type"] == "application/msgpack"
    item = msgpack.unpackb(reply.body)["results"][1]["get"]["item"]
    assert (item["key"], item["value"], item["version"]) == (b"\xff", b"\xfe", 1)

    in_json = client.request("POST", "/v1/batch", [*packed, ("Accept", "application/json")], body)
    assert in_json.json["results"][1]["get"]["item"]["key_base64"] == "/w=="
    accept = [("Accept", "application/msgpack")]
    assert msgpack.unpackb(client.request("GET", "/v1/kv", accept).body)["items"][0]["key"] == b"\xff"
    assert msgpack.unpackb(client.request("GET", "/v1/kv/%FF", accept).body)["value"] == b"\xfe"
    rejected = client.request("POST", "/v1/txn", [*packed, *accept], b"\xc1")
    assert (rejected.status, rejected.headers["content-type"]) == (400, "application/problem+json")


PUT = {"put": {"key": "k", "value": ""}}
DEEP: dict[str, Any] = {"then": [PUT]}
for _ in range(9):
    DEEP = {"then": [{"txn": DEEP}]}


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    "document",
    [
        [],
        1,
        {"iff": []},
        {"if": {}},
        {"then": [1]},
        {"then": [{}]},
        {"then": [{"put": {"key": "k"}}]},
        {"then": [{"put": {"value": "v"}}]},
        {"then": [{"put": {"key": "", "value": "v"}}]},
        {"then": [{"put": {"key": 1, "value": "v"}}]},
        {"then": [{"put": {"key": "k", "value": 1}}]},
        {"then": [{"put": {"key": "k", "value": "v", "value_base64": "dg=="}}]},
        {"then": [{"put": {"key": "k", "value_base64": "d"}}]},
        {"then": [{"put": {"key": "k", "value": "", "content_type": "a\r\nb"}}]},
        {"then": [{"put": {"key": "k", "value": "", "ttl": "1ms"}}]},
        {"then": [{"put": {"key": "k", "value": "", "ttl": "5s", "lease": 1}}]},
        {"then": [{"put": {"key": "k", "value": "", "lease": 0}}]},
        {"then": [{"put": {"key": "k", "value": ""}, "get": {"key": "k"}}]},
        {"then": [{"putt": {"key": "k", "value": ""}}]},
        {"then": [{"get": {}}]},
        {"then": [{"get": {"key": "k", "limit": 1}}]},
        {"then": [{"get": {"prefix": "k", "start": "a"}}]},
        {"then": [{"get": {"prefix": "k", "limit": 0}}]},
        {"then": [{"get": {"prefix": "k", "reverse": 1}}]},
        {"then": [{"delete": {}}]},
        {"then": [{"increment": {"key": "k", "by": 1.5}}]},
        {"then": [{"increment": {"key": "k", "by": True}}]},
        {"then": [{"increment": {"key": "k", "by": 1 << 63}}]},
        {"if": [{"key": "k"}]},
        {"if": [{"key": "k", "value": 1.5}]},
        {"if": [{"key": "k", "target": "version", "value": "1"}]},
        {"if": [{"key": "k", "target": "version", "value": -1}]},
        {"if": [{"key": "k", "target": "version"}]},
        {"if": [{"key": "k", "target": "exists", "value": 1}]},
        {"if": [{"key": "k", "target": "size", "value": 1}]},
        {"if": [{"key": "k", "op": "=", "value": "v"}]},
        DEEP,
    ],
)
def test_invalid_transaction_returns_400_and_is_not_proposed(
    node: RestNode, client: Connection, document: Any
) -> None:
    reply = post(client, "/v1/txn", document)
    assert (reply.status, reply.json["code"]) == (400, "bad_request")
    assert node.service.commands == []
    if isinstance(document, dict) and "then" in document and document is not DEEP:
        batch = post(client, "/v1/batch", {"ops": document["then"]})
        assert (batch.status, batch.json["code"]) == (400, "bad_request")


@pytest.mark.parametrize(
    "body", [b"", b"{", b"\xff", b'{"then": [{"put": {"key": "\\ud800", "value": ""}}]}']
)
@pytest.mark.parametrize("path", ["/v1/txn", "/v1/batch", "/v1/compact"])
def test_empty_or_malformed_json_body_returns_400(client: Connection, path: str, body: bytes) -> None:
    assert client.request("POST", path, body=body).status == 400


@pytest.mark.parametrize("path", ["/v1/txn", "/v1/batch"])
def test_nesting_depth_8_is_accepted_and_depth_9_is_rejected(
    node: RestNode, client: Connection, path: str
) -> None:
    document: dict[str, Any] = {"then": [{"put": {"key": "deep", "value": "x"}}]}
    for _ in range(7):
        document = {"then": [{"txn": document}]}
    at_limit = document
    deeper = {"then": [{"txn": document}]}
    if path == "/v1/batch":
        at_limit, deeper = ({"ops": [{"txn": nested}]} for nested in (at_limit, deeper))
    assert post(client, path, at_limit).status == 200
    assert client.request("GET", "/v1/kv/deep").body == b"x"
    proposed = len(node.service.commands)
    reply = post(client, path, deeper)
    assert (reply.status, reply.json["code"]) == (400, "bad_request")
    assert "deeper than 8" in reply.json["detail"]
    assert len(node.service.commands) == proposed


def test_put_undone_by_delete_reports_revision_0_unless_other_keys_change(client: Connection) -> None:
    put_then_delete = [{"put": {"key": "a", "value": "1"}}, {"delete": {"key": "a"}}]
    response = txn(client, then=put_then_delete)
    assert response["results"] == [
        {"put": {"revision": 0, "version": 1, "created": True}},
        {"delete": {"deleted": 1}},
    ]
    response = txn(client, then=[{"txn": {"then": put_then_delete}}, PUT])
    assert response["revision"] == response["results"][0]["txn"]["results"][0]["put"]["revision"] == 1


def test_null_range_end_is_rejected(client: Connection) -> None:
    reply = post(client, "/v1/txn", {"then": [{"delete": {"start": "a", "end": None}}]})
    assert (reply.status, reply.json["detail"]) == (400, "end can't be null: give text, or leave it out")


def test_json_object_as_value_is_rejected_with_hint_to_send_string(client: Connection) -> None:
    reply = post(client, "/v1/txn", {"then": [{"put": {"key": "a", "value": {"to": "ada"}}}]})
    assert (reply.status, reply.json["detail"]) == (
        400,
        "value must be text: send a JSON document as a string",
    )


def test_empty_range_end_is_rejected_for_get_delete_and_watch(client: Connection) -> None:
    for document in ({"get": {"start": "a", "end": ""}}, {"delete": {"start": "a", "end_base64": ""}}):
        reply = post(client, "/v1/txn", {"then": [document]})
        assert (reply.status, reply.json["code"]) == (400, "bad_request")
    for method, path in (("GET", "/v1/kv"), ("DELETE", "/v1/kv"), ("GET", "/v1/watch")):
        reply = client.request(method, f"{path}?start=a&end=")
        assert (reply.status, reply.json["code"]) == (400, "bad_request")
        assert "leave it out" in reply.json["detail"]


def test_too_many_operations_or_oversized_key_or_value_returns_413(loop: MemoryLoop) -> None:
    node = RestNode(loop, replace(LIMITS, max_txn_operations=50, max_read_items=200, max_batch_operations=70))
    compare = {"key": "k", "value": ""}
    get = {"get": {"key": "k"}}
    try:
        with Connection(node) as client:
            for path, document, status in (
                ("/v1/txn", {"if": [compare] * 20, "then": [get] * 20, "else": [get] * 10}, 200),
                ("/v1/txn", {"if": [compare] * 20, "then": [get] * 20, "else": [get] * 11}, 413),
                ("/v1/txn", {"then": [{"txn": {"then": [get] * 49}}]}, 200),
                ("/v1/txn", {"then": [{"txn": {"then": [get] * 50}}]}, 413),
                ("/v1/batch", {"ops": [get] * 70}, 200),
                ("/v1/batch", {"ops": [get] * 71}, 413),
                ("/v1/txn", {"then": [{"get": {"key": "k" * 65}}]}, 413),
                ("/v1/txn", {"then": [{"put": {"key": "k", "value": "v" * 4097}}]}, 413),
                ("/v1/batch", {"ops": [{"get": {"prefix": "", "limit": 28}}] * 7}, 200),
            ):
                assert post(client, path, document).status == status, document
    finally:
        node.close()


def test_batch_requesting_too_many_items_in_total_returns_413(client: Connection) -> None:
    ranges = [{"get": {"prefix": "", "limit": 1000}}]
    assert post(client, "/v1/batch", {"ops": ranges * 2}).status == 200
    assert post(client, "/v1/batch", {"ops": ranges * 3}).status == 413


def test_error_for_empty_body_lists_required_fields(client: Connection) -> None:
    for path, field in (("/v1/txn", "then"), ("/v1/batch", "ops"), ("/v1/locks/x", "ttl")):
        reply = client.request("POST", path)
        assert reply.status == 400
        assert field in re.split("[ ,;]+", reply.json["detail"].partition("Required fields: ")[2])


def grant_lease(client: Connection) -> int:
    return int(post(client, "/v1/leases", {"ttl": "1h"}).json["lease"])


@pytest.mark.parametrize(("path", "field"), [("/v1/txn", "then"), ("/v1/batch", "ops")])
def test_claim_with_waiter_is_rejected(client: Connection, path: str, field: str) -> None:
    claim = {"prefix": "q/", "lease": grant_lease(client), "waiter": "a"}
    reply = post(client, path, {field: [{"claim": claim}]})
    assert reply.status == 400
    assert "waiter" in reply.json["detail"]
    assert client.request("GET", "/v1/kv/q/waiting/a").status == 404


def test_claim_without_lease_hands_key_to_lease_of_waiting_key(client: Connection) -> None:
    lease = grant_lease(client)
    txn(client, then=[{"put": {"key": "q/waiting/a", "value": "", "lease": lease}}])
    txn(client, then=[{"put": {"key": "q/1", "value": "hello"}}, {"claim": {"prefix": "q/"}}])
    assert client.request("GET", f"/v1/kv/q/handed/{lease}").body == b"3:q/1hello"
    assert client.request("GET", "/v1/kv/q/waiting/a").status == 404
