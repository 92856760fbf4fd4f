"""A program that embeds a node and exposes ``node.database`` on a separate port.

Requests and responses are JSON lines. A request names a method of ``Calls`` and its arguments.
"""

import asyncio
import json
import logging
import signal
from contextlib import closing, suppress
from typing import Any

from raftkv import Node, RaftkvError, node_config


class Calls:
    """Request handlers. ``options``, including ``deadline``, are passed to ``node.database``."""

    def __init__(self, node: Node) -> None:
        self.node = node

    async def put(self, key: str, value: str, **options: Any) -> int:
        return (await self.node.database.put(key.encode(), value.encode(), **options)).revision

    async def get(self, key: str, **options: Any) -> tuple[str, int, int] | None:
        item = await self.node.database.get(key.encode(), **options)
        return item and (item.value.decode(), item.mod_revision, item.version)

    async def delete(self, key: str, **options: Any) -> None:
        await self.node.database.delete(key.encode(), **options)

    async def grant(self, ttl_s: int, key: str, **options: Any) -> int:
        return (await self.node.database.grant_lease(ttl_s * 1000, key=key.encode(), **options)).lease

    async def renew(self, lease: int, **options: Any) -> None:
        await self.node.database.renew_lease(lease, **options)

    async def revoke(self, lease: int, **options: Any) -> None:
        await self.node.database.revoke_lease(lease, **options)

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError, asyncio.IncompleteReadError):
            method, timeout_s, arguments = json.loads(await reader.readuntil())
            deadline = asyncio.get_running_loop().time() + timeout_s
            try:
                response = {"result": await getattr(self, method)(**arguments, deadline=deadline)}
            except RaftkvError as error:
                response = {"error": [error.code, error.outcome, error.detail]}
            writer.write(json.dumps(response).encode() + b"\n")


class NoOpStateMachine:
    """A stateless custom state machine."""

    def apply(self, time_ms: int, command: bytes) -> None: ...

    def snapshot(self) -> bytes:
        return b""

    def restore(self, data: bytes) -> None: ...


async def serve(port: int, settings: dict[str, Any], machine: NoOpStateMachine | None) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with Node(node_config(**settings), machine) as node:
        with closing(await asyncio.start_server(Calls(node).answer, "127.0.0.1", port)):
            await stop.wait()


def main(port: int, settings: dict[str, Any], machine: NoOpStateMachine | None) -> None:
    """Run the program. ``settings`` are passed to ``node_config``."""
    logging.basicConfig(level="INFO")
    asyncio.run(serve(port, settings, machine))
