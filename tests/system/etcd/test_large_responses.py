"""Responses that are too large to be made, kept or copied at once have the same content as small ones."""

from __future__ import annotations

import tracemalloc
from base64 import b64decode
from contextlib import ExitStack
from http.client import IncompleteRead
from operator import attrgetter
from typing import Any

import aiohttp
import msgspec
import pytest

from raftkv.api.http import connection_limits
from raftkv.database.etcd import row_memory
from tests.support.api.node import RestNode
from tests.support.etcd.grpc_client import Grpc, fails
from tests.support.etcd.servers import Server, encoded
from tests.support.state_machine.encoded import encode_puts
from tests.support.waiting import block_until

ALL = {"key": b"\0", "range_end": b"\0"}
MIB = 1 << 20
COLUMNS = {"KEY": "key", "VALUE": "value", "MOD": "mod_revision"}

with_little_memory = pytest.mark.parametrize("node", [{"max_buffer_bytes": 2 * MIB}], indirect=True)


def fill(node: RestNode, values: list[bytes]) -> list[tuple[bytes, bytes]]:
    puts = [(b"k%d" % number, value) for number, value in enumerate(values)]
    for at in range(0, len(puts), 1_000):
        node.run(node.service.propose(encode_puts(puts[at : at + 1_000])))
    return sorted(puts)


@with_little_memory
@pytest.mark.parametrize(
    "query",
    [
        {},
        {"limit": 1_100, "sort_order": "DESCEND"},
        {"limit": 1_000, "min_mod_revision": 100},
        {"sort_target": "VALUE", "sort_order": "ASCEND", "keys_only": True},
        {"sort_target": "VALUE", "sort_order": "DESCEND"},
        {"sort_target": "MOD", "sort_order": "DESCEND", "limit": 5},
    ],
)
def test_a_range_that_is_larger_than_the_byte_budget(
    node: RestNode, gateway: Server, rpc: Grpc, query: dict[str, Any]
) -> None:
    sizes = 0, 1, 127, 128, 15_000
    puts = fill(node, [bytes(sizes[at % 5]) + bytes([at % 7]) * (at % 3) for at in range(1_200)])
    stored = rpc("Range", **ALL).kvs
    assert [(each.key, each.value) for each in stored] == puts
    expected = sorted(
        (each for each in stored if each.mod_revision >= query.get("min_mod_revision", 0)),
        key=attrgetter(COLUMNS[query.get("sort_target", "KEY")]),
        reverse=query.get("sort_order") == "DESCEND",
    )[: query.get("limit")]
    for each in expected if "keys_only" in query else ():
        each.value = b""

    found = rpc("Range", **ALL, **query)
    assert (list(found.kvs), found.count, found.more) == (expected, len(puts), "limit" in query)
    (outer,) = rpc("Txn", success=[{"request_txn": {"success": [{"request_range": ALL | query}]}}]).responses
    assert outer.response_txn.responses[0].response_range.kvs == found.kvs
    in_json = gateway.call("kv/range", **ALL, **query)["kvs"]
    assert [(b64decode(each["key"]), b64decode(each.get("value", ""))) for each in in_json] == [
        (each.key, each.value) for each in expected
    ]

    chunks = [each.range_response for each in rpc.stream("RangeStream", ALL | query)]
    merged = type(found)()
    for chunk in chunks:
        assert not any((merged.HasField("header"), merged.more, merged.count)), "only the last one has them"
        assert chunk.ByteSize() < MIB
        merged.MergeFrom(chunk)
    assert merged == found


def test_a_small_range_is_one_chunk(node: RestNode, rpc: Grpc) -> None:
    fill(node, [b"a", b"b"])
    for query in (ALL, ALL | {"count_only": True}, ALL | {"revision": 2}, {"key": b"k0"}, {"key": b"none"}):
        assert rpc("RangeStream", **query).range_response == rpc("Range", **query)
    with fails("OUT_OF_RANGE", "future revision"):
        rpc("RangeStream", **ALL, revision=99)


@with_little_memory
@pytest.mark.parametrize("ranges", [[ALL], [{"key": b"k0"}] * 200], ids=["range", "keys"])
def test_a_response_is_not_in_memory_at_once(node: RestNode, gateway: Server, ranges: list[Any]) -> None:
    fill(node, [bytes(150_000)] * 200)
    tracemalloc.start()
    try:
        with gateway.open("kv/txn", {"success": [{"request_range": each} for each in ranges]}) as response:
            assert sum(map(len, iter(lambda: response.read(1 << 16), b""))) > 40_000_000
        assert tracemalloc.get_traced_memory()[1] < 8 * MIB
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("over_grpc", [False, True])
def test_a_client_that_reads_a_part_is_no_longer_stalled(
    node: RestNode, monkeypatch: pytest.MonkeyPatch, over_grpc: bool
) -> None:
    """Each check may find as many unread bytes as the one before, but they are other ones."""
    monkeypatch.setattr(connection_limits, "_CHECK_INTERVAL_S", 3600)
    fill(node, [bytes(150_000)] * 200)
    clients = node._server.connections
    rpc = Grpc(node.port)

    async def is_stalled() -> bool:
        clients._check_for_stalls()
        return bool(clients._stalls)

    with rpc.channel, ExitStack() as stack:
        if over_grpc:
            response = rpc.stream("RangeStream", ALL)
        else:
            response = stack.enter_context(Server(node.port).open("kv/range", ALL))
        block_until(lambda: node.run(is_stalled()))
        assert list(response)
        assert not clients._stalls


def test_a_response_outlasts_writes_and_a_compaction(node: RestNode, gateway: Server, rpc: Grpc) -> None:
    puts = fill(node, [bytes(150_000)] * 200)
    with gateway.open("kv/range", ALL) as response:
        rpc("Compact", revision=rpc("DeleteRange", **ALL).header.revision)
        found = msgspec.json.decode(response.read())["kvs"]
    assert [(b64decode(each["key"]), b64decode(each["value"])) for each in found] == puts


@with_little_memory
def test_deleted_values_that_the_history_has_cost_no_memory(
    node: RestNode, rpc: Grpc, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(row_memory, "_MIN_RECOUNT_INTERVAL_S", 0)
    monkeypatch.setattr(row_memory, "_RECOUNT_INTERVAL_PER_PAGE_S", 0)
    puts = fill(node, [bytes(150_000)] * 200)
    revision = rpc("DeleteRange", **ALL).header.revision - 1
    assert [(each.key, each.value) for each in rpc("Range", **ALL, revision=revision).kvs] == puts


@with_little_memory
def test_the_keys_of_a_large_lease_are_listed(gateway: Server, rpc: Grpc) -> None:
    rpc("LeaseGrant", ID=1, TTL=600)
    keys = [b"\0%05d" % number for number in range(8_000)]
    for some in (keys[:4_000], keys[4_000:]):
        rpc("Txn", success=[{"request_put": {"key": key, "lease": 1}} for key in some])
    assert rpc("LeaseTimeToLive", ID=1, keys=True).keys == keys
    assert list(map(b64decode, gateway.call("lease/timetolive", ID=1, keys=True)["keys"])) == keys


@with_little_memory
def test_a_slow_client_cannot_keep_replaced_values_in_memory(
    node: RestNode, gateway: Server, rpc: Grpc, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(row_memory, "_MIN_RECOUNT_INTERVAL_S", 0.01)
    monkeypatch.setattr(row_memory, "_RECOUNT_INTERVAL_PER_PAGE_S", 0)
    fill(node, [bytes(150_000)] * 200)
    with gateway.open("kv/range", ALL) as response:
        fill(node, [b""] * 200)
        rpc("Compact", revision=node.store.revision)
        node.wait(lambda: any(node.service.metrics.errors.values()))
        with pytest.raises((IncompleteRead, ConnectionError)):
            response.read()


@with_little_memory
@pytest.mark.parametrize("transport", ["chunks", "websocket"])
async def test_a_revision_with_large_previous_values_is_one_message(
    gateway: Server, rpc: Grpc, transport: str
) -> None:
    values = [bytes([number]) * 200_000 for number in range(10)]
    for number, value in enumerate(values):
        rpc("Put", key=b"k%d" % number, value=value)
    revision = rpc("DeleteRange", **ALL).header.revision
    request = encoded({"create_request": ALL | {"start_revision": revision, "prev_kv": True}})
    async with aiohttp.ClientSession(read_bufsize=1 << 20) as session:
        if transport == "websocket":
            async with session.ws_connect(f"{gateway.url}/v3/watch") as socket:
                await socket.send_bytes(request)
                _ = await socket.receive_json()
                message = await socket.receive_json()
        else:
            async with session.post(f"{gateway.url}/v3/watch", data=request) as response:
                chunks = [b""]
                while len(chunks) < 3:
                    data, is_end = await response.content.readchunk()
                    chunks[-1:] = [chunks[-1] + data, *[b""] * is_end]
                message = msgspec.json.decode(chunks[1])
    assert [b64decode(each["prev_kv"]["value"]) for each in message["result"]["events"]] == values


@with_little_memory
def test_watches_get_all_changes_of_a_large_revision(node: RestNode, gateway: Server, rpc: Grpc) -> None:
    puts = fill(node, [bytes(500)] * 5_000)
    node.store.commit(dict.fromkeys(key for key, _ in puts))
    revision = node.store.revision
    for fragment in (False, True):
        request = ALL | {"start_revision": revision, "prev_kv": True, "fragment": fragment}
        stream = rpc.stream("Watch", {"create_request": request})
        _, *messages = next(stream), next(stream)
        while messages[-1].fragment:
            messages.append(next(stream))
        assert (len(messages) > 1) == fragment
        assert [(event.kv.key, event.prev_kv.value) for each in messages for event in each.events] == puts
    with gateway.open(f"/v1/watch?prefix=&from={revision}", method="GET") as response:
        ids = (line.split()[1].decode() for line in response if line.startswith(b"id: "))
        expected = [str(revision - 1), *(f"{revision}.{at}" for at in range(1, len(puts))), str(revision)]
        assert [next(ids) for _ in expected] == expected
