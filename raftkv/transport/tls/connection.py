"""The server side of a TLS connection, as a layer between a socket transport and an application protocol.

``TlsConnection`` acts as the asyncio protocol of the socket, and as the transport of the application
protocol. It replaces the event loop's built-in TLS layer, which would break the server's guarantees to
clients: that layer hides part of the data that a client hasn't read yet, and waits for the client when
closing.

With the built-in layer, many concurrent handshakes would also delay heartbeats, each connection would keep a
buffer as large as its largest request, and a client wouldn't learn why its certificate was rejected. Outgoing
connections do use it, because aiohttp has no public way to replace it.
"""

import asyncio
import ssl
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Protocol

from raftkv.transport.tls.trust import TrustTrackingSslContext

# The maximum plaintext size of a TLS record.
_MAX_RECORD_BYTES = 16_384
# How much of a large write to encrypt per event loop iteration. A batch takes a millisecond or two.
_ENCRYPT_BATCH_BYTES = 1 << 20
# Every TLS connection begins with this byte.
_HANDSHAKE_RECORD_TYPE = 0x16


class HandshakeCallbacks(Protocol):
    """The callbacks that a ``TlsConnection`` invokes until it has an application protocol."""

    def on_handshake_data(self, connection: TlsConnection) -> None:
        """Handle the arrival of handshake data. The implementation must call ``continue_handshake`` soon."""
        ...

    def on_handshake_complete(self, connection: TlsConnection) -> asyncio.BaseProtocol:
        """Return the application protocol for a connection that has completed its handshake."""
        ...

    def on_handshake_failed(self, connection: TlsConnection, error: Exception) -> None:
        """Handle a failed handshake."""
        ...

    def on_plaintext_client(self, connection: TlsConnection) -> bytes:
        """Return the response to send to a client that doesn't use TLS."""
        ...

    def on_connection_lost(self, connection: TlsConnection, *, during_handshake: bool) -> None:
        """Handle a connection that closed without completing a handshake.

        ``during_handshake`` is true if a handshake had started and hadn't been rejected.
        """
        ...


class TlsConnection(asyncio.Transport, asyncio.Protocol):
    """Encrypts and decrypts one accepted connection.

    A connection has three phases:

    - Handshake. Incoming data is buffered until ``TlsProtocolFactory``, which schedules the handshakes, calls
      ``continue_handshake``. After a rejected handshake, further data is ignored.
    - Open (``_is_open``). Incoming data is decrypted for ``_app_protocol``, whose writes are encrypted for
      ``_tcp_transport``.
    - Closing. Incoming data and new writes are ignored.

    A *large write* exceeds ``_ENCRYPT_BATCH_BYTES``, and is spread over several event loop iterations. For
    example, a write of 2.5 MiB encrypts 1 MiB immediately, 1 MiB in the next iteration, and the rest in the
    third. Only that plaintext is buffered here. Encrypted output is buffered by the TCP transport.
    """

    __slots__ = (
        "_app_protocol",
        "_callbacks",
        "_client_certificate",
        "_context",
        "_error",
        "_has_received_data",
        "_has_received_eof",
        "_has_sent_eof",
        "_incoming_bio",
        "_is_handshake_rejected",
        "_is_open",
        "_outgoing_bio",
        "_pending_plaintext",
        "_ssl_object",
        "_tcp_transport",
        "_write_pause_count",
    )

    def __init__(self, context: ssl.SSLContext, callbacks: HandshakeCallbacks) -> None:
        super().__init__()
        self._context = context
        self._callbacks = callbacks
        # Encrypted data from and to the socket.
        self._incoming_bio = ssl.MemoryBIO()
        self._outgoing_bio = ssl.MemoryBIO()
        # None once the connection is lost.
        self._ssl_object: ssl.SSLObject | Any = context.wrap_bio(
            self._incoming_bio, self._outgoing_bio, server_side=True
        )
        # The remainder of large writes, to be encrypted in later event loop iterations. None if no large
        # write is in progress.
        self._pending_plaintext: deque[memoryview] | None = None
        # The number of active reasons to pause the protocol's writes. The two possible reasons are a full
        # socket buffer, and data in ``_pending_plaintext``.
        self._write_pause_count = 0
        self._tcp_transport: Any = None
        # None until the handshake completes.
        self._app_protocol: Any = None
        self._is_open = False
        # None until it is cached, and {} if the client sent no certificate.
        self._client_certificate: Any = None
        # The TLS error that aborted the connection, if any.
        self._error: OSError | None = None
        self._has_received_data = False
        self._is_handshake_rejected = False
        # Each direction of the connection can be closed independently.
        self._has_received_eof = False
        self._has_sent_eof = False

    # -- as the protocol of the socket's transport ---------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._tcp_transport = transport

    def _receive_handshake_data(self, data: bytes) -> None:
        is_first_data = not self._has_received_data
        self._has_received_data = True
        if is_first_data and data[0] != _HANDSHAKE_RECORD_TYPE:
            self._reject_handshake(self._callbacks.on_plaintext_client(self))
            return
        self._incoming_bio.write(data)
        # Stop reading until ``continue_handshake`` is called. The exception is the first data (the
        # ClientHello): reading on lets us notice a client that disconnects while queued, and skip its
        # handshake.
        if not is_first_data:
            self._tcp_transport.pause_reading()
        self._callbacks.on_handshake_data(self)

    def continue_handshake(self) -> None:
        """Run the next step of the handshake, which takes up to a few milliseconds."""
        if self._tcp_transport.is_closing():
            return
        self._tcp_transport.resume_reading()
        try:
            self._ssl_object.do_handshake()
            if isinstance(self._context, TrustTrackingSslContext):
                self._context.trust_tracker.verify_and_track(self, self._context.ca_bundle)
        except ssl.SSLWantReadError:
            self.flush_encrypted_data()
            return
        except (ssl.SSLError, OSError) as error:
            # If OpenSSL rejected the client, the outgoing buffer contains a TLS alert with the reason.
            self._reject_handshake(self._outgoing_bio.read())
            self._callbacks.on_handshake_failed(self, error)
            return
        self.flush_encrypted_data()
        self._is_open = True
        self._app_protocol = self._callbacks.on_handshake_complete(self)
        self._app_protocol.connection_made(self)
        # Process any buffered application data that arrived together with the end of the handshake.
        if self._incoming_bio.pending:
            self.data_received(b"")

    def _reject_handshake(self, response: bytes) -> None:
        """Send ``response``, which explains the rejection, and let the client close the connection.

        If we closed the connection, the client might see a TCP reset instead of the response.
        """
        self._is_handshake_rejected = True
        self._tcp_transport.write(response)
        try:
            self._tcp_transport.write_eof()
        except OSError:
            # The client has reset the connection.
            self.abort()

    def data_received(self, data: bytes) -> None:
        if self._has_received_eof or not self._is_open:
            is_handshaking = self._app_protocol is None and not self._is_handshake_rejected
            if is_handshaking:
                self._receive_handshake_data(data)
            return
        try:
            if len(data) <= _MAX_RECORD_BYTES:
                plaintext = self._decrypt(data)
            else:
                view = memoryview(data)
                offsets = range(0, len(view), _MAX_RECORD_BYTES)
                plaintext = b"".join(
                    [self._decrypt(view[offset : offset + _MAX_RECORD_BYTES]) for offset in offsets]
                )
        except OSError as error:
            # The data is corrupt, or the client rejected our certificate. Send any TLS alert, and abort.
            self._error = error
            self.flush_encrypted_data()
            self.abort()
            return
        # Reading produces output if the client requested a key update.
        if self._outgoing_bio.pending:
            self.flush_encrypted_data()
        if plaintext:
            self._app_protocol.data_received(plaintext)
        if self._has_received_eof:
            self._deliver_eof()

    def _decrypt(self, data: bytes | memoryview) -> bytes:
        """Return the plaintext of the records that ``data`` completes, and set ``_has_received_eof`` at EOF.

        ``data`` should be small, because an ``ssl.MemoryBIO`` never shrinks.
        """
        incoming = self._incoming_bio
        plaintext = b""
        incoming.write(data)
        try:
            # Each read consumes a whole record, so no decrypted data remains buffered in OpenSSL.
            while chunk := self._ssl_object.read(_MAX_RECORD_BYTES):
                plaintext += chunk
                if not incoming.pending:
                    return plaintext
            self._has_received_eof = True
        except ssl.SSLWantReadError:
            # The rest of the record hasn't arrived yet.
            pass
        except ssl.SSLZeroReturnError:
            # If we closed our direction first, ``ssl`` signals EOF with this error instead of an empty read.
            self._has_received_eof = True
        return plaintext

    def eof_received(self) -> bool:
        """Handle the socket's EOF, and return whether asyncio should leave the socket open for writing."""
        if self._app_protocol is None:
            return False
        if not self._has_received_eof:
            self._has_received_eof = True
            self._deliver_eof()
        return True

    def _deliver_eof(self) -> None:
        """Pass the client's EOF to the protocol, and close unless the protocol keeps the connection open."""
        if self._is_open and not self._app_protocol.eof_received():
            self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_open = False
        if isinstance(self._context, TrustTrackingSslContext):
            self._context.trust_tracker.untrack(self)
        self._free_ssl_object()
        if self._app_protocol is not None:
            self._app_protocol.connection_lost(self._error or exc)
        else:
            self._callbacks.on_connection_lost(
                self, during_handshake=self._has_received_data and not self._is_handshake_rejected
            )

    def _free_ssl_object(self) -> None:
        """Free OpenSSL's memory immediately, but cache the certificate for requests that are still running.

        A closed connection is often part of a reference cycle, and a node rarely garbage-collects old
        objects.
        """
        if self._client_certificate is None:
            try:
                self._client_certificate = self._ssl_object.getpeercert() or {}
            except ValueError, ssl.SSLError:
                # The handshake wasn't completed.
                self._client_certificate = {}
        self._ssl_object = None
        # An ``ssl.MemoryBIO`` never shrinks, so replace the buffers to free them.
        self._incoming_bio = self._outgoing_bio = ssl.MemoryBIO()

    def pause_writing(self) -> None:
        self._write_pause_count += 1
        if self._write_pause_count == 1 and self._app_protocol is not None:
            self._app_protocol.pause_writing()

    def resume_writing(self) -> None:
        self._write_pause_count -= 1
        if self._write_pause_count == 0 and self._app_protocol is not None:
            self._app_protocol.resume_writing()

    # -- as the transport of the protocol above ------------------------------------------------------------

    def write(self, data: Any) -> None:
        if self._pending_plaintext is not None or len(data) > _ENCRYPT_BATCH_BYTES:
            self.writelines([data])
        else:
            self._encrypt_and_send(data)

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        chunks = list(list_of_data)
        if self._pending_plaintext is not None:
            # A large write is in progress. Queue copies behind it, since the caller may reuse its buffers.
            self._pending_plaintext += [memoryview(bytes(chunk)) for chunk in chunks]
        elif sum(map(len, chunks)) <= _ENCRYPT_BATCH_BYTES:
            for chunk in chunks:
                self._encrypt_and_send(chunk)
        elif self._is_open and not self._has_sent_eof:
            # Start a large write, and pause the protocol's writes until it is encrypted.
            self._pending_plaintext = deque([memoryview(bytes(chunk)) for chunk in chunks])
            self.pause_writing()
            self._continue_large_write()

    def _continue_large_write(self) -> None:
        """Encrypt one batch of the pending plaintext, then schedule the next batch or resume writing."""
        budget_bytes = _ENCRYPT_BATCH_BYTES
        while self._pending_plaintext and budget_bytes > 0:
            data = self._pending_plaintext.popleft()
            if len(data) > budget_bytes:
                self._pending_plaintext.appendleft(data[budget_bytes:])
            self._encrypt_and_send(data[:budget_bytes])
            budget_bytes -= len(data)
        if self._pending_plaintext and self._is_open:
            asyncio.get_running_loop().call_soon(self._continue_large_write)
            return
        self._pending_plaintext = None
        if self._is_open:
            self.resume_writing()

    def _encrypt_and_send(self, data: Any) -> None:
        """Encrypt ``data`` and write it to the socket, unless the connection is closed for writing."""
        size = len(data)
        if not size or not self._is_open or self._has_sent_eof:
            return
        consumed_bytes = self._ssl_object.write(data)
        if consumed_bytes == size:
            self._tcp_transport.write(self._outgoing_bio.read())
            return
        view = memoryview(data)
        records = [self._outgoing_bio.read()]
        # OpenSSL accepted only part of the data. Drain ``_outgoing_bio`` after each record, because an
        # ``ssl.MemoryBIO`` never shrinks.
        while consumed_bytes < size:
            consumed_bytes += self._ssl_object.write(view[consumed_bytes:])
            records.append(self._outgoing_bio.read())
        self._tcp_transport.writelines(records)

    def flush_encrypted_data(self) -> None:
        """Write any pending encrypted data to the socket."""
        if self._outgoing_bio.pending:
            self._tcp_transport.write(self._outgoing_bio.read())

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self._send_close_notify()
        self._tcp_transport.write_eof()

    def _send_close_notify(self) -> None:
        """Encrypt all pending plaintext, then send close_notify, the TLS equivalent of EOF. Idempotent."""
        if self._is_open and not self._has_sent_eof:
            while self._pending_plaintext:
                self._encrypt_and_send(self._pending_plaintext.popleft())
            self._has_sent_eof = True
            # ``unwrap`` raises because it expects the client's close_notify, which we don't wait for.
            with suppress(ssl.SSLError, OSError):
                self._ssl_object.unwrap()
            self.flush_encrypted_data()

    def close(self) -> None:
        """Close the connection once all buffered data is sent."""
        self._send_close_notify()
        self._is_open = False
        self._tcp_transport.close()

    def abort(self) -> None:
        self._is_open = False
        if self._tcp_transport is not None:
            self._tcp_transport.abort()

    def is_closing(self) -> bool:
        return not self._is_open or bool(self._tcp_transport.is_closing())

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._app_protocol = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._app_protocol  # type: ignore[no-any-return]

    def is_reading(self) -> bool:
        return bool(self._tcp_transport.is_reading())

    def pause_reading(self) -> None:
        self._tcp_transport.pause_reading()

    def resume_reading(self) -> None:
        self._tcp_transport.resume_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._tcp_transport.set_write_buffer_limits(high, low)

    def get_write_buffer_limits(self) -> tuple[int, int]:
        limits: tuple[int, int] = self._tcp_transport.get_write_buffer_limits()
        return limits

    def get_write_buffer_size(self) -> int:
        return int(self._tcp_transport.get_write_buffer_size()) + sum(map(len, self._pending_plaintext or ()))

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return ``sslcontext``, ``ssl_object``, ``peercert`` or ``is_context_replaced``.

        ``peercert`` is the client's certificate, or None. ``is_context_replaced`` is whether the node has
        reloaded its certificates since the handshake. Other names are delegated to the socket.
        """
        if name == "peercert":
            if self._client_certificate is None:
                self._client_certificate = self._ssl_object.getpeercert() or {}
            return self._client_certificate or None
        if name == "sslcontext":
            return self._context
        if name == "is_context_replaced":
            return isinstance(self._context, TrustTrackingSslContext) and self._context.is_replaced
        if name == "ssl_object":
            return self._ssl_object
        return default if self._tcp_transport is None else self._tcp_transport.get_extra_info(name, default)
