"""Tests for TlsConnection in memory, with fragmented, invalid and large data."""

import asyncio
import random
import ssl
from collections.abc import Iterable
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.transport.tls.connection import TlsConnection
from tests.support.scale import examples
from tools.harness.certificates import HOST, certificates

LARGE = 100_000
TLS_CONTEXTS = certificates().current


class FakeTransport:
    """The socket's transport."""

    def __init__(self) -> None:
        self.sent = bytearray()
        self.closed = self.aborted = self.finished = False

    def write(self, data: bytes) -> None:
        self.sent += data

    def writelines(self, pieces: Iterable[bytes]) -> None:
        for piece in pieces:
            self.write(piece)

    def write_eof(self) -> None:
        self.finished = True

    def close(self) -> None:
        self.closed = True

    def abort(self) -> None:
        self.closed = self.aborted = True

    def is_closing(self) -> bool:
        return self.closed

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        pass

    resume_reading = pause_reading


class RecordingProtocol(asyncio.Protocol):
    """A protocol that records received data, and stays open after EOF."""

    def __init__(self) -> None:
        self.received = bytearray()
        self.has_ended = False
        self.flow: list[str] = []

    def pause_writing(self) -> None:
        self.flow.append("pause")

    def resume_writing(self) -> None:
        self.flow.append("resume")

    def data_received(self, data: bytes) -> None:
        self.received += data

    def eof_received(self) -> bool:
        self.has_ended = True
        return True


class Server:
    """A server-side TlsConnection with a fake transport, protocol and handshake callbacks."""

    def __init__(self) -> None:
        self.below = FakeTransport()
        self.above = RecordingProtocol()
        self.errors: list[Exception] = []
        self.tls = TlsConnection(TLS_CONTEXTS.client_port, self)
        self.tls.connection_made(self.below)  # type: ignore[arg-type]

    def on_handshake_data(self, connection: TlsConnection) -> None:
        connection.continue_handshake()

    def on_handshake_complete(self, connection: TlsConnection) -> RecordingProtocol:
        return self.above

    def on_handshake_failed(self, connection: TlsConnection, error: Exception) -> None:
        self.errors.append(error)

    def on_plaintext_client(self, connection: TlsConnection) -> bytes:
        return b"use TLS"

    def on_connection_lost(self, connection: TlsConnection, *, during_handshake: bool) -> None:
        pass

    def taken(self) -> bytes:
        """Return the bytes sent since the last call."""
        data = bytes(self.below.sent)
        self.below.sent.clear()
        return data


class Client:
    """A TLS client that has already written its ClientHello."""

    def __init__(self) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = TLS_CONTEXTS.outgoing.wrap_bio(self._incoming, self._outgoing, server_hostname=HOST)
        self.received = bytearray()
        self.has_ended = False
        self.shake_hands(b"")

    def shake_hands(self, data: bytes) -> None:
        self._incoming.write(data)
        with suppress(ssl.SSLWantReadError):
            self._tls.do_handshake()

    def write(self, data: bytes) -> None:
        while data:
            data = data[self._tls.write(data) :]

    def write_eof(self) -> None:
        with suppress(ssl.SSLWantReadError):
            self._tls.unwrap()

    def receive(self, data: bytes) -> None:
        self._incoming.write(data)
        with suppress(ssl.SSLWantReadError):
            with suppress(ssl.SSLZeroReturnError):
                while piece := self._tls.read(1 << 16):
                    self.received += piece
            self.has_ended = True

    def taken(self) -> bytes:
        return self._outgoing.read()


def deliver(data: bytes, to: Server, sizes: Iterable[int]) -> None:
    """Deliver ``data`` in chunks of ``sizes``, followed by the remainder."""
    for size in sizes:
        if data[:size]:
            to.tls.data_received(data[:size])
        data = data[size:]
    if data:
        to.tls.data_received(data)


def connected() -> tuple[Client, Server]:
    """Return a client and a server that have completed the handshake."""
    client = Client()
    server = Server()
    while any(data := (client.taken(), server.taken())):
        deliver(data[0], server, ())
        client.shake_hands(data[1])
    assert not server.errors
    return client, server


CHUNK_SIZES = st.lists(st.integers(1, 20_000), max_size=20)


@examples(20)
@given(st.lists(st.integers(0, LARGE), min_size=1, max_size=3), CHUNK_SIZES)
def test_data_and_eof_arrive_intact_regardless_of_fragmentation(lengths: list[int], sizes: list[int]) -> None:
    client, server = connected()
    data = [bytes([number]) * length for number, length in enumerate(lengths)]
    for payload in data:
        client.write(payload)
    client.write_eof()
    deliver(client.taken(), server, sizes)
    assert server.above.received == b"".join(data)
    assert server.above.has_ended
    server.tls.write(data[0])  # the client may still read
    server.tls.close()
    client.receive(server.taken())
    assert client.received == data[0]
    assert client.has_ended


@examples(100)
@given(st.binary(min_size=1), CHUNK_SIZES, st.booleans())
def test_tls_server_delivers_no_garbage_and_sends_tls_hint_to_plaintext_client(
    garbage: bytes, sizes: list[int], looks_like_tls: bool
) -> None:
    server = Server()
    deliver(b"\x16\x03\x01" + garbage if looks_like_tls else b"G" + garbage, server, sizes)
    if not looks_like_tls:
        assert (server.taken(), server.below.finished) == (b"use TLS", True)
    assert all(isinstance(error, ssl.SSLError) for error in server.errors)
    assert not server.above.received


def test_failed_handshake_on_reset_socket_aborts_without_raising(monkeypatch: pytest.MonkeyPatch) -> None:
    """An error would keep the listener from continuing the handshakes of all other clients."""

    def write_eof() -> None:
        raise OSError("not connected")  # as asyncio's own loop does

    server = Server()
    monkeypatch.setattr(server.below, "write_eof", write_eof)
    server.tls.data_received(b"\x16\x03\x01\x00\x04\xff\x00\x00\x00")
    assert (len(server.errors), server.below.aborted) == (1, True)


@examples(30)
@given(st.integers(0, 10_000), st.integers(1, 255), st.booleans())
def test_corrupt_tls_data_is_not_delivered_to_protocol(
    place: int, change: int, within_handshake: bool
) -> None:
    client, server = (Client(), Server()) if within_handshake else connected()
    if not within_handshake:
        client.write(b"x" * 1000)
    data = bytearray(client.taken())
    data[place % len(data)] ^= change
    deliver(bytes(data), server, ())
    assert not server.above.received
    if not within_handshake:
        server.tls.eof_received()
        assert server.below.aborted or server.above.has_ended


@pytest.mark.parametrize("closes_at_once", [False, True])
async def test_large_write_is_encrypted_in_batches_with_backpressure_and_in_order(
    closes_at_once: bool,
) -> None:
    client, server = connected()
    data = [random.randbytes(size) for size in (3 << 20, 5, 1 << 20, 7)]
    server.tls.writelines(data[:3])
    server.tls.write(data[3])
    assert len(server.below.sent) < 2 << 20
    assert server.tls.get_write_buffer_size() == sum(map(len, data)) - (1 << 20)
    server.tls.pause_writing()  # the socket buffer is briefly full
    server.tls.resume_writing()
    assert server.above.flow == ["pause"]
    if closes_at_once:
        server.tls.close()
    for _ in range(5):
        await asyncio.sleep(0)
    assert server.above.flow == (["pause"] if closes_at_once else ["pause", "resume"])
    client.receive(server.taken())
    assert client.received == b"".join(data)
