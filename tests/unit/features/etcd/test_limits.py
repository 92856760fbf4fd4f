"""Tests that the REST API's limits on work, memory and connections also apply to the etcd API."""

import asyncio
from itertools import pairwise

import ngh2
import pytest

from raftkv.api.http.memory_reservation import MAX_UNRESERVED_BYTES, RequestMemoryTracker
from raftkv.database.large_requests import wait_for_time_slice
from raftkv.features.etcd.api.calls import PART_BYTES
from raftkv.features.etcd.formats.messages import ProtobufCodec, get_message_class
from tests.support.api.node import RestNode
from tests.support.etcd.http2 import new_client, open_streams, start_call
from tests.support.etcd.methods import METHODS
from tests.support.etcd.servers import GatewayClient
from tests.support.virtual_time import MemoryLoop

MIB = 1 << 20


async def test_time_slices_are_granted_in_fifo_order_in_separate_loop_iterations() -> None:
    loop = asyncio.get_running_loop()
    passes = [0]
    served = []

    def count_passes() -> None:
        passes[0] += 1
        if len(served) < 5:
            loop.call_soon(count_passes)

    async def work(number: int) -> None:
        await wait_for_time_slice()
        served.append((number, passes[0]))

    count_passes()
    wait_for_time_slice().cancel()
    await asyncio.gather(*map(work, range(5)))
    numbers, in_passes = zip(*served, strict=True)
    assert (numbers, len(set(in_passes))) == ((0, 1, 2, 3, 4), 5)


def test_nested_txn_response_round_trips_in_bounded_number_of_chunks() -> None:
    descriptor = METHODS["Txn"].response_type
    response = {"succeeded": True}
    for _ in range(6):
        response = {"responses": [{"response_txn": response}]}
    chunks = list(ProtobufCodec().encode_chunks(descriptor, response, lambda encode: encode()))
    assert get_message_class(descriptor).FromString(b"".join(chunks)) == get_message_class(descriptor)(
        **response
    )
    assert len(chunks) < 200


def test_streams_stalled_in_small_message_use_no_memory_budget(
    node: RestNode, gateway: GatewayClient
) -> None:
    started_before = node._server.request_metrics.started_count
    with open_streams(node, "LeaseKeepAlive", 10, b"\0" + (4200).to_bytes(4) + bytes(4100)):
        node.wait(lambda: node._server.request_metrics.started_count == started_before + 10)
        assert gateway.send("/livez", method="GET")[0] == 200
        assert node.budget.used_bytes == 0


def test_disconnect_closes_at_most_32_streams_per_loop_iteration(
    loop: MemoryLoop, node: RestNode, gateway: GatewayClient
) -> None:
    waiting = node._server.extension.gateway.server._long_running_calls

    async def streams_in_each_pass() -> list[int]:
        passes = [100]
        while passes[-1]:
            passes.append(len(waiting))
            await asyncio.sleep(0)
        return passes

    with open_streams(node, "LeaseKeepAlive", 100, b"\0"):
        node.wait(lambda: len(waiting) == 100)
    assert max(before - after for before, after in pairwise(loop.run(streams_in_each_pass()))) <= 32


@pytest.mark.parametrize("node", [{"max_connections": 2}], indirect=True)
def test_idle_connection_is_closed_only_at_connection_limit(
    loop: MemoryLoop, node: RestNode, gateway: GatewayClient
) -> None:
    watch = get_message_class(METHODS["Watch"].request_type)(create_request={"key": b"k"}).SerializeToString()
    node.wait_for_no_connections()
    with (
        open_streams(node, "Watch", 1, b"\0" + len(watch).to_bytes(4) + watch) as busy,
        open_streams(node, "Range", 0, b"") as idle,
    ):
        loop.skip(3600)
        assert len(node.connections) == 2
        gateway.call("kv/put", key=b"k", value=b"the value")
        idle.readall()
        assert any(b"the value" in chunk for chunk in iter(lambda: busy.recv(1 << 16), b"")), (
            "a connection with a call isn't idle"
        )


def test_partially_received_campaign_request_counts_against_memory_budget(
    node: RestNode, gateway: GatewayClient
) -> None:
    with open_streams(node, "Campaign", 1, b"\0" + MIB.to_bytes(4) + bytes(50_000)):
        node.wait(lambda: node.budget.used_bytes >= 50_000)


def test_request_counts_against_memory_budget_while_waiting_for_reservation(
    node: RestNode, gateway: GatewayClient
) -> None:
    node.store.put(b"k", bytes(MIB), None)
    pool = node.budget.client_pool
    large_read = RequestMemoryTracker(node.budget)
    large_read.resize_reservation(pool.limit_bytes)
    request = get_message_class(METHODS["Range"].request_type)(key=b"k").SerializeToString()
    with open_streams(node, "Range", 1, b"\0" + len(request).to_bytes(4) + request):
        node.wait(lambda: pool.waiters)
        assert node.budget.used_bytes > 0
    node.loop.call(large_read.release_all)


@pytest.mark.parametrize("node", [{"max_stall_ms": 1}], indirect=True)
@pytest.mark.parametrize("size_bytes", [MAX_UNRESERVED_BYTES - 1000, 2 * PART_BYTES])
def test_response_is_aborted_if_client_never_opens_flow_control_window(
    node: RestNode, size_bytes: int
) -> None:
    node.store.put(b"k", bytes(size_bytes), None)
    client = new_client()
    stream = start_call(client, "Range")
    client.send_data(stream, b"\0\0\0\0\3\x0a\1k", end_stream=True)
    with node.loop.connect(node.port) as connection:
        for byte in client.data_to_send(40):
            connection.sendall(bytes([byte]))
        connection.sendall(client.data_to_send())
        if size_bytes > MAX_UNRESERVED_BYTES:  # the call is still running, so only its stream is reset
            while not any(type(event) is ngh2.StreamClosed for event in client.events()):
                client.receive_data(connection.recv(1 << 16))
        else:
            assert len(connection.readall()) < size_bytes
