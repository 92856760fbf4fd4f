"""A minimal blocking HTTP/1.1 client that can also send malformed requests."""

import http.client
import json
import socket
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from types import TracebackType
from typing import Any

from tests.support.api.node import RestNode
from tests.support.api.tls_socket import TlsSocket

Headers = Iterable[tuple[str, str | bytes]]


@dataclass(frozen=True)
class Reply:
    """An HTTP response. Header names are lowercase, and repeated headers are joined with commas."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def is_from_aiohttp(self) -> bool:
        """Whether aiohttp responded without calling raftkv, as it does for invalid HTTP."""
        return "raftkv-cluster" not in self.headers


class Connection:
    """A keep-alive connection. Every read has a deadline, so a hung server fails the test."""

    def __init__(self, node: RestNode) -> None:
        raw_socket = node.loop.connect(node.port)
        certificates = node.certificates
        self._socket = (
            raw_socket if certificates is None else TlsSocket(raw_socket, certificates.current.outgoing)
        )
        self._file = self._socket.makefile("rb")

    def __enter__(self) -> Connection:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        self._file.close()
        self._socket.close()

    def half_close(self) -> None:
        """Close the sending side of the connection. Responses can still arrive."""
        with suppress(OSError):  # the server closed the connection first
            self._socket.shutdown(socket.SHUT_WR)

    def send(self, data: bytes) -> None:
        self._socket.sendall(data)

    def request(
        self, method: str, target: str | bytes, headers: Headers = (), body: bytes | None = None
    ) -> Reply:
        self.send(encode_http_request(method, target, headers, body))
        return self.read_response(method)

    def read_response(self, method: str = "GET") -> Reply:
        """Read the next response. The request's ``method`` matters because HEAD responses have no body."""
        line = self._file.readline()
        # the version matches the request's
        assert line.startswith(b"HTTP/"), f"no answer but {line!r}"
        status = int(line.split(b" ")[1])
        headers: dict[str, str] = {}
        while (line := self._file.readline()) != b"\r\n":
            assert line.endswith(b"\r\n"), f"a header ends in {line!r}"
            name, _, value = line.decode().rstrip("\r\n").partition(": ")
            headers[name.lower()] = ", ".join(filter(None, (headers.get(name.lower()), value)))
        without_body = method == "HEAD" or status < 200 or status in (204, 304)
        length = 0 if without_body else int(headers["content-length"])
        body = self._file.read(length)
        assert len(body) == length, "the connection broke within an answer"
        return Reply(status, headers, body)

    def read_lines(self) -> list[bytes]:
        """Read all lines until the server closes the connection."""
        return self._file.readlines()

    def is_closed(self) -> bool:
        """Wait for data or a close, and return whether the server closed without sending more data."""
        try:
            return self._file.peek(1) == b""
        except ConnectionResetError:
            return True


@contextmanager
def open_streaming_response(
    node: RestNode, target: str, headers: Headers = ()
) -> Iterator[http.client.HTTPResponse]:
    """Send a GET, and yield the response with its body still unread."""
    with closing(http.client.HTTPConnection("127.0.0.1", node.port)) as connection:
        connection.sock = node.loop.connect(node.port)
        connection.request("GET", target, headers=dict(headers))
        with connection.getresponse() as response:
            yield response


def encode_http_request(
    method: str, target: str | bytes, headers: Headers = (), body: bytes | None = None
) -> bytes:
    raw_target = target.encode() if isinstance(target, str) else target
    lines = [b"%s %s HTTP/1.1" % (method.encode(), raw_target), b"Host: test"]
    for name, value in headers:
        lines.append(name.encode() + b": " + (value.encode() if isinstance(value, str) else value))
    if body is not None and not any(name.lower() == "transfer-encoding" for name, _ in headers):
        lines.append(b"Content-Length: %d" % len(body))
    return b"\r\n".join(lines) + b"\r\n\r\n" + (body or b"")


def encode_chunked(*chunks: bytes) -> bytes:
    return b"".join(b"%x\r\n%s\r\n" % (len(chunk), chunk) for chunk in (*chunks, b""))


def quote(key: bytes) -> str:
    """Percent-encode every byte of ``key``."""
    return "".join(f"%{byte:02X}" for byte in key)
