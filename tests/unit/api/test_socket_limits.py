"""Tests for WebSocket limits: invalid messages, floods, slow readers, idle sockets and shutdown."""

import asyncio
from collections import Counter
from contextlib import ExitStack, closing
from dataclasses import replace

import msgspec
import pytest
from aiohttp import web

from raftkv.api.http.call_socket import MAX_CALLS
from raftkv.protocol.socket_messages import MAX_MESSAGE_BYTES, STATUS_USE_REST
from tests.support.api.barriers import HeldBarriers
from tests.support.api.call_socket import RawCallSocket
from tests.support.api.client import Connection
from tests.support.api.groups import GroupPair
from tests.support.api.node import RestNode
from tests.support.api.paused_call import PausedCall
from tests.support.virtual_time import MemoryLoop
from tools.harness.api_limits import LIMITS

GET = (1, "GET", "/v1/kv/k", {}, b"")
TTL = b'{"ttl": "1h"}'
VALUE = b"x" * (100 << 10)

INVALID = {
    "no list": ({}, "isn't a list of calls"),
    "a short call": ([GET[:2]], "isn't a list of calls"),
    "another method": ([(1, "HEAD", *GET[2:])], "'HEAD'"),
    "a fragment": ([(1, "GET", "/v1/kv/k#1", {}, b"")], "isn't a list of calls"),
    "a long target": ([(1, "GET", "/" * 40_000, {}, b"")], "length <= 32768"),
    "credentials": ([(*GET[:3], {"Authorization": "Bearer a"}, b"")], "'Authorization'"),
    "two lines in a header": ([(*GET[:3], {"Accept": "a\nb"}, b"")], "isn't a list of calls"),
    "a padded header": ([(*GET[:3], {"Idempotency-Key": "a "}, b"")], "isn't a list of calls"),
    "too many items": ([7] * (2 * MAX_CALLS + 1), f"length <= {2 * MAX_CALLS}"),
    "a number in use": ([GET, GET], "the number 1 belongs to a call in progress"),
}


@pytest.mark.parametrize("name", INVALID)
def test_invalid_message_closes_websocket_with_1003_and_reason(node: RestNode, name: str) -> None:
    message, expected = INVALID[name]
    with RawCallSocket(node) as socket:
        socket.send_message(message)
        code, reason = socket.wait_for_close() or (0, "")
    assert (code, expected in reason) == (1003, True), reason
    assert node.is_idle
    assert "internal" not in node.service.metrics.errors


def test_text_message_closes_websocket_with_1003(node: RestNode) -> None:
    with RawCallSocket(node) as socket:
        socket.protocol.send_text(b"[]")
        socket.flush()
        assert socket.wait_for_close() == (1003, "messages must be binary, in msgpack")


def test_fragmented_message_is_accepted_only_below_size_limit(node: RestNode) -> None:
    with RawCallSocket(node) as socket:
        first, *rest = msgspec.msgpack.encode([GET])
        socket.protocol.send_binary(bytes([first]), fin=False)
        socket.protocol.send_continuation(bytes(rest), fin=True)
        socket.protocol.send_binary(b"", fin=False)
        socket.flush()
        assert socket.read_call_response(1).status == 404
        for _ in range(4):
            socket.protocol.send_continuation(bytes(MAX_MESSAGE_BYTES // 4), fin=False)
        socket.flush()
        assert socket.wait_for_close() == (1009, "")


@pytest.mark.parametrize("kind", ["pings", "cancellations"])
def test_flood_of_pings_or_cancellations_does_not_starve_event_loop(
    node: RestNode, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    received = longest = total = 0
    receive = web.WebSocketResponse.receive

    def next_pass() -> None:
        nonlocal received
        received = 0

    async def counted(socket: web.WebSocketResponse) -> object:
        nonlocal received, longest, total
        message = await receive(socket)
        asyncio.get_running_loop().call_soon(next_pass)
        received += 1
        total += 1
        longest = max(longest, received)
        return message

    monkeypatch.setattr(web.WebSocketResponse, "receive", counted)
    with RawCallSocket(node) as socket:
        for _ in range(300):
            if kind == "pings":
                socket.protocol.send_ping(b"")
            else:
                socket.protocol.send_binary(msgspec.msgpack.encode([7] * 20))
        socket.flush()
        node.wait(lambda: total == 300)
    assert longest <= (64 if kind == "pings" else 4)


def test_calls_started_per_loop_iteration_are_capped_across_websockets(
    node: RestNode, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_times_s: list[float] = []

    async def barrier(deadline: float, *, by_lease: bool = False) -> None:
        start_times_s.append(loop.time())

    monkeypatch.setattr(node.service, "read_barrier", barrier)
    with ExitStack() as stack:
        sockets = [stack.enter_context(RawCallSocket(node)) for _ in range(12)]
        sent = [socket.start_calls(64, "GET", "/v1/kv/k") for socket in sockets]
        assert all(
            socket.read_call_response(numbers[-1]).status == 404
            for socket, numbers in zip(sockets, sent, strict=True)
        )

    # The virtual clock advances with each pass of the event loop.
    assert max(Counter(start_times_s).values()) == 4 * 64


def test_calls_over_per_websocket_or_per_node_limit_tell_client_to_fall_back_to_rest(
    loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits = replace(LIMITS, max_connections=MAX_CALLS + 1)
    with closing(RestNode(loop, limits)) as node, RawCallSocket(node) as one, RawCallSocket(node) as other:
        held = HeldBarriers(node, monkeypatch)
        *admitted, last = one.start_calls(one.max_calls + 1, "GET", "/v1/kv/k")
        assert one.read_call_response(last).status == STATUS_USE_REST
        assert other.read_call_response(other.start_calls(2, "GET", "/v1/kv/k")[1]).status == STATUS_USE_REST
        held.wait_for(limits.max_connections)
        for number in range(limits.max_connections):
            held.release(number)
        assert {one.read_call_response(number).status for number in admitted} == {404}
        assert one.call("PUT", "/v1/kv/k").status == 201


def test_call_body_counts_toward_memory_budget_until_response(node: RestNode) -> None:
    with RawCallSocket(node) as socket:
        with PausedCall(node, node.service, "propose") as held:
            number = socket.start_call("PUT", "/v1/kv/k", body=bytes(4000))
            held.wait()
            assert node.budget.used_bytes == 4000
        assert (socket.read_call_response(number).status, node.budget.used_bytes) == (201, 0)


# -- clients that don't read ---------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("call", ["get", "forwarded get", "transaction"])
def test_unread_responses_of_single_websocket_use_bounded_memory(loop: MemoryLoop, call: str) -> None:
    with closing(GroupPair(loop)) as groups, RawCallSocket(groups.home) as socket:
        owner = groups.home
        if call == "forwarded get":
            groups.move("g2")
            owner = groups.other
        owner.store.put(b"k", VALUE, None)
        if call == "transaction":
            numbers = socket.start_calls(100, "POST", "/v1/txn", b'{"then": [{"get": {"key": "k"}}]}')
        else:
            numbers = socket.start_calls(100, "GET", "/v1/kv/k")
        loop.skip(1)
        assert 0 < groups.home.budget.used_bytes < 3 << 20
        assert {socket.read_call_response(number).status for number in numbers} == {200, STATUS_USE_REST}
        assert socket.call("GET", "/v1/kv/k").body == VALUE
        assert groups.home.budget.used_bytes == 0


@pytest.mark.usefixtures("with_and_without_tls")
def test_client_that_never_reads_is_ignored_then_disconnected(node: RestNode, loop: MemoryLoop) -> None:
    node.store.put(b"k", bytes(4000), None)
    with RawCallSocket(node) as socket:
        for _ in range(5):
            socket.start_calls(100, "GET", "/v1/kv/k")
            loop.skip(0.1)
        socket.start_call("PUT", "/v1/kv/ignored")
        loop.skip(LIMITS.max_stall_ms / 1000 - 5)

        # Messages that may still be queued also count toward the budget.
        (connection,) = node.connections
        assert node.budget.used_bytes > connection.unread_bytes > 0
        loop.skip(10)
        assert (node.connections, node.budget.used_bytes, node.service.commands) == ([], 0, [])


@pytest.mark.parametrize("how", ["end of the stream", "close frame"])
def test_disconnect_with_unread_responses_cancels_waiting_calls(
    node: RestNode, loop: MemoryLoop, how: str
) -> None:
    node.store.put(b"k", bytes(4000), None)
    with RawCallSocket(node) as socket:
        assert socket.call("POST", "/v1/locks/l", body=TTL).status == 200
        socket.start_call("POST", "/v1/locks/l?wait=1m", body=TTL)
        socket.start_calls(200, "GET", "/v1/kv/k")
        loop.skip(1)
        assert not node.is_idle
        if how == "close frame":
            socket.protocol.send_close()
            socket.flush()
        else:
            socket.half_close()
        loop.skip(1)
        assert node.is_idle


# -- idle sockets --------------------------------------------------------------------------------------------


def test_pending_call_prevents_idle_timeout_but_ping_does_not(loop: MemoryLoop) -> None:
    with closing(RestNode(loop, replace(LIMITS, keep_alive_s=5.0))) as node, RawCallSocket(node) as socket:
        assert socket.call("POST", "/v1/locks/l", body=TTL).status == 200
        assert socket.call("POST", "/v1/locks/l?wait=20s", body=TTL).json["code"] == "lock_held"
        loop.skip(4)
        socket.protocol.send_ping(b"1")
        socket.flush()
        assert socket.read_frame().data == b"1"
        loop.skip(1.5)
        assert not node.connections


def test_connection_limit_evicts_idle_websocket_and_keeps_busy_socket(loop: MemoryLoop) -> None:
    limits = replace(LIMITS, max_connections=2)
    with closing(RestNode(loop, limits)) as node, RawCallSocket(node) as in_use, RawCallSocket(node) as idle:
        with PausedCall(node, node.service, "propose"):
            number = in_use.start_call("PUT", "/v1/kv/k")
            loop.skip(1)
            with Connection(node) as client:
                assert client.request("GET", "/livez").status == 200
            assert idle.is_closed()
        assert in_use.read_call_response(number).status == 201


def test_call_racing_with_idle_close_still_succeeds(node: RestNode) -> None:
    with RawCallSocket(node) as socket:
        assert node.loop.call(node.connections[0].close_if_idle)
        with PausedCall(node, node.service, "propose"):
            number = socket.start_call("PUT", "/v1/kv/k")
            node.run(asyncio.sleep(1))
        assert socket.read_call_response(number).status == 201


# -- stopping ------------------------------------------------------------------------------------------------


def test_drain_waits_for_calls_but_not_for_idle_websockets(node: RestNode, loop: MemoryLoop) -> None:
    with RawCallSocket(node) as socket, RawCallSocket(node) as idle:
        with PausedCall(node, node.service, "propose") as held:
            number = socket.start_call("PUT", "/v1/kv/k")
            held.wait()
            drained = node.drain(60.0)
            loop.skip(3)
            assert not drained.done()
        reply = socket.read_call_response(number)
        assert (reply.status, reply.headers["connection"]) == (201, "close")
        drained.result(0.3)
        loop.start(node.aclose()).result(0.1)
        assert idle.is_closed()


def test_shutdown_reports_pending_read_as_not_applied_and_write_as_unknown(
    node: RestNode, loop: MemoryLoop
) -> None:
    with (
        RawCallSocket(node) as socket,
        PausedCall(node, node.service, "propose"),
        PausedCall(node, node.service, "read_barrier"),
    ):
        numbers = [socket.start_call(method, "/v1/kv/k") for method in ("GET", "PUT")]
        loop.skip(0.1)
        loop.start(node.aclose()).result(0.3)
        errors = [socket.read_call_response(number).json for number in numbers]
    assert [(error["code"], error["outcome"]) for error in errors] == [
        ("shutting_down", "not_applied"),
        ("shutting_down", "unknown"),
    ]
