"""Responses that are too large to be made, kept or copied at once have the same content as small ones."""

from __future__ import annotations

from base64 import b64decode
from typing import Any
from unittest.mock import Mock

import aiohttp
import msgspec
import pytest

from raftkv.database.etcd import operations
from raftkv.etcd.formats.messages import joined
from tests.api.node import RestNode
from tests.etcd.grpc_client import Grpc
from tests.etcd.servers import Server, encoded
from tests.kv.encoded import encode_puts

ALL = {"key": b"\0", "range_end": b"\0"}
KEYS = 1_200


@pytest.mark.parametrize(
    "query",
    [
        {},
        {"limit": 1_100, "sort_order": "DESCEND"},
        {"sort_target": "VALUE", "sort_order": "ASCEND", "keys_only": True},
        {"sort_target": "MOD", "sort_order": "DESCEND", "limit": 5},
    ],
)
def test_a_range_whose_pages_are_packed(
    node: RestNode, gateway: Server, rpc: Grpc, monkeypatch: pytest.MonkeyPatch, query: dict[str, Any]
) -> None:
    puts = [(b"k%d" % number, b"v%d" % (number % 7)) for number in range(KEYS)]
    node.run(node.service.propose(encode_puts(puts)))
    expected = rpc("Range", **ALL, **query)
    assert len(expected.kvs) == query.get("limit", KEYS)
    monkeypatch.setattr(operations, "_MAX_UNPACKED", 0)
    monkeypatch.setattr(operations, "_Packed", packed := Mock(wraps=operations._Packed))
    assert rpc("Range", **ALL, **query) == expected
    assert packed.called
    (within,) = rpc("Txn", success=[{"request_range": ALL | query}]).responses
    assert within.response_range.kvs == expected.kvs
    in_json = gateway.call("kv/range", **ALL, **query)["kvs"]
    assert [b64decode(each["key"]) for each in in_json] == [each.key for each in expected.kvs]


@pytest.mark.parametrize("transport", ["chunks", "websocket"])
async def test_a_revision_with_large_previous_values_is_one_message(
    gateway: Server, rpc: Grpc, transport: str
) -> None:
    values = [bytes([number]) * 200_000 for number in range(3)]
    for number, value in enumerate(values):
        rpc("Put", key=b"k%d" % number, value=value)
    revision = rpc("DeleteRange", **ALL).header.revision
    request = encoded({"create_request": ALL | {"start_revision": revision, "prev_kv": True}})
    async with aiohttp.ClientSession(read_bufsize=1 << 20) as session:
        if transport == "websocket":
            async with session.ws_connect(f"{gateway.url}/v3/watch") as socket:
                await socket.send_bytes(request)
                _, message = await socket.receive_json(), await socket.receive_json()
        else:
            async with session.post(f"{gateway.url}/v3/watch", data=request) as response:
                chunks = [b""]
                while len(chunks) < 3:
                    data, is_end = await response.content.readchunk()
                    chunks[-1:] = [chunks[-1] + data, *[b""] * is_end]
                message = msgspec.json.decode(chunks[1])
    assert [b64decode(each["prev_kv"]["value"]) for each in message["result"]["events"]] == values


@pytest.mark.parametrize("separator", [b"", b","])
def test_large_events_are_not_copied(separator: bytes) -> None:
    events = [bytes([number]) * 200_000 for number in range(3)]
    pieces = joined(events, separator)
    assert b"".join(pieces) == separator.join(events)
    assert max(map(len, pieces)) == len(events[0])
