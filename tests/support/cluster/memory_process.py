"""Simulated processes for the cluster harness. Virtual time rules out spurious timeouts.

Each one runs the code of ``raftkv serve`` on its own event loop, and has signals, a log file and an exit
code. See ``tests.support.server.in_memory`` for what is replaced within it.
"""

import asyncio
import json
import shutil
import signal
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
from structlog import DropEvent
from structlog.typing import EventDict

from raftkv import cli
from raftkv.base.logs import redirect_logs
from raftkv.config import Config
from raftkv.errors import FatalNodeError
from raftkv.server import process
from raftkv.sim.world.internals import get_running_loop_or_none
from raftkv.sim.world.loop import VirtualLoop
from tests.support.virtual_time import MemoryLoop, MemoryServer


class MemoryProcess(VirtualLoop):
    """A simulated ``raftkv serve`` process, with the ``Popen`` methods that the harness needs."""

    def __init__(
        self, host: MemoryLoop, started: list[MemoryProcess], arguments: Sequence[str], log_path: Path
    ) -> None:
        super().__init__(host.world, host.name)
        self.returncode: int | None = None
        self.has_exited = False
        self._host = host
        self._log_path = log_path
        self._config = _parse_config(arguments)
        self._signal_handlers: dict[int, Callable[[], object]] = {}
        self._predecessors = [other for other in started if other._config.data_dir == self._config.data_dir]
        self._data_copy_at_kill = self._config.data_dir.with_suffix(f".killed-{len(started)}")
        self._main = self.create_task(self._serve())
        self._main.add_done_callback(self._on_exit)
        started.append(self)

    # -- for the harness -----------------------------------------------------------------------------------

    def poll(self) -> int | None:
        return self.returncode

    def wait(self, timeout: float) -> None:
        assert self.returncode is not None, "This can't block: use wait_for_exit"

    def send_signal(self, number: int) -> None:
        if self.returncode is not None:
            return
        if number == signal.SIGKILL:
            self._crash()
        elif number == signal.SIGSTOP:
            self.pause()
        elif number == signal.SIGCONT:
            self.resume()
        else:
            self.call_soon(self._signal_handlers[number])

    def has_stopped(self) -> bool:
        return True  # SIGSTOP takes effect at once

    def _crash(self) -> None:
        """Simulate SIGKILL: disconnect the node, and undo whatever it writes while closing its files."""
        self.returncode = -signal.SIGKILL
        sockets = self._host.sockets
        for port in [port for port, (owner, _) in sockets.listeners.items() if owner is self]:
            del sockets.listeners[port]
        sockets.reset_connections(self)
        if self._config.data_dir.exists():
            shutil.copytree(self._config.data_dir, self._data_copy_at_kill)
        self.resume()
        self._main.cancel()

    # -- the process ---------------------------------------------------------------------------------------

    async def _serve(self) -> None:
        while not all(other.has_exited for other in self._predecessors):  # noqa: ASYNC110 - they have other loops
            await asyncio.sleep(0)
        try:
            await process._serve(self._config)
        except FatalNodeError as error:
            self.print(f"Error: {error}")
            self.returncode = self.returncode or error.exit_code

    def _on_exit(self, main: asyncio.Task[None]) -> None:
        self.has_exited = True
        self._host.sockets.reset_connections(self)
        if self._data_copy_at_kill.exists():
            shutil.rmtree(self._config.data_dir)
            self._data_copy_at_kill.rename(self._config.data_dir)
        if self.returncode is None:
            self.returncode = 0
            main.result()

    def print(self, line: str) -> None:
        if self.returncode is None:
            with self._log_path.open("a") as log:
                log.write(f"{line}\n")

    # -- for asyncio ---------------------------------------------------------------------------------------

    def add_signal_handler(self, sig: int, callback: Callable[..., object], *args: Any) -> None:  # type: ignore[override]
        self._signal_handlers[sig] = partial(callback, *args)

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        self._host.unhandled_errors.append(context)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self.returncode != -signal.SIGKILL:
            process.handle_loop_exception(self, context)

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: Callable[[], Any], *, sock: int, **options: object
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        if self.returncode is not None:
            raise ConnectionAbortedError("This process has ended")
        return await self._host.sockets.connect(self, str(sock), protocol_factory())

    async def create_server(  # type: ignore[override]
        self, protocol_factory: Callable[[], Any], host: str, port: int
    ) -> MemoryServer:
        server = await self._host.create_server(protocol_factory, host, port)
        self._host.sockets.listeners[str(port)] = self, protocol_factory
        return server


def _parse_config(arguments: Sequence[str]) -> Config:
    with patch.object(process, "serve") as serve, patch("raftkv.base.logs.configure_logging"):
        cli.main(["serve", *arguments], standalone_mode=False)
    config: Config = serve.call_args.args[0]
    return config


def _write_process_log(logger: object, level: str, event: EventDict) -> EventDict:
    """Write an event to the log of the currently running ``MemoryProcess``."""
    if isinstance(running_loop := get_running_loop_or_none(), MemoryProcess) and level != "debug":
        traceback = {"exception": repr(event["exc_info"])} if event.get("exc_info") else {}
        running_loop.print(json.dumps({**event, **traceback, "level": level}, default=str))
    raise DropEvent


@pytest.fixture(autouse=True)
def processes_in_memory(loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make the harness start a ``MemoryProcess`` per node. To enable, import this into a ``conftest.py``."""
    started: list[MemoryProcess] = []
    monkeypatch.setattr("tools.harness.cluster.ForkedNode", partial(MemoryProcess, loop, started))
    monkeypatch.setattr(process, "gc", Mock(callbacks=[]))
    # Otherwise, each second of virtual time would have thousands of writes.
    monkeypatch.setattr("tools.harness.load._Writers.pause_s", 0.05)
    with redirect_logs(_write_process_log):
        yield
        loop.run_until(lambda: all(node.has_exited for node in started), within_s=60)
        loop.skip(0.01)
    for node in started:
        node.close()
