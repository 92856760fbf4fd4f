"""A raw HTTP/1.1 connection to one node. Unlike an HTTP library, it never retries a request."""

import asyncio
import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from tools.harness.access import get_auth_headers, get_tls_context


class RequestNotSent(Exception):
    """No part of the request was sent: the connection failed."""


class NoResponse(Exception):
    """The request may have been received, but there was no complete response."""


@dataclass(slots=True)
class RawResponse:
    status: int
    headers: Mapping[str, str]  # lower-case names
    body: bytes

    @property
    def json(self) -> dict[str, Any]:
        parsed: dict[str, Any] = json.loads(self.body)
        return parsed


@dataclass(slots=True)
class RawHttpConnection:
    """A connection that opens lazily, and reopens when needed."""

    host: str
    port: int
    connect_count: int = field(default=0, init=False)  # connection count; identifies the node's process
    _streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = field(default=None, init=False)

    @property
    def is_open(self) -> bool:
        return self._streams is not None and not self._streams[0].at_eof()

    async def request(
        self, method: str, target: str, timeout_s: float, headers: Mapping[str, str], body: bytes = b""
    ) -> RawResponse:
        """Send a request, omitting headers with empty values. Raises RequestNotSent or NoResponse."""
        was_sent = False
        try:
            async with asyncio.timeout(timeout_s):
                reader, writer = await self.open()
                lines = [f"{method} {target} HTTP/1.1", f"Host: {self.host}:{self.port}"]
                lines += [
                    f"{name}: {value}" for name, value in {**get_auth_headers(), **headers}.items() if value
                ]
                lines += [f"Content-Length: {len(body)}", "", ""]
                was_sent = True
                writer.write("\r\n".join(lines).encode() + body)
                response = await _read_response(reader)
        except (OSError, EOFError, TimeoutError, ValueError) as error:
            self.close()
            raise (NoResponse if was_sent else RequestNotSent)(repr(error)) from error
        except asyncio.CancelledError:
            self.close()
            raise
        if response.headers.get("connection") == "close":
            self.close()
        return response

    async def open(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect unless already connected, and return the streams. Raises OSError."""
        if not self.is_open:
            self.close()
        if self._streams is None:
            self._streams = await asyncio.open_connection(self.host, self.port, ssl=get_tls_context())
            self.connect_count += 1
        return self._streams

    def close(self) -> None:
        if self._streams is not None:
            with suppress(OSError):
                self._streams[1].transport.abort()
            self._streams = None


async def _read_response(reader: asyncio.StreamReader) -> RawResponse:
    head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
    pairs = (line.partition(":") for line in head[1:] if line)
    headers = {name.lower(): value.strip() for name, _, value in pairs}
    body = await reader.readexactly(int(headers.get("content-length", "0")))
    return RawResponse(int(head[0].split()[1]), headers, body)
