"""A TCP proxy in virtual time that throttles, stalls or cuts its connections."""

import asyncio
from contextlib import suppress
from math import inf

from tests.support.virtual_time import advance

_PACKET_BYTES = 4096
_POLL_INTERVAL_MS = 100


class SlowProxy:
    """Forwards connections to a local port. It buffers without limit, so senders see no backpressure."""

    def __init__(self, target_port: int) -> None:
        self.url = ""
        # For each connection and direction.
        self.bytes_per_s = inf
        # A connection stops for good, in both directions, once it has carried this much in one of them.
        self.stalls_after_bytes = inf
        # While true, nothing passes, and nothing is refused.
        self.is_cut = False
        self._target_port = target_port

    async def start(self) -> None:
        server = await asyncio.start_server(self._serve, "127.0.0.1", 0, limit=1 << 30)
        self.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def _serve(self, client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        node_reader, node_writer = await asyncio.open_connection(
            "127.0.0.1", self._target_port, limit=1 << 30
        )
        is_stalled = False

        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            nonlocal is_stalled
            forwarded_bytes = 0
            while packet := await reader.read(_PACKET_BYTES):
                await advance(1000 * len(packet) / self.bytes_per_s)
                while self.is_cut:
                    await advance(_POLL_INTERVAL_MS)
                forwarded_bytes += len(packet)
                if forwarded_bytes > self.stalls_after_bytes:
                    is_stalled = True
                if not is_stalled:
                    writer.write(packet)
            if not is_stalled:
                writer.close()

        # asyncio reports a cancelled connection handler as an error.
        with suppress(ConnectionError, asyncio.CancelledError):
            await asyncio.gather(forward(client_reader, node_writer), forward(node_reader, client_writer))
        client_writer.close()
        node_writer.close()
