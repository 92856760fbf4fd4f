"""A fake node of another group, and sample requests to forward to it."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from raftkv.database.sharding.locator import ForwardedRequest
from raftkv.errors import Outcome
from raftkv.protocol.cluster_id import FORWARDED_HEADER
from raftkv.state_machine.engine.sharding.owners import GroupIdentity
from tests.support.virtual_time import advance

LOCAL_GROUP = GroupIdentity("store", "one", "first")
REMOTE_GROUP = GroupIdentity("store", "two", "second")
USER_HEADERS = {FORWARDED_HEADER: "10.0.0.7", "Authorization": "Bearer of-a-user"}
PUT = ForwardedRequest("PUT", "/v1/kv/a", USER_HEADERS, b"1")
GET = ForwardedRequest("GET", "/v1/kv/a", USER_HEADERS, b"", is_idempotent=True)
IDEMPOTENT_PUT = PUT._replace(is_idempotent=True)
_ERROR_CODES = {401: "unauthenticated", 409: "key_released", 503: "no_quorum"}


@dataclass
class FakeGroupNode:
    """An HTTP server that responds as a node of the group ``identity``.

    If ``identity`` is None, it acts as an unrelated web server. If ``status`` is 0, it closes the connection
    instead of responding, except to health checks.
    """

    identity: GroupIdentity | None = REMOTE_GROUP
    status: int = 200
    outcome: Outcome = Outcome.NOT_APPLIED  # reported in error responses
    requests_to_drop: int = 0  # number of upcoming requests on which to close the connection
    hangs: bool = False
    last_byte_delay_s: float = 0
    url: str = ""
    received_requests: list[str] = field(default_factory=list)  # request heads, excluding health checks
    writers: list[asyncio.StreamWriter] = field(default_factory=list)

    @asynccontextmanager
    async def listening(self, tls: ssl.SSLContext | None = None) -> AsyncIterator[FakeGroupNode]:
        async with await asyncio.start_server(self._serve, "127.0.0.1", 0, ssl=tls) as server:
            self.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            try:
                yield self
            finally:
                self.abort_connections()

    def abort_connections(self) -> None:
        for writer in self.writers:
            writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        while head := await _read_request_head(reader):
            is_health_check = "/livez" in head
            self.received_requests += [] if is_health_check else [head]
            if not (self.status or is_health_check):
                break
            if self.requests_to_drop and not is_health_check:
                self.requests_to_drop -= 1
                break
            if not self.hangs:
                response = self._build_response(
                    200 if is_health_check else self.status, is_stream="/watch" in head
                )
                if self.last_byte_delay_s:
                    writer.write(response[:-1])
                    await advance(self.last_byte_delay_s * 1000)
                    response = response[-1:]
                writer.write(response)
        writer.close()

    def _build_response(self, status: int, *, is_stream: bool) -> bytes:
        head = f"HTTP/1.1 {status} X\r\n" + (f"Raftkv-Sender: {self.identity}\r\n" if self.identity else "")
        if is_stream:
            return f"{head}Transfer-Encoding: chunked\r\n\r\n".encode()
        body = "\x07"
        if status != 200:
            head += "Content-Type: application/problem+json\r\n"
            body = json.dumps({"code": _ERROR_CODES.get(status, "other"), "outcome": self.outcome})
        return f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode()


async def _read_request_head(reader: asyncio.StreamReader) -> str:
    try:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        await reader.readexactly(int(head.partition("Content-Length: ")[2].partition("\r")[0] or 0))
    except asyncio.IncompleteReadError, ConnectionError:
        return ""
    return head
