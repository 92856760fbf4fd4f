"""A virtual-time event loop that can open simulated TCP connections."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from raftkv.sim.world.loop import VirtualLoop
from raftkv.sim.world.sockets import SocketNetwork
from raftkv.sim.world.transport import SimHttpTransport


class _DeterministicTask(asyncio.Task[Any]):
    """A task with a deterministic hash, so that sets of tasks iterate in the same order in every run.

    ``asyncio.wait`` and ``TaskGroup`` use such sets.
    """

    def __init__(self, coro: Any, *, loop: NetworkLoop, **options: Any) -> None:
        loop.created_task_count += 1
        self._number = loop.created_task_count
        options["name"] = options["name"] or f"Task-{self._number}"
        super().__init__(coro, loop=loop, **options)

    def __hash__(self) -> int:
        return self._number


class NetworkLoop(VirtualLoop):
    """A loop whose connections, including those of real HTTP clients, go through a ``SocketNetwork``."""

    task_class = _DeterministicTask

    def __init__(
        self,
        sockets: SocketNetwork,
        name: str,
        clock_rate: float = 1.0,
        get_disk_wait_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """Create a loop for the host ``name``. ``VirtualLoop`` describes the clock and disk arguments."""
        super().__init__(sockets.world, name, clock_rate, get_disk_wait_s)
        self.sockets = sockets
        self.created_task_count = 0

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: Callable[[], asyncio.Protocol], host: str = "", port: int = 0, **options: Any
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        """Connect to ``host``. Each host has only one port, so ``port`` is ignored."""
        return await self.sockets.connect(self, host, protocol_factory())

    def client_transport(self, max_idle_s: float) -> SimHttpTransport:
        """Return the transport for an HTTP client on this loop (the ``VirtualNetworkLoop`` protocol)."""
        return SimHttpTransport(max_idle_s)

    def kill(self) -> None:
        # Reset the connections first, so that coroutines can't send anything while they are being closed.
        self.sockets.reset_connections(self)
        super().kill()
