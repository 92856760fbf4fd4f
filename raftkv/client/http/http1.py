"""HTTP/1.1 without I/O: requests as bytes, responses from a ``Reader``, and the ways an exchange can fail.

Must not import asyncio or ssl: see ``blocking_caller``.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import AsyncGenerator, Mapping
from typing import Protocol
from urllib.parse import quote, urlencode, urlsplit

from raftkv.client.http.credentials import HEADER as CREDENTIALS
from raftkv.client.requests import Request
from raftkv.errors import BadRequest

PIECE_BYTES = 64 << 10
NO_REPLY_IN_TIME = "no response in time"
CLOSED = "the connection was closed without a response"
_CUT_SHORT = "the connection was closed in the middle of the response"
_NOT_HTTP = "the response is not HTTP"


class NotSent(Exception):
    """The node was not reached, so it certainly didn't execute the request. The message is the reason."""


class Absent(NotSent):
    """The endpoint is wrong: nothing listens there, the host name is unknown, or TLS can't be set up."""


class TlsFailed(Absent):
    """A node is there, but TLS can't be set up with it."""


class NoReply(Exception):
    """The node may have executed the request, but sent no complete response. The message is the reason."""


class Closed(NoReply):
    """The connection was closed without a response."""


def not_connected(error: OSError) -> NotSent:
    """Why a connection could not be made."""
    if isinstance(error, TimeoutError):
        return NotSent("no connection in time")
    if isinstance(error, socket.gaierror) and error.errno == socket.EAI_NONAME:
        return Absent("unknown host name")
    # NB: if a name has several addresses, asyncio joins their errors into one text.
    refused, others = f"[Errno {errno.ECONNREFUSED}]", "[Errno"
    if 0 < str(error).count(refused) == str(error).count(others):
        return Absent("connection refused")
    return NotSent((error.strerror or str(error)).lower())


class Reader(Protocol):
    """What a node sends. A broken connection counts as its end."""

    async def read(self, size_bytes: int) -> bytes:
        """At most ``size_bytes``; none only at the end."""
        ...

    async def until(self, separator: bytes) -> bytes:
        """Up to and including ``separator``, or to the end. Raises ``ValueError`` beyond ``PIECE_BYTES``."""
        ...


def request_head(request: Request, endpoint: str) -> bytes:
    fields = {"Host": urlsplit(endpoint).netloc, **request.headers}
    if not request.repeatable:
        fields["Connection"] = "close"
    if request.body is not None or request.method != "GET":
        fields["Content-Length"] = str(len(request.body or b""))
    for name, value in fields.items():
        if not value.isprintable():
            shown = "" if name == CREDENTIALS else f": {value!r}"
            raise BadRequest(f"the header {name} must not contain control characters{shown}")
    lines = (f"{name}: {value}\r\n" for name, value in fields.items())
    return f"{request.method} {_target(request)} HTTP/1.1\r\n{''.join(lines)}\r\n".encode()


async def response_head(reader: Reader) -> tuple[int, Mapping[str, str], bool]:
    """Status and headers of the final response (RFC 9112 section 4), and whether the connection is kept."""
    status = 100
    while status < 200:
        try:
            head = await reader.until(b"\r\n\r\n")
        except ValueError:
            raise NoReply(_NOT_HTTP) from None
        if not head.endswith(b"\r\n\r\n"):
            raise NoReply(_NOT_HTTP) if head else Closed(CLOSED)
        first, *lines = head.decode("latin-1").rstrip().split("\r\n")
        version, _, rest = first.partition(" ")
        if not version.startswith("HTTP/1.") or not rest[:3].isdecimal():
            raise NoReply(_NOT_HTTP)
        status = int(rest[:3])
    pairs = (line.partition(":") for line in lines)
    headers = {name.lower(): value.strip() for name, _, value in pairs}
    return status, headers, version == "HTTP/1.1" and headers.get("connection", "").lower() != "close"


async def response_body(reader: Reader, status: int, headers: Mapping[str, str]) -> AsyncGenerator[bytes]:
    """The body, piece by piece (RFC 9112 section 6). Raises ``NoReply``."""
    if status in (204, 304):
        return
    try:
        if headers.get("transfer-encoding", "").lower() == "chunked":
            while left := int((await reader.until(b"\n")).partition(b";")[0], 16):
                async for piece in _pieces(reader, left):
                    yield piece
                await reader.until(b"\n")
            while (await reader.until(b"\n")).strip():
                pass  # trailer fields; the next response begins after an empty line
        elif (length := headers.get("content-length")) is not None:
            async for piece in _pieces(reader, int(length)):
                yield piece
        else:
            while piece := await reader.read(PIECE_BYTES):
                yield piece
    except ValueError:  # the size of a chunk that isn't there
        raise NoReply(_CUT_SHORT) from None


async def _pieces(reader: Reader, left_bytes: int) -> AsyncGenerator[bytes]:
    while left_bytes:
        piece = await reader.read(min(left_bytes, PIECE_BYTES))
        if not piece:
            raise NoReply(_CUT_SHORT)
        left_bytes -= len(piece)
        yield piece


def _target(request: Request) -> str:
    """Path and query, percent-encoded."""
    if not request.query:
        return request.path
    return f"{request.path}?{urlencode(request.query, quote_via=quote, safe='')}"
