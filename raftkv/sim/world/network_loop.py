"""A virtual-time event loop that can open simulated TCP connections."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from raftkv.base.resolver import prefetch_all_addresses, resolve_host
from raftkv.client.http.transports.loop_transport import create_transport
from raftkv.client.runtime.event_loop import receives_signals
from raftkv.sim.world.loop import VirtualLoop
from raftkv.sim.world.sockets import SocketNetwork
from raftkv.sim.world.transport import SimHttpTransport


def isolate_clients[LoopT: VirtualLoop](loop_class: type[LoopT]) -> type[LoopT]:
    """Keep the clients on loops of this class away from the real sockets, name servers and signals."""
    create_transport.register(loop_class, _create_simulated_transport)
    resolve_host.register(loop_class, _use_name_as_address)
    prefetch_all_addresses.register(loop_class, _skip_prefetch)
    receives_signals.register(loop_class, lambda _: False)
    return loop_class


def _create_simulated_transport(_: VirtualLoop, *, uses_proxies: bool, max_idle_s: float) -> SimHttpTransport:
    return SimHttpTransport(max_idle_s)


async def _use_name_as_address(_: VirtualLoop, host: str, port: int) -> list[str]:
    return [host]


async def _skip_prefetch(_: VirtualLoop, urls: Sequence[str]) -> None:
    """Do nothing: simulated hosts need no lookups."""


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


@isolate_clients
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

    def kill(self) -> None:
        # Reset the connections first, so that coroutines can't send anything while they are being closed.
        self.sockets.reset_connections(self)
        super().kill()
