"""Tests for rejecting invalid hellos, frames and garbage on the peer port, and invalid link settings."""

import asyncio
from typing import Any

import aiohttp
import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.consensus.types import Incarnation, NodeId
from raftkv.transport.hello import LINK_PATH, CloseCode, find_hello_rejection
from raftkv.transport.limits import LinkLimits
from raftkv.transport.wire.codec import encode_envelopes
from raftkv.transport.wire.control_frames import encode_hello, encode_status
from raftkv.transport.wire.frames import OLDEST_VERSION, PROTOCOL_VERSION, WireError
from tests.support.logs import capture_logs
from tests.support.scale import examples
from tests.support.transport.nodes import (
    FAST_RETRY_LIMITS,
    UNREACHABLE_ADDRESS,
    RecordingPeer,
    make_envelope,
    make_hello,
    make_identity,
    perform_handshake,
    raw_link,
    receive_close,
    running_peers,
    send_raw_request,
)
from tests.support.virtual_time import MemoryLoop, advance
from tools.harness.waiting import DEADLINE_S, until

REJECTIONS: list[tuple[dict[str, Any], CloseCode, str]] = [
    (
        {"version": 14, "max_version": 15},
        CloseCode.INCOMPATIBLE_VERSION,
        "n1 supports protocol 13, n2 14-15: upgrade n1, one release at a time",
    ),
    ({"cluster_id": "c2"}, CloseCode.WRONG_CLUSTER, "n1 belongs to cluster c1, not c2"),
    (
        {"node": "n1"},
        CloseCode.DUPLICATE_NODE_ID,
        "n1 is this node's own id: two nodes have it, or it connected to itself",
    ),
    (
        {"node": "n1", "receiver": "n2"},
        CloseCode.DUPLICATE_NODE_ID,
        "n1 has the address of the member n2. If it replaces n2, run: raftkv member remove n2",
    ),
    ({"receiver": "n3"}, CloseCode.WRONG_NODE, "this is n1, not n3"),
    ({"node": "n9"}, CloseCode.UNKNOWN_NODE, "n1 doesn't accept n9"),
]


@pytest.mark.parametrize(
    ("fields", "code", "reason"), REJECTIONS, ids=lambda value: getattr(value, "name", None)
)
async def test_unacceptable_hello_is_rejected_and_logged_with_code_and_reason(
    fields: dict[str, Any], code: CloseCode, reason: str
) -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    with capture_logs() as lines:
        async with running_peers(one), raw_link(one) as socket:
            await socket.send_bytes(encode_hello(make_hello(**fields)))
            assert await receive_close(socket) == (code, reason)
    rejections = [line for line in lines if line["event"] == "Rejected connection"]
    assert [(line["code"], line["reason"]) for line in rejections] == [(code, reason)]
    assert one.link_changes == []
    assert one.lost_peers == []


async def test_protocol_6_hello_is_rejected_with_upgrade_advice() -> None:
    """With the bytes that version 6 sent, whose messages began with a group id."""
    older = (
        b"\x92\x00\x8d\xa7version\x06\xa7cluster\xa2c1\xa4node\xa2n2\xa8receiver\xa2n1\xabincarnation\x07"
        b"\xa6groups\x91\x00\xaaclient_url\xadhttp://a:8001\xabmax_version\x06\xacpeer_address\xa6a:9001"
        b"\xa5moved\xc2\xa9directory\xa2d1\xa4runs\x91\x92\x07\xa1x\xaalast_index\x09"
    )
    reason = "n1 supports protocol 13, n2 6: upgrade n2, one release at a time"
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    with capture_logs() as lines:
        async with running_peers(one), raw_link(one) as socket:
            await socket.send_bytes(older)
            assert await receive_close(socket) == (CloseCode.INCOMPATIBLE_VERSION, reason)
    assert [line["reason"] for line in lines if line["event"] == "Rejected connection"] == [reason]


@pytest.mark.parametrize(
    ("oldest", "newest", "reason"),
    [
        pytest.param(
            10, 11, "n1 supports protocol 12-13, n2 10-11: upgrade n2, one release at a time", id="0.10.0"
        ),
        pytest.param(11, 12, None, id="0.11.0"),
        pytest.param(13, 14, None, id="next release"),
    ],
)
def test_only_adjacent_releases_are_accepted(oldest: int, newest: int, reason: str | None) -> None:
    local = make_identity("n1", version=OLDEST_VERSION, max_version=PROTOCOL_VERSION)
    rejection = find_hello_rejection(make_hello(version=oldest, max_version=newest), local, (NodeId("n2"),))
    assert (rejection and rejection.encoded_reason.decode()) == reason


def test_valid_hello_is_accepted() -> None:
    assert find_hello_rejection(make_hello(), make_identity("n1"), (NodeId("n2"),)) is None


def test_long_rejection_reason_is_truncated_to_fit_close_frame() -> None:
    rejection = find_hello_rejection(
        make_hello(cluster_id="x" * 64), make_identity("n1" * 32, cluster="c" * 64), (NodeId("n2"),)
    )
    assert rejection is not None
    assert len(rejection.encoded_reason) == 123


@pytest.mark.parametrize(
    ("settings", "reason", "level"),
    [
        ({"cluster": "c2"}, "n2 belongs to cluster c2, not c1", "error"),
        ({"peers": {"n3": UNREACHABLE_ADDRESS}}, "n2 doesn't accept n1", "warning"),
        ({"name": "n3"}, "this is n3, not n2", "error"),
    ],
    ids=["wrong cluster", "unknown node", "another node's address"],
)
async def test_repeated_rejection_is_logged_once_on_each_side(
    settings: dict[str, Any], reason: str, level: str
) -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    other = RecordingPeer(**{"name": "n2", "peers": {"n1": UNREACHABLE_ADDRESS}, **settings})
    with capture_logs() as lines:
        async with running_peers(one, other):
            one.move_peer(NodeId("n2"), other.address)
            attempts = count_attempts(one)
            await until(lambda: len(attempts) >= 5)
            assert [view.rejection_reason for view in one.network.get_peer_views()] == [reason]
    rejections = [
        line for line in lines if line["event"] == "Rejected by peer, retrying" and line["peer"] == "n2"
    ]
    assert [(line["reason"], line["log_level"]) for line in rejections] == [(reason, level)]
    warned = [line for line in lines if line["event"] == "Rejected connection" and line["reason"] == reason]
    assert len(warned) == 1
    assert one.lost_peers == []


async def test_member_with_new_data_directory_causes_warnings_but_no_errors() -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    wiped = RecordingPeer("n2", {"n1": UNREACHABLE_ADDRESS}, directory_id="new")
    events = {"Rejected peer", "Rejected by peer, retrying"}
    with capture_logs() as lines:
        async with running_peers(one, wiped):
            one.network.set_peers(
                {wiped.name: wiped.address}, incarnations={wiped.name: Incarnation("lost", 1, "a")}
            )
            await until(lambda: events <= {line["event"] for line in lines})
    assert {(line["code"], line["log_level"]) for line in lines if line["event"] in events} == {
        (CloseCode.DATA_DIR_CONFLICT, "warning")
    }


async def test_connection_to_self_is_rejected_as_duplicate_node_id() -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    with capture_logs() as lines:
        async with running_peers(one):
            one.move_peer(NodeId("n2"), one.address)
            attempts = count_attempts(one)
            await until(lambda: len(attempts) >= 3)
    assert [line["code"] for line in lines if line["event"] == "Rejected by peer, retrying"] == [
        CloseCode.DUPLICATE_NODE_ID
    ]
    assert one.link_changes == []


def count_attempts(node: RecordingPeer) -> list[float]:
    attempts: list[float] = []
    link = node.network._outgoing_links[NodeId("n2")]
    next_s = link._backoff.next_delay_s

    def record_attempt() -> float:
        attempts.append(next_s())
        return attempts[-1] / 100

    pytest.MonkeyPatch().setattr(link._backoff, "next_delay_s", record_attempt)
    return attempts


@pytest.mark.parametrize(
    ("answer", "says"),
    [
        (encode_hello(make_hello("n3")), "n1 doesn't accept n3"),
        (encode_hello(make_hello(cluster_id="c2")), "n1 belongs to cluster c1, not c2"),
        (b"garbage", "invalid hello"),
        (encode_status({}), "invalid hello"),
        ("text", "the peer sent a text frame"),
        (None, "closed by the peer"),
    ],
    ids=["another node", "another cluster", "garbage", "status", "text", "close"],
)
async def test_invalid_hello_response_is_logged_and_link_stays_down(
    answer: bytes | str | None, says: str
) -> None:
    """The other side may be anything that speaks WebSocket."""

    async def impostor(request: aiohttp.web.BaseRequest) -> aiohttp.web.StreamResponse:
        socket = aiohttp.web.WebSocketResponse()
        await socket.prepare(request)
        await socket.receive()
        if isinstance(answer, bytes):
            await socket.send_bytes(answer)
        elif isinstance(answer, str):
            await socket.send_str(answer)
        else:
            await socket.close(code=1000, message=b"closed by the peer")
        await socket.receive()
        return socket

    server = aiohttp.web.ServerRunner(aiohttp.web.Server(impostor))
    await server.setup()
    await aiohttp.web.TCPSite(server, "127.0.0.1", 0).start()
    one = RecordingPeer("n1", {"n2": f"127.0.0.1:{server.addresses[0][1]}"})
    with capture_logs() as lines:
        async with running_peers(one):
            await until(lambda: any(says in line.get("reason", "") for line in lines))
    await server.cleanup()
    assert one.link_changes == []
    assert one.lost_peers == []


BAD_FRAMES = {
    "garbage": (b"\xc1garbage", CloseCode.MALFORMED),
    "empty": (b"", CloseCode.MALFORMED),
    "second hello": (encode_hello(make_hello()), CloseCode.MALFORMED),
    "malformed envelope": (msgpack.packb([1, [["n2", "n1", -1, [8, 1]]]]), CloseCode.MALFORMED),
    "malformed status": (msgpack.packb([2, 5]), CloseCode.MALFORMED),
    "foreign sender": (encode_envelopes([make_envelope("n3", "n1")]), CloseCode.MISADDRESSED_ENVELOPE),
    "foreign receiver": (encode_envelopes([make_envelope("n2", "n3")]), CloseCode.MISADDRESSED_ENVELOPE),
    "one foreign of two": (
        encode_envelopes([make_envelope("n2", "n1"), make_envelope("n3", "n1")]),
        CloseCode.MISADDRESSED_ENVELOPE,
    ),
}


@pytest.mark.mostly_slow
@pytest.mark.parametrize("name", BAD_FRAMES)
async def test_bad_frame_closes_link_and_disconnect_is_logged_once(name: str) -> None:
    frame, code = BAD_FRAMES[name]
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    with capture_logs() as lines:
        async with running_peers(one), raw_link(one) as socket:
            await perform_handshake(socket)
            await socket.send_bytes(frame)
            assert (await receive_close(socket))[0] == code
            await until(lambda: one.lost_peers == ["n2"])
            assert one.frames == []
            disconnects = [line for line in lines if line["event"] == "Peer disconnected"]
            assert len(disconnects) == 1
            assert "\n" not in disconnects[0]["reason"]
            async with raw_link(one) as again:
                await perform_handshake(again)


async def test_text_frame_closes_link() -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    async with running_peers(one), raw_link(one) as socket:
        await perform_handshake(socket)
        await socket.send_str("hello?")
        await receive_close(socket)
        assert one.lost_peers == ["n2"]


async def test_oversized_frame_closes_link_as_message_too_big() -> None:
    limits = LinkLimits(target_frame_bytes=1000, max_frame_bytes=1000)
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS}, limits=limits)
    async with running_peers(one), raw_link(one) as socket:
        await perform_handshake(socket)
        await socket.send_bytes(b"x" * 1100)
        code, _ = await receive_close(socket)
        assert code == aiohttp.WSCloseCode.MESSAGE_TOO_BIG


async def test_connection_without_hello_is_closed_after_timeout() -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS}, limits=LinkLimits(connect_timeout_ms=50))
    async with running_peers(one), raw_link(one) as socket:
        assert (await receive_close(socket))[0] == CloseCode.NO_HELLO


async def test_pings_do_not_extend_hello_timeout() -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS}, limits=LinkLimits(connect_timeout_ms=50))
    async with running_peers(one), raw_link(one) as socket:
        closed = asyncio.create_task(receive_close(socket))
        async with asyncio.timeout(DEADLINE_S):
            while not closed.done():
                await socket.ping()
                await advance(10)
        assert closed.result()[0] == CloseCode.NO_HELLO


@pytest.mark.parametrize("first", [b"\x00\x01garbage", encode_status({}), encode_envelopes([])])
async def test_first_frame_other_than_hello_is_rejected_as_malformed(first: bytes) -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    async with running_peers(one), raw_link(one) as socket:
        await socket.send_bytes(first)
        assert (await receive_close(socket))[0] == CloseCode.MALFORMED


UPGRADE = (
    f"GET {LINK_PATH} HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
).encode()
HOST = "Host: x\r\n\r\n"
GARBAGE = {
    "random bytes": (bytes(range(256)) * 4, b"HTTP/1.0 400"),
    "tls hello": (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + b"\x8f" * 300, b"HTTP/1.0 400"),
    "plain get": (f"GET {LINK_PATH} HTTP/1.1\r\n{HOST}".encode(), b"HTTP/1.1 400"),
    "wrong path": (f"GET /v1/kv/a HTTP/1.1\r\n{HOST}".encode(), b"HTTP/1.1 404"),
    "wrong method": (f"PUT {LINK_PATH} HTTP/1.1\r\n{HOST}".encode(), b"HTTP/1.1 405"),
    "truncated upgrade": (UPGRADE[:60], b""),
    "nothing": (b"", b""),
    "bad websocket key": (
        UPGRADE.replace(b"AAAA==", b"!"),
        b"HTTP/1.1 400",
    ),
    "broken frame after the upgrade": (UPGRADE + b"\xff" * 100, b"HTTP/1.1 101"),
    "truncated frame after the upgrade": (UPGRADE + b"\x82\xfe\x01", b""),
}


@pytest.mark.mostly_slow
@pytest.mark.parametrize("name", GARBAGE)
async def test_garbage_on_peer_port_leaves_links_up_and_logs_no_traceback(
    name: str, caplog: pytest.LogCaptureFixture
) -> None:
    data, expected = GARBAGE[name]
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    two = RecordingPeer("n2", {"n1": UNREACHABLE_ADDRESS})
    with capture_logs() as lines:
        async with running_peers(one, two):
            await until(lambda: one.is_connected() and two.is_connected())
            response = await send_raw_request(one, data, eof=not expected)
            assert response.startswith(expected), response
            two.network.send([make_envelope("n2", "n1", 1)])
            await until(lambda: one.numbers == [1])
            assert one.lost_peers == []
            about_garbage = [line for line in lines if not line["event"].startswith("Peer ")]
            about_garbage = [
                line for line in about_garbage if "Connection to peer failed" not in line["event"]
            ]
            assert len(about_garbage) <= 1
    assert all("exc_info" not in line for line in lines)
    assert [record for record in caplog.records if record.name.startswith("aiohttp")] == []


@examples(15)
@given(st.lists(st.binary(max_size=300), min_size=1, max_size=10), st.booleans())
def test_peer_port_still_serves_links_after_random_bytes(
    loop: MemoryLoop, pieces: list[bytes], upgraded: bool
) -> None:
    async def scenario() -> None:
        one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
        async with running_peers(one):
            for piece in pieces:
                await send_raw_request(one, (UPGRADE if upgraded else b"") + piece, eof=not upgraded)
            async with raw_link(one) as socket:
                await perform_handshake(socket)
                await socket.send_bytes(encode_envelopes([make_envelope("n2", "n1", 5)]))
                await until(lambda: one.numbers == [5])

    loop.run(scenario())


async def test_invalid_local_node_id_or_incarnation_fails_at_construction() -> None:
    with pytest.raises(WireError, match=r"invalid hello: .*\.node"):
        RecordingPeer("n 1", {})
    with pytest.raises(WireError, match=r"invalid hello: .*\.incarnation"):
        RecordingPeer("n1", {}, incarnation_number=2**63)


@pytest.mark.parametrize(
    "limits",
    [
        {"max_queue_bytes": 0},
        {"target_frame_bytes": 2 << 20, "max_frame_bytes": 1 << 20},
        {"max_frame_bytes": 128 << 20, "max_queue_bytes": 256 << 20},
        {"max_queue_bytes": 1 << 20},
        {"backoff_min_ms": 2_000},
    ],
)
def test_invalid_link_limits_raise_value_error(limits: dict[str, int]) -> None:
    with pytest.raises(ValueError, match=r"must|required|exceeds"):
        LinkLimits(**limits)
    assert LinkLimits()
    assert FAST_RETRY_LIMITS
