"""A real event loop in a thread, for system tests whose clients block or are other programs."""

import asyncio
import socket
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any

from raftkv.server.os_environment import create_client_acceptor
from raftkv.transport.acceptor import TcpAcceptor
from raftkv.transport.tls.reloading import CertificateReloader
from tools.harness.waiting import DEADLINE_S


class LoopThread:
    """The interface that ``MemoryLoop`` offers to synchronous tests, with real time and real sockets."""

    def __init__(self, new_loop: Callable[[], asyncio.AbstractEventLoop] = asyncio.SelectorEventLoop) -> None:
        self.loop = new_loop()
        self._thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self._thread.start()

    def start[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        return asyncio.run_coroutine_threadsafe(work, self.loop)

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        return self.start(work).result(DEADLINE_S)

    def call[T](self, function: Callable[..., T], *args: object) -> T:
        async def call() -> T:
            return function(*args)

        return self.run(call())

    def listen(
        self,
        protocol: Callable[[], asyncio.Protocol],
        port: int = 0,
        certificates: CertificateReloader | None = None,
        on_shortage: Callable[[], object] = lambda: None,
    ) -> TcpAcceptor:
        acceptor = create_client_acceptor(protocol, certificates, on_shortage)
        self.run(acceptor.open("127.0.0.1", port))
        return acceptor

    def connect(self, port: int) -> socket.socket:
        return socket.create_connection(("127.0.0.1", port), timeout=DEADLINE_S)

    def close(self) -> None:
        self.run(_cancel_other_tasks())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(DEADLINE_S)
        self.loop.close()


async def _cancel_other_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
