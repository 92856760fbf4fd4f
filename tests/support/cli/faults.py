"""The real REST server behind a relay that records requests and injects faults, for both test tiers."""

import asyncio
import json
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any

from tests.support.api.node import RestNode

# Unlike an ephemeral port, these can't be assigned to another test in the meantime.
DEAD_URL = "http://127.0.0.1:1"
OTHER_DEAD_URL = "http://127.0.0.1:2"

CLOSE_BEFORE_EXECUTING = "closes the connection instead of executing the request"
CLOSE_AFTER_EXECUTING = "closes the connection after executing the request"
TRUNCATE_RESPONSE = "closes the connection within the response"
HANG = "never responds"
FORWARD_HEADERS_ONLY = "passes on only the headers, and closes the connection after the response"
GARBAGE = b"SSH-2.0-OpenSSH_9.2\r\n"

Fault = str | bytes | Exception | None
"""One of the faults above, bytes that the relay sends instead of the node's response, or an error that the
node's service raises."""


def build_proxy_response(status: int, body: bytes, *, missing_bytes: int = 0) -> bytes:
    """Build a raw response from a server that isn't a node, such as a proxy."""
    head = f"HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {len(body) + missing_bytes}\r\n\r\n"
    return head.encode() + body


def build_node_response(document: object) -> bytes:
    """Build a raw successful response from a node."""
    return build_proxy_response(200, json.dumps(document).encode()).replace(
        b"\r\n", b"\r\nRaftkv-Cluster:\r\n", 1
    )


class FaultyNode:
    """A node behind a fault-injecting relay at ``url``. Responses are buffered, so watches don't work.

    Attributes:
        requests: The requests so far, such as ``PUT /v1/kv/a?timeout=1s``.
        bodies: The non-empty request bodies.
        passes_reads: Whether GET requests bypass both the recording and the relay's fault.
    """

    def __init__(self, node: RestNode, fault: Fault = None) -> None:
        self.node = node
        self.service = node.service
        self.store = node.store
        self.fault = fault
        self.passes_reads = False
        self.requests: list[str] = []
        self.bodies: list[bytes] = []
        if isinstance(fault, Exception):
            for call in ("propose", "barrier", "transfer", "change", "backup"):
                setattr(self.service, f"{call}_error", fault)
        self._server = node.run(asyncio.start_server(self._relay, "127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    def close(self) -> None:
        async def close() -> None:
            self._server.close()

        self.node.run(close())
        self.node.close()

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError, asyncio.IncompleteReadError):
            head = await reader.readuntil(b"\r\n\r\n")
            length = re.search(rb"(?i)\ncontent-length: (\d+)", head)
            body = (
                await reader.readexactly(int(length[1]))
                if length and self.fault != FORWARD_HEADERS_ONLY
                else b""
            )
            if self.passes_reads and head.startswith(b"GET "):
                writer.write(await self._forward_request(head, body))
                return
            self.requests.append(head.partition(b" HTTP/")[0].decode())
            self.bodies += [body] if body else []
            if self.fault == HANG:
                await reader.read()
            elif isinstance(self.fault, bytes):
                writer.write(self.fault)
            elif self.fault != CLOSE_BEFORE_EXECUTING:
                response = await self._forward_request(head, body)
                if self.fault != CLOSE_AFTER_EXECUTING:
                    writer.write(response[:-1] if self.fault == TRUNCATE_RESPONSE else response)

    async def _forward_request(self, head: bytes, body: bytes) -> bytes:
        """Forward a request to the node with ``Connection: close``, and return the response."""
        head = re.sub(rb"(?i)\r\nconnection:[^\r]*", b"", head)
        reader, writer = await asyncio.open_connection("127.0.0.1", self.node.port)
        with closing(writer):
            writer.write(head.replace(b"\r\n", b"\r\nConnection: close\r\n", 1) + body)
            head = await reader.readuntil(b"\r\n\r\n")
            length = re.search(rb"(?i)\ncontent-length: (\d+)", head)
            return head + await (reader.readexactly(int(length[1])) if length else reader.read())


StartNode = Callable[..., FaultyNode]


@contextmanager
def faulty_nodes(loop: Any, *faults: Fault) -> Iterator[list[FaultyNode]]:
    """Start a node for each fault. Each has its own store. ``loop`` is passed to ``RestNode``."""
    with ExitStack() as stack:
        yield [stack.enter_context(closing(FaultyNode(RestNode(loop), fault))) for fault in faults]
