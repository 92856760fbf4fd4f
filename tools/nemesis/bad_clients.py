"""Misbehaving clients, which leak connections, don't read responses, or exceed the work budget.

Requests may fail for any reason, since the node may be down or partitioned. But a command that exceeds the
budget must never succeed.
"""

from __future__ import annotations

import asyncio
import json
import socket
import time
from contextlib import ExitStack, closing, suppress

from tests.support.cluster.access import credentials, tls
from tests.support.cluster.connection import Connection, NoResponse, NotSent
from tests.support.cluster.harness import Node
from tools.nemesis.bank import ACCOUNTS, KEYS
from tools.nemesis.http_client import UNAVAILABLE
from tools.nemesis.pause import pause

MAX_CONNECTIONS = 200  # the nodes' connection limit
LEAKED_CONNECTIONS = MAX_CONNECTIONS + 100
NOT_READING = 20  # this many leaked connections watch all keys, and as many request listings
LISTINGS = 200
CONNECT_TIMEOUT_S = 1.0
TIMEOUT_MS = 1_000
# Comparing this many ranges, all in one shard, exceeds a command's work budget. Nodes only detect that when
# they apply the command.
RANGES = 400
ALL_EXIST = {"key": ACCOUNTS[0], "end": ACCOUNTS[-1], "target": "version", "op": ">", "value": 0}
COSTLY_KEY = f"{KEYS}costly"
"""The key that an over-budget command would write. It must never exist."""


async def leak_connections(node: Node, duration_s: float) -> None:
    """Open more connections than the node accepts, and keep them open."""
    loop = asyncio.get_running_loop()
    deadline = time.monotonic() + duration_s
    watch = _get("/v1/watch?prefix=&from=1")
    listing = _get("/v1/kv?prefix=&limit=1000&consistency=stale")
    with ExitStack() as stack:
        for number in range(2 * NOT_READING):
            with suppress(OSError, TimeoutError):
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    _, writer = await asyncio.open_connection(node.host, node.port, ssl=tls(), limit=1)
                stack.callback(writer.transport.abort)
                writer.write(watch if number % 2 else listing * LISTINGS)
        for _ in range(LEAKED_CONNECTIONS - 2 * NOT_READING):
            connection = stack.enter_context(socket.socket())
            connection.setblocking(False)
            with suppress(OSError, TimeoutError):
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    await loop.sock_connect(connection, (node.host, node.port))
            if time.monotonic() > deadline:
                break
        await pause(max(0.0, deadline - time.monotonic()))


def _get(target: str) -> bytes:
    headers = "".join(f"{name}: {value}\r\n" for name, value in credentials().items())
    return f"GET {target} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode()


async def send_costly_commands(node: Node, duration_s: float) -> None:
    """Send over-budget commands for ``duration_s``, at least once. Assert that none is accepted."""
    document = {"if": [ALL_EXIST] * RANGES, "then": [{"put": {"key": COSTLY_KEY, "value": ""}}]}
    body = json.dumps(document).encode()
    target = f"/v1/txn?timeout={TIMEOUT_MS}ms"
    deadline = time.monotonic() + duration_s
    with closing(Connection(node.host, node.port)) as connection:
        while True:
            with suppress(NotSent, NoResponse):
                response = await connection.request("POST", target, 2 * TIMEOUT_MS / 1000, {}, body)
                result = response.status, response.json.get("code"), response.json.get("outcome")
                rejected = result == (413, "too_costly", "not_applied") or response.status in UNAVAILABLE
                assert rejected, f"A costly command wasn't rejected: {result}"
            await pause(0.05)
            if time.monotonic() >= deadline:
                return
