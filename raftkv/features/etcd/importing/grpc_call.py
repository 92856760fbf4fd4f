"""A minimal blocking gRPC client. Each call sends one request over a new connection.

etcd's JSON gateway won't do: with authentication, it rejects every client certificate that has a common name.
This module uses nghttp2, which nodes need anyway, with the TLS settings of all other connections.
"""

import socket
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any
from urllib.parse import unquote, urlsplit

from raftkv.client.http.tls import TlsContextLoader
from raftkv.errors import NotInstalled, format_install_hint
from raftkv.features.etcd.importing.errors import EtcdSourceError, ResponseTooLarge

try:
    import ngh2
except ImportError:
    raise NotInstalled(f"Reading a running etcd needs gRPC. {format_install_hint('etcd')}") from None

# A call fails if no data arrives for this long.
_SOCKET_TIMEOUT_S = 10.0
_FLOW_CONTROL_WINDOW_BYTES = 4 << 20
_READ_BYTES = 256 << 10

# Each gRPC message is prefixed with a compression flag (1 byte) and its length (4 bytes).
_PREFIX_BYTES = 5


def call_grpc(
    url: str,
    tls_loader: TlsContextLoader,
    path: str,
    request: bytes,
    auth_token: str,
    *,
    max_bytes: int | None,
) -> Iterator[bytes]:
    """Make a call, and yield the encoded responses as they arrive. An empty ``auth_token`` isn't sent.

    Raises ``EtcdSourceError`` if the server rejects the call, ``OSError`` if the connection fails,
    ``ValueError`` if the server doesn't speak gRPC, and ``ResponseTooLarge`` if a response exceeds
    ``max_bytes``.
    """
    target = urlsplit(url)
    http2 = ngh2.Connection(ngh2.Role.CLIENT)
    headers = {":method": "POST", ":scheme": target.scheme, ":authority": target.netloc, ":path": path}
    headers |= {"content-type": "application/grpc", "te": "trailers"}
    if auth_token:
        headers["token"] = auth_token
    http2.initiate_connection({ngh2.Setting.INITIAL_WINDOW_SIZE: _FLOW_CONTROL_WINDOW_BYTES})
    http2.set_local_window_size(_FLOW_CONTROL_WINDOW_BYTES)
    stream_id = http2.send_request([(name.encode(), value.encode()) for name, value in headers.items()])
    # Padding the length to five bytes leaves the compression flag at 0.
    http2.send_data(stream_id, len(request).to_bytes(_PREFIX_BYTES) + request, end_stream=True)
    with ExitStack() as stack:
        address = target.hostname, target.port or (443 if target.scheme == "https" else 80)
        connection = stack.enter_context(socket.create_connection(address, _SOCKET_TIMEOUT_S))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if target.scheme == "https":
            context = tls_loader.get_context()
            context.set_alpn_protocols(["h2"])
            connection = stack.enter_context(context.wrap_socket(connection, server_hostname=target.hostname))
        yield from _iter_grpc_messages(url, _iter_http2_events(connection, http2), max_bytes)


def _iter_http2_events(connection: socket.socket, http2: ngh2.Connection) -> Iterator[Any]:
    try:
        connection.sendall(http2.data_to_send())
        data = connection.recv(_READ_BYTES)
        if data.startswith(b"HTTP/") or not data:
            raise ValueError("it doesn't speak HTTP/2")
        while data:
            http2.receive_data(data)
            yield from http2.events()
            connection.sendall(http2.data_to_send())
            data = connection.recv(_READ_BYTES)
    except ngh2.NGH2Error as error:
        raise ValueError(str(error)) from None


def _iter_grpc_messages(url: str, events: Iterator[Any], max_bytes: int | None) -> Iterator[bytes]:
    """Reassemble gRPC messages from HTTP/2 events, and check the call's final status."""
    buffer = bytearray()
    for event in events:
        if isinstance(event, ngh2.DataReceived):
            buffer += event.data
            while len(buffer) >= (message_end := _PREFIX_BYTES + int.from_bytes(buffer[1:_PREFIX_BYTES])):
                yield bytes(buffer[_PREFIX_BYTES:message_end])
                del buffer[:message_end]
            if max_bytes is not None and message_end - _PREFIX_BYTES > max_bytes:
                raise ResponseTooLarge(f"the response of etcd at {url} exceeds {max_bytes} bytes")
        elif isinstance(event, ngh2.ResponseReceived | ngh2.TrailersReceived):
            headers: dict[Any, Any] = dict(event.headers)
            if not headers.get(b"content-type", b"application/grpc").startswith(b"application/grpc"):
                raise ValueError("it doesn't speak gRPC")
            if code := int(headers.get(b"grpc-status", 0)):
                raise EtcdSourceError(f"etcd at {url}: {unquote(headers.get(b'grpc-message', b''))}", code)
            # Status 0 means OK, provided that no partial message is left.
            if b"grpc-status" in headers and not buffer:
                return
        elif isinstance(event, ngh2.StreamClosed):
            break
    raise ConnectionResetError("its response ended early")
