"""An accepted TLS connection: a transport for the protocol above it, and a protocol for the socket below.

It replaces the event loop's own TLS layer, under which a server can't keep its promises to clients: data that
a client hasn't read is partly invisible, and closing waits for the client. See decision 36.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Protocol

from raftkv.transport.tls.trust import NodeSslContext

_MAX_RECORD_BYTES = 16_384
# One pass of the event loop encrypts this much, which takes a millisecond or two.
_ENCRYPT_BATCH_BYTES = 1 << 20
# Every TLS connection begins with this byte.
_HANDSHAKE_RECORD_TYPE = 0x16


class HandshakeCallbacks(Protocol):
    """What a connection reports while it has no protocol yet."""

    def on_handshake_data(self, connection: TlsConnection) -> None:
        """Handshake data has arrived. The receiver of this event must call ``continue_handshake`` soon."""
        ...

    def on_handshake_complete(self, connection: TlsConnection) -> asyncio.BaseProtocol:
        """The handshake is complete. Returns the protocol for what follows."""
        ...

    def on_handshake_failed(self, connection: TlsConnection, error: Exception) -> None:
        """The handshake has failed."""
        ...

    def on_plaintext_client(self, connection: TlsConnection) -> bytes:
        """The other end doesn't use TLS. Returns what to tell it."""
        ...

    def on_connection_lost(self, connection: TlsConnection, *, during_handshake: bool) -> None:
        """The connection has ended without a complete handshake. ``during_handshake`` is true if one was under way."""
        ...


class TlsConnection(asyncio.Transport, asyncio.Protocol):
    """Encrypts and decrypts one accepted connection.

    Encrypted data waits in the socket's transport. Only a large write waits here, for a few passes of the
    event loop.
    """

    __slots__ = (
        "_certificate",
        "_context",
        "_error",
        "_events",
        "_has_received_data",
        "_has_received_eof",
        "_has_sent_eof",
        "_incoming",
        "_is_open",
        "_is_rejected",
        "_outgoing",
        "_pause_count",
        "_pending_plaintext",
        "_protocol",
        "_socket",
        "_tls",
    )

    def __init__(self, context: ssl.SSLContext, events: HandshakeCallbacks) -> None:
        super().__init__()
        self._context = context
        self._events = events
        # These buffers hold encrypted data.
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        # This is None once the connection is lost.
        self._tls: ssl.SSLObject | Any = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        # This is the rest of large writes, to be encrypted in the next passes.
        self._pending_plaintext: deque[memoryview] | None = None
        # This counts the reasons why the protocol must not write: a full socket, and data in ``_pending_plaintext``.
        self._pause_count = 0
        # The socket's transport is below this layer. The protocol is above it, and is set after the
        # handshake.
        self._socket: Any = None
        self._protocol: Any = None
        # The connection is open if the handshake is complete, and nothing has closed it.
        self._is_open = False
        # This caches the other end's certificate, or {} if it has none.
        self._certificate: Any = None
        # This error has ended the connection.
        self._error: OSError | None = None
        # This is true once any data has arrived.
        self._has_received_data = False
        # This is true if the handshake was refused, and the other end was told why.
        self._is_rejected = False
        # The other end has "ended", and this end has "finished", when it sends nothing more.
        self._has_received_eof = False
        self._has_sent_eof = False

    # -- as the protocol of the socket's transport ---------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = transport

    def _receive_handshake(self, data: bytes) -> None:
        is_first = not self._has_received_data
        self._has_received_data = True
        if is_first and data[0] != _HANDSHAKE_RECORD_TYPE:
            self._reject_handshake(self._events.on_plaintext_client(self))
            return
        self._incoming.write(data)
        # After the greeting, reading goes on, so that a client that gives up meanwhile costs no handshake.
        if not is_first:
            self._socket.pause_reading()
        self._events.on_handshake_data(self)

    def continue_handshake(self) -> None:
        """Runs the next step of the handshake, which takes up to a few milliseconds."""
        if self._socket.is_closing():
            return
        self._socket.resume_reading()
        try:
            self._tls.do_handshake()
            if isinstance(self._context, NodeSslContext):
                self._context.connections.add(self, self._context.authorities)
        except ssl.SSLWantReadError:
            self.flush()
            return
        except (ssl.SSLError, OSError) as error:
            # The outgoing buffer has a TLS alert with the reason.
            self._reject_handshake(self._outgoing.read())
            self._events.on_handshake_failed(self, error)
            return
        self.flush()
        self._is_open = True
        self._protocol = self._events.on_handshake_complete(self)
        self._protocol.connection_made(self)
        if self._incoming.pending:
            self.data_received(b"")

    def _reject_handshake(self, last_words: bytes) -> None:
        """Sends the reason for a refusal, and leaves it to the other end to close the connection.

        If we closed it, the other end might see a reset instead of the reason.
        """
        self._is_rejected = True
        self._socket.write(last_words)
        try:
            self._socket.write_eof()
        except OSError:
            # The other end has reset the connection.
            self.abort()

    def data_received(self, data: bytes) -> None:
        if self._has_received_eof or not self._is_open:
            if self._protocol is None and not self._is_rejected:
                self._receive_handshake(data)
            return
        try:
            if len(data) <= _MAX_RECORD_BYTES:
                data = self._decrypt(data)
            else:
                view = memoryview(data)
                size = _MAX_RECORD_BYTES
                data = b"".join([self._decrypt(view[at : at + size]) for at in range(0, len(view), size)])
        except OSError as error:
            # The data is damaged, or the other end rejects our certificate. Send any TLS alert, and abort.
            self._error = error
            self.flush()
            self.abort()
            return
        # TLS has something to send if the client has asked for new keys.
        if self._outgoing.pending:
            self.flush()
        if data:
            self._protocol.data_received(data)
        if self._has_received_eof:
            self._deliver_eof()

    def _decrypt(self, data: bytes | memoryview) -> bytes:
        """Decrypts ``data``, which should be small, because a buffer of ``ssl`` never shrinks."""
        incoming = self._incoming
        plain = b""
        incoming.write(data)
        try:
            # Each read takes a whole record, so no decrypted data stays behind.
            while piece := self._tls.read(_MAX_RECORD_BYTES):
                plain += piece
                if not incoming.pending:
                    return plain
            self._has_received_eof = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            # ``ssl`` raises this error instead of returning no data if our direction was closed first.
            self._has_received_eof = True
        return plain

    def eof_received(self) -> bool:
        if self._protocol is None:
            return False
        if not self._has_received_eof:
            self._has_received_eof = True
            self._deliver_eof()
        return True

    def _deliver_eof(self) -> None:
        """Tells the protocol that the other end has closed its direction."""
        if self._is_open and not self._protocol.eof_received():
            self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_open = False
        if isinstance(self._context, NodeSslContext):
            self._context.connections.discard(self)
        self._free_tls()
        if self._protocol is not None:
            self._protocol.connection_lost(self._error or exc)
        else:
            self._events.on_connection_lost(
                self, during_handshake=self._has_received_data and not self._is_rejected
            )

    def _free_tls(self) -> None:
        """Frees OpenSSL's memory at once, but keeps the certificate for requests that are still running.

        A closed connection is often part of a reference cycle, and a node rarely collects old garbage.
        """
        # Without a complete handshake, there is no certificate.
        with suppress(ValueError, ssl.SSLError):
            self.get_extra_info("peercert")
        self._certificate = self._certificate or {}
        self._tls = None
        self._incoming = self._outgoing = ssl.MemoryBIO()

    def pause_writing(self) -> None:
        self._pause_count += 1
        if self._pause_count == 1 and self._protocol is not None:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._pause_count -= 1
        if self._pause_count == 0 and self._protocol is not None:
            self._protocol.resume_writing()

    # -- as the transport of the protocol above ------------------------------------------------------------

    def write(self, data: Any) -> None:
        if self._pending_plaintext is not None or len(data) > _ENCRYPT_BATCH_BYTES:
            self.writelines([data])
        else:
            self._encrypt(data)

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        pieces = list(list_of_data)
        if self._pending_plaintext is not None:
            self._pending_plaintext += [memoryview(bytes(each)) for each in pieces]
        elif sum(map(len, pieces)) <= _ENCRYPT_BATCH_BYTES:
            for each in pieces:
                self._encrypt(each)
        elif self._is_open and not self._has_sent_eof:
            self._pending_plaintext = deque([memoryview(bytes(each)) for each in pieces])
            self.pause_writing()
            self._encrypt_next_batch()

    def _encrypt_next_batch(self) -> None:
        left_bytes = _ENCRYPT_BATCH_BYTES
        while self._pending_plaintext and left_bytes > 0:
            data = self._pending_plaintext.popleft()
            if len(data) > left_bytes:
                self._pending_plaintext.appendleft(data[left_bytes:])
            self._encrypt(data[:left_bytes])
            left_bytes -= len(data)
        if self._pending_plaintext and self._is_open:
            asyncio.get_running_loop().call_soon(self._encrypt_next_batch)
            return
        self._pending_plaintext = None
        if self._is_open:
            self.resume_writing()

    def _encrypt(self, data: Any) -> None:
        size = len(data)
        if not size or not self._is_open or self._has_sent_eof:
            return
        sent = self._tls.write(data)
        if sent == size:
            self._socket.write(self._outgoing.read())
            return
        view = memoryview(data)
        pieces = [self._outgoing.read()]
        # Encrypt a record at a time, because a buffer of ``ssl`` never shrinks.
        while sent < size:
            sent += self._tls.write(view[sent:])
            pieces.append(self._outgoing.read())
        self._socket.writelines(pieces)

    def flush(self) -> None:
        """Sends the encrypted data that is waiting."""
        if self._outgoing.pending:
            self._socket.write(self._outgoing.read())

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self._send_close_notify()
        self._socket.write_eof()

    def _send_close_notify(self) -> None:
        if self._is_open and not self._has_sent_eof:
            while self._pending_plaintext:
                self._encrypt(self._pending_plaintext.popleft())
            self._has_sent_eof = True
            # ``unwrap`` raises because it wants the client's own end of TLS, for which we don't wait.
            with suppress(ssl.SSLError, OSError):
                self._tls.unwrap()
            self.flush()

    def close(self) -> None:
        """Closes the connection when all data is sent."""
        self._send_close_notify()
        self._is_open = False
        self._socket.close()

    def abort(self) -> None:
        self._is_open = False
        if self._socket is not None:
            self._socket.abort()

    def is_closing(self) -> bool:
        return not self._is_open or bool(self._socket.is_closing())

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol  # type: ignore[no-any-return]

    def is_reading(self) -> bool:
        return bool(self._socket.is_reading())

    def pause_reading(self) -> None:
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        self._socket.resume_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._socket.set_write_buffer_limits(high, low)

    def get_write_buffer_limits(self) -> tuple[int, int]:
        limits: tuple[int, int] = self._socket.get_write_buffer_limits()
        return limits

    def get_write_buffer_size(self) -> int:
        return int(self._socket.get_write_buffer_size()) + sum(map(len, self._pending_plaintext or ()))

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Returns the socket's information, or ``sslcontext``, ``ssl_object`` or ``peercert``.

        ``peercert`` is the other end's certificate, or None.
        """
        if name == "peercert":
            if self._certificate is None:
                self._certificate = self._tls.getpeercert() or {}
            return self._certificate or None
        if name in ("sslcontext", "ssl_object"):
            return self._context if name == "sslcontext" else self._tls
        return default if self._socket is None else self._socket.get_extra_info(name, default)
