"""Misbehaving clients, which leak connections, don't read responses, or exceed the work budget.

Requests may fail for any reason, since the node may be down or partitioned. But a command that exceeds the
budget must never succeed.
"""

import asyncio
import json
import socket
import time
from contextlib import ExitStack, closing, suppress

from tools.harness.access import get_auth_headers, get_tls_context
from tools.harness.cluster import HarnessNode
from tools.harness.connection import NoResponse, RawHttpConnection, RequestNotSent
from tools.nemesis.bank import ACCOUNTS, KEYS
from tools.nemesis.http_client import UNAVAILABLE
from tools.nemesis.pause import pause

MAX_CONNECTIONS = 200  # the nodes' connection limit
LEAKED_CONNECTIONS = MAX_CONNECTIONS + 100
STALLED_READERS = 20  # this many leaked connections watch all keys, and as many request listings
PIPELINED_LISTINGS = 200
CONNECT_TIMEOUT_S = 1.0
TIMEOUT_MS = 1_000
# Comparing this many ranges, all in one shard, exceeds a command's work budget. Nodes only detect that when
# they apply the command.
OVER_BUDGET_RANGE_COUNT = 400
ALL_EXIST_CONDITION = {"key": ACCOUNTS[0], "end": ACCOUNTS[-1], "target": "version", "op": ">", "value": 0}
OVER_BUDGET_KEY = f"{KEYS}costly"
"""The key that an over-budget command would write. It must never exist."""


async def leak_connections(node: HarnessNode, duration_s: float) -> None:
    """Open more connections than the node accepts, and keep them open."""
    loop = asyncio.get_running_loop()
    deadline = time.monotonic() + duration_s
    watch = _encode_get_request("/v1/watch?prefix=&from=1")
    listing = _encode_get_request("/v1/kv?prefix=&limit=1000&consistency=stale")
    with ExitStack() as stack:
        for number in range(2 * STALLED_READERS):
            with suppress(OSError, TimeoutError):
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    _, writer = await asyncio.open_connection(
                        node.host, node.port, ssl=get_tls_context(), limit=1
                    )
                stack.callback(writer.transport.abort)
                writer.write(watch if number % 2 else listing * PIPELINED_LISTINGS)
        for _ in range(LEAKED_CONNECTIONS - 2 * STALLED_READERS):
            connection = stack.enter_context(socket.socket())
            connection.setblocking(False)
            with suppress(OSError, TimeoutError):
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    await loop.sock_connect(connection, (node.host, node.port))
            if time.monotonic() > deadline:
                break
        await pause(max(0.0, deadline - time.monotonic()))


def _encode_get_request(target: str) -> bytes:
    headers = "".join(f"{name}: {value}\r\n" for name, value in get_auth_headers().items())
    return f"GET {target} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode()


async def send_over_budget_commands(node: HarnessNode, duration_s: float) -> None:
    """Send over-budget commands for ``duration_s``, at least once. Assert that none is accepted."""
    document = {
        "if": [ALL_EXIST_CONDITION] * OVER_BUDGET_RANGE_COUNT,
        "then": [{"put": {"key": OVER_BUDGET_KEY, "value": ""}}],
    }
    body = json.dumps(document).encode()
    target = f"/v1/txn?timeout={TIMEOUT_MS}ms"
    deadline = time.monotonic() + duration_s
    with closing(RawHttpConnection(node.host, node.port)) as connection:
        while True:
            with suppress(RequestNotSent, NoResponse):
                response = await connection.request("POST", target, 2 * TIMEOUT_MS / 1000, {}, body)
                result = response.status, response.json.get("code"), response.json.get("outcome")
                rejected = result == (413, "too_costly", "not_applied") or response.status in UNAVAILABLE
                assert rejected, f"A costly command wasn't rejected: {result}"
            await pause(0.05)
            if time.monotonic() >= deadline:
                return
