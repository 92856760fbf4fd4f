"""Tests for the ``all_keys`` flag, which REST and the Python clients require to delete all keys."""

import json
from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import urlencode

import pytest

from raftkv import AsyncClient, BadRequest, DeleteRange
from tests.support.api.client import Connection, Reply
from tests.support.api.node import RestNode
from tests.support.client.stub import StubNode, StubResponse
from tests.support.virtual_time import MemoryLoop

KEYS = [b"\0", b"\0\0", b"a", b"\xff\xff"]
UNBOUNDED: list[dict[str, Any]] = [{}, {"prefix": ""}, {"start": ""}]
REJECTED = [
    *UNBOUNDED,
    {"prefix": "", "all_keys": False},
    *({bound: "a", "all_keys": True} for bound in ("prefix", "start", "end")),
]


def rest_requests(fields: dict[str, Any]) -> list[tuple[str, str, Any]]:
    """Return the method, path and body of each kind of request that deletes a range."""
    delete = {"delete": fields}
    return [
        ("DELETE", f"/v1/kv?{urlencode(fields).lower()}", None),
        ("POST", "/v1/txn", {"then": [delete]}),
        ("POST", "/v1/txn", {"then": [{"txn": {"then": [delete]}}]}),
        ("POST", "/v1/batch", {"ops": [delete]}),
    ]


def send(client: Connection, method: str, path: str, body: Any) -> Reply:
    data = b"" if body is None else json.dumps(body).encode()
    return client.request(method, path, headers=[("Content-Type", "application/json")], body=data)


def client_calls(client: AsyncClient, fields: dict[str, Any]) -> list[Callable[[], Awaitable[object]]]:
    calls: list[Callable[[], Awaitable[object]]] = [
        lambda: client.delete_range(**fields),
        lambda: client.txn().then(DeleteRange(**fields)).commit(),
        lambda: client.batch([DeleteRange(**fields)]),
    ]
    if "prefix" in fields:
        calls.append(lambda: client.delete_prefix(**fields))
    return calls


@pytest.mark.parametrize(
    "fields", [*REJECTED, {"prefix_base64": ""}, {"all_keys": ""}, {"key": "a", "all_keys": True}]
)
def test_rest_rejects_missing_or_contradictory_all_keys_flag(
    node: RestNode, client: Connection, fields: dict[str, Any]
) -> None:
    for method, path, body in rest_requests(fields):
        reply = send(client, method, path, body)
        assert (reply.status, reply.json["outcome"]) == (400, "not_applied")
        assert "all_keys" in reply.json["detail"]
    assert node.service.commands == []


@pytest.mark.parametrize("fields", UNBOUNDED)
def test_rest_deletes_all_keys_with_flag(client: Connection, fields: dict[str, Any]) -> None:
    for method, path, body in rest_requests(fields | {"all_keys": True}):
        assert client.request("PUT", "/v1/kv/a", body=b"1").status == 201
        reply = send(client, method, path, body)
        assert reply.status == 200
        assert client.request("GET", "/v1/kv").json["items"] == []


@pytest.mark.parametrize("fields", REJECTED)
async def test_client_rejects_missing_or_contradictory_flag_before_sending(fields: dict[str, Any]) -> None:
    async with (
        StubNode([StubResponse({"deleted": 1, "revision": 1})]) as node,
        AsyncClient(node.url) as client,
    ):
        for call in client_calls(client, fields):
            with pytest.raises(BadRequest, match="all_keys"):
                await call()
        assert node.requests == []


@pytest.mark.parametrize("fields", UNBOUNDED)
async def test_client_deletes_all_keys_with_flag(loop: MemoryLoop, fields: dict[str, Any]) -> None:
    async with RestNode(loop) as node, AsyncClient(node.url) as client:
        for call in client_calls(client, fields | {"all_keys": True}):
            for key in KEYS:
                await client.put(key, "v")
            await call()
            assert not (await client.page()).items


async def test_client_sends_start_key_instead_of_all_keys_flag() -> None:
    async with (
        StubNode([StubResponse({"deleted": 1, "revision": 1})]) as node,
        AsyncClient(node.url) as client,
    ):
        await client.delete_range(all_keys=True)
        assert set(node.requests[0].query) == {"start", "timeout"}
    assert DeleteRange(all_keys=True).document() == {"delete": {"start": "\0"}}


async def test_range_delete_with_only_upper_bound_needs_no_all_keys_flag(loop: MemoryLoop) -> None:
    async with RestNode(loop) as node, AsyncClient(node.url) as client:
        await client.put("a", "v")
        await client.put("b", "v")
        assert (await client.delete_range(start="", end="b")).deleted == 1
