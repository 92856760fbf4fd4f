"""Tests for the aiohttp and urllib3 transports: framing, errors, timeouts and connection reuse."""

import asyncio
import gc
import socket
import ssl
import sys
import threading
from contextlib import closing, suppress

import pytest

from raftkv.client.http.connections.sockets import InterruptibleSocket
from raftkv.client.http.session import HttpSession
from raftkv.client.http.transport import BadEndpoint, IdleConnectionClosed, NoResponse, RequestNotSent
from raftkv.client.http.transports import urllib3_transport
from raftkv.client.http.transports.aiohttp_transport import AiohttpTransport
from raftkv.client.requests import Request
from raftkv.client.runtime.event_loop import EventLoopRuntime
from raftkv.client.runtime.threads import ThreadRuntime
from raftkv.errors import BadRequest
from tests.support.client.raw_server import serve_raw_bytes
from tests.support.client.transports import FetchFunction, create_aiohttp_session, fetch_blocking
from tools.harness.certificates import node_files
from tools.harness.waiting import DEADLINE_S

GET = Request("GET", "/v1/kv/k", (("prefix", b"\xff/"),), {"X": "y"})
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
SHORT_S = 0.2  # a timeout that must expire


@pytest.mark.parametrize(
    ("pieces", "body"),
    [
        ((b"HTTP/1.1 200 OK\r\ncontent-LENGTH: 5\r\n\r\nhel", b"lo"), b"hello"),
        ((b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n",), b""),
        ((b"HTTP/1.0 200 OK\r\n\r\nall ", b"until the end"), b"all until the end"),
        ((b"HTTP/1.1 304 Not Modified\r\nContent-Length: 5\r\n\r\n",), b""),
        ((CHUNKED + b"4\r\nab", b"cd\r\n1;x=y\r\ne\r\n0\r\n\r\n"), b"abcde"),
    ],
    ids=["length", "continue", "until closed", "304", "chunked"],
)
async def test_request_is_encoded_and_response_body_is_read_for_each_framing(
    exchange: FetchFunction, pieces: tuple[bytes, ...], body: bytes
) -> None:
    async with serve_raw_bytes(*pieces) as (url, heads):
        status, headers, received_body = await exchange(GET, url, DEADLINE_S)
        assert (status in (200, 304), received_body) == (True, body)
        assert all(name.islower() for name in headers)
        host = url.removeprefix("http://").encode()
        assert heads == [b"GET /v1/kv/k?prefix=%FF%2F HTTP/1.1\r\nHost: " + host + b"\r\nX: y\r\n\r\n"]


@pytest.mark.parametrize(
    ("pieces", "reason"),
    [
        ((), "closed without a response"),
        ((b"SSH-2.0-OpenSSH\r\n",), "not HTTP"),
        ((b"SSH-2.0-OpenSSH\r\n\r\n",), "not HTTP"),
        ((b"x" * 100_000,), "not HTTP"),
        ((b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhel",), "in the middle of the response"),
        ((CHUNKED + b"5\r\nhel",), "in the middle"),
        ((CHUNKED + b"3\r\nhel\r\n",), "in the middle"),
    ],
    ids=str,
)
async def test_missing_truncated_or_non_http_response_raises_no_response(
    exchange: FetchFunction, pieces: tuple[bytes, ...], reason: str
) -> None:
    async with serve_raw_bytes(*pieces) as (url, _):
        with pytest.raises(NoResponse, match=reason):
            await exchange(GET, url, DEADLINE_S)


async def times_out(exchange: FetchFunction, url: str, reason: str = "no response in time") -> bool:
    """Let a request time out, and return whether it was sent. On a busy machine, it may not get that far."""
    with pytest.raises((NoResponse, RequestNotSent)) as caught:
        await exchange(GET, url, SHORT_S)
    was_sent = isinstance(caught.value, NoResponse)
    assert caught.match(reason if was_sent else "no connection in time")
    return was_sent


async def test_request_and_stream_time_out_when_node_hangs(exchange: FetchFunction) -> None:
    head = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n"
    for pieces in ((), (head,)):
        async with serve_raw_bytes(*pieces, hangs=True) as (url, heads):
            was_sent = await times_out(exchange, url)
            assert was_sent or not heads
    async with serve_raw_bytes(head, hangs=True) as (url, _):
        connections = create_aiohttp_session()
        response = await connections.open_stream(GET, url, headers_timeout_s=DEADLINE_S, stall_s=0.05)
        with closing(response), pytest.raises(NoResponse, match=r"sent nothing for 0\.05 s"):
            await response.read()


async def test_early_rejection_is_received_while_large_body_is_unread(exchange: FetchFunction) -> None:
    rejected = b"HTTP/1.1 413 Content Too Large\r\nContent-Length: 2\r\n\r\nno"
    async with serve_raw_bytes(rejected, reads=False) as (url, _):
        put = Request("PUT", "/v1/kv/k", body=b"x" * (32 << 20))
        assert (await exchange(put, url, DEADLINE_S))[::2] == (413, b"no")


async def test_large_body_is_sent_completely(exchange: FetchFunction) -> None:
    body = bytes(range(256)) * (32 << 10)

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.0 200 OK\r\n\r\n" + await reader.readexactly(len(body)))

    async with await asyncio.start_server(echo, "127.0.0.1", 0) as listening:
        url = f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}"
        assert (await exchange(Request("PUT", "/", body=body), url, DEADLINE_S))[2] == body


@pytest.mark.parametrize(
    ("head", "piece", "reason"),
    [
        (CHUNKED, b"1\r\nx\r\n", "no response in time"),
        # http.client also gives up after 100 of these.
        (b"", b"HTTP/1.1 100 Continue\r\n\r\n", "no response in time|not HTTP"),
    ],
    ids=["chunks", "100 Continue"],
)
async def test_endless_response_does_not_extend_timeout(
    exchange: FetchFunction, head: bytes, piece: bytes, reason: str
) -> None:
    async def endless(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            writer.write(head)
            while True:
                writer.write(piece)
                await writer.drain()
                await asyncio.sleep(0)
        ended.set()

    ended = asyncio.Event()
    async with await asyncio.start_server(endless, "127.0.0.1", 0) as listening:
        if await times_out(exchange, f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}", reason):
            await asyncio.wait_for(ended.wait(), DEADLINE_S)


async def test_timeout_expiring_before_connect_completes_raises_request_not_sent() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listening,
        pytest.raises(RequestNotSent, match="no connection in time"),
    ):
        await fetch_blocking(GET, f"http://127.0.0.1:{listening.getsockname()[1]}", 1e-9)


async def test_loopback_request_is_not_retried_redirected_or_proxied(
    exchange: FetchFunction, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The HTTP libraries would do these things by default."""
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    put = Request("PUT", "/v1/kv/k")
    async with serve_raw_bytes() as (url, heads):
        with pytest.raises(NoResponse):
            await exchange(put, url, DEADLINE_S)
        assert len(heads) == 1
    async with serve_raw_bytes(b"HTTP/1.1 307 Moved\r\nLocation: /x\r\nContent-Length: 0\r\n\r\n") as (
        url,
        heads,
    ):
        assert ((await exchange(put, url, DEADLINE_S))[0], len(heads)) == (307, 1)


@pytest.mark.skipif(sys.platform != "linux", reason="other systems may refuse the connection")
async def test_connect_timeout_raises_request_not_sent(exchange: FetchFunction) -> None:
    """Linux ignores new connections while the listener's queue is full."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listening:
        host, port = listening.getsockname()
        with socket.create_connection((host, port)), pytest.raises(RequestNotSent) as caught:
            await exchange(GET, f"http://{host}:{port}", 0.2)
    assert (type(caught.value), str(caught.value)) == (RequestNotSent, "no connection in time")


def test_closing_blocking_transport_aborts_pending_tls_handshake() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        with pytest.raises(RequestNotSent, match="no connection in time"):
            asyncio.run(fetch_blocking(GET, f"https://127.0.0.1:{listening.getsockname()[1]}", SHORT_S))
        listening.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                with listening.accept()[0] as accepted:
                    accepted.settimeout(DEADLINE_S)
                    while accepted.recv(4096):  # the ClientHello, then EOF
                        pass


async def test_close_does_not_wait_for_tls_shutdown_from_node() -> None:
    """The event loop may end right afterwards, and then nothing would close the socket."""
    files = node_files()
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(files.certificate, files.key)
    session = HttpSession(
        EventLoopRuntime(),
        AiohttpTransport(max_idle_s=DEADLINE_S),
        lambda: ssl.create_default_context(cafile=files.ca),
    )

    def begin_stream() -> socket.socket:
        with tls.wrap_socket(listening.accept()[0], server_side=True) as accepted:
            accepted.recv(4096)
            accepted.sendall(CHUNKED)
            return socket.socket(fileno=accepted.detach())

    with socket.create_server(("127.0.0.1", 0)) as listening:
        url = f"https://127.0.0.1:{listening.getsockname()[1]}"
        accepted, response = await asyncio.gather(
            asyncio.to_thread(begin_stream), session.open_stream(GET, url, headers_timeout_s=DEADLINE_S)
        )
    response.close()
    await session.close()
    with accepted:
        accepted.settimeout(DEADLINE_S)
        while accepted.recv(4096):  # NB: this blocks the event loop
            pass


async def test_unknown_host_refused_connection_and_slow_lookup_have_distinct_error_messages(
    exchange: FetchFunction, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended = threading.Event()

    def look_up(host: str | bytes, *_: object, **__: object) -> list[object]:
        if host in ("slow", b"slow"):
            ended.wait(DEADLINE_S)
        if host not in ("two", b"two"):
            raise socket.gaierror(socket.EAI_NONAME, "not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port)) for port in (1, 2)]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    with pytest.raises(BadEndpoint, match="unknown host name"):
        await exchange(GET, "http://unknown", DEADLINE_S)
    with pytest.raises(BadEndpoint, match="connection refused"):
        await exchange(GET, "http://two", DEADLINE_S)
    with pytest.raises(RequestNotSent, match="no connection in time"):
        await exchange(GET, "http://slow", 0.05)
    ended.set()


async def test_refused_connection_raises_bad_endpoint(exchange: FetchFunction) -> None:
    with pytest.raises(BadEndpoint, match="connection refused"):
        await exchange(GET, "http://localhost:1", DEADLINE_S)


async def test_header_with_newline_is_rejected_without_leaking_value(exchange: FetchFunction) -> None:
    async with serve_raw_bytes() as (url, _):
        with pytest.raises(BadRequest, match="control characters"):
            await exchange(GET._replace(headers={"X": "a\r\nY: b"}), url, DEADLINE_S)
        with pytest.raises(BadRequest) as error:
            await exchange(GET._replace(headers={"Authorization": "Bearer secret\n"}), url, DEADLINE_S)
        assert "secret" not in str(error.value)


@pytest.mark.parametrize("trailer", [b"", b"Expires: 0\r\nX: y\r\n"], ids=["none", "trailer"])
async def test_connection_is_reused_after_chunked_response(trailer: bytes) -> None:
    connected = 0

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connected
        connected += 1
        with closing(writer), suppress(asyncio.IncompleteReadError):
            while await reader.readuntil(b"\r\n\r\n"):
                writer.write(CHUNKED + b"2\r\nab\r\n0\r\n" + trailer + b"\r\n")

    listening = await asyncio.start_server(serve, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}"
    connections = create_aiohttp_session()
    for _ in range(3):
        assert (await connections.fetch(GET, url, DEADLINE_S))[2] == b"ab"
    assert connected == 1
    await connections.close()
    listening.close()


async def test_only_safely_retryable_requests_reuse_open_connections() -> None:
    """A connection isn't reused if the node has closed it, or is about to."""
    served = list[int]()  # number of requests on each connection
    ended = list[asyncio.Event]()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        number = len(served)
        served.append(0)
        ended.append(asyncio.Event())
        with suppress(asyncio.IncompleteReadError, OSError):
            while b"close" not in await reader.readuntil(b"\r\n\r\n"):
                served[number] += 1
                if served[number] == 3:
                    break  # close without a response, like a stopping node
                last = b"Connection: close\r\n" if number == 1 else b""
                writer.write(b"HTTP/1.1 200 OK\r\n" + last + b"Content-Length: 2\r\n\r\nok")
            else:
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()
        ended[number].set()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as listening:
        url = f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}"
        connections = create_aiohttp_session()
        for expected in ([1], [2], [3, 1], [3, 1, 1]):
            if expected == [3, 1]:
                with pytest.raises(IdleConnectionClosed):
                    await connections.fetch(GET, url, DEADLINE_S)
            assert (await connections.fetch(GET, url, DEADLINE_S))[::2] == (200, b"ok")
            assert served == expected
        non_repeatable = GET._replace(repeatable=False)
        assert (await connections.fetch(non_repeatable, url, DEADLINE_S))[::2] == (200, b"ok")
        assert served == [3, 1, 1, 0]
        both = (connections.fetch(GET, url, DEADLINE_S) for _ in range(2))
        assert [reply[2] for reply in await asyncio.gather(*both)] == [b"ok", b"ok"]
        assert served == [3, 1, 2, 0, 1]
        await connections.close()
        await asyncio.gather(*(event.wait() for event in ended))


async def test_client_closes_idle_connection_on_eof_from_node() -> None:
    closed = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        writer.write_eof()
        with suppress(OSError):
            assert await reader.read() == b""
        writer.close()
        closed.set()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as listening:
        connections = create_aiohttp_session()
        url = f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}"
        assert (await connections.fetch(GET, url, DEADLINE_S))[2] == b"ok"
        await asyncio.wait_for(closed.wait(), DEADLINE_S)


@pytest.mark.parametrize("method", ["PUT", "GET"])
async def test_node_dying_on_reused_connection_raises_idle_connection_closed(method: str) -> None:
    """The node may have applied a write, so the transport doesn't resend the request."""

    async def answer_once(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        listening.close()
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        await reader.readuntil(b"\r\n\r\n")
        writer.close()

    listening = await asyncio.start_server(answer_once, "127.0.0.1", 0)
    connections = create_aiohttp_session()
    url = f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}"
    await connections.fetch(GET, url, DEADLINE_S)
    with pytest.raises(IdleConnectionClosed):
        await connections.fetch(GET._replace(method=method), url, DEADLINE_S)
    await connections.close()


def test_socket_close_is_deferred_during_reuse_check(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another thread may close the client during the check."""
    ours, theirs = socket.socketpair()
    pooled = urllib3_transport._HttpClientSocket(ours)
    was_open = list[bool]()

    def close_meanwhile(*_: object) -> bool:
        pooled.abort()
        was_open.append(ours.fileno() >= 0)
        return True

    monkeypatch.setattr(urllib3_transport, "wait_for_read", close_meanwhile)

    async def check() -> bool:
        return pooled.is_reusable

    with theirs:
        assert not ThreadRuntime().run(check())
    assert (was_open, ours.fileno()) == ([True], -1)


def test_garbage_collected_socket_is_closed_without_warning() -> None:
    local, remote = socket.socketpair()
    with remote:
        cycle: list[object] = [InterruptibleSocket(local)]
        cycle.append(cycle)
        del local, cycle
        gc.collect()
        assert remote.recv(1) == b""
